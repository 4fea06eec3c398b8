//! Tests of the list of problems, and of what a webhook is told while a simulated fleet works and fails.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{
    Band, CertificateValidity, CoordinatorId, DeploymentSpec, EngineCrashes, GpuCause, GpuCauseKind,
    GpuFinding, NodeId, NodeReport, RolloutStrategy, SchedulingState, ShardPhase, UnixMillis,
};
use helixflow_policy::capacity::TrafficQuarter;
use helixflow_policy::problems::{
    CoordinatorHealth, GroupContact, LogScope, LogUpdate, ProblemInputs, ProblemKind, ProblemMonitor,
    certificate_problem,
};
use helixflow_policy::routing::TimedReport;
use helixflow_policy::state::{Command, Heat, NodeHealth, ProblemLog};
use proptest::prelude::*;
use strum::VariantArray;

use crate::capacity::{GPU_TOKENS, PREFILL_RATE, quarter_of};
use crate::deploy::{autoscaled, settings};
use crate::serving_fleet::{Engine, Fleet};
use crate::support::{apply, model, register, set_health};

const START: Duration = Duration::from_mins(4);
const WEBHOOK: &str = "chat";
const NOTHING: [&str; 0] = [];
const DAY_S: i64 = 86_400;

type ReportChange = Box<dyn Fn(&mut NodeReport)>;

/// A leader that observes a fleet every five seconds, and tells one webhook.
struct Watched {
    fleet: Fleet,
    monitor: ProblemMonitor,
    /// The fleet's time at the start of the coordinator's process.
    started: Duration,
    log: ProblemLog,
    health: CoordinatorHealth,
    change_report: ReportChange,
    traffic: Option<TrafficQuarter>,
    told: Vec<String>,
}

impl Watched {
    /// Returns a fleet of machines with one GPU each, on which `m` serves and takes four minutes to start.
    fn serving(machines: usize, spec: DeploymentSpec) -> Self {
        let mut fleet = Fleet::new(&vec![1; machines]);
        fleet.start_ticks = 2 * START.as_secs() as u32;

        let mut watched = Self {
            fleet,
            monitor: ProblemMonitor::default(),
            started: Duration::ZERO,
            log: ProblemLog::default(),
            health: CoordinatorHealth::default(),
            change_report: Box::new(|_| {}),
            traffic: None,
            told: Vec::new(),
        };

        watched.fleet.deploy("m", spec);
        assert_eq!(watched.run(5 * 60), NOTHING, "a first start is no problem");
        watched
    }

    fn inputs(&self) -> ProblemInputs<'_> {
        let timed = |(node, mut report): (NodeId, NodeReport)| {
            for shard in report.replicas.iter_mut().filter(|shard| shard.phase == ShardPhase::Ready) {
                shard.start_time = Some(START);
            }
            (self.change_report)(&mut report);
            (node, TimedReport { report: Arc::new(report), age: Duration::ZERO })
        };

