//! Asks a service on this machine, at its port for metrics and probes, for its release and whether it has rejoined.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::bail;
use helixflow_env::net::{HttpClient, read_body};
use http::StatusCode;
use tokio::time::{Instant, sleep, timeout};

use crate::output::terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the reason of a long wait is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// Far more than the metrics of a large cluster.
const MAX_PAGE_BYTES: usize = 64 << 20;

/// Returns the release of a running service. It is not read by running the service's binary, which root must not trust.
pub(super) async fn running_release(address: SocketAddr) -> anyhow::Result<String> {
    let (status, metrics) = get(address, "/metrics").await?;
    if !status.is_success() {
        bail!("its metrics have the status {status}");
    }

    Ok(terminal::escape(release_in(&metrics)))
}

fn release_in(metrics: &str) -> &str {
    let label = metrics.lines().find_map(|line| line.strip_prefix("helixflow_build_info{version=\""));

    // The releases without this metric all call themselves 0.1.0.
    label.and_then(|label| label.split('"').next()).unwrap_or("0.1.0")
}

/// Waits until a service that has got a new binary serves again.
pub(super) async fn wait_until_rejoined(
    unit: &str,
    address: SocketAddr,
    limit: Duration,
) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut reported = began;

    loop {
        let reason = match get(address, "/readyz/rejoined").await {
            Ok((status, _)) if status.is_success() => return Ok(()),
            Ok((_, reason)) => terminal::escape(reason.trim()),
            Err(_) => format!("it does not answer at {address}"),
        };

        if began.elapsed() >= limit {
            bail!(
                "{unit} has the new binary, but has not rejoined within {limit:?}: {reason}. Upgrade no further machine until it has"
            );
        }
        if reported.elapsed() >= REPORT_INTERVAL {
            terminal::message(format_args!("waiting for {unit}: {reason}"));
            reported = Instant::now();
        }

        sleep(POLL_INTERVAL).await;
    }
}

/// Returns a page of the port that listens at this address.
async fn get(mut address: SocketAddr, path: &str) -> anyhow::Result<(StatusCode, String)> {
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() {
            Ipv4Addr::LOCALHOST.into()
        } else {
            Ipv6Addr::LOCALHOST.into()
        });
    }

    let client = HttpClient::plaintext(PROBE_TIMEOUT)?;
    let request = http::Request::get(format!("http://{address}{path}")).body(Default::default())?;

    let exchange = async {
        let response = client.send(request).await.map_err(anyhow::Error::from_boxed)?;
        let status = response.status();
        let body =
            read_body(response.into_body(), MAX_PAGE_BYTES).await.map_err(anyhow::Error::from_boxed)?;

        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    };
    timeout(PROBE_TIMEOUT, exchange).await?
}

#[cfg(test)]
mod tests {
    use helixflow_env::Env;
    use helixflow_env::exposition::Exposition;
    use helixflow_proto::hello::{RELEASE, check_release};

    use super::*;

    #[test]
    fn the_release_is_read_from_the_metrics_of_a_process() {
        let metrics = Exposition::new(&Env::simulated(1), "/".as_ref(), None, &[]).render("", "", |_| true);
        assert_eq!(release_in(&metrics), RELEASE);
    }

    #[test]
    fn a_process_whose_metrics_name_no_release_is_too_old() {
        assert!(check_release("node", release_in("helixflow_raft_term 3\n")).is_err());
    }
}
