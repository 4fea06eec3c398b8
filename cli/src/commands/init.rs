//! `helixflow init`: creates a cluster with mTLS, with this machine as its first coordinator.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use helixflow_coordinator::CoordinatorConfig;
use helixflow_env::Env;
use helixflow_env::certificates::{CERTIFICATE_LIFE, CertificateAuthority};
use helixflow_model::{ClusterId, CoordinatorId, Identity, Region};

use crate::context::ca::Issuer;
use crate::context::endpoint::runtime;
use crate::context::machine::{MachineOptions, Member};
use crate::context::operator::OperatorFolder;
use crate::output::terminal;

/// The first coordinator.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Afterwards start the coordinator, create a join token for each further machine, and join with it there."
)]
pub(crate) struct Args {
    /// Region of this machine
    #[arg(long, value_name = "NAME")]
    region: Region,
    /// Name of the cluster [default: a random name]
    #[arg(long, value_name = "NAME")]
    cluster: Option<ClusterId>,
    /// Certificate lifetime in hours; certificates are renewed automatically
    #[arg(long, value_name = "HOURS", default_value_t = CERTIFICATE_LIFE.as_secs() / 3600, value_parser = clap::value_parser!(u64).range(1..=8760))]
    certificate_hours: u64,
    #[command(flatten)]
    machine: MachineOptions,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let files = args.machine.files("coordinator");
    files.check_unused(&env)?;
    let cluster = args.cluster.clone().unwrap_or_else(|| ClusterId::from_random(env.random.next_u64()));
    let (id, host) = (CoordinatorId(1), args.machine.host(None)?);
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
    files.check_writable(&env)?;
    let operator = OperatorFolder::find()?;
    issuer.issue(&env, &Identity::operator("first")?, &[], &operator.certificate(cluster.as_str()))?;
    let member =
        Member { cluster: &cluster, region: &args.region, host: &host, coordinators: &[], observer: false };
    let (text, endpoint) = args.machine.coordinator(&files, id, &member)?;
    let config: CoordinatorConfig = toml::from_str(&text).context("reading the new configuration")?;
    let data = config.open_offline(&env)?;
    runtime()?.block_on(data.create(&authority, life)).context("creating the cluster")?;
    let saved = operator.save(&env, cluster.as_str(), &[endpoint])?;
    files.write(&env, &text)?;
    terminal::line(format_args!(
        "cluster {cluster} is created, and this machine is its first coordinator. Start it:\n  {}\n\n\
         {saved}\
         Let other machines join, each with a token of its own:\n  \
         helixflow token create --role coordinator\n  helixflow token create --role node",
        files.start_command(),
    ))?;
    Ok(ExitCode::SUCCESS)
}