        let id = CoordinatorId(1);
        ProblemInputs {
            state: &self.fleet.state,
            now: self.fleet.now - self.started,
            wall_clock: UnixMillis(self.fleet.now.as_millis() as u64),
            lease: Duration::from_secs(10),
            group: GroupContact {
                id,
                voters: [id].into(),
                quorum_age: Some(Duration::ZERO),
                ..Default::default()
            },
            coordinators: [(id, Some(self.health.clone()))].into(),
            reports: self.fleet.reports().into_iter().map(timed).collect(),
            unreachable: BTreeSet::new(),
            duplicates: Vec::new(),
            power: Vec::new(),
            traffic: self.traffic.iter().map(|quarter| (model("m"), quarter.clone())).collect(),
            shortfalls: Ok(self.fleet.obstacles.shortfalls.clone()),
        }
    }

    /// Returns what `status` lists.
    fn listed(&self) -> Vec<String> {
        let problems = self.monitor.problems(&self.inputs());
        problems.iter().map(|problem| format!("{} {}: {problem}", problem.severity, problem.name)).collect()
    }

    /// Runs for some seconds, and returns what the webhook was told meanwhile.
    fn run(&mut self, seconds: u32) -> Vec<String> {
        for _ in 0..seconds / 5 {
            self.fleet.run(5);
            self.observe();
        }

        std::mem::take(&mut self.told)
    }

    fn observe(&mut self) {
        let mut monitor = std::mem::take(&mut self.monitor);
        monitor.observe(&self.inputs());
        self.monitor = monitor;

        let update = LogUpdate {
            scope: LogScope::Cluster,
            delay: Duration::from_mins(1),
            kept_since: Duration::ZERO,
            webhooks: [WEBHOOK.to_owned()].into(),
        };
        self.monitor.update_log(&mut self.log, &update, self.fleet.state.problem_log());

        let told_before = self.told.len();
        for incident in self.log.news(self.log.delivered(WEBHOOK)) {
            let verb = if incident.end.is_some() { "ended" } else { "began" };
            self.told.push(format!("{} {verb}", incident.problem.name));
        }

        if self.told.len() > told_before {
            self.log.record_delivery(WEBHOOK, self.log.revision);
        }

        if self.log != *self.fleet.state.problem_log() {
            apply(&mut self.fleet.state, Command::RecordProblems { log: Box::new(self.log.clone()) });
        }
    }

    fn restart_coordinator(&mut self) {
        self.monitor = ProblemMonitor::default();
        self.started = self.fleet.now;
        self.fleet.elect();
    }

    fn command(&mut self, command: Command) {
        apply(&mut self.fleet.state, command);
    }

    fn uncordon(&mut self, node: u64) {
        self.command(Command::SetScheduling { node: NodeId(node), scheduling: SchedulingState::Active });
    }

    #[track_caller]
    fn assert_listed(&self, text: &str) {
        let listed = self.listed();
        assert!(listed.iter().any(|line| line.contains(text)), "{text:?} is not in {listed:#?}");
    }
}

fn with_downtime(version: &str, replicas: u32) -> DeploymentSpec {
    let rollout = RolloutStrategy { max_unavailable: Some(1), ..Default::default() };
    DeploymentSpec { rollout, ..settings(version, replicas, 1) }
}

/// Returns three replicas that carry about 50 people.
fn serving_agents() -> Watched {
    let mut watched = Watched::serving(3, settings("1", 3, 1));
    watched.change_report = Box::new(|report| {
        for shard in &mut report.replicas {
            shard.cache.gpu_tokens = GPU_TOKENS;
            shard.cache.prefill_rate = PREFILL_RATE;
        }
    });
    watched
}

#[test]
fn a_growing_team_is_warned_before_the_cliff() {
    let mut watched = serving_agents();

    watched.traffic = Some(quarter_of(30));
    assert_eq!(watched.run(10 * 60), NOTHING);

    watched.traffic = Some(quarter_of(70));
    assert_eq!(watched.run(10 * 60), ["ModelNearCapacity began"], "{:?}", watched.listed());

    watched.traffic = Some(quarter_of(30));
    assert_eq!(watched.run(10 * 60), ["ModelNearCapacity ended"]);
}

#[test]
fn the_first_minutes_of_traffic_give_no_warning_of_the_cliff() {
    let mut watched = serving_agents();
    watched.traffic = Some(TrafficQuarter { length: Duration::from_mins(3), ..quarter_of(70) });

    assert_eq!(watched.run(10 * 60), NOTHING);
}

#[test]
fn the_troubleshooting_page_has_a_section_for_each_problem() {
    let page = include_str!("../../../../docs/operate/troubleshooting.md");
    for kind in ProblemKind::VARIANTS {
        let section = page.split("\n### ").find(|section| section.starts_with(&format!("{kind}\n")));
        assert!(section.is_some_and(|section| section.contains("Next step")), "{kind}: run `make reference`");
    }
}

