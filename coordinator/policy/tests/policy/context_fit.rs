//! Tests of `longest_context`: the planner places what it returns, and nothing longer that it would prefer.

use helixflow_policy::state::VersionSettings;

use helixflow_model::{Bytes, KvProfile, ModelProfile, ModelSpec};
use helixflow_policy::{
    placement::{NoContextFits, PlacementInputs, ShortfallReason, longest_context, plan},
    state::{ClusterState, Move},
};
use proptest::prelude::*;

use crate::support::{add_version, apply, cluster, region, spec};

const WEIGHTS: u64 = 10_000;

/// A model that needs one byte for each token of its context.
fn sized(context: u32, replicas: u32, can_be_split: bool) -> ModelSpec {
    let kv = KvProfile::dense(Bytes(1));
    let profile = Some(ModelProfile { can_be_split, weights: Bytes(WEIGHTS), kv, ..ModelProfile::default() });
    ModelSpec { context, profile, ..spec("m", WEIGHTS + u64::from(context), replicas) }
}

fn nodes(memories: &[u64]) -> ClusterState {
    cluster(&memories.iter().map(|memory| ("a", *memory)).collect::<Vec<_>>())
}

fn all_live(state: &ClusterState) -> PlacementInputs {
    PlacementInputs { live: state.nodes().keys().copied().collect(), ..PlacementInputs::default() }
}

fn longest(state: &ClusterState, spec: &ModelSpec) -> Result<u32, NoContextFits> {
    longest_context(state, &all_live(state), spec, &VersionSettings::default(), false, None)
}

/// The number of shards of each replica that the planner places with this context.
fn placed(state: &ClusterState, spec: &ModelSpec, context: u32) -> Vec<usize> {
    let mut state = state.clone();
    apply(
        &mut state,
        add_version(if context == spec.context { spec.clone() } else { spec.with_context(context) }),
    );

    let shards = |step| if let Move::PlaceReplica { shards, .. } = step { Some(shards.len()) } else { None };
    plan(&state, &all_live(&state)).moves.into_iter().filter_map(shards).collect()
}

#[test]
fn the_context_is_the_models_own_or_the_longest_multiple_of_1024_that_fits() {
    let fit = |memory, context| longest(&nodes(&[WEIGHTS + memory]), &sized(context, 1, false)).ok();
    assert_eq!(
        [fit(5000, 5000), fit(4999, 5000), fit(2048, 5000), fit(2047, 5000)],
        [Some(5000), Some(4096), Some(2048), None]
    );
    assert_eq!([fit(512, 512), fit(511, 512), fit(9000, u32::MAX)], [Some(512), None, Some(8192)]);
}

#[test]
fn all_replicas_come_before_a_longer_context_unless_they_never_fit() {
    let state = nodes(&[WEIGHTS + 8192, WEIGHTS + 4096]);
    assert_eq!(
        [0, 1, 2, 3].map(|replicas| longest(&state, &sized(16_384, replicas, false))),
        [8192, 8192, 4096, 8192].map(Ok)
    );
}

#[test]
fn a_model_is_split_for_a_longer_context_only_if_one_node_holds_less_than_32768_tokens() {
    let fit = |memory| longest(&nodes(&[WEIGHTS + memory; 2]), &sized(65_536, 1, true));
    assert_eq!([fit(32_768), fit(32_767)], [Ok(32_768), Ok(65_536)]);
}

#[test]
fn only_the_memory_of_what_is_replaced_counts_as_free() {
    let mut state = nodes(&[WEIGHTS + 8192]);
    let old = sized(8192, 1, false);
    apply(&mut state, add_version(old.clone()));
    assert_eq!(longest(&state, &old), Ok(8192));

    let new = ModelSpec { version: "2".to_owned(), sha256: "f".repeat(64), ..old };
    assert!(longest(&state, &new).is_err(), "the first version waits for the next plan");
    assert_eq!(
        longest_context(&state, &all_live(&state), &new, &VersionSettings::default(), true, None),
        Ok(8192)
    );
}

#[test]
fn regions_and_the_limit_of_an_engine_apply_and_a_refusal_says_why() {
    let state = nodes(&[WEIGHTS + 8192]);
    let spec = sized(8192, 1, false);
    let fit = |name, limit| {
        longest_context(
            &state,
            &all_live(&state),
            &spec,
            &VersionSettings { regions: [region(name)].into(), ..Default::default() },
            false,
            Some(Bytes(limit)),
        )
    };

    assert_eq!(fit("a", WEIGHTS + 4000), Ok(3072));
    assert!(
        fit("a", WEIGHTS)
            .unwrap_err()
            .to_string()
            .starts_with("even with a context of 2048 tokens, it needs")
    );

    let elsewhere = fit("b", u64::MAX).unwrap_err();
    assert_eq!(elsewhere.reason, ShortfallReason::OutsideRegions);
    assert!(elsewhere.to_string().ends_with("; node-1 is outside the model's regions"));
}

proptest! {
    #[test]
    fn the_planner_places_the_context_and_no_longer_one_that_is_as_good(
        memories in prop::collection::vec(0..70_000_u64, 0..5),
        own in 1..100_000_u32,
        replicas in 1..4_u32,
        can_be_split: bool,
    ) {
        let state = nodes(&memories);
        let spec = sized(own, replicas, can_be_split);
        let Ok(context) = longest(&state, &spec) else {
            prop_assert!(placed(&state, &spec, own).is_empty() && placed(&state, &spec, own.min(2048)).is_empty());
            return Ok(());
        };

        let shards = placed(&state, &spec, context);
        prop_assert!(!shards.is_empty());

        let wanted = if placed(&state, &spec, own.min(2048)).len() == replicas as usize { replicas as usize } else { 1 };
        prop_assert!(shards.len() >= wanted);

        if context != own {
            prop_assert!(context % 1024 == 0 && (2048..own).contains(&context));
            let longer = placed(&state, &spec, own.min(context + 1024));
            let is_split = |shards: &[usize]| shards[..wanted].iter().any(|count| *count > 1);
            prop_assert!(longer.len() < wanted || (context >= 32_768 && !is_split(&shards) && is_split(&longer)));
        }
    }
}
