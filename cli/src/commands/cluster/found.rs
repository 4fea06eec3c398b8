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
use helixflow_env::certificates::CertificateAuthority;
use helixflow_env::net::Tls;
use helixflow_model::Role;
use helixflow_proto::v1::EnrollRequest;
use tokio::time::{Instant, sleep};

use crate::context::endpoint::runtime;
use crate::context::enrollment::{Applicant, certificate_file};
use crate::daemon::config_error::hide_keys;
use crate::output::terminal;

/// The time limit of one call. A coordinator without a cluster looks for a leader for two seconds before it answers.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a coordinator is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// `life` is that of the certificates of a built-in CA.
pub(super) fn run(config: &Path, others: &[String], wait: Duration, life: Duration) -> anyhow::Result<()> {
    let env = Env::real();
    let config = CoordinatorConfig::load(env.disk.as_ref(), config).map_err(hide_keys)?;
    let id = config.id;
    let cluster = &config.cluster;

    let secret_file =
        config.enrollment_secrets.as_ref().map(|folder| folder.join(Role::Coordinator.to_string()));
    if !config.join.is_empty() && secret_file.is_none() {
        return terminal::line(format_args!("nothing to do: {id} joins through {}", config.join.join(", ")));
    }
    if OfflineDataDir::is_used(&env, &config.data_dir) {
        return terminal::line(format_args!("nothing to do: {id} already has data"));
    }

    if let Some(secret_file) = &secret_file {
        let env = env.with_consul(config.consul.as_ref());
        let applicant = Applicant { env: &env, role: Role::Coordinator, secret_file };
        let file = certificate_file(config.tls.as_ref())?;
        if !config.join.is_empty() {
            return runtime()?.block_on(enroll(&applicant, &config, &file, wait));
        }

        let data = config.open_offline(&env)?;
        let authority = CertificateAuthority::create(cluster, env.wall_clock.now_unix_ms())?;
        let is_member = async |other: &str| Ok(!applicant.authorities(other).await?.is_empty());
        runtime()?.block_on(async {
            check_unused(&config, others, wait, is_member).await?;
            data.create(&authority, life).await.context("creating the cluster")
        })?;
    } else {
        let tls = Tls::of_process(config.tls.as_ref(), &config.data_dir, &env.disk)?;
        let env = tls.into_iter().fold(env, |env, tls| env.with_tls(tls));
        let data = config.open_offline(&env)?;
        let is_member = async |other: &str| {
            let client =
                Client::new(&env, &[other.to_owned()], ClientOptions { timeout: Some(CALL_TIMEOUT) })?;
            Ok(!client.coordinators().await?.members.is_empty())
        };

        runtime()?.block_on(async {
            check_unused(&config, others, wait, is_member).await?;
            data.create_without_authority().await.context("creating the cluster")
        })?;
    }

    terminal::line(format_args!("cluster {cluster} is created, and {id} is its first coordinator"))
}

/// Gets the first certificate of a coordinator that joins.
async fn enroll(
    applicant: &Applicant<'_>,
    config: &CoordinatorConfig,
    file: &Path,
    wait: Duration,
) -> anyhow::Result<()> {
    let request = EnrollRequest {
        cluster: config.cluster.to_string(),
        region: config.region.to_string(),
        name: config.id.0.to_string(),
        hosts: config.hosts(&config.grpc.advertised(config.grpc.listen)),
        ..Default::default()
    };

    let port = applicant.env.network.bind(config.grpc.listen).await;
    let port = port.with_context(|| format!("listening on {}", config.grpc.listen))?;
    tokio::select! {
        enrolled = applicant.enroll(&config.join, &request, file, wait) => enrolled,
        ended = config.deny_membership(applicant.env, port) => bail!("the gRPC port has closed: {ended:?}"),
    }
}

/// Waits until each other coordinator answers, and fails if one is in a cluster.
async fn check_unused(
    config: &CoordinatorConfig,
    others: &[String],
    wait: Duration,
    is_member: impl AsyncFn(&str) -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let us = config.id;
    let own = config.grpc.advertised(config.grpc.listen);
    let deadline = Instant::now() + wait;
    for other in others.iter().filter(|other| **other != own) {
        terminal::line(format_args!("asking {other} whether it is in a cluster"))?;

        let is_in_cluster = loop {
            match is_member(other).await {
                Ok(answer) => break answer,
                Err(error) if Instant::now() >= deadline => {
                    bail!(
                        "{other} may be in a cluster, and does not answer: start it, and try again ({error})"
                    );
                }
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        };

        ensure!(
            !is_in_cluster,
            "{other} is in a cluster already, so {us} has lost its data: run `helixflow coordinator remove {}`, and let it join with a new id",
            us.0
        );
    }

    Ok(())
}
