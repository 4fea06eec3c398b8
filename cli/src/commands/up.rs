//! `helixflow up`: runs a real cluster on this machine, one process per coordinator and node, until Ctrl-C.

mod certificates;
mod configs;
mod layout;
mod process;
mod progress;
mod replicas;
mod start;
mod supervisor;
pub(crate) mod wanted;
mod welcome;

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::ValueHint;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use helixflow_coordinator::CorsConfig;
use helixflow_env::Env;
use helixflow_env::cluster_file::ClusterFile;
use helixflow_env::disk::Lock;
use helixflow_env::net::Tls;
use helixflow_model::{Bytes, Quantization, Region};
use helixflow_node::{CertificateKeeper, EngineConfig, NodeConfig, Processor, SimulatedConfig};
use tokio_util::task::AbortOnDropHandle;

use crate::commands::model;
use crate::context::data_dir::{DataDir, DataDirOption};
use crate::context::endpoint;
use crate::context::interrupt::Interrupt;
use crate::output::exit_code::INTERRUPTED;
use crate::output::terminal;
use crate::output::terminal::{OutputClosed, message};
use certificates::LocalAuthority;
use configs::NodeOptions;
use layout::{ClusterShape, Layout};
use supervisor::Supervisor;
use wanted::{ModelOptions, WantedModel};

/// Maximum number of coordinators, and of nodes, on one machine.
const MAX_PROCESSES: i64 = 64;
/// The value of `--engine` for the built-in one.
const BUILT_IN: &str = "built-in";

/// The cluster to start.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it again with the same data directory to restart the cluster as it was; only --allow-origin, --allow-faults and --no-speculation have to be repeated."
)]
pub(crate) struct Args {
    /// Number of coordinators of a new cluster; an odd number tolerates the most failures [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=MAX_PROCESSES))]
    coordinators: Option<u16>,
    /// Number of GPU nodes of a new cluster [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=MAX_PROCESSES))]
    nodes: Option<u16>,
    /// Region names of a new cluster, assigned to coordinators and nodes in turn [default: local]
    #[arg(long, value_name = "A,B,C", value_delimiter = ',')]
    regions: Vec<Region>,
    /// Port of the first coordinator's HTTP API and web page; 0 for a random port [default: the previous value, initially
    /// 8000 if it is free]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Let web pages of this origin, such as `http://localhost:5173`, call the HTTP API; can be repeated [default: none]
    #[arg(long, value_name = "ORIGIN", value_delimiter = ',', value_parser = CorsConfig::normalize_origin)]
    allow_origin: Vec<String>,
    /// Model to serve: OWNER/NAME, OWNER/NAME@REVISION or OWNER/NAME-GGUF:Q4_K_M on Hugging Face, or its URL; an id from `helixflow model
    /// list`; a GGUF file; or a folder with safetensors [default: the cluster's models; for a new cluster the catalogue's default]
    #[arg(long, value_name = "MODEL", value_hint = ValueHint::FilePath)]
    model: Option<String>,
    /// Maximum context length in tokens [default: the longest that fits in memory]
    #[arg(long, value_name = "TOKENS", requires = "model", value_parser = clap::value_parser!(u32).range(1..))]
    context: Option<u32>,
    /// Run a safetensors model on the built-in engine, with its weights in this format [default there: q8_0]
    #[arg(long, value_name = "FORMAT", requires = "model", value_parser = model::quantization_parser())]
    quantize: Option<Quantization>,
    #[command(flatten)]
    data_dir: DataDirOption,
    /// Device for the built-in engine; `emulated` runs the GPU kernels on the CPU, slowly [default: the previous value,
    /// initially cpu]
    #[arg(long, value_parser = PossibleValuesParser::new(["cpu", "gpu", "emulated"]).try_map(|name| serde_json::from_value::<Processor>(name.into())))]
    processor: Option<Processor>,
    /// Compute threads per node [default: cores / nodes, at least 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: Option<u16>,
    /// Turn off speculative decoding, which changes speed but no token
    #[arg(long)]
    no_speculation: bool,
    /// Memory for models on each node, in MiB; a larger model runs on several nodes with pipeline parallelism [default: the
    /// machine's memory]
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(1..=1 << 24))]
    memory: Option<u64>,
    /// Inference engine for all nodes: vllm, sglang, llama-server, an engine configuration file, or `built-in` [default: the
    /// previous value, initially built-in]
    #[arg(long, value_name = "NAME|FILE", value_hint = ValueHint::FilePath)]
    engine: Option<PathBuf>,
    /// Make no call that changes a GPU, as on rented or shared GPUs; `--read-only-gpus=false` ends that [default: the previous value,
    /// initially false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    read_only_gpus: Option<bool>,
    /// GPU to simulate on nodes without one: h100, a100, l4 or mi300x [default: h100]
    #[arg(long, value_name = "PRODUCT")]
    gpu: Option<String>,
    /// Number of simulated GPUs in each node without a GPU [default: the previous value, initially 1]
    #[arg(long, value_name = "N")]
    gpus: Option<u16>,
    /// Inlet air temperature of simulated GPUs in °C; hot air makes them throttle [default: 25]
    #[arg(long, value_name = "DEGREES", allow_negative_numbers = true)]
    inlet: Option<f64>,
    /// Skip the example prompt after the start
    #[arg(long)]
    no_example: bool,
    /// Run a new cluster, or one from an earlier release, without mTLS: traffic is unencrypted, and every caller has all
    /// permissions
    #[arg(long)]
    no_tls: bool,
    /// Allow `helixflow chaos run --data-dir` to inject network, disk and clock faults, until the cluster is stopped
    #[arg(long)]
    allow_faults: bool,
    /// Replicas of the model [default: one on each node]
    #[arg(long, hide = true, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=MAX_PROCESSES))]
    replicas: Option<u16>,
    /// Exit when the parent process with this id exits
    #[arg(long, hide = true, value_name = "PID")]
    parent: Option<i32>,
    /// Certificate lifetime for a new cluster
    #[arg(long, hide = true, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(10..))]
    certificate_life: Option<u64>,
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    crate::daemon::run::exit_with_parent(args.parent)?;
    // Single-threaded: the parent-death signal of a child refers to the thread that started it.
    endpoint::runtime()?.block_on(up(args))
}

