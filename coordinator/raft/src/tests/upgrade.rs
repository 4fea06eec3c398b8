//! Tests of the Raft messages that coordinators of two releases exchange during a rolling upgrade.

use helixflow_model::{CoordinatorId, FeatureLevel, RequestId};
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, FEATURE_LEVEL};

use super::formats::bytes_of;
use crate::codec::{CodecError, decode};
use crate::record::{ForwardedWrite, ProposeMessage, ProposeReply, StateRecord, WriteAnswer, WriteRecord};

#[test]
fn a_state_of_a_higher_level_is_refused_rather_than_read_without_its_new_fields() {
    let mut bytes = bytes_of(&StateRecord(ClusterState::default()));
    // The level follows the version.
    bytes[1] = FEATURE_LEVEL.0 as u8 + 1;

    let Err(CodecError::Decode { source, .. }) = decode::<StateRecord>(&bytes) else { panic!("it was read") };
    assert!(source.to_string().contains("it needs feature level"), "{source}");
}

#[test]
fn a_forwarded_write_has_the_format_of_the_previous_release() {
    let request_id = RequestId::new("r").unwrap();
    let write = WriteRecord { write: None, command: Command::OpenSession };
    let bytes =
        bytes_of(&ProposeMessage { writes: vec![ForwardedWrite { request_id, traceparent: None, write }] });

    assert_eq!(bytes, b"\x04\x01\x01r\x00\x00\x0d\x0c\xabOpenSession");
    assert_eq!(decode::<ProposeMessage>(&bytes).unwrap().writes[0].write.command, Command::OpenSession);
}

#[test]
fn the_answers_to_forwarded_writes_have_the_format_of_the_previous_release() {
    let answers = vec![
        WriteAnswer::Applied { index: 7, outcome: CommandOutcome::Unchanged },
        WriteAnswer::LevelTooLow { needed: FeatureLevel(14), by: CoordinatorId(2), level: FeatureLevel(13) },
        WriteAnswer::DiskLow,
    ];
    let bytes = bytes_of(&ProposeReply { answers });

    assert_eq!(bytes, b"\x03\x03\x00\x07\x0d\x0a\xa9Unchanged\x03\x0e\x02\x0d\x04");
    assert_eq!(bytes_of(&decode::<ProposeReply>(&bytes).unwrap()), bytes);
}
