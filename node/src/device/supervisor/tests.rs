//! Tests of the supervisor with fake processes: each test decides what they send, and whether they exit when killed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use helixflow_control::ReadDepth;
use helixflow_model::{Backoff, DeviceKind, FaultEvent, GpuInfo, GpuLimits, GpuReading, MegaHertz};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWrite, BufReader, DuplexStream, duplex, split};
use tokio::time::sleep;

use super::process::Launched;
use super::*;
use crate::device::protocol::Operation;

const TIMEOUTS: Timeouts = Timeouts {
    startup: Duration::from_secs(1),
    open: Duration::from_secs(20),
    open_remaining: Duration::from_secs(10),
    all_gpus: Duration::from_secs(5),
    one_gpu: Duration::from_secs(50),
    backoff: Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(8) },
    max_abandoned: 2,
    release: Duration::from_secs(1),
};

/// Why a process rejects a request for a GPU that it has not found.
const NOT_FOUND: &str = "not found";
/// More than any test writes.
const PIPE_CAPACITY: usize = 1 << 16;
/// The time between two scripted messages of a process.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(15);

/// Starts fake processes, and controls all of them.
#[derive(Clone, Default)]
struct FakeProcesses {
    started: Arc<AtomicUsize>,
    /// Whether killed processes exit.
    exit_when_killed: Arc<AtomicBool>,
    /// Whether they respond, except for the silent GPUs.
    respond: Arc<AtomicBool>,
    silent_gpus: Arc<Mutex<Vec<GpuId>>>,
    /// Messages that each new process sends without a request, one after the other.
    script: Arc<Mutex<Vec<Message>>>,
}

struct FakeHandle {
    exit_when_killed: Arc<AtomicBool>,
    is_killed: bool,
}

impl ProcessHandle for FakeHandle {
    fn kill(&mut self) {
        self.is_killed = true;
    }

    fn has_exited(&mut self) -> bool {
        self.is_killed && self.exit_when_killed.load(Ordering::SeqCst)
    }
}

impl Launcher for FakeProcesses {
    fn launch(&mut self) -> io::Result<Launched> {
        self.started.fetch_add(1, Ordering::SeqCst);
        let (ours, theirs) = duplex(PIPE_CAPACITY);
        let (messages, requests) = split(ours);
        tokio::spawn(run_process(theirs, self.clone()));
        let handle = FakeHandle { exit_when_killed: Arc::clone(&self.exit_when_killed), is_killed: false };
        Ok(Launched { requests: Box::new(requests), messages: Box::new(messages), handle: Box::new(handle) })
    }
}

async fn print(output: &mut (impl AsyncWrite + Unpin), line: &str) {
    // The supervisor stops reading once it has abandoned the process.
    let _ = output.write_all(format!("{line}\n").as_bytes()).await;
}

async fn send(output: &mut (impl AsyncWrite + Unpin), message: &Message) {
    print(output, &serde_json::to_string(message).expect("a message")).await;
}

async fn run_process(stream: DuplexStream, process: FakeProcesses) {
    let (input, mut output) = split(stream);
    let mut requests = BufReader::new(input).lines();
    print(&mut output, "a driver's library may print anything").await;

    let mut script = process.script.lock().clone().into_iter();
    let mut open = Vec::new();
    let mut next = Instant::now();
    loop {
        tokio::select! {
            () = sleep_until(next), if script.len() > 0 => {
                next += MESSAGE_INTERVAL;
                let Some(message) = script.next() else { continue };
                if let Message::Inventory(inventory) = &message {
                    open = inventory.gpus.iter().map(|info| info.gpu.clone()).collect();
                }
                send(&mut output, &message).await;
            }
            request = requests.next_line() => {
                let Ok(Some(request)) = request else { return };
                let Request { id, gpu, operation } = serde_json::from_str(&request).expect("a request");
                let is_silent =
                    !process.respond.load(Ordering::SeqCst) || process.silent_gpus.lock().contains(&gpu);
                let response = match operation {
                    _ if !open.contains(&gpu) => Message::Rejected(id, NOT_FOUND.to_owned()),
                    _ if is_silent => continue,
                    Operation::Read(_) => Message::Response(id, Response::Reading(Box::default())),
                    _ => Message::Response(id, Response::Done),
                };
                send(&mut output, &response).await;
            }
        }
    }
}

/// An inventory of these open GPUs, with others still opening.
fn inventory(gpus: &[&str], opening: &[&str]) -> Message {
    let info = |name: &&str| GpuInfo {
        gpu: gpu(name),
        name: (*name).to_owned(),
        kind: DeviceKind::Nvidia,
        limits: GpuLimits::default(),
    };

    let opening = opening.iter().map(|name| (*name).to_owned()).collect();
    Message::Inventory(Inventory { gpus: gpus.iter().map(info).collect(), opening, ..Inventory::default() })
}

