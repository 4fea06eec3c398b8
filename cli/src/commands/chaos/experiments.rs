//! `helixflow chaos list` and `run`: lists chaos experiments, and runs them on temporary clusters.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use crate::commands::up::wanted::{ModelOptions, WantedModel};
use anyhow::{Context, ensure};
use clap::ValueHint;
use futures::{StreamExt, stream};
use helixflow_chaos::ExperimentProgress;
use helixflow_chaos::experiment::{
    ClusterDefinition, Experiment, ExperimentResult, FaultKind, RunResult, check_targets, shipped,
    shipped_baseline,
};
use helixflow_chaos::target::{LocalCluster, LocalTestbed, prepare_namespace};
use helixflow_env::Env;
use helixflow_env::config::expand_path;
use helixflow_node::EngineConfig;
use serde_json::json;
use tokio::sync::RwLock;

use super::own_cluster::OwnCluster;
use super::{named_cluster, report};
use crate::context::data_dir::DataDir;
use crate::context::endpoint;
use crate::context::interrupt::unless_interrupted;
use crate::output::exit_code::INTERRUPTED;
use crate::output::terminal;

/// Set for this command when it is started again in a network namespace.
const IN_NAMESPACE: &str = "HELIXFLOW_CHAOS_IN_NAMESPACE";

/// Options of `chaos run`.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Experiment names from `helixflow chaos list`, or experiment files
    #[arg(value_name = "NAME|FILE", required_unless_present = "all", value_hint = ValueHint::FilePath)]
    experiments: Vec<String>,
    /// Run all built-in experiments
    #[arg(long, conflicts_with_all = ["experiments", "data_dir"])]
    all: bool,
    /// Number of runs of each experiment, each with the next seed [default: 3, with --data-dir 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1000))]
    runs: Option<u16>,
    /// Seed of the first run; selects prompts and fault targets
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u32,
    /// Number of clusters that run at the same time
    #[arg(long, value_name = "N", default_value_t = 1, conflicts_with = "data_dir",
        value_parser = clap::value_parser!(u16).range(1..=64))]
    jobs: u16,
    /// Model of the started clusters [default: the catalogue's default]
    #[arg(long, value_name = "ID|FILE", conflicts_with = "data_dir", value_hint = ValueHint::FilePath)]
    model: Option<String>,
    /// Attached engine for experiments that make an engine hang or have groups, as for `helixflow up`; without it they are skipped
    #[arg(long, value_name = "NAME|FILE", conflicts_with = "data_dir", value_hint = ValueHint::FilePath)]
    engine: Option<PathBuf>,
    /// Inject partitions and packet loss in the kernel, in a separate network namespace; needs root, iproute2 and nftables
    #[arg(long, conflicts_with = "data_dir")]
    nftables: bool,
    /// Whether this process already runs in that network namespace
    #[arg(long, hide = true, env = IN_NAMESPACE)]
    in_namespace: bool,
    /// Use the running local cluster in this directory, after a confirmation, instead of starting one for each run
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path)]
    data_dir: Option<PathBuf>,
    /// Show the faults and their target processes, and change nothing
    #[arg(long, conflicts_with = "json")]
    dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(long, requires = "data_dir")]
    yes: bool,
    /// Output folder for the report and the logs of failed runs
    #[arg(long, value_name = "DIR", default_value = report::FOLDER, value_hint = ValueHint::DirPath, value_parser = expand_path)]
    output: PathBuf,
    /// The baseline.toml of an earlier report, outside --output [default: the built-in baseline]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    baseline: Option<PathBuf>,
    /// Print the results as JSON; its keys are stable
    #[arg(long)]
    json: bool,
}

