//! The validity periods of a process's certificates, so that monitoring can warn before a certificate expires.

use x509_parser::parse_x509_certificate;

use super::Tls;
use super::credentials::certificates;

impl Tls {
    /// Returns the kinds of certificates in use (`own`, `authority`, `public`), each with the beginning and the end of its validity in
    /// seconds since 1970. Of a chain, or of several CAs, the one that ends first counts.
    pub fn validities(&self) -> Vec<(&'static str, i64, i64)> {
        let current = self.current.load();
        let public = current.public.as_deref().unwrap_or_default();
        [("own", current.own.as_str()), ("authority", current.authorities.as_str()), ("public", public)]
            .into_iter()
            .filter_map(|(kind, text)| first_to_end(text).map(|(from, until)| (kind, from, until)))
            .collect()
    }
}

/// Returns the validity of the certificate in a PEM text that ends first.
fn first_to_end(text: &str) -> Option<(i64, i64)> {
    let validities = certificates(text).filter_map(|block| {
        let (_, certificate) = parse_x509_certificate(block.contents()).ok()?;
        let validity = certificate.validity();
        Some((validity.not_before.timestamp(), validity.not_after.timestamp()))
    });
    validities.min_by_key(|(_, until)| *until)
}

#[cfg(test)]
mod tests {
    use helixflow_base::ClusterId;

    use super::*;
    use crate::certificates::CertificateAuthority;

    #[test]
    fn of_several_certificates_the_one_that_ends_first_counts() {
        let cluster = ClusterId::new("alpha").expect("a valid name");
        let made_at = |unix_ms| CertificateAuthority::create(&cluster, unix_ms).expect("an authority");
        let older = made_at(1_000_000);
        let newer = made_at(9_000_000);
        let text = format!("{}{}{}", newer.key, newer.certificate, older.certificate);
        assert_eq!(first_to_end(&text), Some((1000 - 300, 1000 + 10 * 365 * 24 * 60 * 60)));
        assert_eq!(first_to_end(""), None);
    }
}
