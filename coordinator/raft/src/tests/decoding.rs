//! Tests of decoding invalid bytes: decoding rejects them or returns a value, and applying a decoded command never panics
//! and gives the same state on every replica.

use helixflow_model::NodeId;
use helixflow_policy::check::check;
use helixflow_policy::state::ClusterState;
use openraft::EntryPayload;
use proptest::prelude::*;
use proptest::sample::Index;

use super::formats::golden;
use super::released::backup;
use crate::codec::{Record, decode, encode};
use crate::record::{
    AppendMessage, ChangeMessage, EntryRecord, ProposeMessage, ProposeReply, SnapshotHeader, SnapshotRecord,
    StateRecord, VoteMessage,
};
use crate::types::Entry;

/// The number of random inputs, in `make test` and with `HELIXFLOW_FULL_COUNTS`.
const INPUTS: (u32, u32) = (512, 200_000);

fn cases() -> ProptestConfig {
    let full = std::env::var_os("HELIXFLOW_FULL_COUNTS").is_some_and(|value| value == "1");
    ProptestConfig::with_cases(if full { INPUTS.1 } else { INPUTS.0 })
}

/// Returns a state in the format of the first release, and one in today's.
fn stored_states() -> Vec<Vec<u8>> {
    let file = &golden("snapshot")[0];
    let (record, _checksum) = file.split_last_chunk::<4>().unwrap();
    let positional = decode::<SnapshotRecord>(record).unwrap().state;

    vec![positional, encode(&StateRecord(backup("0.1.6-fleet").state)).unwrap()]
}

/// Returns each entry of the first release, in its own format and in today's.
fn stored_entries() -> Vec<Vec<u8>> {
    let positional = golden("entry");
    let named = positional.iter().map(|bytes| encode(&decode::<EntryRecord>(bytes).unwrap()).unwrap());

    named.chain(positional.clone()).collect()
}

/// One of these records, with some bytes changed, and perhaps truncated.
fn damaged(records: Vec<Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let changes = prop::collection::vec((any::<Index>(), any::<u8>()), 0..4);
    (prop::sample::select(records), changes, prop::option::of(any::<Index>())).prop_map(
        |(mut bytes, changes, cut)| {
            for (at, byte) in changes {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }

            if let Some(cut) = cut {
                bytes.truncate(cut.index(bytes.len()));
            }

            bytes
        },
    )
}

/// Applies an entry to two replicas with the same state and compares them.
fn apply_everywhere(state: &ClusterState, entry: EntryRecord) {
    let Ok(Entry { payload: EntryPayload::Normal(write), .. }) = Entry::try_from(entry) else { return };
    let proposal = write;
    let mut one = state.clone();
    let mut other = state.clone();
    let index = state.epoch().0.saturating_add(1);
    assert_eq!(one.apply(index, proposal.clone()), other.apply(index, proposal));
    assert_eq!(one, other);

    check(&one);
}

fn decode_and_encode<T: Record>(bytes: &[u8]) {
    if let Ok(record) = decode::<T>(bytes) {
        encode(&record).expect("a decoded record can be encoded");
    }
}

proptest! {
    #![proptest_config(cases())]

    #[test]
    fn arbitrary_bytes_are_refused_or_decoded(
        version in 0..7_u8, body in prop::collection::vec(any::<u8>(), 0..200)
    ) {
        let bytes = [&[version][..], &body].concat();
        decode_and_encode::<EntryRecord>(&bytes);
        decode_and_encode::<StateRecord>(&bytes);

        decode_and_encode::<SnapshotRecord>(&bytes);
        decode_and_encode::<SnapshotHeader>(&bytes);
        decode_and_encode::<AppendMessage>(&bytes);
        decode_and_encode::<ProposeMessage>(&bytes);
        decode_and_encode::<ProposeReply>(&bytes);
        decode_and_encode::<ChangeMessage>(&bytes);
        decode_and_encode::<VoteMessage>(&bytes);
    }

    #[test]
    fn a_damaged_entry_is_refused_or_applied_equally_on_every_replica(
        bytes in damaged(stored_entries())
    ) {
        let StateRecord(state) = decode(&stored_states()[0]).expect("a state");
        if let Ok(entry) = decode::<EntryRecord>(&bytes) {
            apply_everywhere(&state, entry);
        }
    }

    #[test]
    fn nothing_panics_on_a_damaged_state_that_can_be_decoded(
        bytes in damaged(stored_states())
    ) {
        let Ok(StateRecord(state)) = decode::<StateRecord>(&bytes) else { return Ok(()) };
        check(&state);
        state.assignments(NodeId(1));
        for bytes in golden("entry") {
            apply_everywhere(&state, decode(&bytes).expect("an entry"));
        }
    }
}
