//! Counts the syncs per acknowledged write, with strace on every process of a cluster.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::cluster::Cluster;
use super::load::{Target, load};

/// The system calls that make data durable.
const CALLS: &str = "trace=fsync,fdatasync,msync,sync_file_range,sync,syncfs";
/// The duration of the measurement.
const COUNTED: Duration = Duration::from_secs(2);

/// Returns the syncs of all members together, divided by the acknowledged writes.
pub(crate) async fn per_write(cluster: &Cluster, writers: usize, folder: &Path) -> Result<f64> {
    let summary = tempfile::NamedTempFile::new_in(folder)?;
    let mut strace = attach(&cluster.pids(), summary.path())?;
    let written = load(cluster, Target::Leader, writers, COUNTED).await;

    // When interrupted, strace detaches from the processes and writes its summary.
    let interrupted = Command::new("kill").args(["-INT", &strace.id().to_string()]).status()?;
    strace.wait()?;
    ensure!(interrupted.success(), "strace ended before it was interrupted");

    let syncs = calls(&std::fs::read_to_string(summary.path())?)?;
    Ok(syncs as f64 / written?.acknowledged as f64)
}

/// Starts strace on every thread of these processes and waits until it is attached to all processes.
fn attach(pids: &[u32], summary: &Path) -> Result<Child> {
    let mut command = Command::new("strace");
    command.args(["-f", "-c", "-e", CALLS, "-o"]).arg(summary);

    for pid in pids {
        command.args(["-p", &pid.to_string()]);
    }
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());

    let mut strace = command.spawn().context("strace cannot be started: install it to count syncs")?;
    let stderr = strace.stderr.take().context("strace has no standard error")?;
    let mut lines = BufReader::new(stderr).lines();
    for pid in pids {
        let attached = format!("Process {pid} attached");
        lines.find(|line| line.as_ref().is_ok_and(|line| line.contains(&attached))).with_context(
            || format!("strace cannot attach to process {pid}: it needs the permission to trace"),
        )??;
    }

    // strace prints a line for each new thread; an unread pipe would block it.
    std::thread::spawn(move || lines.for_each(drop));
    Ok(strace)
}

/// Returns the sum of the column `calls` of strace's summary.
fn calls(summary: &str) -> Result<u64> {
    let names = CALLS.trim_start_matches("trace=");
    let mut sum = 0;
    for line in summary.lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        if let Some(calls) = fields.get(3)
            && let Some(name) = fields.last()
            && names.split(',').any(|listed| listed == *name)
        {
            sum += calls
                .parse::<u64>()
                .with_context(|| format!("the number of calls is missing in {line:?}"))?;
        }
    }

    Ok(sum)
}
