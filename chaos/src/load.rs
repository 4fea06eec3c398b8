//! Closed-loop clients: each sends a request, reads the whole answer, and sends the next one until it is stopped.
//!
//! So there are never more open requests than clients, however slow the cluster is. Each client prefers another
//! coordinator, and fails over to the rest like any client of the service.

mod prompts;
mod record;
mod request;

use std::sync::Arc;
use std::time::Duration;

use helixflow_client::{Client, ClientError, ClientOptions};
use helixflow_env::Env;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

pub use prompts::{Prompt, prompts};
pub use record::{CompleteAnswer, RequestOutcome, RequestRecord, StreamRecord};
pub(crate) use request::{RequestResult, send};

/// Delay after a failure, so that a cluster that refuses at once is not called in a busy loop.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The load to generate.
#[derive(Clone, Debug, Default)]
pub struct LoadSpec {
    /// The number of clients.
    pub clients: u16,
    /// The model that they call.
    pub model: String,
    /// Their prompts; not empty. Client `c` starts with prompt `c` and cycles through the rest.
    pub prompts: Vec<Prompt>,
    /// The deadline of a request, to its last token.
    pub deadline: Duration,
    /// The pause of a client between two requests.
    pub pause: Duration,
}

/// Running clients.
#[derive(Debug)]
pub struct LoadGenerator {
    requests: Arc<Mutex<Vec<RequestRecord>>>,
    stop: watch::Sender<bool>,
    clients: JoinSet<()>,
}

impl LoadGenerator {
    /// Starts the clients. Recorded times are relative to `origin`.
    ///
    /// # Errors
    /// When an endpoint is not a valid address.
    pub fn start(
        env: &Env,
        endpoints: &[String],
        spec: &LoadSpec,
        origin: Instant,
    ) -> Result<Self, ClientError> {
        let options = ClientOptions { timeout: Some(spec.deadline) };
        Ok(Self::with_clients(clients(env, endpoints, spec.clients, options)?, spec, origin))
    }

    /// Starts these clients.
    pub(crate) fn with_clients(callers: Vec<Client>, spec: &LoadSpec, origin: Instant) -> Self {
        let (stop, stop_signal) = watch::channel(false);
        let requests = Arc::<Mutex<Vec<RequestRecord>>>::default();
        let mut clients = JoinSet::new();
        for (number, client) in (0..).zip(callers) {
            let client =
                ClosedLoopClient { number, client, spec: spec.clone(), origin, stop: stop_signal.clone() };
            clients.spawn(client.run(Arc::clone(&requests)));
        }

        Self { requests, stop, clients }
    }

    /// Returns the records of the requests that have ended since the last call.
    pub(crate) fn take_records(&self) -> Vec<RequestRecord> {
        std::mem::take(&mut self.requests.lock())
    }

    /// Whether each client has completed a request that it started at `since` or later.
    #[must_use]
    pub fn all_completed_since(&self, since: Duration) -> bool {
        let requests = self.requests.lock();
        let completed = |number| {
            requests.iter().any(|request| usize::from(request.client) == number && request.start >= since)
        };
        (0..self.clients.len()).all(completed)
    }

    /// Stops the clients without waiting for the open requests, and returns the records of those that have ended.
    #[must_use]
    pub fn cancel(self) -> Vec<RequestRecord> {
        self.take_records()
    }

    /// Waits for the open requests, stops the clients and returns the records of all requests.
    pub async fn stop(mut self) -> Vec<RequestRecord> {
        self.stop.send_replace(true);
        while self.clients.join_next().await.is_some() {}
        std::mem::take(&mut self.requests.lock())
    }
}

/// Returns clients of which each prefers another coordinator.
pub(crate) fn clients(
    env: &Env,
    endpoints: &[String],
    count: u16,
    options: ClientOptions,
) -> Result<Vec<Client>, ClientError> {
    let client = |number: u16| {
        let mut rotated = endpoints.to_vec();
        rotated.rotate_left(usize::from(number) % endpoints.len().max(1));
        Client::new(env, &rotated, options)
    };
    (0..count).map(client).collect()
}

struct ClosedLoopClient {
    number: u16,
    client: Client,
    spec: LoadSpec,
    origin: Instant,
    stop: watch::Receiver<bool>,
}

impl ClosedLoopClient {
    async fn run(self, requests: Arc<Mutex<Vec<RequestRecord>>>) {
        let mut prompts = (0..self.spec.prompts.len()).cycle().skip(usize::from(self.number));
        while !*self.stop.borrow() {
            let Some(prompt) = prompts.next() else { return };
            let request = self.send_one(prompt).await;
            let failed = !matches!(request.outcome, RequestOutcome::Answered(_));
            requests.lock().push(request);

            let pause = if failed { self.spec.pause.max(RETRY_DELAY) } else { self.spec.pause };
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
    }

    async fn send_one(&self, prompt: usize) -> RequestRecord {
        let start = self.origin.elapsed();
        let RequestResult { outcome, longest_gap, stream } =
            send(&self.client, &self.spec.model, &self.spec.prompts[prompt], self.spec.deadline).await;
        let end = self.origin.elapsed();
        RequestRecord { client: self.number, prompt, start, end, longest_gap, stream, outcome }
    }
}