#[test]
fn the_loss_of_the_only_machine_is_told_when_it_begins_and_when_it_ends() {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    set_health(&mut watched.fleet.state, 1, NodeHealth::Lost);
    watched
        .assert_listed("critical ModelUnavailable: m cannot answer: replica-1 is on node-1, which is lost");
    assert_eq!(watched.run(70), ["ModelUnavailable began", "NodeLost began"]);

    set_health(&mut watched.fleet.state, 1, NodeHealth::Live);
    assert_eq!(watched.run(200), ["NodeLost ended"], "the model is still starting");
    assert_eq!(watched.run(120), ["ModelUnavailable ended"]);
    assert_eq!(watched.listed(), NOTHING);
}

#[test]
fn a_reboot_of_the_only_machine_with_its_coordinator_is_an_outage() {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    watched.fleet.engines.clear();
    watched.restart_coordinator();
    assert_eq!(watched.run(70), ["ModelUnavailable began"]);
}

#[test]
fn a_restart_of_the_coordinator_keeps_the_beginning_of_a_problem_and_repeats_nothing() {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    watched.fleet.silent.insert(NodeId(1));
    watched.run(70);
    let since = watched.monitor.problems(&watched.inputs())[0].since;

    watched.restart_coordinator();
    assert_eq!(watched.run(200), NOTHING);
    assert_eq!(watched.monitor.problems(&watched.inputs())[0].since, since);
}

#[test]
fn a_restarted_node_leaves_the_model_short_of_a_replica() {
    let mut watched = Watched::serving(2, settings("1", 2, 1));
    watched.fleet.engines.pop_first();
    assert_eq!(watched.run(70), ["ReplicasMissing began"]);
    watched.assert_listed(
        "m answers with 1 of 2 replicas: replica-1 starts again, because its node has restarted",
    );
}

#[test]
fn a_halted_rollout_names_both_ways_on() {
    let mut watched = Watched::serving(2, settings("1", 2, 1));
    watched.fleet.deploy("m", settings("2", 2, 1));

    let is_canary = |engine: &Engine| engine.key.version == "2" && engine.phase == ShardPhase::Ready;
    let canary = loop {
        watched.fleet.tick();
        if let Some((fence, _)) = watched.fleet.engines.iter().find(|(_, engine)| is_canary(engine)) {
            break *fence;
        }
    };
    watched.fleet.crash(canary);
    watched.run(10);

    watched.assert_listed("the rollout of m is halted, because version 2 crashed on node-");
    watched.assert_listed("`helixflow model rollback m`, or go on with `helixflow model resume m`");
}

#[test]
fn two_flags_in_one_item_that_an_earlier_release_has_stored_are_only_warned_of() {
    let joined = vec!["--block-size=128 --enforce-eager".to_owned()];

    let mut spec = settings("1", 1, 1);
    spec.template.engine = Some("vllm".to_owned());
    spec.template.launch.engine_args.clone_from(&joined);

    let mut watched = Watched::serving(2, settings("1", 1, 1));
    watched.fleet.deploy("stored", spec);
    watched.run(5);

    let mut recipe = crate::recipes::recipe("harbour");
    recipe.settings[0].arguments = joined;
    watched.command(Command::SetRecipe { name: "harbour".to_owned(), recipe: Some(recipe) });

    let listed = watched.listed();
    assert_eq!(
        listed.iter().filter(|text| text.contains("make --enforce-eager an item")).count(),
        2,
        "{listed:?}"
    );
    assert_eq!(watched.fleet.versions(), "1 m@1, 1 stored@1");
}

#[test]
fn allowed_downtime_is_no_problem_within_the_measured_start() {
    let mut watched = Watched::serving(1, with_downtime("1", 1));
    watched.fleet.deploy("m", with_downtime("2", 1));
    assert_eq!(watched.run(10 * 60), NOTHING);
    assert_eq!((watched.fleet.versions().as_str(), watched.fleet.fewest_ready), ("1 m@2", 0));
}

#[test]
fn allowed_downtime_becomes_a_problem_when_it_outlasts_the_measured_start() {
    let mut watched = Watched::serving(1, with_downtime("1", 1));
    watched.fleet.start_ticks *= 3;
    watched.fleet.deploy("m", with_downtime("2", 1));
    watched.run(30);

    // The measured start is replicated.
    watched.restart_coordinator();
    assert_eq!(watched.run(6 * 60), NOTHING);
    watched.run(30);
    watched.assert_listed("its planned downtime has outlasted the 4 min that a start takes");
    assert_eq!(watched.run(60), ["ModelUnavailable began"]);
}

