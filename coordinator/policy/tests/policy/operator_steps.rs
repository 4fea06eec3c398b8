//! The steps of the model-based test in `operator`.

use helixflow_model::RolloutStrategy;
use helixflow_policy::state::NodeHealth;
use proptest::prelude::*;

pub(crate) const MODELS: [&str; 3] = ["x", "y", "z"];
pub(crate) const GOOD: [&str; 7] = ["a", "b", "image", "wide", "pair", "split", "split2"];
pub(crate) const BROKEN: [&str; 4] = ["crashes", "dies", "hangs", "errs"];
/// They answer, and are worse for agents.
pub(crate) const REGRESSED: [&str; 2] = ["toolless", "garbles"];

#[derive(Clone, Copy, Debug)]
pub(crate) enum Size {
    Fixed(u32),
    Between(u32, u32),
}

#[derive(Clone, Debug)]
pub(crate) enum Action {
    /// Applies settings; without a version, to the current one.
    Apply {
        version: Option<&'static str>,
        size: Option<Size>,
        strategy: RolloutStrategy,
        priority: i32,
    },
    Scale(u32),
    RollBack,
    /// Goes on with a rollout that a crash has halted.
    Resume,
    /// Lets the present rollout stop the last replica.
    AllowDowntime,
    Remove,
    /// Removes the version that a rollback would lead to.
    RemovePrevious,
    /// Sets the fallback, or takes it away.
    FallBack(Option<&'static str>),
    /// Sets the weights of the model's adapter, or removes it.
    Adapt(Option<u8>),
    /// Adds a recipe for the model's family, or removes it.
    Recipe(bool),
    Load(usize),
    Elect,
    /// Starts a batch with this need, or ends it.
    Batch(u32),
    /// Sets the power budget that feeds this many GPUs.
    Feed(u32),
    /// Ends a member of the model's oldest group.
    LoseMember,
    Drain(u64, bool),
    SetHealth(u64, NodeHealth),
}

/// An action, its model, and the ticks after it.
pub(crate) type Step = (Action, &'static str, u32);

pub(crate) fn any_step() -> impl Strategy<Value = Step> {
    let version = prop_oneof![3 => prop::sample::select(&GOOD[..]), 2 => prop::sample::select(&BROKEN[..]), 1 => prop::sample::select(&REGRESSED[..])];
    let size = prop_oneof![
        (0..4_u32).prop_map(Size::Fixed),
        (0..2_u32, 1..4_u32).prop_map(|(min, max)| Size::Between(min, max))
    ];

    let strategy = (
        prop::option::weighted(0.4, prop::sample::select(&[10, 50][..])),
        prop::option::weighted(0.3, 0..2_u32),
        any::<bool>(),
    )
        .prop_map(|(canary_percent, max_unavailable, rollback_on_regression)| RolloutStrategy {
            canary_percent,
            max_unavailable,
            rollback_on_regression,
            ..RolloutStrategy::default()
        });

    let apply = (prop::option::weighted(0.8, version), prop::option::of(size), strategy, 0..2)
        .prop_map(|(version, size, strategy, priority)| Action::Apply { version, size, strategy, priority });
    let action = prop_oneof![
        10 => apply,
        4 => (0..5_u32).prop_map(Action::Scale),
        2 => Just(Action::RollBack),
        1 => Just(Action::Resume),
        1 => Just(Action::AllowDowntime),
        2 => Just(Action::Remove),
        1 => Just(Action::RemovePrevious),
        2 => prop::option::weighted(0.8, prop::sample::select(&MODELS[..])).prop_map(Action::FallBack),
        3 => prop::option::weighted(0.7, 0..2_u8).prop_map(Action::Adapt),
        6 => prop::sample::select(&[0, 1, 3, 30][..]).prop_map(Action::Load),
        1 => any::<bool>().prop_map(Action::Recipe),
        2 => Just(Action::Elect),
        2 => prop::sample::select(&[0, 1, 2500][..]).prop_map(Action::Batch),
        2 => (2..6_u32).prop_map(Action::Feed),
        2 => Just(Action::LoseMember),
        1 => (1..=2_u64, any::<bool>()).prop_map(|(node, drains)| Action::Drain(node, drains)),
        1 => (1..=2_u64, prop::sample::select(&[NodeHealth::Lost, NodeHealth::Live][..])).prop_map(|(node, health)| Action::SetHealth(node, health)),
    ];

    let name = prop_oneof![Just(MODELS[0]), prop::sample::select(&MODELS[..])];
    (action, name, prop_oneof![3 => 1..8_u32, 3 => 8..40_u32, 1 => 120..160_u32])
}
