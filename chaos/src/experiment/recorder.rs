//! The history recorder: calls the cluster as a user does, and records requests, writes, reads and the status of every
//! coordinator.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use helixflow_client::{Client, ClientError, ClientOptions, Session};
use helixflow_env::Env;
use helixflow_linearizability::{Operation, RegisterAction};
use helixflow_proto::v1::RestrictTenantRequest;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::recording::{Recording, Sample};
use super::{Experiment, Member};
use crate::ChaosError;
use crate::load::{LoadGenerator, LoadSpec, RequestOutcome, clients, prompts, send};

/// The tenant of the clients. Its display name is what is written and read.
pub(crate) const TENANT: &str = "helixflow-chaos";
/// The tenant of the fault `flood`.
pub(crate) const FLOOD_TENANT: &str = "helixflow-chaos-flood";
/// The number of prompts; each is answered once before any fault, which takes time.
const PROMPTS: usize = 4;
/// Time limit of a request: more than a stream waits for another replica.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit of a write or a read: longer than an election.
const WRITE_TIMEOUT: Duration = Duration::from_secs(4);
/// Time limit of a status, since some coordinators are meant to be silent.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// The shortest pause between two samples, and between two calls of a writer.
const MIN_PAUSE: Duration = Duration::from_millis(200);
/// Time limit for the steady state before the faults.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for groups, whose engines start only when the experiment does.
const GROUP_START_TIMEOUT: Duration = Duration::from_secs(600);

/// Removes the tenants of an experiment, and with them their keys.
pub(crate) async fn remove_tenant(operator: &Client) -> Result<(), ClientError> {
    for tenant in [FLOOD_TENANT, TENANT] {
        if operator.tenant(tenant).await?.is_some() {
            operator.open_session().await?.remove_tenant(tenant).await?;
        }
    }
    Ok(())
}

pub(super) struct Recorder<'a> {
    experiment: &'a Experiment,
    env: Env,
    coordinators: Vec<Member>,
    /// Each asks one coordinator only.
    observers: Vec<Client>,
    /// Each prefers another coordinator.
    writers: Vec<Client>,
    pub(super) origin: Instant,
    pub(super) recording: Mutex<Recording>,
}

impl<'a> Recorder<'a> {
    /// Waits for the steady state, which becomes the first sample. It changes nothing in the cluster.
    pub(super) async fn open(
        env: &Env,
        members: &[Member],
        experiment: &'a Experiment,
    ) -> Result<Self, ChaosError> {
        let coordinators: Vec<Member> =
            members.iter().filter(|member| member.raft.is_some()).cloned().collect();
        let endpoints: Vec<String> = coordinators.iter().map(|member| member.grpc.clone()).collect();
        let options = ClientOptions { timeout: Some(WRITE_TIMEOUT) };
        let recorder = Self {
            experiment,
            env: env.clone(),
            coordinators,
            observers: endpoints
                .chunks(1)
                .map(|endpoint| Client::new(env, endpoint, options))
                .collect::<Result<_, _>>()?,
            writers: clients(env, &endpoints, endpoints.len().max(1) as u16, options)?,
            origin: Instant::now(),
            recording: Mutex::default(),
        };

        let limit =
            if experiment.cluster.nodes_per_replica > 1 { GROUP_START_TIMEOUT } else { START_TIMEOUT };
        while recorder.origin.elapsed() < limit {
            if let Some(sample) = recorder.sample().await.filter(|sample| sample.steady_since.is_some()) {
                recorder.recording.lock().samples.push(Sample {
                    at: Duration::ZERO,
                    steady_since: None,
                    ..sample
                });
                return Ok(recorder);
            }
            sleep(MIN_PAUSE).await;
        }

        Err(ChaosError::NotReady { reason: "it is not in the steady state before any fault".to_owned() })
    }

    /// Records the answers without faults, and starts the clients. The experiment's time begins here.
    pub(super) async fn start_load(&mut self, seed: u64) -> Result<LoadGenerator, ChaosError> {
        let load = &self.experiment.load;
        let callers = self.create_tenant().await?;
        let prompts = prompts(seed, PROMPTS, load.tokens);
        let model = self.writers[0].models().await?.pop_first().unwrap_or_default();
        let ask = |prompt| send(&callers[0], &model, prompt, REQUEST_TIMEOUT);
        for record in join_all(prompts.iter().map(ask)).await {
            match record.outcome {
                RequestOutcome::Answered(answer) => self.recording.lock().references.push(answer),
                other => return Err(ChaosError::NoReference { reason: format!("{other:?}") }),
            }
        }

        let pause = Duration::from_secs_f64(load.pause_s);
        let spec = LoadSpec { clients: load.clients, model, prompts, deadline: REQUEST_TIMEOUT, pause };
        self.origin = Instant::now();
        Ok(LoadGenerator::with_clients(callers, &spec, self.origin))
    }

