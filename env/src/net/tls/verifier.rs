//! The verifier for servers that are not known by a host name: it checks the identity in the certificate, or only its issuer.

use std::sync::Arc;

use helixflow_base::{ClusterId, Role};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::certificate::Certificate;
use super::client_verifier::time_of_verification;
use crate::certificates::fingerprint;

/// Which servers are right.
#[derive(Debug)]
pub(super) enum Trusted {
    /// The members of a cluster.
    Members(Arc<RootCertStore>, ClusterId),
    /// The coordinators of the cluster whose CA has one of these fingerprints. The server sends the CA's certificate.
    Coordinators(Vec<String>),
    /// The same, and every server whose certificate has the name that was called.
    CoordinatorsOrNamed(Vec<String>, Arc<WebPkiServerVerifier>),
    /// Every server whose certificate is from one of these CAs.
    IssuedBy(Arc<RootCertStore>),
}

#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub(super) trusted: Trusted,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let holder = Certificate::read(end_entity);
        let verified_at =
            holder.as_ref().map_or(now, |(_, certificate)| time_of_verification(certificate, now));

        let (roots, is_right) = match &self.trusted {
            // An operator's certificate may not serve.
            Trusted::Members(roots, cluster) => {
                let is_member = holder.is_some_and(|(of, certificate)| {
                    of == *cluster && certificate.identity.role != Role::Operator
                });
                (Arc::clone(roots), is_member)
            }
            Trusted::Coordinators(trusted) => {
                let mut roots = RootCertStore::empty();
                let known =
                    intermediates.iter().filter(|certificate| trusted.contains(&fingerprint(certificate)));
                roots.add_parsable_certificates(known.map(|certificate| certificate.clone().into_owned()));
                let role = holder.map(|(_, certificate)| certificate.identity.role);
                (Arc::new(roots), role == Some(Role::Coordinator))
            }
            Trusted::IssuedBy(roots) => (Arc::clone(roots), true),
            Trusted::CoordinatorsOrNamed(trusted, by_name) => {
                let by_holder = Self { trusted: Trusted::Coordinators(trusted.clone()), ..*self };
                let verified = by_holder.verify_server_cert(end_entity, intermediates, name, ocsp, now);
                return verified
                    .or_else(|_| by_name.verify_server_cert(end_entity, intermediates, name, ocsp, now));
            }
        };

        if roots.is_empty() {
            return Err(CertificateError::UnknownIssuer.into());
        }

        let parsed = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, verified_at, algorithms)?;
        is_right.then(ServerCertVerified::assertion).ok_or(CertificateError::NotValidForName.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
