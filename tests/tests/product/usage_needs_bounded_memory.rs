//! `helixflow usage` sums any number of records in bounded memory, in the coordinator and in the command.
#![expect(clippy::disallowed_methods, reason = "a test reads the memory of real processes")]

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use helixflow_env::{Env, ManualClock};
use helixflow_model::CoordinatorId;
use helixflow_proto::v1::{RecordEntry, RecordKind};
use helixflow_records::entry::{OK, record_id};
use helixflow_records::{Recorder, RecordsConfig};
use helixflow_tests::cluster::{TestCluster, new_data_dir, write_tiny_model};
use helixflow_tests::program::stdout_of;
use helixflow_tests::{binary, full_counts};
use serde_json::Value;

/// At this rate, the window in which repetitions are merged holds as many records as it can.
const REQUESTS_PER_MS: u32 = 2;
const MAX_GROWTH_MIB: u64 = 128;

/// Writes the two entries of each request, as a gateway does.
pub(crate) async fn write_records(
    data_dir: &Path,
    count: u32,
    age_ms: impl Fn(u32) -> i64,
    vary: impl Fn(u32, &mut RecordEntry),
) -> Result<()> {
    let clock = Arc::new(ManualClock::default());
    let now = Env::real().wall_clock.now_unix_ms();
    let env = Env { wall_clock: clock.clone(), ..Env::real() };
    let recorder =
        Recorder::new(RecordsConfig::default(), env, data_dir, CoordinatorId(1), "local".parse()?)?;
    let writer = tokio::spawn(recorder.clone().write());

    for number in 0..count {
        clock.set(now - age_ms(number));
        let id = record_id(&[&number.to_le_bytes()]);
        let mut entry = RecordEntry {
            request_id: id[..16].to_owned(),
            api_key: id[16..].to_owned(),
            tenant: format!("tenant-{}", number % 10),
            model: "Qwen/Qwen3-8B".to_owned(),
            model_version: "0123456789ab".to_owned(),
            operation: "chat".to_owned(),
            served_in: vec!["local".to_owned()],
            prompt_tokens: 1000,
            ..recorder.begin(RecordKind::Usage, id)
        };

        vary(number, &mut entry);
        recorder.append(&mut entry);
        let receipt =
            recorder.append(&mut RecordEntry { outcome: OK.to_owned(), generated_tokens: 100, ..entry });
        if number % 500 == 0 || number + 1 == count {
            receipt.wait().await;
        }
    }

    writer.abort();
    Ok(())
}

fn peak_mib(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    Some(status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse::<u64>().ok()? >> 10)
}

#[tokio::test]
async fn the_totals_of_many_records_are_exact() -> Result<()> {
    let counts: &[u32] = if full_counts() { &[250_000, 2_500_000] } else { &[20_000] };
    for &count in counts {
        let folder = new_data_dir()?;
        let model = write_tiny_model(folder.path())?;
        let options = ["--coordinators", "1", "--nodes", "1", "--model", &model];
        let cluster = TestCluster::start_in(folder, &options, &[])?;
        let age_ms = |number| 3_600_000 - i64::from(number / REQUESTS_PER_MS);
        write_records(&cluster.data_dir().join("coordinator-1"), count, age_ms, |_, _| ()).await?;

        let coordinator = cluster.process("coordinator-1")?.pid;
        let before = peak_mib(coordinator).context("a process")?;
        let began = Instant::now();
        let mut own_peak = 0;
        let mut command = Command::new(binary()?);
        let mut usage = command
            .args(["usage", "--json", "--data-dir"])
            .arg(cluster.data_dir())
            .stdout(Stdio::piped())
            .spawn()?;

        while usage.try_wait()?.is_none() {
            own_peak = own_peak.max(peak_mib(usage.id()).unwrap_or(0));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        let time = began.elapsed();
        let peak = peak_mib(coordinator).context("a process")?;
        eprintln!(
            "{count} records: {time:.1?}; peak memory: coordinator {peak} MiB ({before} before), command {own_peak} MiB"
        );

        let rows: Vec<Value> = serde_json::from_str(&stdout_of(usage.wait_with_output()?)?)?;
        let rows = rows.iter().filter(|row| row["model"] != "tiny");
        assert_eq!(
            rows.filter_map(|row| row["generated_tokens"].as_u64()).sum::<u64>(),
            u64::from(count) * 100
        );
        assert!(peak - before < MAX_GROWTH_MIB && own_peak < MAX_GROWTH_MIB);
    }

    Ok(())
}
