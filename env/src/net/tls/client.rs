//! Client-side TLS without a client certificate: for clients with an API key, and for machines that are joining.

use std::io;
use std::sync::Arc;

use helixflow_base::Peer;
use rustls::client::WebPkiServerVerifier;
use rustls::crypto::ring;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

use super::credentials::certified_key;
use super::credentials::{HTTP_2, TlsError, certificates};
use super::handshake::server_name;
use super::verifier::{ServerVerifier, Trusted};
use crate::Disk;
use crate::certificates::{fingerprint, is_cluster_authority};
use crate::disk::RealDisk;
use crate::net::Connection;

/// The variable with further CAs to trust, in PEM: those of a proxy that inspects encrypted connections, for instance.
const FURTHER_AUTHORITIES: &str = "SSL_CERT_FILE";

/// Returns the CAs that browsers trust, and those that the user names.
fn public_roots() -> RootCertStore {
    let mut roots = RootCertStore::from_iter(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
    let further = std::env::var_os(FURTHER_AUTHORITIES).map(|path| RealDisk.read(path.as_ref()));
    match further {
        Some(Ok(text)) => {
            let text = String::from_utf8_lossy(&text);
            roots.add_parsable_certificates(
                certificates(&text).map(|certificate| certificate.into_contents().into()),
            );
        }
        Some(Err(error)) => {
            tracing::warn!(%error, "the file that {FURTHER_AUTHORITIES} names cannot be read");
        }
        None => {}
    }

    roots
}

/// Returns the CAs in this PEM text, and by default the public ones.
fn trusted_roots(authorities: Option<&str>) -> Result<RootCertStore, TlsError> {
    let Some(text) = authorities else { return Ok(public_roots()) };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates(text).map(|certificate| certificate.into_contents().into()));
    if roots.is_empty() { Err(TlsError::NoAuthority) } else { Ok(roots) }
}

/// Returns how to connect to a server that is known by its name, and whose certificate is from a CA in this PEM text, by default
/// a public one.
pub fn tls_with_authorities(authorities: Option<&str>) -> Result<ClientConfig, TlsError> {
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let config = config.with_safe_default_protocol_versions()?;
    Ok(config.with_root_certificates(trusted_roots(authorities)?).with_no_client_auth())
}

/// Returns how to connect to any server whose certificate is from a CA in this PEM text, whatever names it has. This is
/// PostgreSQL's `verify-ca`, and safe only with a CA that certifies no other server.
pub fn tls_without_name_check(authorities: &str) -> Result<ClientConfig, TlsError> {
    let provider = Arc::new(ring::default_provider());
    let trusted = Trusted::IssuedBy(Arc::new(trusted_roots(Some(authorities))?));
    let verifier =
        Arc::new(ServerVerifier { trusted, algorithms: provider.signature_verification_algorithms });
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// How a client without a certificate knows that it has reached the right cluster.
#[derive(Clone, Debug)]
#[warn(missing_docs)]
pub struct ClientTls(Arc<ClientConfig>);

impl ClientTls {
    /// Trusts the CAs in this PEM text, and by default those that browsers trust. The server's certificate must contain the name or
    /// address that the client calls, unless it is a coordinator's from the cluster's own CA. That one serves no other cluster,
    /// and does not know the names under which the DNS lists its coordinators.
    pub fn new(authorities: Option<&str>) -> Result<Self, TlsError> {
        let provider = Arc::new(ring::default_provider());
        let roots = Arc::new(trusted_roots(authorities)?);
        let by_name = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider)).build()?;
        let own = certificates(authorities.unwrap_or_default())
            .filter(|certificate| is_cluster_authority(certificate.contents()));
        let trusted = Trusted::CoordinatorsOrNamed(
            own.map(|certificate| fingerprint(certificate.contents())).collect(),
            by_name,
        );
        let verifier =
            Arc::new(ServerVerifier { trusted, algorithms: provider.signature_verification_algorithms });

        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        Ok(Self::from_config(
            config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth(),
        ))
    }

    /// For HTTP/1.1 with a server that is known by its name. `own` has a private key and its certificates, in PEM.
    pub(crate) fn for_https(authorities: Option<&str>, own: Option<&str>) -> Result<Self, TlsError> {
        let provider = Arc::new(ring::default_provider());
        let own = own.map(|text| certified_key(text, &provider)).transpose()?;
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config = config.with_root_certificates(trusted_roots(authorities)?);
        Ok(Self(Arc::new(match own {
            Some(own) => config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
            None => config.with_no_client_auth(),
        })))
    }

    /// Trusts the CAs with these fingerprints, as a join token has them.
    pub fn by_fingerprints(trusted: Vec<String>) -> Result<Self, TlsError> {
        let provider = ring::default_provider();
        let algorithms = provider.signature_verification_algorithms;
        let config =
            ClientConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions()?;
        let verifier = Arc::new(ServerVerifier { trusted: Trusted::Coordinators(trusted), algorithms });
        let mut config = config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();

        // To a name the coordinator may show its public certificate.
        config.enable_sni = false;
        Ok(Self::from_config(config))
    }

    fn from_config(mut config: ClientConfig) -> Self {
        config.alpn_protocols = vec![HTTP_2.to_vec()];
        Self(Arc::new(config))
    }

    /// Makes the client's half of the handshake.
    pub(crate) async fn connect(&self, mut connection: Connection, address: &str) -> io::Result<Connection> {
        let name = server_name(address)?;
        let connector = TlsConnector::from(Arc::clone(&self.0));
        let stream = connector.connect(name, connection.take_io()).await?;
        connection.peer = Peer::Anonymous;
        connection.io = Box::new(stream);
        Ok(connection)
    }
}
