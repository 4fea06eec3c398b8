//! Runs the measurements in order: an increasing number of nodes, a restart of the coordinator, and picks.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use helixflow_model::ClusterId;
use tokio::time::sleep;

use super::fleet::Fleet;
use super::picks::PickStats;
use super::process::{CLUSTER, CoordinatorSetup, Running, Usage};

/// The pause before each measurement, so that the work caused by the new nodes does not count.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The minimum share of expected reports that must be acknowledged: with fewer, the load was lower than stated.
const MIN_LOAD: f64 = 0.95;
/// The interval and the maximum number of checks for whether all nodes are live after a restart.
const LIVE_CHECKS: (Duration, usize) = (Duration::from_secs(2), 10);

/// The extent of the benchmark.
pub(crate) struct Plan {
    /// The numbers of nodes, in ascending order.
    pub(crate) nodes: Vec<usize>,
    /// The duration of each measurement.
    pub(crate) measured: Duration,
    /// The product's binary.
    pub(crate) binary: PathBuf,
    /// The folder for data.
    pub(crate) work: PathBuf,
}

/// The cost of a number of nodes.
pub(crate) struct Step {
    pub(crate) nodes: usize,
    pub(crate) usage: Usage,
    pub(crate) resident_kib: u64,
    /// The number of acknowledged reports per second.
    pub(crate) reports: f64,
}

/// The cost of all nodes reconnecting at once after a restart.
pub(crate) struct Storm {
    pub(crate) usage: Usage,
    /// The number of nodes that the coordinator did not consider live afterwards.
    pub(crate) lost: usize,
}

/// All results.
pub(crate) struct Figures {
    pub(crate) steps: Vec<Step>,
    pub(crate) storm: Storm,
    pub(crate) picked: PickStats,
}

impl Plan {
    /// Runs all measurements.
    pub(crate) async fn run(&self) -> Result<Figures> {
        let most = *self.nodes.last().context("--nodes needs at least one number")?;
        ensure!(self.nodes.is_sorted(), "--nodes must be in ascending order");

        let setup = CoordinatorSetup::prepare(&self.work).await?;
        let mut coordinator = setup.start(&self.binary)?;
        setup.bootstrap(&mut coordinator).await?;

        let mut fleet = Fleet::new(ClusterId::new(CLUSTER)?, &setup.grpc)?;
        fleet.add_model(u32::try_from(most)?).await?;

        let mut steps = Vec::new();
        for nodes in &self.nodes {
            eprintln!("{nodes} nodes");
            fleet.grow(*nodes).await?;
            fleet.start_replicas().await?;
            steps.push(self.step(&fleet, &coordinator, *nodes).await?);
        }

        eprintln!("restart");
        let (coordinator, storm) = self.storm(&setup, coordinator, &fleet, most).await?;
        drop(coordinator);
        fleet.wait_until_disconnected().await?;
        eprintln!("picks");

        let picked = self.picks(&setup, most).await?;
        Ok(Figures { steps, storm, picked })
    }

    async fn step(&self, fleet: &Fleet, coordinator: &Running, nodes: usize) -> Result<Step> {
        sleep(SETTLE_TIME).await;
        let before = fleet.acknowledged();
        let usage = coordinator
            .usage(async {
                sleep(self.measured).await;
                Ok(())
            })
            .await?;

        let reports = (fleet.acknowledged() - before) as f64 / usage.took.as_secs_f64();
        if reports < nodes as f64 * MIN_LOAD {
            bail!(
                "only {reports:.0} reports per second of {nodes} nodes were acknowledged: the machine is too busy"
            );
        }

        Ok(Step { nodes, usage, resident_kib: coordinator.resident_kib()?, reports })
    }

    /// Kills and restarts the coordinator, and waits for all nodes.
    async fn storm(
        &self,
        setup: &CoordinatorSetup,
        running: Running,
        fleet: &Fleet,
        nodes: usize,
    ) -> Result<(Running, Storm)> {
        drop(running);
        fleet.wait_until_disconnected().await?;

        let running = setup.start(&self.binary)?;
        let usage = running.usage(fleet.wait_until_all_report()).await?;
        let (interval, checks) = LIVE_CHECKS;
        let mut live = 0;
        for _ in 0..checks {
            sleep(interval).await;
            live = fleet.live_nodes().await?;
            if live == nodes {
                break;
            }
        }

        Ok((running, Storm { usage, lost: nodes.saturating_sub(live) }))
    }

    /// Measures picks in another process of this benchmark, which runs the coordinator itself.
    async fn picks(&self, setup: &CoordinatorSetup, nodes: usize) -> Result<PickStats> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["telemetry", "--picks"]).arg(setup.config()).args(["--nodes", &nodes.to_string()]);
        command.args(["--seconds", &self.measured.as_secs_f64().to_string()]);
        let mut picking = setup.spawn(&command, Stdio::piped())?;
        let printed = tokio::task::spawn_blocking(move || picking.output()).await??;
        serde_json::from_str(&printed).context("reading the output of the process that measures picks")
    }
}