#[test]
fn a_drained_machine_that_stays_away_leaves_the_model_short() {
    let mut watched = Watched::serving(2, settings("1", 2, 1));
    watched.command(Command::ForceDrain { node: NodeId(1) });
    assert_eq!(watched.run(30 * 60), NOTHING);
    assert_eq!(watched.run(2 * 60), ["ReplicasMissing began"]);
}

#[test]
fn full_machines_are_rebooted_in_turn_without_a_problem() {
    let mut watched = Watched::serving(2, settings("1", 2, 1));
    for node in [1, 2] {
        watched.command(Command::ForceDrain { node: NodeId(node) });
        watched.run(30);
        set_health(&mut watched.fleet.state, node, NodeHealth::Lost);
        assert_eq!(watched.run(5 * 60), NOTHING);
        assert_eq!(watched.listed(), NOTHING);

        set_health(&mut watched.fleet.state, node, NodeHealth::Live);
        watched.uncordon(node);
        assert_eq!(watched.run(5 * 60), NOTHING);
    }

    assert_eq!(watched.fleet.versions(), "2 m@1");
}

#[test]
fn a_drain_that_does_not_advance_is_a_problem() {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    watched.command(Command::SetScheduling { node: NodeId(1), scheduling: SchedulingState::Draining });
    assert_eq!(watched.run(30 * 60), NOTHING);
    assert_eq!(watched.run(2 * 60), ["DrainStalled began"]);

    watched.uncordon(1);
    assert_eq!(watched.run(2 * 60), ["DrainStalled ended"]);
}

#[test]
fn a_rollout_that_does_not_advance_is_a_problem() {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    watched.fleet.deploy("m", settings("2", 1, 1));
    assert_eq!(watched.run(30 * 60), NOTHING);
    assert_eq!(watched.run(2 * 60), ["RolloutStalled began"]);
}

#[test]
fn a_model_that_starts_on_request_is_no_problem() {
    let mut spec = autoscaled(0, 1, 1);
    spec.autoscaling.as_mut().unwrap().scale_down_delay_s = Some(30);
    let mut watched = Watched::serving(1, spec);
    assert_eq!(watched.run(3 * 60), NOTHING);
    assert_eq!(watched.fleet.versions(), "");

    watched.fleet.load("m", 1);
    assert_eq!(watched.run(5 * 60), NOTHING);
    assert!(watched.fleet.clients["m"].served > 0);
}

#[test]
fn a_failed_rollout_is_told() {
    let mut watched = Watched::serving(2, settings("1", 1, 1));
    watched.fleet.deploy("m", settings("crashes", 1, 1));
    assert_eq!(watched.run(6 * 60), ["RolledBack began"]);
}

#[test]
fn a_ready_replica_on_a_quarantined_gpu_is_a_problem() {
    let mut watched = Watched::serving(2, settings("1", 2, 1));
    watched.change_report = Box::new(|report| {
        if report.node == NodeId(1) {
            let heat = Heat { scheduling: SchedulingState::Quarantined, band: Band::Cool };
            report.gpus = crate::heat::report(1, &[heat]).gpus;
            report.replicas[0].gpus = vec![report.gpus[0].info.gpu.clone()];
        }
    });

    watched.assert_listed("runs, but gets no requests, because it has a quarantined GPU on node-1");
    assert_eq!(watched.run(6 * 60), ["ReplicaNotRouted began"]);
}

/// Returns a fleet in which a GPU without a replica has this state and cause.
fn with_gpu_finding(scheduling: SchedulingState, kind: GpuCauseKind, value: u32) -> Watched {
    let mut watched = Watched::serving(2, settings("1", 1, 1));
    watched.change_report = Box::new(move |report| {
        if report.replicas.is_empty() {
            let cause = GpuCause { kind, value, expected: 0 };
            report.gpus = crate::heat::report(1, &[Heat { scheduling, band: Band::Cool }]).gpus;
            report.gpus[0].assessment.finding =
                Some(GpuFinding { cause, since: UnixMillis(1000), is_over: false });
        }
    });

    watched
}

