//! `helixflow join`: joins this machine or user to a cluster, by exchanging a join token for an mTLS certificate.

use std::io::{self, BufRead, Read};
use std::process::ExitCode;

use anyhow::{Context, bail};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_env::certificates::CertificateRequest;
use helixflow_env::net::ClientTls;
use helixflow_model::{ClusterId, CoordinatorId, Identity, Region, Role};
use helixflow_node::{NodeConfig, machine_uuid, named_uuid};
use helixflow_proto::convert::role;
use helixflow_proto::v1::{JoinRequest, JoinResponse};

use crate::commands::install::Service;
use crate::context::ca;
use crate::context::endpoint::{parse_endpoint, runtime};
use crate::context::machine::{MachineFiles, MachineOptions, Member};
use crate::context::node_setup::NodeSetup;
use crate::context::operator::OperatorFolder;
use crate::daemon::config_error::hide_keys;
use crate::output::terminal;

/// Options of `join`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "`helixflow token create` on a machine that is in the cluster prints the token. The token sets the role \
        (coordinator, node or admin) and pins the cluster's CA certificate."
)]
pub(crate) struct Args {
    /// gRPC address of a coordinator, or srv://NAME or consul://SERVICE
    #[arg(value_name = "HOST:PORT", value_parser = parse_endpoint)]
    coordinator: String,
    /// Join token, or - to read it from standard input, where other users of the machine cannot see it
    #[arg(long, env = "HELIXFLOW_JOIN_TOKEN", hide_env_values = true)]
    token: String,
    /// Region of this machine [default: the token's region]
    #[arg(long, value_name = "NAME")]
    region: Option<Region>,
    /// Join as an observer, a coordinator that never votes: for a distant region that must not slow down writes
    #[arg(long)]
    observer: bool,
    /// Name of the admin who joins, unless the token has one [default: the user's name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Name of a node's machine, unique in its region. A reinstalled machine with the same name returns as the same node
    #[arg(long, value_name = "NAME", requires = "region", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    machine_name: Option<String>,
    /// Also install this binary and the systemd units, and start the service
    #[arg(long, conflicts_with = "dir")]
    install: bool,
    #[command(flatten)]
    machine: MachineOptions,
    #[command(flatten)]
    node: NodeSetup,
}

/// The length of the secret and of each fingerprint in a token.
const PART_DIGITS: usize = 32;
/// How much of standard input is read for a token: far more than one with four CAs has.
const MAX_TOKEN_BYTES: u64 = 4096;

/// A token: the role, the secret, and the fingerprints of the cluster's certificate authorities.
struct Token {
    role: Role,
    secret: String,
    authorities: Vec<String>,
}

impl Token {
    fn read(argument: &str) -> anyhow::Result<Self> {
        if argument != "-" {
            return Self::parse(argument);
        }

        let mut line = String::new();
        io::stdin()
            .lock()
            .take(MAX_TOKEN_BYTES)
            .read_line(&mut line)
            .context("reading the token from standard input")?;
        Self::parse(&line)
    }

    fn parse(text: &str) -> anyhow::Result<Self> {
        // A terminal may have broken the line.
        let text: String = text.split_whitespace().collect();
        let mut parts = text.split('.').map(str::to_owned);
        let kind = parts.next();
        let secret = parts.next();

        let authorities = parts.collect::<Vec<_>>();
        let is_whole =
            |part: &String| part.len() == PART_DIGITS && part.bytes().all(|byte| byte.is_ascii_hexdigit());
        match (kind.and_then(|kind| role(&kind).ok()), secret) {
            (Some(role), Some(secret))
                if !authorities.is_empty() && is_whole(&secret) && authorities.iter().all(is_whole) =>
            {
                Ok(Self { role, secret, authorities })
            }
            _ => bail!("the token is incomplete: copy the whole line that `helixflow token create` printed"),
        }
    }
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let token = Token::read(&args.token)?;
    let is_operator = token.role == Role::Operator;
    if is_operator && (args.machine.is_given() || args.region.is_some() || args.install) {
        bail!("the token is for an admin: omit --dir, --advertise, --port, --region and --install");
    }

    if !is_operator && args.name.is_some() {
        bail!("the token is for a new {}: omit --name", token.role);
    }
    if args.observer && token.role != Role::Coordinator {
        bail!("the token is for a new {}: omit --observer", token.role);
    }

    if args.machine_name.is_some() && token.role != Role::Node {
        bail!("the token is for a new {}: omit --machine-name", token.role);
    }
    if args.node.is_given() && token.role != Role::Node {
        bail!("the token is for a new {}: omit {}", token.role, NodeSetup::NAMES);
    }

    match token.role {
        Role::Operator => join_operator(&env, args, token)?,
        Role::Coordinator => join_machine(&env, args, token, Service::Coordinator)?,
        Role::Node => join_machine(&env, args, token, Service::Node)?,
    }

    Ok(ExitCode::SUCCESS)
}

/// Exchanges the token for a certificate. Returns the private key with it, and what the cluster says.
fn exchange(
    env: &Env,
    coordinator: &str,
    token: Token,
    request: JoinRequest,
) -> anyhow::Result<(String, JoinResponse)> {
    let CertificateRequest { key, request: public } = CertificateRequest::new()?;
    let request = JoinRequest { secret: token.secret, request: public, ..request };
    let env = env.clone().with_client_tls(ClientTls::by_fingerprints(token.authorities)?);
    let joined = runtime()?.block_on(async {
        Client::new(&env, &[coordinator.to_owned()], ClientOptions::default())?.join(request).await
    })?;
    let issued = joined.certificate.clone().unwrap_or_default();
    Ok((format!("{key}{}{}", issued.certificate, issued.authorities), joined))
}

