//! mTLS credentials: loads a private key, its certificate and the trusted CAs, and builds the client and server
//! configurations.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helixflow_base::{ClusterId, Identity};
use parking_lot::Mutex;
use pem::Pem;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use x509_parser::parse_x509_certificate;

use super::TlsConfig;
use super::certificate::Certificate;
use super::client_verifier::ClientVerifier;
use super::public::ByName;
use super::verifier::{ServerVerifier, Trusted};
use crate::Disk;

/// The protocol of gRPC, which some clients insist on.
pub(super) const HTTP_2: &[u8] = b"h2";
const HTTP_1: &[u8] = b"http/1.1";

/// Files that make no certificate.
#[derive(Debug, thiserror::Error)]
#[warn(missing_docs)]
pub enum TlsError {
    /// A file cannot be read or written.
    #[error("the certificate's file {path} cannot be used: check the path and its permissions")]
    File {
        /// The file.
        path: PathBuf,
        /// The error of the disk.
        source: io::Error,
    },
    /// There is no key.
    #[error(
        "there is no private key: put a PEM key into the `tls.key` file (default: the `tls.certificate` file)"
    )]
    NoKey,
    /// There is no certificate.
    #[error("there is no certificate in PEM in the file that `tls.certificate` names")]
    NoCertificate,
    /// There is no CA.
    #[error("there is no CA certificate in the `tls.authorities` file (default: the `tls.certificate` file)")]
    NoAuthority,
    /// The certificate names no member or operator of a cluster.
    #[error(
        "the certificate names no member of a cluster: it needs the URI spiffe://CLUSTER/region/REGION/coordinator/ID, \
         …/node/NAME or spiffe://CLUSTER/operator/NAME"
    )]
    NoIdentity,
    /// The certificate names somebody else.
    #[error(
        "the certificate is for {found}, but the configuration is for {wanted}: correct `tls.certificate`, or join again"
    )]
    OtherHolder {
        /// Whom the certificate names.
        found: String,
        /// Whom the configuration names.
        wanted: String,
    },
    /// Two clocks differ.
    #[error("the new certificate is not yet valid: correct the clock of this machine or of the coordinator")]
    Early,
    /// Key and certificate do not fit, or one of them is damaged.
    #[error("the private key and the certificate cannot be used together")]
    Unusable(#[from] rustls::Error),
    /// The public certificate is incomplete.
    #[error(
        "there is no certificate with its private key, in PEM, in the files that `tls.public_certificate` and `tls.public_key` name"
    )]
    NoPublicKey,
    /// The CAs cannot be used.
    #[error("the CA certificates cannot be used")]
    Authorities(#[from] rustls::client::VerifierBuilderError),
}

/// A private key with its certificate, and the CAs to trust.
pub(super) struct Credentials {
    pub(super) cluster: ClusterId,
    pub(super) certificate: Certificate,
    /// The private key and the certificate, in PEM.
    pub(super) own: String,
    /// The certificates of the CAs, in PEM.
    pub(super) authorities: String,
    /// The certificate from a public CA with its private key, in PEM.
    pub(super) public: Option<String>,
    pub(super) server: Arc<ServerConfig>,
    pub(super) client: Arc<ClientConfig>,
    /// The callers that `server` has refused because their certificates had expired.
    pub(super) expired: Arc<Mutex<BTreeSet<Identity>>>,
}

impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        (&self.own, &self.authorities, &self.public) == (&other.own, &other.authorities, &other.public)
    }
}

impl Credentials {
    pub(super) fn read(config: &TlsConfig, disk: &dyn Disk) -> Result<Self, TlsError> {
        let read = |path: &Path| {
            let text = disk.read(path).and_then(crate::config::decode);
            text.map_err(|source| TlsError::File { path: path.to_owned(), source })
        };
        let certificate = read(&config.certificate)?;
        let key = config.key.as_deref().map(read).transpose()?;

        let authorities = config.authorities.as_deref().map(read).transpose()?;
        let public = [&config.public_certificate, &config.public_key].into_iter().flatten();
        let public = public.map(|path| read(path)).collect::<Result<Vec<_>, _>>()?.join("\n");
        Self::parse(
            key.as_ref().unwrap_or(&certificate),
            &certificate,
            authorities.as_ref().unwrap_or(&certificate),
            Some(public).filter(|text| !text.is_empty()),
        )
    }