pub(super) fn list(as_json: bool) -> anyhow::Result<ExitCode> {
    let mut table = terminal::table(&["experiment", "hypothesis"]);
    let mut entries = Vec::new();
    for ExperimentResult { name, hypothesis, faults, bounds, .. } in
        shipped()?.iter().map(ExperimentResult::new)
    {
        entries.push(json!({ "name": name, "hypothesis": hypothesis, "faults": faults, "bounds": bounds }));
        table.add_row([name, hypothesis]);
    }

    terminal::line(if as_json { format!("{:#}", json!(entries)) } else { table.to_string() })?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn run(args: &RunArgs) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let experiments = args.find_experiments(&env)?;
    let mut results: Vec<ExperimentResult> = experiments.iter().map(ExperimentResult::new).collect();
    if let Some(path) = &args.baseline {
        report::compare(&env, path, &args.output, &mut results)?;
    } else {
        let mut baseline = shipped_baseline()?;
        results
            .iter_mut()
            .for_each(|result| result.baseline = baseline.remove(&result.name).unwrap_or_default());
    }

    if !args.dry_run {
        report::create_folder(&env, &args.output)?;
    }

    // Single-threaded: the parent-death signal of a child refers to the thread that started it.
    let runtime = endpoint::runtime()?;
    let is_complete = match &args.data_dir {
        Some(dir) => {
            let options = named_cluster::RunOptions {
                seeds: args.seeds().collect(),
                dry_run: args.dry_run,
                is_confirmed: args.yes,
            };
            runtime.block_on(Box::pin(named_cluster::run(&env, dir, &options, &experiments, &mut results)))?
        }
        None if args.dry_run => {
            let describe = |result: &ExperimentResult| {
                format!("{}, on a cluster of its own:\n  {}", result.name, result.faults.join("\n  "))
            };
            results.iter().map(describe).try_for_each(terminal::line).map(|()| true)?
        }
        None => {
            runtime.block_on(unless_interrupted(Box::pin(args.run_all(&env, &experiments, &mut results))))?
        }
    };

    if args.dry_run {
        return Ok(ExitCode::SUCCESS);
    }

    for result in results.iter_mut().filter(|result| result.runs.is_empty()) {
        result.skipped.get_or_insert_with(|| "the command was interrupted".to_owned());
    }

    let code = report::write(&env, &args.output, &results, args.json)?;
    Ok(if is_complete { code } else { ExitCode::from(INTERRUPTED) })
}

fn needs_engine(experiment: &Experiment) -> bool {
    experiment.cluster.nodes_per_replica > 1
        || experiment.faults.iter().any(|fault| matches!(fault.kind, FaultKind::WedgedEngine {}))
}

impl RunArgs {
    fn engine_runs_ranks(&self, env: &Env) -> anyhow::Result<bool> {
        let Some(file) = &self.engine else { return Ok(false) };
        let engines = EngineConfig::load(env.disk.as_ref(), file)?;
        Ok(engines.first().is_some_and(|engine| !engine.group_arguments.is_empty()))
    }

    fn seeds(&self) -> impl Iterator<Item = u64> + use<> {
        (u64::from(self.seed)..)
            .take(self.runs.map_or(if self.data_dir.is_some() { 1 } else { 3 }, usize::from))
    }

    fn find_experiments(&self, env: &Env) -> anyhow::Result<Vec<Experiment>> {
        let shipped = shipped()?;
        let mut found = if self.all { shipped.clone() } else { Vec::new() };
        for name in &self.experiments {
            let experiment = match shipped.iter().find(|candidate| candidate.name == *name) {
                Some(known) => known.clone(),
                None => {
                    let path = Path::new(name);
                    ensure!(
                        env.disk.exists(path),
                        "{name} is neither a file nor an experiment: see `helixflow chaos list`"
                    );

                    Experiment::read(env.disk.as_ref(), path)
                        .with_context(|| format!("{name} is not a valid experiment"))?
                }
            };

            if self.data_dir.is_none() {
                check_targets(&experiment).with_context(|| format!("{name} does not fit its cluster"))?;
            }

            let is_new = found.iter().all(|other| other.name != experiment.name);
            ensure!(
                is_new,
                "two experiments are named {}: rename one, or repeat it with --runs",
                experiment.name
            );

            found.push(experiment);
        }

        Ok(found)
    }

    /// Downloads the model once for all runs, which may have no network. An attached engine may need another version of it.
    async fn fetch_model(&self, env: &Env, shared: &DataDir) -> anyhow::Result<()> {
        let options = ModelOptions { name: self.model.as_deref(), ..ModelOptions::default() };
        WantedModel::fetch(options, shared).await?;
        if let Some(file) = &self.engine {
            let engines = EngineConfig::load(env.disk.as_ref(), file)?;
            WantedModel::fetch(ModelOptions { engines: &engines, ..options }, shared).await?;
        }

        Ok(())
    }

