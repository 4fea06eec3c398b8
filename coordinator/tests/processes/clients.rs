//! Clients of one cluster that write and read without pause and record the history for the checker.
//!
//! Every other client has a session and repeats each write until it is acknowledged, which must apply it once. The others send
//! a write once: without an answer it is recorded as unknown, and its value is never written again. Writes that surely had no
//! effect and failed reads are not recorded.

use std::sync::Arc;
use std::time::Duration;

use helixflow_env::{Randomness, SeededRandom};
use helixflow_linearizability::{Operation, RegisterAction};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::{
    Consistency, GetTenantRequest, OpenSessionRequest, PutTenantRequest, PutTenantResponse, Tenant, WriteId,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::coordinators::{Cluster, TEST_TIMEOUT};
use crate::history::RecordedOperation;

/// Clients that run at the same time.
const CLIENTS: u64 = 4;
/// Keys that they share: few, so that their operations overlap.
const KEYS: u64 = 5;
/// One operation of this many is a read.
const READ_INTERVAL: u64 = 3;
/// Time limit of one call: more than an election, which a coordinator waits for by itself.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a write of a session is sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// The history of all clients.
#[derive(Default)]
pub(crate) struct Recorded {
    pub(crate) operations: Vec<RecordedOperation>,
    /// Numbered writes that were sent more than once.
    pub(crate) repeated: u64,
}

/// Running clients.
pub(crate) struct Clients {
    running: Vec<JoinHandle<Recorded>>,
    stop: watch::Sender<bool>,
    /// When the latest acknowledged write was sent, in nanoseconds since the origin.
    acknowledged: watch::Receiver<u64>,
    origin: Instant,
}

impl Clients {
    /// Starts them. Keys contain the number of the part, so that each part has a history of its own.
    pub(crate) fn start(cluster: &Cluster, part: u64) -> Self {
        let origin = Instant::now();
        let (stop, stopped) = watch::channel(false);
        let (last_acknowledged, acknowledged) = watch::channel(0);
        let last_acknowledged = Arc::new(last_acknowledged);
        let start = |id| {
            let client = Client {
                id,
                part,
                coordinators: (0..cluster.coordinators.len()).map(|index| cluster.client(index)).collect(),
                random: SeededRandom::new(part << 8 | id),
                origin,
                written: 0,
                repeated: 0,
                session: None,
                last_acknowledged: Arc::clone(&last_acknowledged),
                operations: Vec::new(),
            };
            tokio::spawn(client.run(stopped.clone()))
        };
        Self { running: (0..CLIENTS).map(start).collect(), stop, acknowledged, origin }
    }

    /// Returns the time in nanoseconds since the origin of the history.
    pub(crate) fn now(&self) -> u64 {
        nanoseconds(self.origin)
    }

    /// Waits until a write that was sent at this time or later is acknowledged.
    pub(crate) async fn wait_for_write_after(&self, time: u64) {
        let mut acknowledged = self.acknowledged.clone();
        let written = acknowledged.wait_for(|sent| *sent >= time);
        timeout(TEST_TIMEOUT, written).await.expect("a write in time").expect("running clients");
    }

    /// Stops them, reads every key once more at every coordinator, and returns the whole history.
    pub(crate) async fn finish(self, cluster: &Cluster, part: u64) -> Recorded {
        self.stop.send(true).expect("running clients");
        let mut all = Recorded::default();
        for client in self.running {
            let recorded = client.await.expect("a client without panic");
            all.operations.extend(recorded.operations);
            all.repeated += recorded.repeated;
        }

        for index in 0..cluster.coordinators.len() {
            for key in 0..KEYS {
                let key = name(part, key);
                let read = async || {
                    let invoked = nanoseconds(self.origin);
                    let tenant = get(&mut cluster.client(index), &key).await?;
                    Some(RecordedOperation::read(&key, tenant, invoked, nanoseconds(self.origin)))
                };
                all.operations.push(cluster.until("a confirmed read", read).await);
            }
        }

        all
    }
}

/// One client: it stays at the same coordinator until an operation fails.
struct Client {
    id: u64,
    part: u64,
    coordinators: Vec<ClusterServiceClient<Channel>>,
    random: SeededRandom,
    origin: Instant,
    written: u64,
    /// Numbered writes that were sent more than once.
    repeated: u64,
    /// The session that numbers its writes.
    session: Option<u64>,
    last_acknowledged: Arc<watch::Sender<u64>>,
    operations: Vec<RecordedOperation>,
}

impl Client {
    async fn run(mut self, stopped: watch::Receiver<bool>) -> Recorded {
        self.coordinators.rotate_left(self.id as usize % 3);
        if self.id.is_multiple_of(2) {
            self.session = Some(self.open_session().await);
        }

        while !*stopped.borrow() {
            let key = name(self.part, self.random.next_u64() % KEYS);
            let answered = if self.random.next_u64().is_multiple_of(READ_INTERVAL) {
                self.read(&key).await
            } else {
                self.write(&key).await
            };

            if !answered {
                self.coordinators.rotate_left(1);
            }
        }

        Recorded { operations: self.operations, repeated: self.repeated }
    }

    async fn read(&mut self, key: &str) -> bool {
        let invoked = nanoseconds(self.origin);
        let found = get(&mut self.coordinators[0], key).await;
        let answered = found.is_some();
        self.operations.extend(
            found.map(|tenant| RecordedOperation::read(key, tenant, invoked, nanoseconds(self.origin))),
        );
        answered
    }

    async fn open_session(&mut self) -> u64 {
        let started = Instant::now();
        loop {
            if let Ok(Ok(opened)) =
                timeout(CALL_TIMEOUT, self.coordinators[0].open_session(OpenSessionRequest {})).await
            {
                return opened.into_inner().session;
            }

            assert!(started.elapsed() < TEST_TIMEOUT, "no session within {TEST_TIMEOUT:?}");
            self.coordinators.rotate_left(1);
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn write(&mut self, key: &str) -> bool {
        self.written += 1;
        let value = format!("{}-{}", self.id, self.written);
        let request = PutTenantRequest {
            tenant: key.to_owned(),
            display_name: value.clone(),
            expected_revision: None,
            write: self.session.map(|session| WriteId { session, sequence: self.written }),
        };

        let invoked = nanoseconds(self.origin);
        let outcome = match self.session {
            Some(_) => WriteOutcome::Acknowledged(self.put_until_answered(request).await.revision),
            None => self.put_once(request).await,
        };

        let (returned, revision) = match outcome {
            WriteOutcome::Refused => return false,
            WriteOutcome::Unknown => (None, None),
            WriteOutcome::Acknowledged(revision) => {
                self.last_acknowledged
                    .send_if_modified(|sent| std::mem::replace(sent, invoked.max(*sent)) < invoked);
                (Some(nanoseconds(self.origin)), Some(revision))
            }
        };
        let operation =
            Operation { key: key.to_owned(), action: RegisterAction::Write(value), invoked, returned };
        self.operations.push(RecordedOperation { operation, revision });
        revision.is_some()
    }

    async fn put_once(&mut self, request: PutTenantRequest) -> WriteOutcome {
        match timeout(CALL_TIMEOUT, self.coordinators[0].put_tenant(request)).await {
            Ok(Ok(put)) => WriteOutcome::Acknowledged(put.into_inner().revision),
            Ok(Err(status)) if surely_had_no_effect(&status) => WriteOutcome::Refused,
            Ok(Err(_)) | Err(_) => WriteOutcome::Unknown,
        }
    }

    /// Sends the same write under the same number to one coordinator after the other.
    async fn put_until_answered(&mut self, request: PutTenantRequest) -> PutTenantResponse {
        let started = Instant::now();
        let mut is_repeated = false;
        loop {
            match timeout(CALL_TIMEOUT, self.coordinators[0].put_tenant(request.clone())).await {
                Ok(Ok(put)) => {
                    self.repeated += u64::from(is_repeated);
                    return put.into_inner();
                }
                Ok(Err(status)) => {
                    assert_ne!(
                        status.code(),
                        Code::FailedPrecondition,
                        "a session's write is refused: {status}"
                    );
                }
                Err(_) => {}
            }

            assert!(
                started.elapsed() < TEST_TIMEOUT,
                "a session's write without an answer for {TEST_TIMEOUT:?}"
            );

            is_repeated = true;
            self.coordinators.rotate_left(1);
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// The outcome of a write, as far as its client knows.
enum WriteOutcome {
    /// At this revision.
    Acknowledged(u64),
    /// Without any effect.
    Refused,
    /// With or without effect.
    Unknown,
}

/// Whether the coordinator refused the write, or none was reached.
fn surely_had_no_effect(status: &Status) -> bool {
    let reason = Reason::of(status);
    let refused = [Reason::NoQuorum, Reason::Draining, Reason::QueueFull, Reason::DiskLow];
    refused.iter().any(|refusal| reason.as_deref() == Some(refusal.as_str())) || is_unsent(status)
}

fn is_unsent(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }

    false
}

/// Makes a linearizable read; `None` if it failed.
async fn get(client: &mut ClusterServiceClient<Channel>, key: &str) -> Option<Option<Tenant>> {
    let request = GetTenantRequest { tenant: key.to_owned(), consistency: Consistency::Confirmed.into() };
    let answer = timeout(CALL_TIMEOUT, client.get_tenant(request)).await.ok()?;
    match answer {
        Ok(read) => Some(read.into_inner().tenant),
        Err(status) => {
            assert_ne!(status.code(), Code::Internal, "a read failed: {status}");
            None
        }
    }
}

fn name(part: u64, key: u64) -> String {
    format!("part-{part}-{key}")
}

fn nanoseconds(origin: Instant) -> u64 {
    u64::try_from(origin.elapsed().as_nanos()).expect("a run of under five centuries")
}
