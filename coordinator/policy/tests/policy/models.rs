//! Tests of the names, files and profiles of models.

use helixflow_model::{Bytes, FolderFile, ModelProfile, ModelSpec, NodeId};
use helixflow_policy::{
    placement::{PlacementInputs, plan},
    state::{ClusterState, CommandOutcome, CommandRefusal, Field, MAX_MODEL_FILES, Resource},
};

use crate::support::{add_version, apply, cluster, model, spec};

fn named(id: &str, aliases: &[&str]) -> ModelSpec {
    ModelSpec { aliases: aliases.iter().map(|alias| (*alias).to_owned()).collect(), ..spec(id, 5, 1) }
}

fn with_files(id: &str, paths: impl IntoIterator<Item = impl ToString>) -> ModelSpec {
    let file = |path: String| FolderFile { path, size: Bytes(1), sha256: "0".repeat(64) };
    ModelSpec { files: paths.into_iter().map(|path| file(path.to_string())).collect(), ..spec(id, 5, 1) }
}

fn add(state: &mut ClusterState, spec: ModelSpec) -> Result<CommandOutcome, CommandRefusal> {
    match apply(state, add_version(spec)) {
        CommandOutcome::Refused { reason } => Err(reason),
        outcome => Ok(outcome),
    }
}

#[test]
fn a_known_version_gains_aliases_and_each_name_means_one_model() {
    let mut state = cluster(&[]);
    let id = "unsloth/Qwen3-8B-GGUF:Q4_K_M";
    assert_eq!(add(&mut state, named(id, &["a@1"])), Ok(CommandOutcome::Applied));
    assert_eq!(add(&mut state, named(id, &["b"])), Ok(CommandOutcome::Applied));
    assert_eq!(add(&mut state, named(id, &["a@1"])), Ok(CommandOutcome::Unchanged));
    assert!(add(&mut state, ModelSpec { version: "2".to_owned(), ..named(id, &["b"]) }).is_ok());

    for name in [id, "a@1", "b"] {
        assert_eq!(state.resolve_model(name), Some(&model(id)));
        let taken = CommandRefusal::NameTaken { name: name.to_owned(), model: model(id) };
        assert_eq!(add(&mut state, named("Qwen/Qwen3-8B", &[name])), Err(taken));
    }

    assert!(matches!(add(&mut state, named("b", &[])), Err(CommandRefusal::NameTaken { .. })));
    assert_eq!(state.resolve_model("Qwen/Qwen3-8B"), None);
}

#[test]
fn aliases_are_bounded_also_when_they_are_merged() {
    let mut state = cluster(&[]);
    let invalid = Err(CommandRefusal::InvalidField { field: Field::Aliases });
    for alias in ["", "a\nb", &"a".repeat(ModelSpec::MAX_ALIAS_BYTES + 1)] {
        assert_eq!(add(&mut state, named("m", &[alias])), invalid);
    }

    for number in 0..ModelSpec::MAX_ALIASES {
        assert!(add(&mut state, named("m", &[&number.to_string()])).is_ok());
    }

    assert_eq!(add(&mut state, named("m", &["more"])), invalid);
}

#[test]
fn files_stay_inside_their_folder_and_are_bounded() {
    let mut state = cluster(&[]);
    let invalid = Err(CommandRefusal::InvalidField { field: Field::Files });
    for path in ["", "/a", "../a", "a/../../b", "a//b", "./a", "a/", "a\0", "twice", &"a".repeat(257)] {
        assert_eq!(add(&mut state, with_files("m", ["twice", path])), invalid, "{path:?}");
    }

    let mut unhashed = with_files("m", ["a"]);
    unhashed.files[0].sha256.pop();
    assert_eq!(add(&mut state, unhashed), invalid);
    assert_eq!(add(&mut state, with_files("m", 0..=FolderFile::MAX_COUNT)), invalid);

    for number in 0..MAX_MODEL_FILES / FolderFile::MAX_COUNT {
        assert!(add(&mut state, with_files(&format!("m{number}"), 0..FolderFile::MAX_COUNT)).is_ok());
    }

    let full = add(&mut state, with_files("m", ["1_Pooling/config.json"]));
    assert!(matches!(full, Err(CommandRefusal::TooMany { resource: Resource::ModelFiles, .. })), "{full:?}");
}

#[test]
fn a_version_that_an_earlier_release_added_can_be_added_again_with_its_description() {
    let mut state = cluster(&[]);
    let old = ModelSpec { architecture: "other".parse().unwrap(), ..spec("m", 5, 1) };
    add(&mut state, old.clone()).unwrap();

    let new =
        ModelSpec { profile: Some(ModelProfile::default()), memory: Bytes(3), ..with_files("m", ["a"]) };
    assert_eq!(add(&mut state, new.clone()), Ok(CommandOutcome::Unchanged));
    assert!(state.models().values().eq([&old]));

    let other_weights = ModelSpec { sha256: "f".repeat(64), ..new };
    assert!(matches!(add(&mut state, other_weights), Err(CommandRefusal::ModelDiffers { .. })));
}

#[test]
fn a_model_without_chunks_is_split_by_its_profile_whatever_the_size_of_its_files() {
    let mut state = cluster(&[("a", 70), ("a", 70)]);
    let weights = Bytes(80);
    let outside_layers = Bytes(40);
    let profile =
        Some(ModelProfile { can_be_split: true, weights, outside_layers, ..ModelProfile::default() });
    let architecture = "new_family".parse().unwrap();
    add(&mut state, ModelSpec { architecture, profile, size: Bytes(500), ..spec("m", 120, 1) }).unwrap();

    let inputs = PlacementInputs { live: [NodeId(1), NodeId(2)].into(), ..PlacementInputs::default() };
    let command = plan(&state, &inputs).into_command().unwrap();
    assert_eq!(apply(&mut state, command), CommandOutcome::Applied);

    let shards = state.replicas().values().flat_map(|replica| &replica.shards);
    assert_eq!(shards.map(|shard| shard.layers.count()).collect::<Vec<_>>(), [1, 3]);
}

#[test]
fn the_layers_of_a_model_with_experts_are_divided_by_the_weights_that_a_token_reads() {
    let layers_by_node = |inactive_weights| {
        let mut state = cluster(&[("a", 1000), ("a", 1000)]);

        // Twelve layers of 100 bytes, and an output layer of 40.
        let weights = Bytes(1240);
        let outside_layers = Bytes(40);
        let profile = ModelProfile {
            can_be_split: true,
            weights,
            outside_layers,
            inactive_weights,
            ..ModelProfile::default()
        };
        add(&mut state, ModelSpec { layers: 12, profile: Some(profile), ..spec("m", 1240, 1) }).unwrap();

        let inputs = PlacementInputs { live: [NodeId(1), NodeId(2)].into(), ..PlacementInputs::default() };
        let command = plan(&state, &inputs).into_command().unwrap();
        assert_eq!(apply(&mut state, command), CommandOutcome::Applied);

        let shards = state.replicas().values().flat_map(|replica| &replica.shards);
        shards.map(|shard| shard.layers.count()).collect::<Vec<_>>()
    };
    assert_eq!(layers_by_node(Bytes(0)), [6, 6]);

    // With a tenth of each layer active, the output layer costs as much as four.
    assert_eq!(layers_by_node(Bytes(1080)), [4, 8]);
}