async fn up(args: Args) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let mut interrupt = Interrupt::listen()?;
    let dir = args.data_dir.resolve()?;
    let _lock = lock(&env, &dir)?;
    ClusterFile::remove(env.disk.as_ref(), dir.path())?;
    // The first node's configuration holds the options of an earlier start.
    let config = dir.config("node-1");
    let is_new = !env.disk.exists(&config);
    let earlier = NodeConfig::load(env.disk.as_ref(), &config).ok();
    let simulated = simulated(&args, earlier.as_ref())?;
    let engines = match &args.engine {
        None => earlier.as_ref().map(|config| config.engines.clone()).unwrap_or_default(),
        Some(file) if file.as_os_str() == BUILT_IN => Vec::new(),
        Some(file) => EngineConfig::load(env.disk.as_ref(), file)?,
    };
    let shape = ClusterShape {
        coordinators: args.coordinators,
        nodes: args.nodes,
        regions: args.regions.clone(),
        port: args.port,
    };
    let (layout, _port) = Layout::open(&env, &dir, &shape).await?;
    layout.check_ports(&env).await?;
    let model = tokio::select! {
        model = wanted_model(&args, is_new, &dir, &layout, &engines) => model?,
        () = interrupt.requested() => {
            message("interrupted while fetching the model; run the command again to resume");
            return Ok(ExitCode::from(INTERRUPTED));
        }
    };
    let threads = args.threads.or_else(|| earlier.as_ref()?.threads);
    let threads = threads.unwrap_or_else(|| default_threads(layout.nodes.len()));
    let memory = args.memory.map(|mib| Bytes(mib << 20)).or_else(|| earlier.as_ref()?.memory);
    let authority = LocalAuthority::open(&env, &dir, &layout, &args).await?;
    let read_only_gpus = args.read_only_gpus.or_else(|| Some(earlier.as_ref()?.read_only_gpus));
    let processor = args.processor.or(earlier.map(|config| config.processor)).unwrap_or_default();
    let options = NodeOptions {
        processor,
        threads,
        speculation: !args.no_speculation,
        memory,
        engines,
        simulated,
        read_only_gpus: read_only_gpus.unwrap_or_default(),
        is_secure: authority.is_some(),
    };
    configs::write(&env, &dir, &layout, &options, &args.allow_origin)?;
    let tls = authority.as_ref().map(|authority| authority.issue_all(&env, &dir, &layout)).transpose()?;
    let env = tls.iter().fold(env, |env, tls| env.with_tls(Arc::clone(tls)));
    let _certificate = tls.map(|tls| keep_certificate(&env, tls, &layout));

    let mut supervisor = Supervisor::new(&env, &dir, &layout, args.allow_faults)?;
    let outcome = Box::pin(run_cluster(&env, &args, model, authority, &mut supervisor, &mut interrupt)).await;
    message("stopping the cluster; press Ctrl-C again to kill it");
    tokio::select! {
        () = supervisor.stop() => {}
        // The remaining children are killed when this process exits.
        () = interrupt.requested() => {}
    }
    ClusterFile::remove(env.disk.as_ref(), dir.path())?;
    outcome
}

