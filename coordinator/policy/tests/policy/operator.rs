//! A model-based test of rollouts, autoscaling and priorities together. It runs seeded sequences of admin commands, demand, broken
//! versions, nodes that lack an image, adapters, fallbacks, groups, prefill pools, power budgets, batches, lost members, lost nodes and elections, and compares the fleet with a record of the admin's commands.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{
    AdapterWeights, Autoscaling, DeploymentSpec, LoraLimits, ModelId, NodeId, RolloutStrategy,
    SchedulingState, ShardPhase,
};
use helixflow_policy::deployment_setup::change_to;
use helixflow_policy::state::{
    ChangeOptions, ClusterState, Command, CommandOutcome, Deployment, ModelKey, NodeHealth, RolloutPhase,
    TargetVersion,
};
use helixflow_policy::validation::{Problem, problems};
use proptest::prelude::*;
use proptest::test_runner::{RngSeed, TestRunner};

use crate::adapters::adapter_of;
use crate::deploy::{settings, steer};
use crate::operator_steps::{Action, BROKEN, GOOD, MODELS, REGRESSED, Size, Step, any_step};
use crate::power::feed;
use crate::serving_fleet::{Engine, Fleet};
use crate::support::{apply, model, set_health, tenant};
use crate::validation::{applying, exported, propose};

/// The GPUs of the nodes. All but the first two are cordoned until the end.
const NODES: [u32; 6] = [2, 3, 8, 8, 8, 8];
/// The nodes that cannot pull an image.
const WITHOUT_IMAGE: [NodeId; 2] = [NodeId(1), NodeId(3)];
const IDLE_DELAY_S: u32 = 5;
/// The ticks in which the leader must have divided the traffic anew.
const REACTION: u32 = 3;

/// The record of one model.
#[derive(Default)]
struct Asked {
    spec: DeploymentSpec,
    /// The highest share of the requests for each version whose canary is paused.
    caps: BTreeMap<String, u32>,
    /// Whether only canaries have been able to answer ever since the last command or the loss of a node.
    is_canary_alone: bool,
    /// The fixed size, unless it came with the version and is rolled back with it.
    size: Option<u32>,
    /// The versions that have been the only one, and the latest of them.
    accepted: BTreeSet<String>,
    stable: String,
    was_ready: BTreeSet<String>,
    has_answered: BTreeSet<String>,
    /// The ticks for which a version has had too much traffic.
    excess: u32,
    /// The weights of its adapter.
    adapter: Option<u8>,
    /// Whether the leader has ever rolled it back.
    has_failed: bool,
    /// Whether the rollout has had the opt-in and a good stable replica in every tick so far.
    is_guarded: bool,
}

struct Trial {
    fleet: Fleet,
    asked: BTreeMap<&'static str, Asked>,
    ticks: u32,
}

fn ensure(holds: bool, invariant: &str, name: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(format!("{invariant}: {name}")) }
}

/// Returns the GPUs on each node.
fn gpus_of(version: &str) -> u32 {
    if version == "wide" { 2 } else { 1 }
}

fn takes_adapters(version: &str) -> bool {
    version != "pair" && !version.starts_with("split")
}

/// Changes the recipe of a model's family, which must leave every version and replica as it is.
fn set_recipe(state: &mut ClusterState, id: &ModelId, is_added: bool) {
    let before = state.clone();
    let Some(name) = before.versions(id).first().map(|(_, spec)| spec.architecture.to_string()) else {
        return;
    };

    let recipe = is_added.then(|| crate::recipes::recipe(&name));
    propose(state, Command::SetRecipe { name: name.clone(), recipe }).unwrap();
    assert_eq!(state.recipes().contains_key(&name), is_added);
    assert_eq!((state.models(), state.replicas()), (before.models(), before.replicas()));
}

impl Asked {
    fn version(&self) -> &str {
        &self.spec.template.model
    }

    /// Records the version that a command or the leader has chosen.
    fn follow_rollback(&mut self, now: &Deployment) {
        // Replicas of another size are converted.
        self.size = self.size.filter(|_| {
            (self.spec.template.gpus, self.spec.template.parallelism)
                == (now.spec.template.gpus, now.spec.template.parallelism)
        });

        self.spec.template = now.spec.template.clone();
        self.spec.rollout.canary_percent = None;
        self.spec.replicas = self.size.unwrap_or(now.spec.replicas);
        self.caps.remove(&now.version);
    }
}

