//! A server certificate from a public CA, for clients that call a coordinator by a public name.

use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::credentials::{TlsError, blocks, certificates};

/// Shows the public certificate to clients that call one of its names, and the cluster's to all others. The cluster's own processes call no
/// name.
#[derive(Debug)]
pub(super) struct ByName {
    pub(super) own: Arc<CertifiedKey>,
    pub(super) public: Option<Arc<CertifiedKey>>,
}

/// Reads a private key and its certificates from one PEM text.
pub(super) fn certified_key(text: &str, provider: &CryptoProvider) -> Result<CertifiedKey, TlsError> {
    let key = blocks(text).find(|block| block.tag().ends_with("PRIVATE KEY")).ok_or(TlsError::NoPublicKey)?;
    let key = PrivateKeyDer::try_from(key.into_contents()).map_err(|_| TlsError::NoPublicKey)?;
    let chain: Vec<_> = certificates(text).map(|one| CertificateDer::from(one.into_contents())).collect();
    if chain.is_empty() {
        return Err(TlsError::NoPublicKey);
    }
    Ok(CertifiedKey::from_der(chain, key, provider)?)
}

fn names(certificate: &CertifiedKey, host: &str) -> bool {
    let host = ServerName::try_from(host).ok();
    let certificate = certificate.cert.first().and_then(|first| ParsedCertificate::try_from(first).ok());
    host.zip(certificate).is_some_and(|(host, certificate)| verify_server_name(&certificate, &host).is_ok())
}

impl ResolvesServerCert for ByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let called =
            |public: &&Arc<CertifiedKey>| hello.server_name().is_some_and(|host| names(public, host));
        Some(Arc::clone(self.public.as_ref().filter(called).unwrap_or(&self.own)))
    }
}
