//! Tests of the change from positional to named fields: what 0.1.1 wrote, what it is sent, and the golden named formats.

use helixflow_model::{
    Bytes, CoordinatorId, FolderFile, KvProfile, ModelProfile, ModelSpec, ModelTask, Quantization, RequestId,
};
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, Coordinator, FEATURE_LEVEL, NAMED_FIELDS,
};
use openraft::EntryPayload;

use super::formats::{assert_golden, bytes_of, demanding, golden, log};
use crate::backup::Backup;
use crate::codec::{CodecError, decode};
use crate::record::{
    EntryRecord, ForwardedWrite, LoggedWrite, PayloadFormat, ProposeMessage, ProposeReply, StateRecord,
    WriteAnswer, WriteRecord,
};
use crate::types::Entry;

fn entry_of(bytes: &[u8]) -> Entry {
    decode::<EntryRecord>(bytes).expect("an entry").try_into().expect("a valid membership")
}

fn backup_of_level_4() -> Backup {
    Backup::from_bytes(&golden("v4-backup")[0]).expect("a backup")
}

fn apply(state: &mut ClusterState, command: Command) {
    assert_eq!(state.apply(state.epoch().0 + 1, command), CommandOutcome::Applied);
}

fn upgrade(state: &mut ClusterState, id: CoordinatorId) {
    let coordinator = Coordinator { level: NAMED_FIELDS, ..state.coordinators()[&id].clone() };
    apply(state, Command::RegisterCoordinator { id, coordinator });
}

/// Adds a model with every field that needs names.
fn add_described_model() -> Command {
    let kv = KvProfile { per_token: Bytes(1), per_window_token: Bytes(2), window: 3, per_sequence: Bytes(4) };
    let task = ModelTask::Rerank;
    let weights = Bytes(200);
    let outside_layers = Bytes(20);
    let spec = ModelSpec {
        id: "Qwen/Qwen3-8B".parse().expect("a valid name"),
        architecture: "qwen3_moe".parse().expect("a valid name"),
        profile: Some(ModelProfile {
            task,
            can_be_split: true,
            weights,
            outside_layers,
            kv,
            ..ModelProfile::default()
        }),
        files: vec![FolderFile { path: "config.json".to_owned(), size: Bytes(9), sha256: "0".repeat(64) }],
        quantization: Some(Quantization::Q4K),
        aliases: ["Qwen/Qwen3-8B@main".to_owned()].into(),
        gpus: None,
        launch: Default::default(),
        sizing: None,
        recipe: None,
        parallelism: None,
        ..demanding()
    };
    Command::AddVersion { spec, settings: Some(Box::default()) }
}

fn upgraded_state() -> ClusterState {
    let mut state = backup_of_level_4().state;
    (1..=3).for_each(|id| upgrade(&mut state, CoordinatorId(id)));
    apply(&mut state, add_described_model());
    state
}

fn named_log() -> Vec<Entry> {
    let mut log = log();
    let payload = EntryPayload::Normal(LoggedWrite {
        proposal: add_described_model().into(),
        format: PayloadFormat::Named,
    });
    log.push(Entry { payload, ..log[0].clone() });

    log.retain_mut(|entry| match &mut entry.payload {
        EntryPayload::Normal(write) => {
            write.format = PayloadFormat::Named;
            true
        }
        EntryPayload::Blank | EntryPayload::Membership(_) => false,
    });

    log
}

#[test]
fn the_log_of_level_4_gives_the_state_of_its_backup_and_both_are_written_back_unchanged() {
    let backup = backup_of_level_4();
    let mut state = ClusterState::default();
    for bytes in golden("v4-entry") {
        let entry = entry_of(&bytes);
        assert_eq!(bytes_of(&EntryRecord::from(entry.clone())), bytes);

        if let EntryPayload::Normal(write) = entry.payload
            && entry.log_id.index <= backup.state.epoch().0
        {
            state.apply(entry.log_id.index, write.proposal);
        }
    }

    assert_eq!(state, backup.state);
    assert_eq!(backup.to_bytes().expect("a small backup"), golden("v4-backup")[0]);
}

#[test]
fn snapshots_have_named_fields_once_every_coordinator_reads_them_and_backups_once_they_need_them() {
    let mut backup = backup_of_level_4();
    for (id, format) in [(1, 4), (2, 4), (3, 5)] {
        upgrade(&mut backup.state, CoordinatorId(id));
        assert_eq!(bytes_of(&StateRecord(backup.state.clone()))[0], format);
    }

    let is_named = |backup: &Backup| {
        let bytes = backup.to_bytes().expect("a small backup");
        assert_eq!(Backup::from_bytes(&bytes).ok().as_ref(), Some(backup));
        bytes.windows(12).any(|window| window == b"last_replica")
    };
    assert!(!is_named(&backup));

    apply(&mut backup.state, add_described_model());
    assert!(is_named(&backup));
}

#[test]
fn named_records_are_written_and_read_as_at_level_5() {
    let entries = named_log().into_iter().map(|entry| ("v5-entry", bytes_of(&EntryRecord::from(entry))));
    assert_golden(&Vec::from_iter(entries.chain([("v5-state", bytes_of(&StateRecord(upgraded_state())))])));
    assert_eq!(Vec::from_iter(golden("v5-entry").iter().map(|bytes| entry_of(bytes))), named_log());
    assert_eq!(decode::<StateRecord>(&golden("v5-state")[0]).expect("a state").0, upgraded_state());
}

#[test]
fn a_state_of_a_higher_level_is_refused_rather_than_read_without_its_new_fields() {
    let mut bytes = bytes_of(&StateRecord(upgraded_state()));
    // The level follows the version.
    bytes[1] = FEATURE_LEVEL.0 as u8 + 1;
    let Err(CodecError::Decode { source, .. }) = decode::<StateRecord>(&bytes) else { panic!("it was read") };
    assert!(source.to_string().contains("it needs feature level"), "{source}");
}

#[test]
fn forwarded_writes_and_their_answers_keep_the_format_that_level_4_reads() {
    let message = |format, command| {
        let request_id = RequestId::new("r").expect("a valid name");
        let write = WriteRecord { write: None, command };
        bytes_of(&ProposeMessage {
            writes: vec![ForwardedWrite { request_id, traceparent: None, write }],
            format,
        })
    };

    let reply = |format| {
        let answers =
            vec![WriteAnswer::Applied { index: 7, outcome: CommandOutcome::Unchanged }, WriteAnswer::DiskLow];
        bytes_of(&ProposeReply { answers, format })
    };

    assert_eq!(message(PayloadFormat::Legacy, Command::OpenSession), [3, 1, 1, b'r', 0, 0, 16]);
    assert_eq!(reply(PayloadFormat::Legacy), [2, 2, 0, 7, 1, 4]);

    for format in [PayloadFormat::Legacy, PayloadFormat::Named] {
        for command in [Command::OpenSession, add_described_model()] {
            let read: ProposeMessage = decode(&message(format, command.clone())).expect("a message");
            assert_eq!(read.writes[0].write.command, command);
        }
        assert_eq!(bytes_of(&decode::<ProposeReply>(&reply(format)).expect("a reply")), reply(format));
    }
}