impl Trial {
    fn new() -> Self {
        let mut trial = Self { fleet: Fleet::new(&NODES), asked: BTreeMap::new(), ticks: 0 };
        trial.fleet.lacks_image = WITHOUT_IMAGE.into();
        (3..=NODES.len() as u64).for_each(|node| trial.schedule(node, SchedulingState::Cordoned));
        trial
    }

    fn schedule(&mut self, node: u64, scheduling: SchedulingState) {
        apply(&mut self.fleet.state, Command::SetScheduling { node: NodeId(node), scheduling });
    }

    fn act(&mut self, action: &Action, name: &'static str) {
        let id = model(name);
        let state = &mut self.fleet.state;
        match (action, state.deployment(&id).zip(self.asked.get_mut(name))) {
            (Action::Apply { version, size, strategy, priority }, _) => {
                self.apply(name, *version, *size, *strategy, *priority);
            }
            (&Action::Scale(replicas), Some((known, asked))) => {
                let is_change = (asked.spec.replicas, asked.spec.autoscaling) != (replicas, None);
                apply(state, Command::ScaleModel { model: id.clone(), version: known.version, replicas });
                asked.spec.replicas = replicas;
                asked.spec.autoscaling = None;
                asked.size =
                    if is_change && replicas != known.spec.replicas { Some(replicas) } else { asked.size };
            }
            (Action::RollBack, Some((known, asked))) => {
                let command = Command::RollBack { name: id.clone(), expected: known.changed, reason: None };
                if propose(state, command) == Ok(CommandOutcome::Applied) {
                    asked.follow_rollback(&state.deployment(&id).unwrap());
                }
            }
            (
                Action::RemovePrevious,
                Some((Deployment { previous: Some(previous), rollout: None, .. }, _)),
            ) => {
                propose(state, Command::RemoveModel { model: id, version: previous.version }).unwrap();
            }
            (Action::FallBack(other), Some((_, asked))) => {
                let spec = DeploymentSpec { fallback: other.map(model), ..asked.spec.clone() };
                let is_valid =
                    other.is_none_or(|other| other != name && state.deployment(&model(other)).is_some());
                let command = applying(state, name, spec.clone());
                assert_eq!(propose(state, command).is_ok(), is_valid);
                asked.spec = if is_valid { spec } else { asked.spec.clone() };
            }
            (Action::Resume | Action::AllowDowntime, Some(_)) => {
                let resumes = matches!(action, Action::Resume);
                steer(
                    state,
                    name,
                    ChangeOptions { resumes, allows_downtime: !resumes, ..Default::default() },
                );
            }
            (Action::Remove, _) => self.remove(name),
            (Action::Adapt(weights), _) => return self.adapt(name, *weights),
            (Action::Recipe(is_added), _) => return set_recipe(state, &id, *is_added),
            (Action::Load(concurrency), _) => return self.fleet.load(name, *concurrency),
            (Action::LoseMember, _) => {
                let is_group = |engine: &&mut Engine| engine.key.id == id && engine.key.version == "pair";
                self.fleet
                    .engines
                    .values_mut()
                    .find(is_group)
                    .into_iter()
                    .for_each(|group| group.awaits_generation = true);
            }
            (Action::Feed(gpus), _) => return feed(state, *gpus),
            (Action::Batch(need), _) => {
                return self.fleet.clients.entry(name.to_owned()).or_default().batch_need = *need;
            }
            (Action::Elect, _) => return self.fleet.elect(),
            (Action::Drain(node, true), _) => return self.schedule(*node, SchedulingState::Draining),
            (Action::Drain(node, false), _) => return self.schedule(*node, SchedulingState::Active),
            (Action::SetHealth(node, health), _) => {
                set_health(state, *node, *health);
                return self.asked.values_mut().for_each(|asked| asked.is_canary_alone = true);
            }
            (
                Action::Scale(_)
                | Action::RollBack
                | Action::FallBack(_)
                | Action::Resume
                | Action::AllowDowntime,
                None,
            )
            | (Action::RemovePrevious, _) => {}
        }

        if let Some(asked) = self.asked.get_mut(name) {
            asked.is_canary_alone = true;
        }
    }