    async fn run_all(
        &self,
        env: &Env,
        experiments: &[Experiment],
        results: &mut [ExperimentResult],
    ) -> anyhow::Result<()> {
        let shared = DataDir::new(&self.output)?;
        self.fetch_model(env, &shared).await?;
        self.enter_namespace().await?;

        let mut runs = Vec::new();
        for (index, experiment) in experiments.iter().enumerate() {
            if needs_engine(experiment) && self.engine.is_none() {
                results[index].skipped =
                    Some("it needs an attached engine: name one with --engine".to_owned());
            } else if experiment.cluster.nodes_per_replica > 1 && !self.engine_runs_ranks(env)? {
                results[index].skipped =
                    Some("it needs an engine that runs on several nodes: use --engine vllm".to_owned());
            } else {
                runs.extend(self.seeds().map(|seed| (index, seed)));
            }
        }

        let steps = runs.len();
        let machine = RwLock::new(());
        let mut show = super::show_progress();
        let run = async |(index, seed): (usize, u64)| {
            let experiment = &experiments[index];
            let is_alone = experiment.faults.iter().any(|fault| fault.kind.needs_machine());
            let _turn = if is_alone {
                (Some(machine.write().await), None)
            } else {
                (None, Some(machine.read().await))
            };

            (index, seed, Box::pin(self.run_once(env, &shared, experiment, seed)).await)
        };

        show(ExperimentProgress { done: 0, steps, activity: "starting".to_owned() });
        let mut ended = stream::iter(runs).map(run).buffer_unordered(self.jobs.into()).enumerate();
        while let Some((done, (index, seed, outcome))) = ended.next().await {
            let result = &mut results[index];
            result.runs.push(outcome.unwrap_or_else(|error| RunResult::error(seed, format!("{error:#}"))));
            result.runs.sort_by_key(|run| run.seed);
            show(ExperimentProgress {
                done: done + 1,
                steps,
                activity: format!("{} {}", result.name, result.verdict()),
            });
        }

        Ok(())
    }

    /// With `--nftables`, starts this command again in a network namespace. Nothing can be downloaded there.
    async fn enter_namespace(&self) -> anyhow::Result<()> {
        if !self.nftables {
            return Ok(());
        }
        if self.in_namespace {
            return Ok(prepare_namespace().await?);
        }

        ensure!(
            rustix::process::geteuid().is_root(),
            "creating a network namespace requires root: omit --nftables"
        );

        let mut again = Command::new("unshare");
        again.arg("--net").arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
        Err(again.env(IN_NAMESPACE, "true").exec()).context("`unshare` cannot be started: install util-linux")
    }

    /// The cluster's directory stays if the run fails.
    async fn run_once(
        &self,
        env: &Env,
        shared: &DataDir,
        experiment: &Experiment,
        seed: u64,
    ) -> anyhow::Result<RunResult> {
        let name = format!("{}-{seed}-{:04x}", experiment.name, env.random.next_u64() as u16);
        let dir = DataDir::new(&shared.path().join(report::CLUSTERS).join(name))?;
        report::create_folder(env, dir.path())?;
        report::create_folder(env, &shared.models())?;
        std::os::unix::fs::symlink(shared.models(), dir.models()).context("sharing the model's file")?;

        let cluster = OwnCluster::start(env, dir.path(), self.up_options(experiment)).await?;
        let testbed = LocalTestbed::new(LocalCluster::open(env, dir.path())?)?.with_nftables(self.nftables);
        let engines =
            self.engine.as_ref().map(|file| EngineConfig::load(env.disk.as_ref(), file)).transpose()?;
        testbed
            .form_groups(experiment, engines.iter().flatten().next().map(|engine| engine.name.as_str()))
            .await?;

        let result = testbed.run(experiment, seed).await?;
        cluster.kill().await;
        if result.failures.is_empty() {
            // What a dying process still writes may stay.
            let _ = std::fs::remove_dir_all(dir.path());
        }

        Ok(result)
    }

    fn up_options(&self, experiment: &Experiment) -> Vec<OsString> {
        let ClusterDefinition {
            coordinators,
            nodes,
            replicas,
            nodes_per_replica: _,
            gpus,
            regions,
            memory_mib,
            certificate_life_s,
        } = &experiment.cluster;

        let mut options = vec![
            "--allow-faults".to_owned(),
            format!("--coordinators={coordinators}"),
            format!("--nodes={nodes}"),
            format!("--replicas={replicas}"),
        ];

        options.extend(gpus.map(|gpus| format!("--gpus={gpus}")));
        options.extend(regions.iter().map(|region| format!("--regions={region}")));
        options.extend(memory_mib.map(|mib| format!("--memory={mib}")));
        options.extend(certificate_life_s.map(|life| format!("--certificate-life={life}")));
        options.extend(self.model.iter().map(|model| format!("--model={model}")));

        let engine = self.engine.iter().filter(|_| needs_engine(experiment));
        options
            .into_iter()
            .map(OsString::from)
            .chain(engine.flat_map(|engine| ["--engine".into(), engine.into()]))
            .collect()
    }
}
