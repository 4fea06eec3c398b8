//! Logs, traces, metrics and events for Sentry: brief logs for commands, structured telemetry for daemons.

use std::time::Duration;

use anyhow::Context;
use helixflow_process::{command_logs, daemon_logs, init_subscriber};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use opentelemetry::trace::TracerProvider;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::{EnvFilter, Layer};

use crate::daemon::error_events::{self, ErrorEvents};
use crate::daemon::service::Service;
use crate::daemon::traces;

/// The target by which users' log filters name this module.
const LOG_TARGET: &str = "helixflow::telemetry";

/// Environment variable with the log filter, for instance `helixflow=debug,openraft=warn`.
const FILTER: &str = "HELIXFLOW_LOG";

/// Upper bounds of the histogram buckets in seconds, from one token of a small model to a long answer.
const BUCKETS: [f64; 16] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0];

/// How often samples are aggregated into buckets; until then each one is kept in memory.
const UPKEEP: Duration = Duration::from_secs(5);

/// Sets up the logs of a command: on standard error, with the next of these filters for each `-v`.
pub(crate) fn init_command(filters: [&str; 3], verbose: u8) -> anyhow::Result<()> {
    let level = filters[usize::from(verbose.min(2))];
    init_subscriber(vec![command_logs(filter(level)?)]).context("starting the logs")
}

/// The telemetry of a daemon. Dropping it flushes the last spans and events.
pub(crate) struct Telemetry {
    /// Renders `/metrics`.
    pub(crate) metrics: PrometheusHandle,
    /// Reports to Sentry, if the region has a DSN.
    pub(crate) errors: Option<ErrorEvents>,
    traces: Option<SdkTracerProvider>,
}

impl Drop for Telemetry {
    fn drop(&mut self) {
        self.errors.iter().for_each(ErrorEvents::flush);
        // An unreachable collector must not keep the process from exiting.
        let _ = self.traces.take().map(|traces| traces.shutdown());
    }
}

/// Sets up the telemetry of a daemon: logs on standard error, metrics, and traces and Sentry if they are configured.
///
/// Needs a running tokio runtime.
pub(crate) fn init_daemon(service: &Service, verbose: u8) -> anyhow::Result<Telemetry> {
    let level = if verbose == 0 { "info,openraft=error,tk_encode=error" } else { "debug,h2=info,hyper=info" };
    let logs = daemon_logs(filter(level)?);
    let (traces, problem) = match traces::start(service) {
        Ok(traces) => (traces, None),
        Err(error) => (None, Some(error)),
    };

    let own_spans_layer = traces.as_ref().map(|traces| {
        // Only HelixFlow's spans: those of the exporter itself would cause an endless loop.
        let own_spans = Targets::new().with_target("helixflow", Level::INFO);
        tracing_opentelemetry::layer().with_tracer(traces.tracer("helixflow")).with_filter(own_spans).boxed()
    });

    let errors = error_events::start(service)?;
    let errors_layer = errors.as_ref().map(|errors| errors.layer().boxed());
    let layers = [own_spans_layer, errors_layer, Some(logs)];
    init_subscriber(layers.into_iter().flatten().collect()).context("starting the logs")?;

    if let Some(error) = problem {
        tracing::warn!(target: LOG_TARGET, error = format!("{error:#}"), "no traces are sent");
    }

    if service.sentry.is_some() && errors.is_none() {
        tracing::warn!(
            target: LOG_TARGET,
            region = %service.origin.region,
            "no errors are sent to Sentry: add this region to sentry.dsn"
        );
    }

    let metrics = PrometheusBuilder::new().set_buckets(&BUCKETS).context("setting the histogram buckets")?;
    let metrics = metrics.install_recorder().context("starting the metrics")?;
    tokio::spawn(run_upkeep_loop(metrics.clone()));
    Ok(Telemetry { metrics, errors, traces })
}

/// Bounds the memory of the metrics even if they are never scraped.
async fn run_upkeep_loop(metrics: PrometheusHandle) {
    loop {
        tokio::time::sleep(UPKEEP).await;
        metrics.run_upkeep();
    }
}

fn filter(default: &str) -> anyhow::Result<EnvFilter> {
    let directives = std::env::var(FILTER).unwrap_or_else(|_| default.to_owned());
    EnvFilter::try_new(&directives)
        .with_context(|| format!("{FILTER}={directives} is not a valid log filter: try {FILTER}=info"))
}
