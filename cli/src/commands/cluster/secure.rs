//! `helixflow cluster secure`: enables mTLS and authentication on a running cluster without downtime.

use std::process::ExitCode;
use std::time::Duration;

use futures::StreamExt;
use futures::stream;
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_env::certificates::CertificateRequest;
use helixflow_env::net::grpc::ExpectedServer;
use helixflow_model::{Identity, Role};
use tokio::time::timeout;

use crate::context::ca;
use crate::context::credentials::open_certificate;
use crate::context::endpoint::{ClusterConnection, Target};
use crate::context::operator::OperatorFolder;
use crate::output::terminal;

/// How long a process may take to show its certificate.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Processes that are checked at the same time.
const CHECKS: usize = 64;

pub(super) fn run(target: &Target) -> anyhow::Result<ExitCode> {
    let connection = target.open()?;
    connection.wait(secure(&connection))
}

async fn secure(connection: &ClusterConnection) -> anyhow::Result<ExitCode> {
    let client = &connection.client;
    if client.authorities().await?.is_empty() {
        client.add_authority(String::new(), String::new(), 0).await?;
    }

    let status = client.status().await?;
    let folder = OperatorFolder::find()?;
    let certificate = folder.certificate(&status.cluster);
    let now = connection.env.wall_clock.now_unix_ms();
    if !open_certificate(&connection.env, &certificate)
        .is_ok_and(|issued| !issued.time_to_renewal(now).is_zero())
    {
        let CertificateRequest { key, request } = CertificateRequest::new()?;
        let issued = client.renew(request, Some(Identity::operator("first")?)).await?;
        let text = format!("{key}{}{}", issued.certificate, issued.authorities);
        ca::write(&connection.env, &certificate, &text)?;
    }

    let env = Env::real();
    let env = env.clone().with_tls(open_certificate(&env, &certificate)?);
    let coordinators = status.coordinators.into_iter().filter_map(|coordinator| coordinator.member);
    let coordinators: Vec<String> = coordinators.map(|member| member.grpc).collect();
    let nodes = status.nodes.into_iter().filter(|node| node.health == "live");

    let members = coordinators.iter().cloned().map(|address| (Role::Coordinator, address));
    let members = members.chain(nodes.map(|node| (Role::Node, node.advertise)));
    let checks = members.map(|(role, address)| check(&env, role, address));
    let found: Vec<Check> = stream::iter(checks).buffered(CHECKS).collect().await;
    let named = |wanted: fn(&Check) -> bool| {
        found
            .iter()
            .filter(|probe| wanted(probe))
            .map(|probe| format!("\n  {}", probe.process))
            .collect::<String>()
    };

    let unreachable = named(|probe| !probe.is_reachable);
    let missing = named(|probe| probe.is_reachable && !probe.has_certificate);
    if !missing.is_empty() {
        terminal::line(format_args!(
            "These processes must be restarted, one at a time, to use their new certificates:{missing}\n\
             Then run the same command again. Until then mTLS is not enforced."
        ))?;
    }

    if !unreachable.is_empty() {
        terminal::line(format_args!(
            "These processes cannot be reached from here, so run the command on a coordinator's machine:{unreachable}"
        ))?;
    }

    if !missing.is_empty() || !unreachable.is_empty() {
        return Ok(ExitCode::FAILURE);
    }

    let saved = folder.save(&env, &status.cluster, &coordinators)?;

    // Connections without a certificate end with this call.
    let client = Client::new(&env, &coordinators, ClientOptions::default())?;
    client.close_cluster().await?;

    // The first CA's private key was replicated without encryption.
    client.add_authority(String::new(), String::new(), 0).await?;
    terminal::line(format_args!(
        "mTLS is enabled: every caller needs a certificate or an API key. Your certificate is {}\n{saved}",
        certificate.display()
    ))?;

    Ok(ExitCode::SUCCESS)
}

/// What is known of a process.
struct Check {
    process: String,
    is_reachable: bool,
    has_certificate: bool,
}

async fn check(env: &Env, role: Role, address: String) -> Check {
    let process = format!("{role} at {address}");
    let Ok(Ok(connection)) = timeout(CHECK_TIMEOUT, env.network.connect(address.clone())).await else {
        return Check { process, is_reachable: false, has_certificate: false };
    };

    let encrypted =
        timeout(CHECK_TIMEOUT, env.network.encrypt(connection, &address, &ExpectedServer::Role(role))).await;
    Check { process, is_reachable: true, has_certificate: encrypted.is_ok_and(|encrypted| encrypted.is_ok()) }
}