/// Renews the user's certificate until the task is dropped.
fn keep_certificate(env: &Env, tls: Arc<Tls>, layout: &Layout) -> AbortOnDropHandle<()> {
    let endpoints = layout.endpoints();
    let coordinators = move |attempt: usize| endpoints.get(attempt % endpoints.len().max(1)).cloned();
    let keeper = CertificateKeeper { env: env.clone(), tls, coordinators, incarnation: Box::new(|| 0) };
    AbortOnDropHandle::new(tokio::spawn(async { match keeper.run().await {} }))
}

/// Starts the cluster and runs it until it is interrupted or cannot start.
async fn run_cluster(
    env: &Env,
    args: &Args,
    model: Option<WantedModel>,
    authority: Option<LocalAuthority>,
    supervisor: &mut Supervisor,
    interrupt: &mut Interrupt,
) -> anyhow::Result<ExitCode> {
    let served = tokio::select! {
        served = start::run(env, model, authority, supervisor) => served?,
        () = interrupt.requested() => {
            message("interrupted before the cluster was ready");
            return Ok(ExitCode::from(INTERRUPTED));
        }
    };

    supervisor.update_record();
    let layout = supervisor.current_layout();
    let dir = supervisor.dir().clone();
    let welcome = async {
        let example = if args.no_example {
            Ok(served.generating().next().cloned())
        } else {
            welcome::show_example(env, &layout, &served).await
        };

        let chats = example.unwrap_or_else(|error| {
            message(format_args!(
                "helixflow: the example prompt failed, but the cluster keeps running: {error:#}"
            ));
            None
        });

        let banner = welcome::banner(&layout, &served, &dir, chats.as_deref());
        match terminal::write(banner.unwrap_or_default()) {
            Err(error) if error.is::<OutputClosed>() => Err(error),
            Err(error) => {
                message(format_args!("helixflow: {error:#}"));
                std::future::pending().await
            }
            Ok(()) => std::future::pending().await,
        }
    };

    tokio::select! {
        result = welcome => result,
        never = supervisor.watch() => never,
        () = interrupt.requested() => Ok(ExitCode::SUCCESS),
    }
}

/// The model that the user names, or the default one of a new cluster; `None` for an earlier cluster, which has some.
async fn wanted_model(
    args: &Args,
    is_new: bool,
    dir: &DataDir,
    layout: &Layout,
    engines: &[EngineConfig],
) -> anyhow::Result<Option<WantedModel>> {
    if args.model.is_none() && !is_new {
        return Ok(None);
    }

    let options = ModelOptions {
        name: args.model.as_deref(),
        context: args.context,
        quantization: args.quantize,
        replicas: args.replicas.map_or(layout.nodes.len(), usize::from),
        engines,
    };
    WantedModel::fetch(options, dir).await.map(Some)
}

/// The simulated GPUs of every node: as before, unless an option changes them.
fn simulated(args: &Args, earlier: Option<&NodeConfig>) -> anyhow::Result<SimulatedConfig> {
    let mut simulated = earlier.map(|config| config.simulated.clone()).unwrap_or_default();
    simulated.product = args.gpu.clone().unwrap_or(simulated.product);
    simulated.gpus = args.gpus.unwrap_or(simulated.gpus);
    simulated.inlet = args.inlet.unwrap_or(simulated.inlet);

    simulated.check().map_err(|(key, problem)| {
        let option = match key {
            "simulated.product" => "--gpu",
            "simulated.boards" => "--gpus",
            _ => "--inlet",
        };
        anyhow::anyhow!("{option}: {problem}")
    })?;

    Ok(simulated)
}

/// Locks the data directory: only one `up` may run on it.
fn lock(env: &Env, dir: &DataDir) -> anyhow::Result<Lock> {
    let path = dir.path().display();
    let unusable =
        || format!("{path} cannot be used: check its permissions, or name another directory with --data-dir");
    env.disk.create_dir_all(dir.path()).with_context(unusable)?;

    match env.disk.lock(&dir.lock()) {
        Ok(lock) => Ok(lock),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => bail!(
            "another `helixflow up` is running in {path}: stop it with Ctrl-C, or name another directory with --data-dir"
        ),
        Err(error) => Err(error).with_context(unusable),
    }
}

fn default_threads(nodes: usize) -> u16 {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    u16::try_from(cores / nodes.max(1)).unwrap_or(u16::MAX).clamp(1, 256)
}
