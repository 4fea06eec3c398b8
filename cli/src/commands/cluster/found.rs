//! `helixflow cluster found`: unattended cluster creation, for schedulers that start all coordinators at once.
//!
//! It may run before every start of every coordinator. An empty data directory does not prove that there is no cluster, since a disk
//! may have been lost; so the other coordinators are asked.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_coordinator::{CoordinatorConfig, OfflineDataDir};
use helixflow_env::Env;
use helixflow_env::net::Tls;
use helixflow_model::CoordinatorId;
use tokio::time::{Instant, sleep};

use crate::context::endpoint::runtime;
use crate::daemon::config_error::hide_keys;
use crate::output::terminal;

/// The time limit of one call. A coordinator without a cluster looks for a leader for two seconds before it answers.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a coordinator is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) fn run(config: &Path, others: &[String], wait: Duration) -> anyhow::Result<()> {
    let env = Env::real();
    let config = CoordinatorConfig::load(env.disk.as_ref(), config).map_err(hide_keys)?;
    let (id, cluster) = (config.id, &config.cluster);
    if !config.join.is_empty() {
        return terminal::line(format_args!("nothing to do: {id} joins through {}", config.join.join(", ")));
    }
    if OfflineDataDir::is_used(&env, &config.data_dir) {
        return terminal::line(format_args!("nothing to do: {id} already has data"));
    }
    let tls = Tls::of_process(config.tls.as_ref(), &config.data_dir, &env.disk)?;
    let env = tls.into_iter().fold(env, |env, tls| env.with_tls(tls));
    let data = config.open_offline(&env)?;
    let own = config.grpc.advertised(config.grpc.listen);
    runtime()?.block_on(async {
        let deadline = Instant::now() + wait;
        for other in others.iter().filter(|other| **other != own) {
            check_unused(&env, id, other, deadline).await?;
        }
        data.create_without_authority().await.context("creating the cluster")
    })?;
    terminal::line(format_args!("cluster {cluster} is created, and {id} is its first coordinator"))
}

/// Waits until the coordinator at this address answers, and fails if it knows of any member.
async fn check_unused(env: &Env, us: CoordinatorId, other: &str, deadline: Instant) -> anyhow::Result<()> {
    let client = Client::new(env, &[other.to_owned()], ClientOptions { timeout: Some(CALL_TIMEOUT) })?;
    terminal::line(format_args!("asking {other} whether it is in a cluster"))?;
    let members = loop {
        match client.coordinators().await {
            Ok(list) => break list.members,
            Err(error) if Instant::now() >= deadline => {
                bail!("{other} may be in a cluster, and does not answer: start it, and try again ({error})");
            }
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    };
    ensure!(
        members.is_empty(),
        "{other} is in a cluster already, so {us} has lost its data: run `helixflow coordinator remove {}`, and let it join with a new id",
        us.0
    );
    Ok(())
}
