//! Experiments on an existing local cluster (`--data-dir`): the plan, its confirmation, and a guard process.
//!
//! The guard is a process of its own. It ends all faults when its input ends, which happens also when the harness is killed.

use std::io::{self, Read};
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use helixflow_chaos::ExperimentProgress;
use helixflow_chaos::experiment::{Experiment, ExperimentResult, FaultKind, RunResult};
use helixflow_chaos::target::{LocalCluster, LocalTestbed, heal};
use helixflow_env::Env;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::context::endpoint;
use crate::context::interrupt::{Interrupt, unless_interrupted};
use crate::output::terminal;

/// The file that a guard locks. That of a killed harness may still be at work, and would undo the next experiment.
const GUARD_LOCK: &str = "chaos-guard.lock";
/// How long the next experiment waits for it: longer than the removal of the tenant may take.
const GUARD_TIMEOUT: Duration = Duration::from_secs(60);
/// Polling interval.
const POLL: Duration = Duration::from_millis(100);

/// One run: the index of its experiment, its seed, and the experiment with the processes that it hits.
type PlannedRun = (usize, u64, Experiment);

/// How the experiments are run.
pub(super) struct RunOptions {
    /// Each experiment runs once with each seed.
    pub(super) seeds: Vec<u64>,
    /// Whether to print the plan and change nothing.
    pub(super) dry_run: bool,
    /// Whether to skip the confirmation prompt.
    pub(super) is_confirmed: bool,
}

/// Returns false if it was interrupted.
pub(super) async fn run(
    env: &Env,
    dir: &Path,
    options: &RunOptions,
    experiments: &[Experiment],
    results: &mut [ExperimentResult],
) -> anyhow::Result<bool> {
    let cluster = LocalCluster::open(env, dir)?;
    let _lock = env
        .disk
        .lock(&dir.join("chaos.lock"))
        .context("another experiment is running on this cluster: wait until it ends")?;

    let earlier_guard = async {
        while env.disk.lock(&dir.join(GUARD_LOCK)).is_err() {
            sleep(POLL).await;
        }
    };
    timeout(GUARD_TIMEOUT, earlier_guard)
        .await
        .context("an earlier experiment is still being undone: try again later")?;

    let runs = plan(&cluster, &options.seeds, experiments).await?;
    let mut text = format!(
        "In the cluster in {}, with requests and writes of the tenant helixflow-chaos:",
        dir.display()
    );

    for (_, seed, experiment) in &runs {
        text += &format!(
            "\n{}, seed {seed}:\n  {}",
            experiment.name,
            ExperimentResult::new(experiment).faults.join("\n  ")
        );
    }

    if options.dry_run {
        return terminal::line(text).map(|()| true);
    }

    terminal::message(text);
    ensure!(options.is_confirmed || terminal::confirm("inject")?, "not confirmed; nothing was changed");

    let mut guard = start_guard(dir)?;
    let is_complete = unless_interrupted(Box::pin(run_in_turn(&cluster, &runs, results))).await;

    // This closes its input.
    let healed = guard.wait().await.context("waiting for the guard")?;
    ensure!(healed.success(), "not everything was undone: do what the message above says");

    is_complete
}

async fn plan(
    cluster: &LocalCluster,
    seeds: &[u64],
    experiments: &[Experiment],
) -> anyhow::Result<Vec<PlannedRun>> {
    let testbed = LocalTestbed::new(cluster.clone())?;
    let mut runs = Vec::new();
    for (index, experiment) in experiments.iter().enumerate() {
        let is_final =
            experiment.faults.iter().any(|fault| matches!(fault.kind, FaultKind::RevokeCertificate {}));
        ensure!(
            !is_final,
            "{} revokes a certificate, which cannot be undone: omit --data-dir",
            experiment.name
        );

        // Its section on the cluster describes another one.
        let experiment = Experiment { cluster: Default::default(), ..experiment.clone() };
        for &seed in seeds {
            let mut pinned = testbed.plan(&experiment, seed).await?;
            // Roles change with each run, so only a single one is held to the processes that have them now.
            if experiments.len() * seeds.len() > 1 {
                pinned.faults.clone_from(&experiment.faults);
            }
            runs.push((index, seed, pinned));
        }
    }

    Ok(runs)
}

/// Stops at the first run that fails: the cluster is somebody's.
async fn run_in_turn(
    cluster: &LocalCluster,
    runs: &[PlannedRun],
    results: &mut [ExperimentResult],
) -> anyhow::Result<()> {
    let mut show = super::show_progress();
    let mut has_failed = false;
    for (done, (index, seed, experiment)) in runs.iter().enumerate() {
        let result = &mut results[*index];
        if has_failed {
            result.skipped = result.runs.is_empty().then(|| "an earlier experiment has failed".to_owned());
            continue;
        }

        show(ExperimentProgress { done, steps: runs.len(), activity: experiment.name.clone() });
        let outcome = LocalTestbed::new(cluster.clone())?.run(experiment, *seed).await;
        let run = outcome
            .unwrap_or_else(|error| RunResult::error(*seed, format!("{:#}", anyhow::Error::from(error))));
        has_failed = !run.failures.is_empty();
        result.runs.push(run);
    }

    Ok(())
}

fn start_guard(dir: &Path) -> anyhow::Result<Child> {
    let mut guard = Command::new(std::env::current_exe().context("finding the path of this program")?);

    // A process group of its own: Ctrl-C and the end of a terminal reach only the harness.
    guard
        .args(["chaos", "guard", "--"])
        .arg(dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .process_group(0);

    guard.spawn().context("starting the guard")
}

/// The guard's own process.
pub(super) fn guard(dir: &Path) -> anyhow::Result<ExitCode> {
    endpoint::runtime()?.block_on(async {
        // A signal to every process of the harness must not end this one first.
        let _ignored = Interrupt::listen()?;
        let env = Env::real();

        // Faults must end also without the lock.
        let _lock = env.disk.lock(&dir.join(GUARD_LOCK));

        // Nothing is sent, and an error means the same as the end.
        let _ = io::stdin().read_to_end(&mut Vec::new());
        Box::pin(heal(&env, dir)).await?;
        Ok(ExitCode::SUCCESS)
    })
}
