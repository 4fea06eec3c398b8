//! Fields and variants that have another name in the code keep their released names in the log and in snapshots.

use std::collections::BTreeMap;

use helixflow_model::{KeyId, UnixMillis};
use helixflow_policy::state::{BatchRecord, BatchStep, KeyDigest, PeopleChange};
use serde::de::IgnoredAny;

use crate::support::read_as;

/// A stored struct, or a stored variant, of which only the names are read.
type Names = BTreeMap<String, IgnoredAny>;

#[test]
fn the_waiting_reason_of_a_batch_is_stored_as_its_obstacle() {
    let reason = Some("no replica".to_owned());

    let record: Names = read_as(&BatchRecord { waiting_reason: reason.clone(), ..BatchRecord::default() });
    assert!(record.contains_key("obstacle"), "{record:?}");

    let step: Names = read_as(&BatchStep::SetWaitingReason(reason));
    assert!(step.contains_key("SetObstacle"), "{step:?}");
}

#[test]
fn the_digest_of_a_sign_in_is_stored_as_a_session() {
    let digest = KeyDigest([1; 32]);
    let expires = UnixMillis(1);
    let id = KeyId::new("key-1").unwrap();

    for change in [
        PeopleChange::UseLink { link: digest, sign_in_digest: digest, expires },
        PeopleChange::AddKey { sign_in_digest: digest, id, digest, label: String::new(), expires },
    ] {
        let variant: BTreeMap<String, Names> = read_as(&change);
        let fields = variant.values().next().unwrap();
        assert!(fields.contains_key("session"), "{variant:?}");
    }
}