fn join_operator(env: &Env, args: &Args, token: Token) -> anyhow::Result<()> {
    let user = || std::env::var("USER").ok().filter(|user| !user.is_empty());
    let name = args.name.clone().or_else(user).context("give your name with --name")?;
    let folder = OperatorFolder::find()?;
    let request = JoinRequest { name: name.clone(), ..Default::default() };
    let (certificate, joined) = exchange(env, &args.coordinator, token, request)?;
    ca::write(env, &folder.certificate(&joined.cluster), &certificate)?;

    if let Some(given) = joined.identity.as_ref().filter(|given| given.name != name) {
        terminal::message(format_args!("the token gives you the name {}", given.name));
    }

    let saved = folder.save(env, &joined.cluster, &joined.coordinators)?;
    terminal::line(format_args!(
        "you are now an admin of cluster {}: see `helixflow status`\n{saved}",
        joined.cluster
    ))
}

fn join_machine(env: &Env, args: &Args, token: Token, service: Service) -> anyhow::Result<()> {
    let files = args.machine.files(service.name());
    let is_node = token.role == Role::Node;
    let mut request = JoinRequest { region: text(args.region.as_ref()), ..Default::default() };

    // A node that was off for longer than its certificate was valid gets another one, and keeps everything else.
    let returns = is_node && env.disk.exists(&files.config);
    let mut named = args.region.clone().zip(args.machine_name.clone());
    if returns {
        let known = NodeConfig::load(env.disk.as_ref(), &files.config).map_err(hide_keys)?;
        if args.region.as_ref().is_some_and(|region| *region != known.region) {
            bail!(
                "{} names region {}: omit --region, or change it there",
                files.config.display(),
                known.region
            );
        }

        if args.machine_name.is_some() && args.machine_name != known.machine_name {
            bail!("{} has another machine_name, or none: omit --machine-name", files.config.display());
        }

        args.machine.check_kept(&files.config, &known.grpc)?;
        args.node.apply_to_kept(env, &files, &known)?;
        request.cluster = known.cluster.to_string();
        request.region = known.region.to_string();
        named = known.machine_name.map(|name| (known.region, name));
    } else {
        files.check_unused(env)?;
    }

    files.check_writable(env)?;
    let keys = args.node.keys(&files)?;
    let found = runtime()?.block_on(env.network.connect(args.coordinator.clone()));
    let found = found.with_context(|| format!("no coordinator answers at {}", args.coordinator))?;
    let host = args.machine.host(found.local_address())?;

    if is_node {
        request.name = match &named {
            Some((region, name)) => named_uuid(env, &files.data_dir, region, Some(name))?,
            None => machine_uuid(env, &files.data_dir)?,
        };
    } else {
        request.hosts = helixflow_coordinator::hosts(&format!("{host}:1"));
    }

    if args.install {
        // It may fail, so it comes before the token is used up. It also creates the user of the engines.
        service.install_unless_packaged(env)?;
    }

    let (certificate, joined) = exchange(env, &args.coordinator, token, request)?;
    ca::write(env, &files.certificate(), &certificate)?;
    if !returns {
        if is_node {
            args.node.store_token(env, &files)?;
        }
        files.write(env, &config(args, &files, &host, &joined, keys)?)?;
    }

    if !is_node
        && !files.is_service()
        && let Ok(folder) = OperatorFolder::find()
    {
        folder.remember_coordinator(env, &joined.cluster, &files.config);
    }

    if returns {
        terminal::message("a running node takes the new certificate by itself: it needs no restart");
    }

    let joined = format!("this machine is in cluster {}", joined.cluster);
    if !args.install {
        return terminal::line(format_args!("{joined}. Start it:\n  {}", files.start_command()));
    }

    let name = service.name();
    let failed = || {
        format!(
            "{joined}, but its service has not started: see `helixflow check` and `journalctl -u helixflow-{name}`"
        )
    };
    service.enable().with_context(failed)?;
    terminal::line(format_args!("{joined}, and its {name} is running: `helixflow check` tests it"))
}

fn text(region: Option<&Region>) -> String {
    region.map(ToString::to_string).unwrap_or_default()
}

/// Returns the configuration of a machine that has joined.
fn config(
    Args { machine, observer, machine_name, .. }: &Args,
    files: &MachineFiles,
    host: &str,
    joined: &JoinResponse,
    keys: serde_json::Value,
) -> anyhow::Result<String> {
    let identity: Identity = joined.identity.clone().unwrap_or_default().try_into()?;
    let cluster = ClusterId::new(joined.cluster.as_str())?;
    let region = identity.region.context("the coordinator named no region: upgrade it")?;

    let coordinators = joined.coordinators.as_slice();
    let observer = *observer;
    let member = Member { cluster: &cluster, region: &region, host, coordinators, observer };
    match identity.role {
        Role::Node => machine.node(files, &member, machine_name.as_deref(), keys),
        _ => Ok(machine.coordinator(files, CoordinatorId(identity.name.parse()?), &member)?.0),
    }
}
