//! `helixflow check`: validates a configuration before a process is started with it.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::ValueHint;
use helixflow_coordinator::{ClusterProblem, CoordinatorConfig, ProblemSeverity, certificate_problem};
use helixflow_env::Env;
use helixflow_env::config::{decode, expand_path};
use helixflow_env::consul::ConsulConfig;
use helixflow_env::net::grpc::ExpectedServer;
use helixflow_env::net::{Tls, TlsConfig};
use helixflow_model::{CertificateValidity, ClusterId, InspectedModel, Role, UnixMillis};
use helixflow_node::{MachineReport, NodeConfig, check_machine};
use helixflow_records::postgres::check_files;
use tokio::time::timeout;

use crate::commands::model::{find, newest};
use crate::context::endpoint::runtime;
use crate::daemon::config_error::hide_keys;
use crate::daemon::error_events;
use crate::daemon::run::device_reader;
use crate::output::terminal::{self, shell_word};

/// How long a coordinator may take to answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The folder of the services' configurations.
const SERVICE_FOLDER: &str = "/etc/helixflow";
/// The `PATH` that systemd gives to services.
const SERVICE_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The permissions of others than the owner and the group, which may be that of the service.
const OTHERS: u32 = 0o007;

/// The configuration to check.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Configuration of a coordinator or a node [default: those in /etc/helixflow]
    #[arg(value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    file: Option<PathBuf>,
    /// Also check that an engine of this node can load this model, with the shipped recipes; no weights are downloaded
    #[arg(long, value_name = "MODEL")]
    model: Option<String>,
}

/// The keys that both kinds of configurations have.
struct Checked {
    cluster: ClusterId,
    tls: Option<TlsConfig>,
    data_dir: PathBuf,
    /// The coordinators that the process calls first.
    coordinators: Vec<String>,
    consul: Option<ConsulConfig>,
    /// The findings on a node's machine, or on a coordinator's notifications.
    machine: MachineReport,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let installed = || {
        ["coordinator.toml", "node.toml"]
            .map(|name| Path::new(SERVICE_FOLDER).join(name))
            .into_iter()
            .filter(|file| file.exists())
    };

    let files: Vec<PathBuf> = args.file.clone().map_or_else(|| installed().collect(), |file| vec![file]);
    ensure!(
        !files.is_empty(),
        "{SERVICE_FOLDER} has no configuration: run `helixflow init` or `helixflow join`, or name a file"
    );

