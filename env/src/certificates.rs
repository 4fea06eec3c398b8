//! The built-in certificate authority (CA) for mTLS: its root certificate, and the certificates that it issues to a
//! cluster's members and admins.
//!
//! A private key is generated where it is used, and leaves that machine only if its owner copies it: a request contains the
//! public key alone.

use std::net::IpAddr;
use std::time::Duration;

use helixflow_base::{ClusterId, Identity, Role};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateSigningRequestParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SerialNumber,
};
use time::OffsetDateTime;
use x509_parser::parse_x509_certificate;

/// How long certificates are valid unless the operator says otherwise.
pub const CERTIFICATE_LIFE: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// A CA's own certificate outlives every certificate that it issues.
const AUTHORITY_LIFE: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);
/// A certificate is valid from this long before its issue, for machines whose clock is behind, but at most a tenth of its life.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(300);

/// A request or a certificate that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The private key or the certificate of the CA is damaged.
    #[error("the certificate authority's key or certificate is damaged")]
    Authority(#[source] rcgen::Error),
    /// The certificate is not a CA certificate, or belongs to another key.
    #[error("the certificate is not a self-signed CA certificate, or does not match the private key")]
    Mismatch,
    /// The request is damaged, or not signed by the key that it contains.
    #[error("the certificate signing request is invalid")]
    Request(#[source] rcgen::Error),
    /// The certificate cannot be made.
    #[error("the certificate cannot be issued")]
    Issue(#[source] rcgen::Error),
}

/// The private key and the certificate of a CA, in PEM.
pub struct AuthorityFiles {
    /// The private key.
    pub key: String,
    /// The certificate.
    pub certificate: String,
}

/// A new private key, and the request for its certificate, both in PEM.
pub struct CertificateRequest {
    /// The private key, which stays here.
    pub key: String,
    /// The request, which goes to a CA.
    pub request: String,
}

/// What a new certificate says.
#[derive(Clone, Debug)]
pub struct Subject<'a> {
    /// The cluster.
    pub cluster: &'a ClusterId,
    /// The holder.
    pub identity: &'a Identity,
    /// The names and IP addresses at which clients that know no SPIFFE ids reach it: only for coordinators.
    pub hosts: &'a [String],
    /// The serial number, which grows with the replicated state. Revoking a holder rejects its certificates up to the current serial number.
    pub issued_at: u64,
    /// How long it is valid.
    pub life: Duration,
}

/// A CA that can issue certificates.
pub struct CertificateAuthority(Issuer<'static, KeyPair>);

impl CertificateRequest {
    /// Draws a private key.
    pub fn new() -> Result<Self, CertificateError> {
        let key = KeyPair::generate().map_err(CertificateError::Issue)?;
        let request = CertificateParams::default().serialize_request(&key);
        let request = request.and_then(|request| request.pem()).map_err(CertificateError::Issue)?;
        Ok(Self { key: key.serialize_pem(), request })
    }
}

/// Name prefix of a cluster's built-in CA.
const AUTHORITY_PREFIX: &str = "HelixFlow ";

/// Whether this is the certificate of a CA that [`CertificateAuthority::create`] has made, and that so serves one cluster.
pub(crate) fn is_cluster_authority(der: &[u8]) -> bool {
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(der) else { return false };
    let name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    name.is_some_and(|name| name.starts_with(AUTHORITY_PREFIX))
}

impl CertificateAuthority {
    /// Makes the CA of a cluster. `unix_ms` is the time.
    pub fn create(cluster: &ClusterId, unix_ms: i64) -> Result<AuthorityFiles, CertificateError> {
        let key = KeyPair::generate().map_err(CertificateError::Issue)?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, format!("{AUTHORITY_PREFIX}{cluster}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        set_validity(&mut params, unix_ms, AUTHORITY_LIFE);

        let certificate = params.self_signed(&key).map_err(CertificateError::Issue)?;
        Ok(AuthorityFiles { key: key.serialize_pem(), certificate: certificate.pem() })
    }

    /// Opens a CA from its key and certificate.
    pub fn open(files: &AuthorityFiles) -> Result<Self, CertificateError> {
        let key = KeyPair::from_pem(&files.key).map_err(CertificateError::Authority)?;
        let certificate = pem::parse(&files.certificate).map_err(|_| CertificateError::Mismatch)?;
        let fits = parse_x509_certificate(certificate.contents()).is_ok_and(|(_, certificate)| {
            let has_signed_itself = certificate.issuer() == certificate.subject();
            certificate.is_ca()
                && has_signed_itself
                && certificate.public_key().subject_public_key.data == key.der_bytes()
        });

        if !fits {
            return Err(CertificateError::Mismatch);
        }

        Issuer::from_ca_cert_pem(&files.certificate, key).map(Self).map_err(CertificateError::Authority)
    }

    /// Draws a private key, and returns it with its certificate, in PEM.
    pub fn issue_with_key(
        &self,
        subject: &Subject<'_>,
        unix_ms: i64,
        random: u64,
    ) -> Result<String, CertificateError> {
        let CertificateRequest { key, request } = CertificateRequest::new()?;
        Ok(format!("{key}{}", self.issue(&request, subject, unix_ms, random)?))
    }

    /// Issues a certificate for the key in a request. Nothing else of the request matters. `random` makes its number unique.
    pub fn issue(
        &self,
        request: &str,
        subject: &Subject<'_>,
        unix_ms: i64,
        random: u64,
    ) -> Result<String, CertificateError> {
        let request =
            CertificateSigningRequestParams::from_pem(request).map_err(CertificateError::Request)?;
        let Subject { cluster, identity, hosts, issued_at, life } = subject;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, identity.to_string());
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];

        if identity.role != Role::Operator {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }

        let number = (u128::from(*issued_at) << 64) | u128::from(random);
        params.serial_number = Some(SerialNumber::from_slice(&number.to_be_bytes()));
        set_validity(&mut params, unix_ms, *life);

        let uri = identity.to_uri(cluster).try_into().map(SanType::URI).map_err(CertificateError::Issue)?;
        params.subject_alt_names = vec![uri];
        for host in *hosts {
            params.subject_alt_names.push(match host.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(host.as_str().try_into().map_err(CertificateError::Issue)?),
            });
        }

        let issued = params.signed_by(&request.public_key, &self.0);
        issued.as_ref().map(Certificate::pem).map_err(|error| CertificateError::Issue(error.clone()))
    }
}

/// Returns a short name of a certificate, by which a join token recognises a CA: the first half of its SHA-256.
pub fn fingerprint(der: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, der);
    digest.as_ref().iter().take(16).map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the fingerprint of each certificate in a PEM text.
pub fn fingerprints(text: &str) -> Vec<String> {
    pem::parse_many(text).unwrap_or_default().iter().map(|block| fingerprint(block.contents())).collect()
}

fn set_validity(params: &mut CertificateParams, unix_ms: i64, life: Duration) {
    let time =
        |seconds: i64| OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let seconds = |duration: Duration| i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
    let now = unix_ms.div_euclid(1000);
    params.not_before = time(now.saturating_sub(seconds(MAX_CLOCK_DIFFERENCE.min(life / 10))));
    params.not_after = time(now.saturating_add(seconds(life)));
}