    /// Creates the tenant, and returns its clients.
    async fn create_tenant(&self) -> Result<Vec<Client>, ChaosError> {
        let load = &self.experiment.load;
        let operator = &self.writers[0];
        let regions: Vec<String> = load.regions.iter().map(ToString::to_string).collect();
        let permitted = self
            .coordinators
            .iter()
            .filter(|coordinator| regions.is_empty() || regions.contains(&coordinator.region));
        let endpoints: Vec<String> = permitted.map(|member| member.grpc.clone()).collect();
        if endpoints.is_empty() {
            return Err(ChaosError::Experiment("no coordinator is in load.regions: name others".to_owned()));
        }

        // A harness that was killed may have left it.
        self.remove_tenant().await?;

        let secret = format!("{:016x}{:016x}", self.env.random.next_u64(), self.env.random.next_u64());
        let mut session = operator.open_session().await?;
        session.put_tenant(TENANT, TENANT, None).await?;
        session.put_key(TENANT, TENANT, &secret, None).await?;

        operator
            .restrict_tenant(RestrictTenantRequest {
                tenant: TENANT.to_owned(),
                regions,
                ..Default::default()
            })
            .await?;

        // After a confirmed read, each coordinator knows the key.
        for observer in &self.observers {
            observer.tenant(TENANT).await?;
        }

        let action = RegisterAction::Write(TENANT.to_owned());
        self.recording.lock().operations.push(Operation {
            key: TENANT,
            action,
            invoked: 0,
            returned: Some(0),
        });

        let callers =
            clients(&self.env, &endpoints, load.clients, ClientOptions { timeout: Some(REQUEST_TIMEOUT) })?;
        let callers = callers.into_iter().map(|client| client.with_key(&secret));
        callers.collect::<Result<_, _>>().map_err(|error| ChaosError::Experiment(error.to_string()))
    }

    pub(super) async fn remove_tenant(&self) -> Result<(), ClientError> {
        remove_tenant(&self.writers[0]).await
    }

    /// The pause between two samples.
    pub(super) fn pause(&self) -> Duration {
        Duration::from_secs_f64(self.experiment.load.pause_s).max(MIN_PAUSE)
    }

    /// Records for as long as it is polled.
    pub(super) async fn record(&self, load: &LoadGenerator) -> Infallible {
        let samples = async {
            loop {
                sleep(self.pause()).await;
                let sample = self.sample().await;
                let mut recording = self.recording.lock();
                recording.samples.extend(sample);
                recording.requests.extend(load.take_records());
            }
        };
        tokio::join!(samples, join_all(self.writers.iter().map(|client| self.write_and_read(client)))).0
    }

    async fn sample(&self) -> Option<Sample> {
        let asked = self.origin.elapsed();
        let ask = async |client: &Client| timeout(STATUS_TIMEOUT, client.status()).await.ok()?.ok();
        let answers = join_all(self.observers.iter().map(ask)).await;
        Sample::of(&answers, asked..self.origin.elapsed(), self.experiment.steady_state)
    }

    async fn write_and_read(&self, client: &Client) {
        let mut session = None;
        let pause = || sleep(self.pause() * (50 + self.env.random.next_u64() % 100) as u32 / 100);
        loop {
            pause().await;
            session = self.write(client, session).await;
            pause().await;

            let invoked = self.micros();
            if let Ok(tenant) = client.tenant(TENANT).await {
                let action = RegisterAction::Read(tenant.map(|tenant| tenant.display_name));
                let read = Operation { key: TENANT, action, invoked, returned: Some(self.micros()) };
                self.recording.lock().operations.push(read);
            }
        }
    }

    /// Writes a new value. Returns the session if the write was acknowledged.
    async fn write(&self, client: &Client, session: Option<Session>) -> Option<Session> {
        // It is recorded first, since others may read its value although the run ends before its answer.
        let index = self.recording.lock().operations.len();
        let action = RegisterAction::Write(index.to_string());
        self.recording.lock().operations.push(Operation {
            key: TENANT,
            action,
            invoked: self.micros(),
            returned: None,
        });

        let written = async {
            let mut session = match session {
                Some(session) => session,
                None => client.open_session().await?,
            };
            session.put_tenant(TENANT, &index.to_string(), None).await.map(|_| session)
        };

        let session = written.await.inspect_err(|error| tracing::debug!(%error, "write failed")).ok();
        let mut recording = self.recording.lock();
        recording.failed_writes += usize::from(session.is_none());
        recording.operations[index].returned = session.is_some().then(|| self.micros());
        session
    }

    fn micros(&self) -> u64 {
        self.origin.elapsed().as_micros() as u64
    }
}