#[test]
fn a_failed_gpu_is_told_at_once_with_its_cause_its_time_and_the_next_step() {
    let mut watched = with_gpu_finding(SchedulingState::Quarantined, GpuCauseKind::Xid, 119);

    watched.assert_listed("is out of service: the driver has reported Xid 119");
    watched.assert_listed("nvidia-smi --gpu-reset");
    assert_eq!(watched.run(5), ["GpuFailed began"]);
    assert_eq!(watched.log.open[0].problem.since, UnixMillis(1000));
}

#[test]
fn a_harmless_xid_is_listed_but_not_told() {
    let mut watched = with_gpu_finding(SchedulingState::Active, GpuCauseKind::HarmlessXid, 145);

    watched.assert_listed("is in service: the driver has reported Xid 145");
    assert_eq!(watched.run(20 * 60), NOTHING);
}

#[test]
fn a_contained_memory_error_is_told_although_its_gpu_stays_in_service() {
    let mut watched = with_gpu_finding(SchedulingState::Active, GpuCauseKind::ContainedError, 0);
    assert_eq!(watched.run(2 * 60), ["GpuSuspect began"]);
}

#[test]
fn each_crash_is_an_event_but_only_the_first_is_a_message() {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    let mut told = Vec::new();
    for count in 1..=3 {
        watched.change_report = Box::new(move |report| {
            let last_error = "its error has the type OutOfMemoryError".to_owned();
            let age = Duration::ZERO;
            report.crashes = vec![EngineCrashes {
                latest: Vec::new(),
                model: model("m"),
                count,
                first_age: age,
                last_age: age,
                last_error,
            }];
        });
        told.extend(watched.run(5));
    }

    assert_eq!(told, ["EngineCrashed began"]);
    let events = watched.fleet.events();
    assert_eq!(events.iter().filter(|event| event.contains("OutOfMemoryError")).count(), 3, "{events:#?}");
}

#[test]
fn the_problems_of_a_removed_model_end() {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    watched.fleet.engines.clear();
    assert_eq!(watched.run(70), ["ModelUnavailable began"]);

    watched.command(Command::ApplyDeployments { changes: BTreeMap::new(), remove: [model("m")].into() });
    assert_eq!(watched.run(70), ["ModelUnavailable ended"]);
}

#[test]
fn one_brief_problem_is_not_told() {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    watched.health.records_stalled = true;
    assert_eq!(watched.run(30), NOTHING);
    watched.health.records_stalled = false;
    assert_eq!(watched.run(5 * 60), NOTHING);
}

#[test]
fn a_failing_backup_ends_only_with_one_that_succeeds() {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    watched.health.backup = Some(Err("access denied".to_owned()));
    watched.assert_listed("warning BackupsFailing: the last scheduled backup has failed: access denied");
    assert_eq!(watched.run(16 * 60), ["BackupsFailing began"]);

    // A new leader has not tried one yet.
    watched.health.backup = None;
    assert_eq!(watched.run(2 * 60), NOTHING);

    watched.health.backup = Some(Ok(()));
    assert_eq!(watched.run(2 * 60), ["BackupsFailing ended"]);
}

#[test]
fn a_problem_that_becomes_critical_is_told_again() {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    watched.health.write_time = Some(Duration::from_secs(2));
    watched.assert_listed("warning DiskSlow: a write to the data_dir of coordinator-1 takes 2.0 s or more");
    assert_eq!(watched.run(6 * 60), ["DiskSlow began"]);

    watched.health.write_time = Some(Duration::from_secs(6));
    watched.assert_listed("critical DiskSlow");
    assert_eq!(watched.run(60), ["DiskSlow began"]);
}