    fn remove(&mut self, name: &str) {
        let id = model(name);
        let state = &mut self.fleet.state;
        let removal = Command::ApplyDeployments { changes: [].into(), remove: [id.clone()].into() };
        let is_removed = propose(state, removal) == Ok(CommandOutcome::Applied);
        let is_needed = |(other, asked): (&&str, &Asked)| {
            asked.spec.fallback.as_ref() == Some(&id) || (*other == name && asked.adapter.is_some())
        };
        assert_eq!(is_removed, self.asked.contains_key(name) && !self.asked.iter().any(is_needed));

        self.asked.retain(|other, _| *other != name || !is_removed);
    }

    fn adapt(&mut self, base: &str, weights: Option<u8>) {
        let state = &mut self.fleet.state;
        let name = model(&format!("{base}-lora"));
        let before = (state.deployments().clone(), state.replicas().clone());

        let version = weights.map(|weights| TargetVersion::Adapter(AdapterWeights::fixture(weights).into()));
        let changes =
            version.map(|version| (name.clone(), change_to(state, &name, adapter_of(base), version)));
        let remove = weights.map_or([name].into(), |_| [].into());
        let outcome =
            propose(state, Command::ApplyDeployments { changes: changes.into_iter().collect(), remove });
        assert_eq!((state.deployments(), state.replicas()), (&before.0, &before.1));

        let Some(asked) = self.asked.get_mut(base) else { return };

        // An adapter that an automatic rollback has left without its base may still be replaced.
        let is_valid = weights.is_none() || takes_adapters(asked.version()) || asked.adapter.is_some();
        assert_eq!(outcome.is_ok(), is_valid, "{outcome:?}");

        asked.adapter = if is_valid { weights } else { None };
    }

    fn apply(
        &mut self,
        name: &'static str,
        version: Option<&str>,
        size: Option<Size>,
        rollout: RolloutStrategy,
        priority: i32,
    ) {
        let asked =
            self.asked.entry(name).or_insert_with(|| Asked { spec: settings("", 1, 1), ..Asked::default() });
        let version =
            version.unwrap_or(if asked.version().is_empty() { "a" } else { asked.version() }).to_owned();
        let mut base = settings(&version, 1, gpus_of(&version));

        if takes_adapters(&version) {
            base.template.engine = Some("vllm".to_owned());
            base.template.launch.lora = Some(LoraLimits::new(None, None, None));
        } else if asked.adapter.is_some() && takes_adapters(asked.version()) {
            let command = applying(&self.fleet.state, name, base);
            return assert!(propose(&mut self.fleet.state, command).is_err());
        }

        let (replicas, autoscaling) = match size {
            Some(Size::Fixed(replicas)) => (replicas, None),
            Some(Size::Between(min, max)) => (
                1,
                Some(Autoscaling { min, max, scale_down_delay_s: Some(IDLE_DELAY_S), ..Default::default() }),
            ),
            None => (asked.spec.replicas, asked.spec.autoscaling),
        };

        asked.is_guarded |= version != asked.version() && !asked.accepted.contains(&version);
        let before = self.fleet.state.deployment(&model(name)).map(|deployment| deployment.spec.replicas);
        asked.size = match autoscaling {
            None if version == asked.version() && before != Some(replicas) => Some(replicas),
            None if version == asked.version() => asked.size,
            _ => None,
        };

        if asked.stable.is_empty() {
            asked.stable.clone_from(&version);
            asked.accepted.insert(version.clone());
        }

        match rollout.canary_percent.filter(|_| version != asked.stable) {
            Some(percent) => asked.caps.insert(version.clone(), percent),
            None => asked.caps.remove(&version),
        };

        let tenants = [tenant(&format!("t{priority}"))].into();
        let aliases = [format!("{name}{priority}")].into();
        let fallback = asked.spec.fallback.take();
        asked.spec =
            DeploymentSpec { replicas, autoscaling, rollout, priority, tenants, aliases, fallback, ..base };

        let command = applying(&self.fleet.state, name, asked.spec.clone());
        let outcome = propose(&mut self.fleet.state, command);
        assert!(matches!(outcome, Ok(CommandOutcome::Applied | CommandOutcome::Unchanged)), "{outcome:?}");
    }

