//! Parses the SPIFFE identity, serial number and validity period of an X.509 certificate.

use std::time::Duration;

use helixflow_base::{ClusterId, Identity};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

/// What a certificate says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Certificate {
    pub(super) identity: Identity,
    /// Its number; any if another CA has issued it.
    pub(super) issued_at: u64,
    /// When it begins and ends to be valid, in milliseconds since 1970.
    valid: (i64, i64),
}

impl Certificate {
    /// Reads a certificate that names a member or an operator of a cluster.
    pub(super) fn read(der: &[u8]) -> Option<(ClusterId, Self)> {
        let (_, certificate) = parse_x509_certificate(der).ok()?;
        let names = certificate.subject_alternative_name().ok()??.value;
        let uris = names.general_names.iter().filter_map(|name| match name {
            GeneralName::URI(uri) => Some(*uri),
            _ => None,
        });

        let known =
            |uri| cluster_of(uri).and_then(|cluster| Some((Identity::from_uri(uri, &cluster)?, cluster)));
        let (identity, cluster) = uris.filter_map(known).next()?;
        let number =
            certificate.raw_serial().iter().fold(0, |number: u128, byte| (number << 8) | u128::from(*byte));
        let validity = certificate.validity();
        let valid = (validity.not_before.timestamp() * 1000, validity.not_after.timestamp() * 1000);

        // The upper half of 16 bytes.
        Some((cluster, Self { identity, issued_at: (number >> 64) as u64, valid }))
    }

    pub(super) const fn is_early(&self, unix_ms: i64) -> bool {
        unix_ms < self.valid.0
    }

    /// Returns the time at which to verify it. A clock that is behind, or an issuer's that was ahead, must not cut a machine off, so a
    /// certificate counts as begun for up to one lifetime before its beginning. Its end is never moved.
    pub(super) const fn time_of_verification(&self, unix_ms: i64) -> i64 {
        let (from, until) = self.valid;
        let earliest = from.saturating_sub(until.saturating_sub(from));

        if earliest <= unix_ms && unix_ms < from { from } else { unix_ms }
    }

    pub(super) const fn end_unix_ms(&self) -> i64 {
        self.valid.1
    }

    pub(super) const fn has_ended(&self, unix_ms: i64) -> bool {
        unix_ms > self.valid.1
    }

    pub(super) fn time_to_renewal(&self, unix_ms: i64) -> Duration {
        let (from, until) = self.valid;
        let due = from.saturating_add(until.saturating_sub(from) / 3 * 2);
        Duration::from_millis(u64::try_from(due.saturating_sub(unix_ms)).unwrap_or(0))
    }
}

/// Returns the cluster of a SPIFFE id.
fn cluster_of(uri: &str) -> Option<ClusterId> {
    let path = uri.strip_prefix("spiffe://")?;
    let end = ["/region/", "/operator/"].into_iter().filter_map(|start| path.find(start)).min()?;
    ClusterId::new(&path[..end]).ok()
}