    let describe = |name: &str| anyhow::Ok(newest(runtime()?.block_on(find(name, None))?, false)?.model);
    let model = args.model.as_deref().map(describe).transpose()?;
    let are_good =
        files.iter().try_fold(true, |are_good, file| anyhow::Ok(check(file, model.as_ref())? && are_good))?;
    Ok(if are_good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints the findings on one file, and returns whether it is good.
fn check(file: &Path, model: Option<&InspectedModel>) -> anyhow::Result<bool> {
    let env = Env::real();
    let checked = read(&env, file, model)?;
    let MachineReport { passed, mut warnings, mut problems } = checked.machine;

    let tls = match Tls::of_process(checked.tls.as_ref(), &checked.data_dir, &env.disk) {
        Ok(tls) => tls,
        Err(error) => {
            problems.push(format!("{:#}", anyhow::Error::new(error)));
            None
        }
    };

    if let Some(tls) = &tls {
        if tls.cluster() != checked.cluster {
            problems.push(format!(
                "the certificate is for cluster {}, not for {}",
                tls.cluster(),
                checked.cluster
            ));
        }

        if tls.has_ended(env.wall_clock.now_unix_ms()) {
            problems.push(match tls.identity().role {
                Role::Coordinator => {
                    "the certificate has expired: the coordinator renews it when it starts".to_owned()
                }
                _ => "the certificate has expired: join again with a new token".to_owned(),
            });
        }

        for expiry in expiring_certificates(tls, env.wall_clock.now_unix_ms()) {
            let findings =
                if expiry.severity == ProblemSeverity::Critical { &mut problems } else { &mut warnings };
            findings.push(expiry.to_string());
        }
    }

    passed.iter().try_for_each(|line| terminal::line(format_args!("ok       {line}")))?;
    warnings.iter().try_for_each(|line| terminal::line(format_args!("warning  {line}")))?;

    let keys = |tls: &TlsConfig| {
        let public = tls.public_key.clone().or(tls.public_certificate.clone());
        [Some(tls.key.clone().unwrap_or(tls.certificate.clone())), public]
    };
    problems.extend(
        checked.tls.iter().flat_map(keys).flatten().filter_map(|file| exposed(&file, "the private key")),
    );

    let env = env.with_consul(checked.consul.as_ref());
    let env = tls.into_iter().fold(env, |env, tls| env.with_tls(tls));
    problems.extend(runtime()?.block_on(unreachable(&env, &checked.coordinators)));

    if problems.is_empty() {
        terminal::line(format_args!("{} is good", file.display()))?;
    }

    problems.iter().try_for_each(terminal::line)?;
    Ok(problems.is_empty())
}

/// Judges the public certificate and the CAs. A process renews its own certificate when it starts, so only the end of that one counts.
fn expiring_certificates(tls: &Tls, now_unix_ms: i64) -> impl Iterator<Item = ClusterProblem> {
    let now = UnixMillis(now_unix_ms.cast_unsigned());
    let others = tls.validities().into_iter().filter(|(kind, ..)| *kind != "own");

    others.filter_map(move |(kind, from_unix_s, until_unix_s)| {
        certificate_problem("this machine", kind, CertificateValidity { from_unix_s, until_unix_s }, now)
    })
}

/// Reads either kind of configuration: only a coordinator's has an id.
fn read(env: &Env, file: &Path, model: Option<&InspectedModel>) -> anyhow::Result<Checked> {
    let text = env.disk.read(file).and_then(decode).with_context(|| format!("reading {}", file.display()))?;
    let is_coordinator = text.parse::<toml::Table>().is_ok_and(|keys| keys.contains_key("id"));
    if is_coordinator {
        let CoordinatorConfig {
            cluster,
            tls,
            data_dir,
            join,
            region,
            sentry,
            consul,
            records,
            notifications,
            ..
        } = CoordinatorConfig::load(env.disk.as_ref(), file).map_err(hide_keys)?;
        // Keys in the environment are those of the service, which this command does not have.
        let mut with_file = records.postgres.iter().filter(|postgres| postgres.keys_file.is_some());
        with_file.try_for_each(|postgres| check_files(postgres, env.disk.as_ref()))?;
        sentry.map(|sentry| error_events::options(&sentry, &region)).transpose()?;

        let mut machine = MachineReport {
            problems: notifications.unusable_urls(env.disk.as_ref()),
            ..MachineReport::default()
        };
        let secret_files = notifications.secret_files(file).into_iter();
        machine.warnings.extend(secret_files.filter_map(|file| exposed(file, "a webhook's URL")));
        if model.is_some() {
            machine
                .warnings
                .push("model: a coordinator has no engine, so check the model on a node".to_owned());
        }

        return Ok(Checked { cluster, tls, data_dir, coordinators: join, consul, machine });
    }

    let config = NodeConfig::load(env.disk.as_ref(), file).map_err(hide_keys)?;

    // A service does not have the PATH of this shell, with its virtual environment.
    let is_service = std::path::absolute(file).is_ok_and(|file| file.starts_with(SERVICE_FOLDER));
    let path = std::env::var_os("PATH").filter(|_| !is_service).unwrap_or_else(|| SERVICE_PATH.into());
    let machine =
        runtime()?.block_on(check_machine(&config, env, &path, is_service, device_reader()?, model));
    let NodeConfig { cluster, tls, data_dir, coordinators, region, sentry, consul, .. } = config;
    sentry.map(|sentry| error_events::options(&sentry, &region)).transpose()?;
    Ok(Checked { cluster, tls, data_dir, coordinators, consul, machine })
}

/// Returns a complaint about a file with a secret that others may read.
fn exposed(file: &Path, secret: &str) -> Option<String> {
    let mode = rustix::fs::stat(file).ok()?.st_mode & OTHERS;
    (mode != 0).then(|| {
        format!(
            "others can read {secret} in {}: run `chmod o= {}`",
            file.display(),
            shell_word(&file.display().to_string())
        )
    })
}

/// Returns a complaint about each coordinator that cannot be called.
async fn unreachable(env: &Env, coordinators: &[String]) -> Vec<String> {
    let mut problems = Vec::new();
    for address in coordinators {
        let connected = async {
            let connection = env.network.connect(address.clone()).await?;
            env.network.encrypt(connection, address, &ExpectedServer::Role(Role::Coordinator)).await
        };

        let problem = match timeout(CONNECT_TIMEOUT, connected).await {
            Ok(Ok(_)) => continue,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "it does not answer".to_owned(),
        };
        problems.push(format!("coordinator {address} cannot be called: {problem}"));
    }

    problems
}