#[test]
fn the_machine_with_the_wrong_clock_is_named() {
    let mut watched = Watched::serving(3, settings("1", 1, 1));
    let now = 1_799_000_000_000;
    watched.health.clock_unix_ms = Some(now);
    watched.change_report = Box::new(move |report| {
        let offset = if report.node == NodeId(2) { -6 * 3_600_000 } else { 2000 };
        report.process.clock_unix_ms = Some((now + offset).cast_unsigned());
    });
    watched.assert_listed("warning ClockSkew: the clock of node-2 at");
    assert!(watched.listed()[0].contains("is 6 h behind"), "{:?}", watched.listed());

    watched.health.clock_unix_ms = Some(now + 3_600_000);
    assert!(watched.listed()[0].contains("coordinator-1"), "{:?}", watched.listed());
}

#[test]
fn a_node_with_an_expired_certificate_is_told_how_to_return() {
    let mut watched = Watched::serving(2, settings("1", 1, 1));
    watched.health.expired_nodes = [watched.fleet.state.nodes()[&NodeId(2)].uuid].into();
    set_health(&mut watched.fleet.state, 2, NodeHealth::Lost);

    let listed = watched.listed().concat();
    assert!(
        listed.contains("its certificate has expired") && listed.contains("`helixflow join "),
        "{listed}"
    );
}

#[test]
fn an_unknown_engine_is_listed_with_the_model_that_waits_for_its_gpus() {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    let backup = watched.fleet.state.clone();
    watched.command(Command::ApplyDeployments { changes: BTreeMap::new(), remove: [model("m")].into() });
    watched.fleet.deploy("other", settings("1", 1, 1));
    watched.run(60);

    let lost = std::mem::replace(&mut watched.fleet.state, crate::recovery::restore(&backup));
    crate::recovery::take_over(&mut watched.fleet.state, &lost, 1);
    watched.fleet.engines.clear();

    let listed = watched.listed().concat();
    let expected = "replica-2 of other, version 1, runs on node-1 but gets no requests, because the cluster does not know that model; \
        waiting for its GPUs: m";
    assert!(listed.contains(expected), "{listed}");
}

#[test]
fn a_voter_without_the_webhook_of_another_is_a_problem() {
    let watched = Watched::serving(1, settings("1", 1, 1));
    let mut inputs = watched.inputs();
    let webhooks = [(WEBHOOK.to_owned(), None)].into();
    inputs.coordinators.insert(CoordinatorId(2), Some(CoordinatorHealth { webhooks, ..Default::default() }));

    let problems = watched.monitor.problems(&inputs);
    assert_eq!(problems[0].cause, "coordinator-1 sends no notifications to chat while it leads");
}

#[test]
fn many_problems_of_one_kind_are_counted() {
    let mut watched = Watched::serving(20, settings("1", 0, 1));
    for node in 1..=20 {
        set_health(&mut watched.fleet.state, node, NodeHealth::Lost);
    }

    assert_eq!(watched.listed().len(), 17);
    watched.assert_listed("there are 4 more problems of the kind NodeLost");
}

#[test]
fn a_certificate_is_judged_by_the_time_and_the_share_of_its_life_that_are_left() {
    for (kind, life_days, left_days, expected) in [
        ("public", 90, 25, "none"),
        ("public", 90, 20, "warning"),
        ("public", 90, 6, "critical"),
        ("public", 0, 0, "critical"),
        ("public", 365, -1, "critical"),
        // The cluster renews its own when a third is left.
        ("own", 7, 2, "none"),
        ("own", 7, 1, "warning"),
        ("authority", 3650, 80, "warning"),
    ] {
        let until_unix_s = (4000 + left_days) * DAY_S;
        let validity = CertificateValidity { from_unix_s: until_unix_s - life_days * DAY_S, until_unix_s };
        let problem = certificate_problem("node-1", kind, validity, UnixMillis(4000 * DAY_S as u64 * 1000));

        let severity = problem.map_or("none".to_owned(), |problem| problem.severity.to_string());
        assert_eq!(severity, expected, "{kind} with {left_days} of {life_days} days");
    }
}

