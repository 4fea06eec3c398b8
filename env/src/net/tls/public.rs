//! A server certificate from a public CA, for clients that call a coordinator by a public name.

use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;

/// Shows the public certificate to clients that call one of its names, and the cluster's to all others. The cluster's own processes call no
/// name.
#[derive(Debug)]
pub(super) struct ByName {
    pub(super) own: Arc<CertifiedKey>,
    pub(super) public: Option<Arc<CertifiedKey>>,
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