    /// Reads PEM. All three may be the same text: a CA is known by its certificate.
    pub(super) fn parse(
        key: &str,
        certificate: &str,
        authorities: &str,
        public: Option<String>,
    ) -> Result<Self, TlsError> {
        let all = |text: &str| pem::parse_many(text).unwrap_or_default();
        let key =
            all(key).into_iter().find(|block| block.tag().ends_with("PRIVATE KEY")).ok_or(TlsError::NoKey)?;
        let chain: Vec<Pem> = certificates(certificate).filter(|block| !is_root(block.contents())).collect();
        let roots: Vec<Pem> =
            certificates(authorities).filter(|block| is_authority(block.contents())).collect();

        let own = chain.first().ok_or(TlsError::NoCertificate)?.contents();
        let (cluster, facts) = Certificate::read(own).ok_or(TlsError::NoIdentity)?;
        let der = |block: &Pem| CertificateDer::from(block.contents().to_vec());
        let mut trusted = RootCertStore::empty();
        if trusted.add_parsable_certificates(roots.iter().map(der)).0 == 0 {
            return Err(TlsError::NoAuthority);
        }

        let private = PrivateKeyDer::try_from(key.contents().to_vec()).map_err(|_| TlsError::NoKey)?;
        let trusted = Arc::new(trusted);
        let provider = Arc::new(ring::default_provider());
        let chain_der: Vec<_> = chain.iter().map(der).collect();

        // A machine that joins has only the fingerprint of a CA, and needs its certificate.
        let with_roots = chain_der.iter().cloned().chain(roots.iter().map(der)).collect();
        let own: Vec<Pem> = std::iter::once(key).chain(chain).collect();
        let certificates = ByName {
            own: Arc::new(CertifiedKey::from_der(with_roots, private.clone_key(), &provider)?),
            public: public.as_deref().map(|text| certified_key(text, &provider).map(Arc::new)).transpose()?,
        };

        let expired = Arc::default();
        Ok(Self {
            server: Arc::new(server(&provider, &trusted, certificates, Arc::clone(&expired))?),
            expired,
            client: Arc::new(client(&provider, trusted, chain_der, private, &cluster)?),
            own: pem::encode_many(&own),
            authorities: pem::encode_many(&roots),
            public,
            certificate: facts,
            cluster,
        })
    }
}

fn blocks(text: &str) -> impl Iterator<Item = Pem> {
    pem::parse_many(text).unwrap_or_default().into_iter()
}

/// Returns the certificates in a PEM text.
pub(super) fn certificates(text: &str) -> impl Iterator<Item = Pem> {
    blocks(text).filter(|block| block.tag() == "CERTIFICATE")
}

/// Reads a private key and its certificates from one PEM text.
pub(super) fn certified_key(text: &str, provider: &CryptoProvider) -> Result<CertifiedKey, TlsError> {
    let key = blocks(text).find(|block| block.tag().ends_with("PRIVATE KEY")).ok_or(TlsError::NoPublicKey)?;
    let key = PrivateKeyDer::try_from(key.into_contents()).map_err(|_| TlsError::NoPublicKey)?;
    let chain: Vec<_> =
        certificates(text).map(|certificate| CertificateDer::from(certificate.into_contents())).collect();
    if chain.is_empty() {
        return Err(TlsError::NoPublicKey);
    }

    Ok(CertifiedKey::from_der(chain, key, provider)?)
}

/// Whether a certificate is that of a CA that has signed itself.
fn is_root(der: &[u8]) -> bool {
    let parsed = parse_x509_certificate(der);
    parsed.is_ok_and(|(_, parsed)| parsed.is_ca() && parsed.issuer() == parsed.subject())
}

fn is_authority(der: &[u8]) -> bool {
    parse_x509_certificate(der).is_ok_and(|(_, parsed)| parsed.is_ca())
}

fn server(
    provider: &Arc<CryptoProvider>,
    roots: &Arc<RootCertStore>,
    certificates: ByName,
    expired: Arc<Mutex<BTreeSet<Identity>>>,
) -> Result<ServerConfig, TlsError> {
    // Clients may show an API key instead.
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider));
    let verifier = Arc::new(ClientVerifier { chain: verifier.allow_unauthenticated().build()?, expired });
    let config =
        ServerConfig::builder_with_provider(Arc::clone(provider)).with_safe_default_protocol_versions()?;
    let mut config = config.with_client_cert_verifier(verifier).with_cert_resolver(Arc::new(certificates));
    config.alpn_protocols = vec![HTTP_2.to_vec(), HTTP_1.to_vec()];

    // A resumed session would not check the certificate again.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn client(
    provider: &Arc<CryptoProvider>,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    cluster: &ClusterId,
) -> Result<ClientConfig, TlsError> {
    let verifier = ServerVerifier {
        trusted: Trusted::Members(roots, cluster.clone()),
        algorithms: provider.signature_verification_algorithms,
    };

    let config =
        ClientConfig::builder_with_provider(Arc::clone(provider)).with_safe_default_protocol_versions()?;
    let config = config.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = config.with_client_auth_cert(chain, key)?;
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();

    // The server is known by its SPIFFE id. To a name it may show its public certificate.
    config.enable_sni = false;
    Ok(config)
}