    fn run(&mut self, ticks: u32) -> Result<(), String> {
        for _ in 0..ticks {
            self.fleet.tick();
            self.ticks += 1;

            for (name, asked) in &mut self.asked {
                let id = model(name);
                let fleet = &self.fleet;
                let now = fleet.state.deployments().get(&id).unwrap();
                check_settings(name, asked, now)?;
                check_guard(fleet, &id, asked, now)?;
                check_promotion(fleet, &id, asked, now)?;
                check_traffic(fleet, &id, asked)?;
                check_adapter(fleet, name, asked)?;
                check_image(fleet, &id)?;
            }
        }

        Ok(())
    }

    /// Checks that the export can be applied and changes nothing, and that only an automatic rollback has left a problem.
    fn check_export(&self) -> Result<(), String> {
        let before = &self.fleet.state;
        let mut after = self.fleet.state.clone();
        let outcome = propose(&mut after, exported(before))?;

        // Applying a deployment again also dismisses the reason of its rollback, and its regression.
        let without_reasons = |state: &ClusterState| -> Vec<_> {
            state
                .deployments()
                .values()
                .map(|deployment| {
                    let mut deployment = Deployment { rollback_reason: None, ..deployment.clone() };
                    deployment.findings.regression = None;
                    deployment
                })
                .collect()
        };

        let is_same = (
            without_reasons(before),
            before.models(),
            before.adapters(),
            before.settings(),
            before.replicas(),
        ) == (
            without_reasons(&after),
            after.models(),
            after.adapters(),
            after.settings(),
            after.replicas(),
        );

        let is_refused = matches!(outcome, CommandOutcome::Refused { .. });
        ensure(is_same && !is_refused, "the export changes the cluster", &format!("{outcome:?}"))?;

        let is_explained = |problem: &Problem| {
            let base = problem.dependency.as_ref().filter(|_| problem.setting.key == "base");
            base.is_some_and(|base| self.asked[base.as_str()].has_failed)
        };
        let problems = problems(before);
        ensure(problems.iter().all(is_explained), "a command has left a problem", &format!("{problems:?}"))
    }

    /// Checks that GPUs serve requests while they are scarce.
    fn check_lockouts(&mut self) -> Result<(), String> {
        self.fleet.clients.values_mut().for_each(|clients| clients.batch_need = 0);
        feed(&mut self.fleet.state, NODES.iter().sum());

        for node in 1..=2 {
            self.schedule(node, SchedulingState::Active);
            set_health(&mut self.fleet.state, node, NodeHealth::Live);
        }

        self.run(100)?;
        let served = |fleet: &Fleet, name: &str| fleet.clients.get(name).map_or(0, |clients| clients.served);
        let before = MODELS.map(|name| served(&self.fleet, name));
        self.run(100)?;

        let is_busy =
            |name: &str| self.fleet.clients.get(name).is_some_and(|clients| clients.concurrency > 0);
        let mut usable = [NODES[0], NODES[1]];
        for (fence, engine) in &self.fleet.engines {
            let name = engine.key.id.as_str().trim_end_matches(":prefill");
            let is_idle =
                !is_busy(name) && self.asked[name].spec.autoscaling.is_some_and(|limits| limits.min == 0);
            let replica = self
                .fleet
                .state
                .replicas()
                .get(&fence.replica)
                .filter(|_| !is_idle && engine.phase != ShardPhase::Failed);

            for shard in replica.iter().flat_map(|replica| &replica.shards) {
                usable[shard.node.0 as usize - 1] -= gpus_of(&engine.key.version);
            }
        }

        for (name, before) in MODELS.into_iter().zip(before) {
            let Some(asked) = self.asked.get(name).filter(|asked| is_busy(name) && may_run(&asked.spec))
            else {
                continue;
            };

            let versions = [asked.version(), &asked.stable];
            let has_room = |version: &str| {
                let with_image = usable.iter().skip(usize::from(version == "image"));
                with_image.filter(|gpus| **gpus >= gpus_of(version)).count() > usize::from(version == "pair")
            };
            let could_run = versions.iter().all(|version| GOOD.contains(version) && has_room(version));
            ensure(
                !could_run || served(&self.fleet, name) > before,
                "a model that can run is locked out",
                name,
            )?;
        }

        Ok(())
    }

