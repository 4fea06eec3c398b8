//! Tests of the positional formats and of the feature levels that guard them.

use helixflow_model::{CoordinatorId, FeatureLevel, FolderFile, ModelProfile, ModelSpec, Quantization};
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, CommandRefusal, Coordinator, LegacyCommand, LegacyOutcome,
    LegacyStateV3, LegacyStateV4, NAMED_FIELDS, Voting,
};
use proptest::prelude::*;

use crate::support::{add_version, any_log, apply, cluster, region, spec, with_current_epochs};

fn by_position<T: serde::Serialize + serde::de::DeserializeOwned>(value: &T) -> T {
    let config = bincode::config::standard();
    let bytes = bincode::serde::encode_to_vec(value, config).unwrap();
    bincode::serde::decode_from_slice(&bytes, config).unwrap().0
}

fn coordinator(level: u64) -> Coordinator {
    let address = || "host:1".to_owned();
    Coordinator { region: region("a"), grpc: address(), raft: address(), level: FeatureLevel(level) }
}

proptest! {
    #[test]
    fn the_positional_formats_hold_everything_below_the_level_of_named_fields(log in any_log(60)) {
        let mut state = ClusterState::default();
        for command in log {
            let mut command = with_current_epochs(&state, command);

            // These formats are written only while a coordinator needs them. At a higher level, the state has events.
            if let Command::RegisterCoordinator { coordinator, .. } | Command::AdmitCoordinator { coordinator, .. } = &mut command {
                coordinator.level = FeatureLevel(NAMED_FIELDS.0 - 1);
            }

            let legacy = LegacyCommand::of(&command);
            prop_assert_eq!(legacy.is_some(), command.level() < NAMED_FIELDS);

            let Some(legacy) = legacy else { continue };
            prop_assert_eq!(&Command::from(by_position(&legacy)), &command);

            let outcome = apply(&mut state, command);
            prop_assert_eq!(CommandOutcome::from(by_position(&LegacyOutcome::of(&outcome).unwrap())), outcome);

            if let Some(legacy) = LegacyStateV3::of(&state) {
                prop_assert_eq!(&ClusterState::from(by_position(&legacy)), &state);
            }
        }

        prop_assert_eq!(ClusterState::from(by_position(&LegacyStateV4::of(&state).unwrap())), state);
    }
}

#[test]
fn a_model_with_anything_that_the_positional_formats_lack_needs_named_fields() {
    let plain = || spec("m", 1, 1);
    let file = FolderFile { path: "config.json".to_owned(), size: plain().size, sha256: plain().sha256 };
    for spec in [
        ModelSpec { architecture: "gpt_oss".parse().unwrap(), ..plain() },
        ModelSpec { profile: Some(ModelProfile::default()), ..plain() },
        ModelSpec { files: vec![file], ..plain() },
        ModelSpec { quantization: Some(Quantization::None), ..plain() },
        ModelSpec { aliases: ["other".to_owned()].into(), ..plain() },
    ] {
        let mut state = cluster(&[]);
        let command = add_version(spec);
        assert_eq!(command.level(), NAMED_FIELDS);
        assert_eq!(apply(&mut state, command), CommandOutcome::Applied);
        assert!(LegacyStateV3::of(&state).is_none() && LegacyStateV4::of(&state).is_none());
    }
}

#[test]
fn an_old_coordinator_is_admitted_only_while_another_one_is_a_member() {
    for (level, is_admitted) in [(4, true), (5, false)] {
        let mut state = cluster(&[]);
        apply(
            &mut state,
            Command::RegisterCoordinator { id: CoordinatorId(1), coordinator: coordinator(level) },
        );
        assert!(state.due_stream_key().is_some(), "keys for streams need only level 4");

        let id = CoordinatorId(2);
        let admit = Command::AdmitCoordinator { id, coordinator: coordinator(4), voting: Voting::Voter };
        let reason = CommandRefusal::CoordinatorTooOld { id, level: FeatureLevel(4), needed: NAMED_FIELDS };
        let expected = if is_admitted { CommandOutcome::Applied } else { CommandOutcome::Refused { reason } };
        assert_eq!(apply(&mut state, admit), expected);
    }
}
