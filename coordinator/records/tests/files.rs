//! Tests of a coordinator's record files on a simulated disk, with tokio's paused clock.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use helixflow_env::disk::{DiskFaults, MemoryDisk};
use helixflow_env::{Disk, Env, ManualClock, SeededRandom, WallClock};
use helixflow_model::CoordinatorId;
use helixflow_proto::v1::{ReadRecordsRequest, RecordEntry, RecordKind};
use helixflow_records::{Recorder, RecordsConfig};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

#[derive(Default)]
struct Machine {
    disk: MemoryDisk,
    clock: Arc<ManualClock>,
}

/// It ends when this is dropped, like a process that is killed.
struct Process {
    recorder: Recorder,
    _tasks: JoinSet<()>,
}

impl Machine {
    #[expect(clippy::expect_used, reason = "a test stops at a panic")]
    fn start(&self) -> Process {
        let env =
            Env { disk: Arc::new(self.disk.clone()), wall_clock: self.clock.clone(), ..Env::simulated(1) };
        let config = RecordsConfig { max_mib: 1, retention_days: 2, ..Default::default() };
        let region = "eu-1".parse().expect("a valid name");
        let recorder =
            Recorder::new(config, env, Path::new("/data"), CoordinatorId(1), region).expect("no database");

        let mut tasks = JoinSet::new();
        tasks.spawn(recorder.clone().write());
        tasks.spawn(recorder.clone().maintain());
        Process { recorder, _tasks: tasks }
    }

    async fn pass(&self, time: Duration) {
        self.clock.set(self.clock.now_unix_ms() + time.as_millis() as i64);
        sleep(time).await;
    }
}

impl Process {
    /// Returns an entry of about a kilobyte.
    fn entry(&self, id: &str) -> RecordEntry {
        RecordEntry { user: "u".repeat(1000), ..self.recorder.begin(RecordKind::Usage, id.to_owned()) }
    }

    async fn append(&self, id: &str) {
        self.recorder.append(&mut self.entry(id)).wait().await;
    }

    /// Returns the ids of the entries, and the warnings.
    async fn read(&self, since_unix_ms: i64) -> Vec<String> {
        let entries = self.recorder.read_files(&ReadRecordsRequest { since_unix_ms, ..Default::default() });
        entries.map(|entry| entry.map_or_else(|warning| warning, |entry| entry.id)).collect().await
    }
}

#[tokio::test(start_paused = true)]
async fn an_entry_survives_its_process_at_once_and_its_machine_after_a_second() {
    for seed in 0..20 {
        let machine = Machine::default();
        machine.start().append("killed").await;

        let process = machine.start();
        assert_eq!(process.read(0).await, ["killed"]);

        for id in ["first", "second"] {
            process.append(id).await;
            machine.pass(Duration::from_millis(1001)).await;
        }

        drop(process);
        machine.disk.crash(&SeededRandom::new(seed));
        assert_eq!(machine.start().read(0).await, ["killed", "first", "second"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_holds_nobody_up_and_loses_nothing() {
    let machine = Machine::default();
    let began = Instant::now();
    let process = machine.start();
    process.append("before").await;
    machine.disk.set_faults(DiskFaults { full: true, ..Default::default() });
    process.append("full").await;
    process.append("still full").await;

    let read = process.read(0).await;
    assert!(
        began.elapsed().is_zero() && read[0].contains("wait in memory") && read[1..] == ["before"],
        "{read:?}"
    );

    machine.disk.set_faults(DiskFaults::default());
    machine.pass(Duration::from_secs(2)).await;
    assert_eq!(process.read(0).await, ["before", "full", "still full"]);
}

#[tokio::test(start_paused = true)]
async fn the_oldest_entries_leave_at_the_bound_and_refusals_displace_none() {
    let machine = Machine::default();
    let process = machine.start();
    process.append("kept").await;

    for _ in 0..2000 {
        process.recorder.append_refusal(&mut process.entry("refused")).wait().await;
        machine.pass(Duration::from_millis(100)).await;
    }

    let ids = process.read(0).await;
    assert!(ids[0] == "kept" && (100..160).contains(&ids.len()), "{}", ids.len());

    for number in 0..2000 {
        process.append(&number.to_string()).await;
        machine.pass(Duration::from_millis(100)).await;
    }

    let numbers: Vec<u32> =
        process.read(0).await.iter().filter(|id| *id != "refused").flat_map(|id| id.parse()).collect();
    assert!(
        (850..1150).contains(&numbers.len()) && numbers.iter().copied().eq(numbers[0]..2000),
        "{numbers:?}"
    );
    assert!(machine.start().read(0).await[0].contains("were removed early"));
    assert!(!process.read(machine.clock.now_unix_ms() - 1000).await.concat().contains("removed"));
}

#[tokio::test(start_paused = true)]
async fn entries_that_overflow_the_queue_are_reported_for_their_period() {
    let machine = Machine::default();
    let process = machine.start();
    machine.pass(Duration::from_secs(1)).await;
    machine.disk.set_faults(DiskFaults { full: true, ..Default::default() });

    for _ in 0..300 {
        process
            .recorder
            .append(&mut RecordEntry { user: "u".repeat(60_000), ..process.entry("large") })
            .wait()
            .await;
    }

    machine.disk.set_faults(DiskFaults::default());
    machine.pass(Duration::from_secs(2)).await;
    assert!(process.read(0).await.concat().contains("were dropped while the disk was full"));
    assert!(!process.read(machine.clock.now_unix_ms() + 1).await.concat().contains("dropped"));
}

#[tokio::test(start_paused = true)]
async fn entries_are_found_by_their_time_until_they_expire() {
    let machine = Machine::default();
    let day = Duration::from_hours(24);
    let process = machine.start();
    process.append("first").await;
    machine.pass(day).await;
    process.append("second").await;
    assert_eq!(process.read(machine.clock.now_unix_ms()).await, ["second"]);

    machine.pass(day).await;
    assert_eq!(process.read(0).await, ["first", "second"]);

    machine.pass(Duration::from_hours(3)).await;
    assert_eq!(process.read(0).await, ["second"]);
}

#[tokio::test(start_paused = true)]
async fn damage_is_told_and_costs_only_its_entry() -> std::io::Result<()> {
    let machine = Machine::default();
    let process = machine.start();
    process.append("damaged").await;
    process.append("sound").await;
    machine.disk.flip_bits(&machine.disk.list(Path::new("/data/records/usage"))?[0], 100, 1)?;

    let read = process.read(0).await;
    assert!(
        read[0].starts_with("coordinator-1: ") && read[0].ends_with("are damaged") && read[1..] == ["sound"],
        "{read:?}"
    );

    Ok(())
}