    /// Checks the end, with enough GPUs and with requests for every model.
    fn check_convergence(&mut self) -> Result<(), String> {
        (3..=NODES.len() as u64).for_each(|node| self.schedule(node, SchedulingState::Active));
        MODELS.iter().for_each(|name| self.fleet.load(name, 4));
        self.run(260)?;

        let replicas = self.fleet.state.replicas().clone();
        self.run(20)?;
        for (name, asked) in self.asked.iter().filter(|(_, asked)| GOOD.contains(&asked.stable.as_str())) {
            let id = model(name);
            let version = asked.version();
            let now = &self.fleet.state.deployments()[&id];
            let own = self.fleet.engines.iter().filter(|(_, engine)| engine.key.id == id);
            let placed = own.clone().count() as u32;
            if !may_run(&asked.spec) {
                ensure(placed == 0, "a stopped model has replicas", name)?;
                continue;
            }

            let is_paused = asked.caps.contains_key(version);
            let is_steady = own.clone().all(|(fence, _)| replicas.contains_key(&fence.replica));
            ensure(is_steady || now.spec.autoscaling.is_some(), "replicas keep changing", name)?;
            ensure(is_paused || GOOD.contains(&version), "a broken version is not rolled back", name)?;
            ensure(is_paused == now.rollout.is_some(), "a rollout does not end as asked", name)?;

            let size = now.spec.replicas;
            if is_paused {
                let size_of = |version: &str| (gpus_of(version), version == "pair");
                let is_comparable = size_of(version) == size_of(&asked.stable) && asked.size.is_some();
                ensure(!is_comparable || placed >= size, "a change of the size has no effect", name)?;
                ensure(
                    self.fleet.shares(&id).len() >= 2,
                    "a paused canary is not compared with the old version",
                    name,
                )?;
            } else {
                let pool = self
                    .fleet
                    .engines
                    .values()
                    .filter(|engine| engine.key.id.as_str() == format!("{name}:prefill"));

                let expected = asked.spec.template.launch.prefill.iter().map(|_| version);
                ensure(
                    pool.map(|engine| engine.key.version.as_str()).eq(expected),
                    "prefill replicas do not follow their version",
                    name,
                )?;

                let is_current = own.clone().all(|(_, engine)| engine.key.version == version);
                ensure(
                    is_current && size > 0 && (placed == size || now.spec.autoscaling.is_some()),
                    "replicas do not converge",
                    name,
                )?;
            }
        }

        Ok(())
    }
}

fn may_run(spec: &DeploymentSpec) -> bool {
    spec.replicas > 0 || spec.autoscaling.is_some()
}

/// Checks that only an admin or a rollback of a broken version changes the settings.
fn check_settings(name: &str, asked: &mut Asked, now: &Deployment) -> Result<(), String> {
    if now.version != asked.version() {
        let is_refused = asked.version() == "toolless"
            || (REGRESSED.contains(&asked.version()) && asked.spec.rollout.rollback_on_regression);
        ensure(
            (BROKEN.contains(&asked.version()) || is_refused) && now.rollback_reason.is_some(),
            "the weights change unasked",
            name,
        )?;

        asked.follow_rollback(now);
        asked.has_failed = true;
    }

    let replicas = now.spec.autoscaling.map_or(asked.spec.replicas, |limits| limits.clamp(now.spec.replicas));
    ensure(now.spec.replicas == replicas, "a rollback undoes later scaling", name)?;
    ensure(now.spec == DeploymentSpec { replicas, ..asked.spec.clone() }, "settings change unasked", name)
}

/// Checks that a version which fails a check does not get past its canary while the stable one could answer instead.
fn check_guard(fleet: &Fleet, id: &ModelId, asked: &mut Asked, now: &Deployment) -> Result<(), String> {
    let stable = ModelKey { id: id.clone(), version: asked.stable.clone() };
    let is_plain = ["a", "b", "wide"].contains(&asked.stable.as_str());
    asked.is_guarded &= is_plain && fleet.serving(&stable).next().is_some();

    let is_canary = now.rollout.is_some_and(|rollout| rollout.phase == RolloutPhase::Canary);
    ensure(
        !asked.is_guarded || now.version != "toolless" || is_canary,
        "a version without tool calls advances",
        id.as_str(),
    )
}

