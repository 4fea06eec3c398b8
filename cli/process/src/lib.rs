//! The global allocator and the tracing subscriber of the binary.
//!
//! Every request uses both. They have their own crate because the `release` profile optimises the binary's crate less,
//! where their generic code would otherwise be compiled.

use std::io::{IsTerminal, stderr};

use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt};

/// A request allocates dozens of times in the gateway. With glibc's allocator, that took an eighth of its CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A layer of the subscriber, with its own filter.
pub type BoxedLayer = Box<dyn Layer<Registry> + Send + Sync>;

/// Returns the layer for the logs of a command: on standard error, without timestamps.
#[must_use]
pub fn command_logs(filter: EnvFilter) -> BoxedLayer {
    fmt::layer()
        .with_writer(stderr)
        .with_ansi(stderr().is_terminal())
        .without_time()
        .with_filter(filter)
        .boxed()
}

/// Returns the layer for the logs of a daemon: with structured fields in systemd's journal, and as text elsewhere.
#[must_use]
pub fn daemon_logs(filter: EnvFilter) -> BoxedLayer {
    match is_journal().then(tracing_journald::layer) {
        Some(Ok(journal)) => journal.with_field_prefix(None).with_filter(filter).boxed(),
        _ => fmt::layer().with_writer(stderr).with_ansi(stderr().is_terminal()).with_filter(filter).boxed(),
    }
}

/// Sets the global subscriber. Fails if there is one already.
pub fn init_subscriber(layers: Vec<BoxedLayer>) -> Result<(), TryInitError> {
    tracing_subscriber::registry().with(layers).try_init()
}

/// Whether standard error leads to systemd's journal. Programs inherit the variable, also when their output goes elsewhere.
fn is_journal() -> bool {
    let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    rustix::fs::fstat(stderr()).is_ok_and(|stat| stream == format!("{}:{}", stat.st_dev, stat.st_ino))
}