fn gpu(name: &str) -> GpuId {
    GpuId::new(name).expect("a valid id")
}

impl FakeProcesses {
    /// Processes with the GPUs `a` and `b`, which respond.
    fn healthy() -> Self {
        let processes = Self::default();
        processes.exit_when_killed.store(true, Ordering::SeqCst);
        processes.respond.store(true, Ordering::SeqCst);
        processes.set_script(&[inventory(&["a", "b"], &[])]);
        processes
    }

    fn set_script(&self, messages: &[Message]) {
        *self.script.lock() = messages.to_vec();
    }

    fn silence(&self, gpus: &[&str]) {
        *self.silent_gpus.lock() = gpus.iter().map(|name| gpu(name)).collect();
    }

    fn started(&self) -> usize {
        self.started.load(Ordering::SeqCst)
    }
}

/// Reads a GPU once a second for this long, as its actor does; returns the number of readings.
async fn count_readings(client: &DriverClient, name: &str, time: Duration) -> usize {
    let end = Instant::now() + time;
    let mut readings = 0;
    while Instant::now() < end {
        let reading =
            timeout(Duration::from_secs(1), client.call(&gpu(name), Operation::Read(ReadDepth::Everything)))
                .await;
        readings += usize::from(matches!(reading, Ok(Ok(Response::Reading(_)))));
        sleep(Duration::from_secs(1)).await;
    }

    readings
}

async fn call_both(client: &DriverClient) -> [Result<Response, CallError>; 2] {
    let a = gpu("a");
    let b = gpu("b");
    let operation = Operation::LockClock(MegaHertz(1));
    let (a, b) = tokio::join!(client.call(&a, operation), client.call(&b, operation));
    [a, b]
}

const BOTH_DONE: [Result<Response, CallError>; 2] = [Ok(Response::Done), Ok(Response::Done)];
const BOTH_REPLACED: [Result<Response, CallError>; 2] = [Err(CallError::Replaced), Err(CallError::Replaced)];

