//! `helixflow init`: creates a cluster with mTLS, with this machine as its first coordinator, and with `--node` also as its first node.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use helixflow_coordinator::CoordinatorConfig;
use helixflow_env::Env;
use helixflow_env::certificates::{CERTIFICATE_LIFE, CertificateAuthority};
use helixflow_model::{ClusterId, CoordinatorId, Identity, Region};
use helixflow_node::machine_uuid;

use crate::context::ca::Issuer;
use crate::context::endpoint::runtime;
use crate::context::machine::{MachineOptions, Member};
use crate::context::node_setup::NodeSetup;
use crate::context::operator::OperatorFolder;
use crate::output::terminal;

/// The first coordinator.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Afterwards start the coordinator, create a join token for each further machine, and join with it there."
)]
pub(crate) struct Args {
    /// Region of this machine [default with --node: default]
    #[arg(long, value_name = "NAME", required_unless_present = "node")]
    region: Option<Region>,
    /// Also make this machine a GPU node; --advertise then defaults to its host name
    #[arg(long)]
    node: bool,
    /// Name of the cluster [default: a random name]
    #[arg(long, value_name = "NAME")]
    cluster: Option<ClusterId>,
    /// Certificate lifetime in hours; certificates are renewed automatically
    #[arg(long, value_name = "HOURS", default_value_t = CERTIFICATE_LIFE.as_secs() / 3600, value_parser = clap::value_parser!(u64).range(1..=8760))]
    certificate_hours: u64,
    #[command(flatten)]
    machine: MachineOptions,
    #[command(flatten)]
    setup: NodeSetup,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    ensure!(args.node || !args.setup.is_given(), "{} configure a node: add --node", NodeSetup::NAMES);

    let machine = if args.node { args.machine.or_host_name() } else { args.machine.clone() };
    let files = machine.files("coordinator");
    let node_files = args.node.then(|| machine.files("node"));
    std::iter::once(&files).chain(&node_files).try_for_each(|files| files.check_unused(&env))?;

    let keys = node_files.as_ref().map(|files| args.setup.keys(files)).transpose()?;
    let region = args.region.clone().map_or_else(|| Region::new("default"), Ok)?;
    let cluster = args.cluster.clone().unwrap_or_else(|| ClusterId::from_random(env.random.next_u64()));
    let id = CoordinatorId(1);
    let host = machine.host(None)?;
    let life = Duration::from_secs(args.certificate_hours * 3600);
    let authority = CertificateAuthority::create(&cluster, env.wall_clock.now_unix_ms())?;

    let issuer = Issuer {
        cluster: &cluster,
        authority: &authority,
        trusted: &authority.certificate,
        issued_at: 0,
        life,
    };

    // The configuration is written last: with it, the command counts as done.
    std::iter::once(&files).chain(&node_files).try_for_each(|files| files.check_writable(&env))?;

    let operator = OperatorFolder::find()?;
    issuer.issue(&env, &Identity::operator("first")?, &[], &operator.certificate(cluster.as_str()))?;

    let member =
        Member { cluster: &cluster, region: &region, host: &host, coordinators: &[], observer: false };
    let (text, endpoint) = machine.coordinator(&files, id, &member)?;
    let config: CoordinatorConfig = toml::from_str(&text).context("reading the new configuration")?;
    let data = config.open_offline(&env)?;
    runtime()?.block_on(data.create(&authority, life)).context("creating the cluster")?;

    let coordinators = [endpoint];
    operator.remember_coordinator(&env, cluster.as_str(), &files.config);
    let saved = operator.save(&env, cluster.as_str(), &coordinators)?;
    if let Some((node, keys)) = node_files.as_ref().zip(keys) {
        let identity = Identity::node(machine_uuid(&env, &node.data_dir)?.replace('-', ""), region.clone());
        issuer.issue(&env, &identity, &[], &node.certificate())?;
        args.setup.store_token(&env, node)?;
        let member = Member { coordinators: &coordinators, ..member };
        node.write(&env, &machine.beside_coordinator().node(node, &member, None, keys)?)?;
    }

    files.write(&env, &text)?;
    let (roles, start) = match &node_files {
        Some(node) => {
            ("coordinator and node", format!("{}\n  {}", files.start_command(), node.start_command()))
        }
        None => ("coordinator", files.start_command()),
    };

    terminal::line(format_args!(
        "cluster {cluster} is created, and this machine is its first {roles}. Start it:\n  {start}\n\n\
         {saved}\
         Let other machines join, each with a token of its own:\n  \
         helixflow token create --role coordinator\n  helixflow token create --role node",
    ))?;

    Ok(ExitCode::SUCCESS)
}