fn check_image(fleet: &Fleet, id: &ModelId) -> Result<(), String> {
    let replicas = fleet
        .state
        .replicas()
        .values()
        .filter(|replica| replica.model.id == *id && replica.model.version == "image");
    let mut nodes = replicas.flat_map(|replica| &replica.shards).map(|shard| shard.node);

    ensure(
        nodes.all(|node| !WITHOUT_IMAGE.contains(&node)),
        "a replica is placed without its image",
        id.as_str(),
    )
}

fn check_adapter(fleet: &Fleet, name: &str, asked: &Asked) -> Result<(), String> {
    let id = model(&format!("{name}-lora"));
    let weights = fleet.state.adapters().get(&id).map(|adapter| adapter.weights.clone());
    ensure(weights == asked.adapter.map(AdapterWeights::fixture), "an adapter changes unasked", name)?;

    let follows_base = ["t0", "t1"]
        .map(tenant)
        .iter()
        .all(|tenant| fleet.state.may_use(tenant, &id) == asked.spec.tenants.contains(tenant));
    ensure(weights.is_none() || follows_base, "an adapter has other tenants than its base", name)
}

fn check_promotion(fleet: &Fleet, id: &ModelId, asked: &mut Asked, now: &Deployment) -> Result<(), String> {
    let mut has_requests = false;
    for engine in
        fleet.engines.values().filter(|engine| engine.key.id == *id && engine.phase == ShardPhase::Ready)
    {
        asked.was_ready.insert(engine.key.version.clone());
        asked.has_answered.extend((engine.counts.succeeded > 0).then(|| engine.key.version.clone()));
        has_requests |=
            engine.key.version == now.version && (engine.counts.total() > 0 || !engine.requests.is_empty());
    }

    let ready = |engine: &&Engine| engine.key.id == *id && engine.phase == ShardPhase::Ready;
    let (own, others): (Vec<_>, Vec<_>) =
        fleet.engines.values().filter(ready).partition(|engine| engine.key.version == now.version);
    let is_known = asked.was_ready.contains(&now.version) || !may_run(&asked.spec);
    ensure(
        is_known || !now.is_settled(own.len() as u32, others.len() as u32),
        "a wait ends before the version has started",
        id.as_str(),
    )?;

    let is_final = now.rollout.is_none_or(|rollout| rollout.is_rollback);
    if !is_final || now.version == asked.stable {
        return Ok(());
    }

    ensure(!asked.caps.contains_key(&now.version), "a paused canary is promoted", id.as_str())?;
    if asked.accepted.insert(now.version.clone()) {
        ensure(
            asked.was_ready.contains(&now.version),
            "a version is promoted before it has started",
            id.as_str(),
        )?;

        // Only a model that is stopped in the second before its first crash may have that version promoted.
        let has_crashed = now.findings.crashes.count > 0 || (now.version == "dies" && now.spec.replicas > 0);
        ensure(!has_crashed, "a version that has crashed is promoted", id.as_str())?;

        let has_evidence = !has_requests || asked.has_answered.contains(&now.version);
        ensure(has_evidence, "a version that answers nothing is promoted", id.as_str())?;
    }

    asked.stable.clone_from(&now.version);
    Ok(())
}

fn check_traffic(fleet: &Fleet, id: &ModelId, asked: &mut Asked) -> Result<(), String> {
    let shares = fleet.shares(id);
    let cap = |key: &ModelKey| asked.caps.get(&key.version).map_or(100.0, |cap| f64::from(*cap));
    let is_within = shares.iter().all(|(key, share)| *share <= cap(key) + 0.01);
    let lacks_stable = shares.iter().all(|(key, _)| key.version != asked.stable);

    // After the loss of a node, a group or a version with an image may have no other place, and cannot start before the canary.
    asked.is_canary_alone &=
        lacks_stable && (!shares.is_empty() || ["image", "pair"].contains(&asked.stable.as_str()));

    // Routing prefers a canary to an error.
    let is_fallback = asked.is_canary_alone
        || ["crashes", "dies"].contains(&asked.stable.as_str())
        || (lacks_stable && !asked.caps.contains_key(asked.version()));
    asked.excess = if is_within || is_fallback { 0 } else { asked.excess + 1 };
    ensure(asked.excess <= REACTION, "a version gets more traffic than was asked for", id.as_str())
}