#[tokio::test(start_paused = true)]
async fn calls_are_answered_and_unknown_output_is_ignored() {
    let processes = FakeProcesses::healthy();
    let client = DriverClient::start(processes.clone(), TIMEOUTS);
    assert_eq!(call_both(&client).await, BOTH_DONE);
    assert_eq!(processes.started(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_process_in_which_no_gpu_responds_is_replaced_and_a_single_gpu_has_a_longer_timeout() {
    let processes = FakeProcesses::healthy();
    processes.respond.store(false, Ordering::SeqCst);

    let client = DriverClient::start(processes.clone(), TIMEOUTS);
    let start = Instant::now();
    assert_eq!(call_both(&client).await, BOTH_REPLACED);
    assert_eq!(start.elapsed().as_secs(), TIMEOUTS.all_gpus.as_secs());

    let start = Instant::now();
    assert_eq!(
        client.call(&gpu("a"), Operation::Read(ReadDepth::Everything)).await,
        Err(CallError::Replaced)
    );
    assert!(start.elapsed() >= TIMEOUTS.one_gpu, "{:?}", start.elapsed());

    processes.respond.store(true, Ordering::SeqCst);
    assert_eq!(call_both(&client).await, BOTH_DONE);
    assert_eq!(processes.started(), 3);
}

#[tokio::test(start_paused = true)]
async fn known_gpus_are_looked_for_again_but_a_machine_without_any_is_not_searched_again() {
    let processes = FakeProcesses::healthy();
    let client = DriverClient::start(processes.clone(), TIMEOUTS);
    assert_eq!(call_both(&client).await, BOTH_DONE);
    processes.respond.store(false, Ordering::SeqCst);
    processes.set_script(&[inventory(&[], &[])]);
    assert_eq!(call_both(&client).await, BOTH_REPLACED);
    sleep(Duration::from_secs(60)).await;
    processes.respond.store(true, Ordering::SeqCst);
    processes.set_script(&[inventory(&["a", "b"], &[])]);
    assert_eq!(call_both(&client).await, BOTH_DONE);

    processes.set_script(&[inventory(&[], &[])]);
    let started = processes.started();
    let client = DriverClient::start(processes.clone(), TIMEOUTS);
    assert_eq!(call_both(&client).await, [Err(CallError::Stopped), Err(CallError::Stopped)]);
    assert_eq!(processes.started(), started + 1);
}

#[tokio::test(start_paused = true)]
async fn processes_that_cannot_be_killed_are_bounded_until_one_exits() {
    let processes = FakeProcesses::healthy();
    processes.respond.store(false, Ordering::SeqCst);
    processes.exit_when_killed.store(false, Ordering::SeqCst);

    let client = DriverClient::start(processes.clone(), TIMEOUTS);
    for _ in 0..TIMEOUTS.max_abandoned {
        assert_eq!(call_both(&client).await, BOTH_REPLACED);
    }

    for _ in 0..10 {
        let [outcome, _] = call_both(&client).await;
        assert_eq!(outcome, Err(CallError::TooManyHung(TIMEOUTS.max_abandoned)));
    }

    let error = CallError::TooManyHung(2).to_string();
    assert!(error.contains("nvidia-smi --gpu-reset") && error.contains("restart the machine"), "{error}");
    assert_eq!(processes.started(), TIMEOUTS.max_abandoned);

    processes.respond.store(true, Ordering::SeqCst);
    processes.exit_when_killed.store(true, Ordering::SeqCst);
    sleep(2 * EXIT_CHECK_INTERVAL).await;
    assert_eq!(call_both(&client).await, BOTH_DONE);
    assert_eq!(processes.started(), TIMEOUTS.max_abandoned + 1);
}

#[tokio::test(start_paused = true)]
async fn a_process_that_never_opens_the_drivers_is_replaced_with_growing_delays() {
    let processes = FakeProcesses::healthy();
    processes.set_script(&[]);
    let _client = DriverClient::start(processes.clone(), TIMEOUTS);
    sleep(Duration::from_secs(10 * (20 + 8))).await;
    assert!((10..=13).contains(&processes.started()), "{}", processes.started());
}

#[tokio::test(start_paused = true)]
async fn a_gpu_that_opens_slowly_does_not_delay_the_others_and_is_published_once_it_is_open() {
    let processes = FakeProcesses::healthy();
    processes.set_script(&[inventory(&["a"], &["b"]), inventory(&["a", "b"], &[])]);

    let client = DriverClient::start(processes.clone(), TIMEOUTS);
    let start = Instant::now();
    let operation = Operation::LockClock(MegaHertz(1));
    assert_eq!(client.call(&gpu("a"), operation).await, Ok(Response::Done));
    assert_eq!(start.elapsed(), Duration::ZERO, "an open GPU is called at once");

    let early = TIMEOUTS.open_remaining - Duration::from_secs(1);
    assert!(
        timeout(early, client.call(&gpu("b"), operation)).await.is_err(),
        "a call waits for a GPU that may still open"
    );

    let names = |inventory: Option<Inventory>| -> Vec<String> {
        inventory.into_iter().flat_map(|inventory| inventory.gpus).map(|info| info.name).collect()
    };
    assert_eq!(names(client.wait_for_inventory(|_| true).await), ["a"]);
    assert_eq!(start.elapsed(), TIMEOUTS.open_remaining, "a starting node waits for a slow GPU");

    let rejected = Ok(Response::Error(DriverError::Failed(NOT_FOUND.to_owned())));
    assert_eq!(client.call(&gpu("b"), operation).await, rejected, "calls no longer wait for it");

    let has_both = |inventory: &Inventory| inventory.gpus.len() > 1;
    assert_eq!(names(client.wait_for_inventory(has_both).await), ["a", "b"]);
    assert_eq!(start.elapsed(), MESSAGE_INTERVAL);
    assert_eq!(client.call(&gpu("b"), operation).await, Ok(Response::Done));
    assert_eq!(processes.started(), 1);
}

#[tokio::test(start_paused = true)]
async fn calls_that_wait_while_a_driver_opens_other_gpus_do_not_count_as_late() {
    let processes = FakeProcesses::healthy();
    processes.respond.store(false, Ordering::SeqCst);
    processes.set_script(&[inventory(&["a"], &["b"]), inventory(&["a", "b"], &[])]);

    let client = DriverClient::start(processes.clone(), TIMEOUTS);
    let start = Instant::now();
    assert_eq!(
        client.call(&gpu("a"), Operation::Read(ReadDepth::Everything)).await,
        Err(CallError::Replaced)
    );
    assert_eq!(start.elapsed(), MESSAGE_INTERVAL + TIMEOUTS.all_gpus, "the timeout begins once all are open");
}

#[tokio::test(start_paused = true)]
async fn a_gpu_that_hangs_for_good_interrupts_the_others_ever_more_seldom() {
    let processes = FakeProcesses::healthy();
    let client = DriverClient::start(processes.clone(), TIMEOUTS);
    assert_eq!(call_both(&client).await, BOTH_DONE);
    processes.silence(&["b"]);
    let time = 100 * TIMEOUTS.one_gpu;
    let (healthy, hung) =
        tokio::join!(count_readings(&client, "a", time), count_readings(&client, "b", time));
    // After 50, 150, 350 s and so on, each with a delay before the next process.
    assert_eq!((processes.started(), hung), (7, 0));
    assert!(healthy >= 4900, "{healthy} readings of the healthy GPU");

    processes.silence(&[]);
    let time = 200 * TIMEOUTS.one_gpu;
    tokio::join!(count_readings(&client, "a", time), count_readings(&client, "b", time));
    let started = processes.started();
    processes.silence(&["b"]);
    let time = 2 * TIMEOUTS.one_gpu;
    tokio::join!(count_readings(&client, "a", time), count_readings(&client, "b", time));
    assert_eq!(processes.started(), started + 1, "a GPU that has recovered has the initial timeout again");
}

#[tokio::test(start_paused = true)]
async fn no_process_is_replaced_for_a_single_gpu_while_a_killed_one_has_not_exited() {
    let processes = FakeProcesses::healthy();
    let client = DriverClient::start(processes.clone(), TIMEOUTS);
    assert_eq!(call_both(&client).await, BOTH_DONE);

    processes.exit_when_killed.store(false, Ordering::SeqCst);
    processes.silence(&["b"]);

    let time = 100 * TIMEOUTS.one_gpu;
    let (healthy, _) = tokio::join!(count_readings(&client, "a", time), count_readings(&client, "b", time));
    assert_eq!(processes.started(), 2);
    assert!(healthy >= 4990, "{healthy} readings of the healthy GPU");
}

#[tokio::test(start_paused = true)]
async fn a_known_gpu_that_a_process_lacks_is_looked_for_again_ever_more_seldom() {
    let processes = FakeProcesses::healthy();
    let client = DriverClient::start(processes.clone(), TIMEOUTS);
    assert_eq!(call_both(&client).await, BOTH_DONE);

    processes.set_script(&[inventory(&["a"], &[])]);
    processes.respond.store(false, Ordering::SeqCst);
    assert_eq!(call_both(&client).await, BOTH_REPLACED);

    processes.respond.store(true, Ordering::SeqCst);
    let time = 100 * TIMEOUTS.one_gpu;
    let (_, missing) = tokio::join!(count_readings(&client, "a", time), count_readings(&client, "b", time));
    assert_eq!((processes.started(), missing), (8, 0));

    processes.set_script(&[inventory(&["a", "b"], &[])]);
    let (_, back) = tokio::join!(count_readings(&client, "a", time), count_readings(&client, "b", time));
    assert_eq!(processes.started(), 9);
    assert!(back > 0, "no reading of the GPU that is back");
}

#[tokio::test(start_paused = true)]
async fn a_rejected_request_does_not_count_as_a_response_of_the_driver() {
    let processes = FakeProcesses::healthy();
    let client = DriverClient::start(processes.clone(), TIMEOUTS);
    assert_eq!(call_both(&client).await, BOTH_DONE);

    processes.set_script(&[inventory(&["a"], &[])]);
    processes.respond.store(false, Ordering::SeqCst);

    let time = 10 * (TIMEOUTS.all_gpus + TIMEOUTS.backoff.longest);
    tokio::join!(count_readings(&client, "a", time), count_readings(&client, "b", time));
    assert!((10..=14).contains(&processes.started()), "{} processes: the delays grow", processes.started());
}

#[tokio::test(start_paused = true)]
async fn a_fault_is_delivered_by_the_next_reading_even_if_another_process_gives_it() {
    let processes = FakeProcesses::healthy();
    let fault = FaultEvent { code: 119, count: 1 };
    processes.set_script(&[inventory(&["a", "b"], &[]), Message::Fault(gpu("b"), fault)]);

    let client = DriverClient::start(processes.clone(), TIMEOUTS);
    assert_eq!(call_both(&client).await, BOTH_DONE);

    sleep(MESSAGE_INTERVAL).await;
    processes.set_script(&[inventory(&["a", "b"], &[])]);
    processes.respond.store(false, Ordering::SeqCst);
    assert_eq!(call_both(&client).await, BOTH_REPLACED);

    processes.respond.store(true, Ordering::SeqCst);
    for (name, faults) in [("a", vec![]), ("b", vec![fault]), ("b", vec![])] {
        let reading = GpuReading { faults, ..GpuReading::default() };
        let response = client.call(&gpu(name), Operation::Read(ReadDepth::Everything)).await;
        assert_eq!(response, Ok(Response::Reading(Box::new(reading))));
    }
}
