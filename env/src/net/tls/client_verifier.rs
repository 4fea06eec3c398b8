//! The verifier for the certificates of callers. It tolerates a clock that is behind, and remembers whose certificate has expired.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use helixflow_base::Identity;
use parking_lot::Mutex;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::certificate::Certificate;

/// The most holders of expired certificates that are remembered.
const MAX_EXPIRED: usize = 1024;

#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) chain: Arc<dyn ClientCertVerifier>,
    /// The callers whose last certificate was from a trusted CA, but had expired.
    pub(super) expired: Arc<Mutex<BTreeSet<Identity>>>,
}

pub(super) fn time_of_verification(certificate: &Certificate, now: UnixTime) -> UnixTime {
    unix_time(certificate.time_of_verification(unix_ms(now)))
}

fn unix_ms(time: UnixTime) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX).saturating_mul(1000)
}

fn unix_time(unix_ms: i64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(u64::try_from(unix_ms).unwrap_or(0)))
}

impl ClientCertVerifier for ClientVerifier {
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verify_at = |time| self.chain.verify_client_cert(end_entity, intermediates, time);
        let Some((_, certificate)) = Certificate::read(end_entity) else { return verify_at(now) };

        let outcome = verify_at(time_of_verification(&certificate, now));
        if outcome.is_ok() {
            self.expired.lock().remove(&certificate.identity);
            return outcome;
        }

        // The dates are checked before the signature, so anybody could make up an expired certificate.
        let was_valid = || verify_at(unix_time(certificate.end_unix_ms())).is_ok();
        if certificate.has_ended(unix_ms(now)) && was_valid() {
            let mut expired = self.expired.lock();
            if expired.len() < MAX_EXPIRED {
                expired.insert(certificate.identity);
            }
        }

        outcome
    }

    fn client_auth_mandatory(&self) -> bool {
        self.chain.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}