fn run(steps: &[Step]) -> Result<(), String> {
    let mut trial = Trial::new();
    let mut all = || {
        for (action, name, ticks) in steps {
            trial.act(action, name);
            trial.check_export()?;
            trial.run(*ticks)?;
            trial.check_export()?;
        }

        trial.check_lockouts()?;
        trial.check_convergence()
    };

    all().map_err(|invariant| {
        let events = trial.fleet.events();
        format!("{invariant}, at tick {} with {}\n{}", trial.ticks, trial.fleet.versions(), events.join("\n"))
    })
}

fn check_sequences(cases: u32, seed: u64) {
    let config = ProptestConfig {
        cases,
        rng_seed: RngSeed::Fixed(seed),
        failure_persistence: None,
        ..Default::default()
    };

    let steps = prop::collection::vec(any_step(), 2..20);
    if let Err(error) = TestRunner::new(config).run(&steps, |steps| run(&steps).map_err(TestCaseError::fail))
    {
        panic!("{error}");
    }
}

#[test]
fn any_sequence_of_commands_and_demand_keeps_the_promises() {
    check_sequences(100, 0);
}

#[test]
fn an_interrupted_canary_on_a_draining_node_does_not_outlast_the_stable_version() {
    let apply = |version, canary_percent| {
        let strategy = RolloutStrategy { canary_percent, ..RolloutStrategy::default() };
        Action::Apply { version: Some(version), size: None, strategy, priority: 0 }
    };

    let steps = [
        (apply("a", None), "x", 1),
        (apply("wide", None), "y", 1),
        (apply("b", Some(10)), "x", 1),
        (apply("wide", None), "y", 5),
        (Action::Drain(1, true), "x", 8),
        (Action::Load(1), "x", 1),
        (apply("split", Some(10)), "x", 2),
    ];
    assert_eq!(run(&steps), Ok(()));
}

#[test]
fn a_paused_canary_does_not_displace_the_only_stable_replica_while_that_loads() {
    let apply = |version, size, canary_percent| {
        let strategy = RolloutStrategy { canary_percent, ..RolloutStrategy::default() };
        Action::Apply { version: Some(version), size, strategy, priority: 0 }
    };

    let steps = [
        (apply("b", None, None), "x", 4),
        (apply("a", Some(Size::Between(0, 1)), Some(50)), "x", 24),
        (Action::Load(1), "x", 3),
        (Action::SetHealth(2, NodeHealth::Lost), "x", 1),
        (Action::Scale(3), "x", 8),
    ];
    assert_eq!(run(&steps), Ok(()));
}

#[test]
fn an_old_replica_that_is_placed_just_as_the_canary_gets_ready_does_not_come_and_go_for_ever() {
    let apply = |version, size, canary_percent, max_unavailable| {
        let strategy = RolloutStrategy { max_unavailable, canary_percent, ..RolloutStrategy::default() };
        Action::Apply { version, size, strategy, priority: 0 }
    };

    let steps = [
        (Action::Feed(2), "x", 1),
        (apply(Some("b"), None, None, None), "x", 2),
        (apply(Some("a"), None, Some(10), None), "x", 5),
        (apply(None, Some(Size::Fixed(2)), None, None), "z", 1),
        (apply(Some("split"), None, Some(50), Some(0)), "z", 1),
        (apply(Some("crashes"), None, None, None), "y", 1),
        (Action::Drain(1, true), "x", 1),
        (apply(None, None, None, None), "x", 29),
    ];
    assert_eq!(run(&steps), Ok(()));
}

#[test]
#[ignore = "takes minutes: make verify-deployments"]
fn ten_thousand_sequences_keep_the_promises() {
    std::thread::scope(|scope| {
        for seed in 1..=4 {
            scope.spawn(move || check_sequences(2500, seed));
        }
    });
}
