//! `helixflow cluster restore`: begins a new incarnation of a cluster from a backup, also on a machine without a configuration.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::ValueHint;
use helixflow_checkpoints::{Store, StoreError};
use helixflow_coordinator::raft::{Backup, DisasterRecovery};
use helixflow_coordinator::{CoordinatorConfig, local_backups};
use helixflow_env::Env;
use helixflow_env::certificates::AuthorityFiles;
use helixflow_env::config::expand_path;
use helixflow_model::{ClusterId, Identity, Region, UnixMillis};
use serde_json::json;

use super::backups::{store, summary};
use super::print_next_steps;
use crate::commands::records::record_offline;
use crate::context::ca::Issuer;
use crate::context::endpoint::runtime;
use crate::context::machine::{MachineOptions, Member};
use crate::context::operator::OperatorFolder;
use crate::daemon::config_error::hide_keys;
use crate::output::{terminal, time};

/// Options of `cluster restore`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Like `helixflow init`, it writes this machine's configuration and an admin certificate, unless --config names a \
        configuration.\nThe restored cluster is a new incarnation. Nodes join it with their engines running, once their own coordinators are gone.\nWhile those still have a quorum, the restore is a rehearsal, and takes nothing from them."
)]
#[command(group(clap::ArgGroup::new("place").required(true).args(["advertise", "config"])))]
pub(crate) struct Args {
    /// Backup file, a coordinator's folder of backups, or an object store such as s3://BUCKET/FOLDER
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
    /// Restore the last backup of the folder or the object store up to this time: a UTC date or time, or an age such as 2h [default: the
    /// newest]
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    at: Option<i64>,
    /// Existing configuration of the first coordinator; its data_dir must not contain a log
    #[arg(long, value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path,
        conflicts_with_all = ["cluster", "region", "dir", "advertise", "port"])]
    config: Option<PathBuf>,
    /// Name of the cluster in an object store: a folder below `backups` there
    #[arg(long, value_name = "NAME")]
    cluster: Option<ClusterId>,
    /// Region of this machine [default: the region of the backup's coordinators, if they have only one]
    #[arg(long, value_name = "NAME")]
    region: Option<Region>,
    #[command(flatten)]
    machine: MachineOptions,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let env = Env::real();
    let Some(config) = &args.config else { return restore_machine(&env, args) };
    let config = CoordinatorConfig::load(env.disk.as_ref(), config).map_err(hide_keys)?;
    let backup = read(&env, args, Some(&config.cluster))?;
    print_next_steps(&config, &restore(&env, &config, backup)?)
}

/// Restores a cluster on a machine that has no configuration.
fn restore_machine(env: &Env, args: &Args) -> anyhow::Result<()> {
    let files = args.machine.files("coordinator");
    let host = args.machine.host(None)?;
    files.check_unused(env).context("restoring without --config")?;

    let backup = read(env, args, args.cluster.as_ref())?;
    let cluster = backup.identity().context("the backup contains no cluster")?.0.clone();
    let state = backup.state.clone();
    let now = UnixMillis(env.wall_clock.now_unix_ms().cast_unsigned());
    let authority = state.trust().issuer(now).filter(|_| state.trust().is_closed());
    let authority = authority.context(
        "this cluster has no built-in CA, or no mTLS: write its configuration, and name it with --config",
    )?;

    let regions: BTreeSet<&Region> =
        state.coordinators().values().map(|coordinator| &coordinator.region).collect();
    let region = args.region.as_ref().or_else(|| regions.first().copied().filter(|_| regions.len() == 1));
    let names = || regions.iter().map(|region| region.as_str()).collect::<Vec<_>>().join(", ");
    let region = region.with_context(|| {
        format!("the coordinators were in {}: name this machine's region with --region", names())
    })?;
    files.check_writable(env)?;

    let operator = OperatorFolder::find()?;
    let member = Member { cluster: &cluster, region, host: &host, coordinators: &[], observer: false };
    let (text, endpoint) = args.machine.coordinator(&files, state.next_coordinator(), &member)?;
    let config: CoordinatorConfig = toml::from_str(&text).context("reading the new configuration")?;
    let recovery = restore(env, &config, backup)?;
    files.write(env, &text)?;
    let certificate = operator.certificate(cluster.as_str());

    // An admin's own certificate stays valid, and keeps the admin's name in the audit log.
    if !env.disk.exists(&certificate) {
        let issuer = Issuer {
            cluster: &cluster,
            authority: &AuthorityFiles {
                key: authority.key.0.clone(),
                certificate: authority.certificate.clone(),
            },
            trusted: &state
                .trust()
                .authorities()
                .iter()
                .map(|authority| authority.certificate.as_str())
                .collect::<String>(),
            issued_at: recovery.certificate_number,
            life: Duration::from_millis(authority.certificate_life_ms),
        };
        issuer.issue(env, &Identity::operator("first")?, &[], &certificate)?;
    }

    operator.remember_coordinator(env, cluster.as_str(), &files.config);
    let saved = operator.save(env, cluster.as_str(), std::slice::from_ref(&endpoint))?;
    let nodes = if state.coordinators().values().any(|coordinator| coordinator.grpc == endpoint) {
        "The nodes return by themselves.".to_owned()
    } else {
        format!(
            "Unless the nodes know it by that name, add \"{endpoint}\" to `coordinators` in their configurations, and restart them."
        )
    };

    terminal::line(format_args!(
        "This machine is now its only coordinator, {}. A backup has no settings such as issuers, Redis, a database or scheduled\n\
         backups: add those to {}. Then start it:\n  {}\n\n{saved}{nodes}\n\
         Let further coordinators join with `helixflow token create --role coordinator`.",
        config.id,
        files.config.display(),
        files.start_command(),
    ))
}