#[test]
fn a_broken_link_is_named_by_both_its_ends() {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    watched.health.relayed_nodes.insert(NodeId(1));
    watched.assert_listed("warning LinkBroken: the link between coordinator-1 and node-1 at ");
}

/// Returns what coordinator 1 lists while coordinator 2 has been silent for 20 s, and coordinator 3 has this health.
fn listed_with_witness(own_quorum_age_s: u64, witness: CoordinatorHealth) -> String {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    for id in 1..=3 {
        register(&mut watched.fleet.state, id, "eu");
    }

    let mut inputs = watched.inputs();
    inputs.group.voters = [1, 2, 3].map(CoordinatorId).into();
    inputs.group.quorum_age = Some(Duration::from_secs(own_quorum_age_s));
    inputs.group.silent_for.insert(CoordinatorId(2), Duration::from_secs(20));
    inputs.coordinators.insert(CoordinatorId(2), None);
    inputs.coordinators.insert(CoordinatorId(3), Some(witness));

    let problems = watched.monitor.problems(&inputs);
    let lines = problems.iter().map(|problem| format!("{} {}: {problem}", problem.severity, problem.name));
    lines.collect::<Vec<_>>().join("\n")
}

fn with_quorum_age(seconds: u64) -> CoordinatorHealth {
    CoordinatorHealth { quorum_age: Some(Duration::from_secs(seconds)), ..CoordinatorHealth::default() }
}

#[test]
fn a_coordinator_that_only_misses_the_leader_advises_no_recovery() {
    let listed = listed_with_witness(30, with_quorum_age(1));

    assert!(listed.contains("warning NoQuorum: coordinator-1"), "{listed}");
    assert!(listed.contains("but coordinator-3 has"), "{listed}");
    assert!(!listed.contains("coordinator recover"), "{listed}");
}

#[test]
fn a_majority_that_the_others_have_lost_too_is_critical() {
    for (own_age_s, other_age_s, case) in [(6, 5, "at the same time"), (600, 20, "later")] {
        let listed = listed_with_witness(own_age_s, with_quorum_age(other_age_s));
        assert!(listed.contains("critical NoQuorum: coordinator-1"), "{case}: {listed}");
    }
}

#[test]
fn a_silent_coordinator_is_down_unless_another_has_heard_it_since() {
    let heard_ago = |seconds| CoordinatorHealth {
        answer_ages: [(CoordinatorId(2), Duration::from_secs(seconds))].into(),
        ..CoordinatorHealth::default()
    };

    let listed = listed_with_witness(0, heard_ago(5));
    assert!(listed.contains("LinkBroken: coordinator-1 cannot reach coordinator-2"), "{listed}");
    assert!(!listed.contains("CoordinatorDown"), "{listed}");

    let listed = listed_with_witness(0, heard_ago(25));
    assert!(listed.contains("CoordinatorDown: coordinator-2"), "{listed}");
}

#[test]
fn the_certificate_of_a_node_is_watched() {
    let mut watched = Watched::serving(1, settings("1", 1, 1));
    let validity = CertificateValidity { from_unix_s: -6 * DAY_S, until_unix_s: DAY_S };
    watched.change_report = Box::new(move |report| report.certificate = Some(validity));
    watched.assert_listed("warning CertificateExpiring: the certificate of node-1 expires in 23 h");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(6))]
    #[test]
    fn a_flapping_problem_costs_few_messages_and_its_end_is_the_last(
        episodes in prop::collection::vec((1_u32..20, 1_u32..20), 3..12),
    ) {
        let mut watched = Watched::serving(1, settings("1", 0, 1));
        let mut told = Vec::new();
        for (present, absent) in episodes {
            watched.health.records_stalled = true;
            told.extend(watched.run(5 * present));
            watched.health.records_stalled = false;
            told.extend(watched.run(5 * absent));
        }
        told.extend(watched.run(16 * 60));

        prop_assert!(matches!(told.len(), 2 | 4 | 6), "{told:?}");
        for pair in told.chunks(2) {
            prop_assert_eq!(pair, ["RecordsStalled began", "RecordsStalled ended"]);
        }
    }
}