fn restore(env: &Env, config: &CoordinatorConfig, backup: Backup) -> anyhow::Result<DisasterRecovery> {
    let summary = summary(&backup);
    let taken = time::format(backup.taken_unix_ms);
    let offline = config.open_offline(env)?;
    let recovery = runtime()?.block_on(offline.restore(backup))?;
    let details = json!({ "taken": taken, "incarnation": recovery.incarnation });
    runtime()?.block_on(record_offline(env, config, "Restore", &details))?;
    terminal::line(format_args!("restored {summary}, as of {taken}"))?;
    terminal::message(format_args!(
        "warning: API keys, access tokens and certificates that were revoked after {taken} work again, and tenants that were removed or \
         erased since are back. Check `helixflow key list` and `helixflow tenant list`, and repeat those changes."
    ));

    Ok(recovery)
}

fn read(env: &Env, Args { file, at, .. }: &Args, cluster: Option<&ClusterId>) -> anyhow::Result<Backup> {
    let bytes = if let Some(store) = store(file)? {
        let cluster = cluster
            .context("name the cluster with --cluster: the store has a folder for each below `backups`")?;
        runtime()?.block_on(download(&store, cluster, *at))?
    } else if let Ok(files) = local_backups::list(env.disk.as_ref(), file)
        && env.disk.exists(file)
    {
        let chosen = files.iter().rfind(|backup| at.is_none_or(|at| backup.taken_unix_ms <= at));
        let path = match (chosen, files.first()) {
            (Some(backup), _) => &backup.path,
            (None, Some(first)) => {
                bail!("the oldest backup is from {}: give a later time", time::format(first.taken_unix_ms))
            }
            (None, None) => bail!(
                "{} has no backup: name a file, or the folder `backups` of a coordinator's data_dir",
                file.display()
            ),
        };
        env.disk.read(path).with_context(|| format!("{} cannot be read", path.display()))?
    } else {
        ensure!(at.is_none(), "a file holds only one backup: omit --at, or name an object store");
        env.disk.read(file).with_context(|| format!("{} cannot be read", file.display()))?
    };
    Backup::from_bytes(&bytes).with_context(|| file.display().to_string())
}

/// Downloads the last backup until a time.
async fn download(store: &Store, cluster: &ClusterId, at: Option<i64>) -> anyhow::Result<Vec<u8>> {
    let backups = store.backups(cluster);
    let times = backups.times().await?;

    // One from the future was dated by a wrong clock.
    let at = at.unwrap_or_else(|| Env::real().wall_clock.now_unix_ms());
    match (times.iter().rfind(|time| **time <= at), times.first()) {
        (Some(time), _) => match backups.get(*time).await {
            Err(StoreError::Missing(object) | StoreError::Damaged(object)) => {
                bail!(
                    "the backup of {} has a missing or corrupt {object}: give an earlier time with --at",
                    time::format(*time)
                )
            }
            read => Ok(read?),
        },
        (None, Some(first)) => bail!("the oldest backup is from {}: give a later time", time::format(*first)),
        (None, None) => bail!(
            "{} has no backup of cluster {cluster}: check the address, and the cluster's name",
            store.address()
        ),
    }
}
