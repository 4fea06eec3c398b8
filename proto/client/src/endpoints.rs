//! The client and its failover loop, which tries one coordinator after another.

use std::time::Duration;

use helixflow_env::Env;
use helixflow_model::RequestId;
use helixflow_proto::context::{ANY_NUMERICS, CallContext, IDEMPOTENCY_KEY, RESUMES, attach};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::coordinators::Coordinators;
use crate::error::{ClientError, InvalidKey};
use crate::probe::probe;
use crate::retry::{CallKind, NextStep, is_outcome_unknown, next_step};

/// Options for all calls of a client.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientOptions {
    /// The longest that a call may take, for a stream until its last token; no limit when `None`.
    pub timeout: Option<Duration>,
}

/// A client of one cluster. Clones share its connections.
#[derive(Clone, Debug)]
pub struct Client {
    coordinators: Coordinators,
    options: ClientOptions,
    pub(crate) any_numerics: Option<bool>,
    /// The value of the header `authorization`.
    authorization: Option<MetadataValue<Ascii>>,
    env: Env,
}

impl Client {
    /// Creates a client for the coordinators at these addresses: `host:port`, `dns://SERVER/NAME:PORT`, `srv://NAME` or
    /// `consul://SERVICE`. Every address behind a name counts as a coordinator. It connects with the first call.
    pub fn new(env: &Env, addresses: &[String], options: ClientOptions) -> Result<Self, ClientError> {
        if addresses.is_empty() {
            return Err(ClientError::NoEndpoint);
        }
        let coordinators = Coordinators::new(&env.network, addresses)?;
        let env = env.clone();
        Ok(Self { coordinators, options, any_numerics: None, authorization: None, env })
    }

    /// Lets a stream that loses its replica continue with other tokens than that one would have computed. Streams on attached
    /// engines need this to survive a loss reliably.
    #[must_use]
    pub const fn with_any_numerics(mut self) -> Self {
        self.any_numerics = Some(true);
        self
    }

    /// Ends a stream that no replica can continue exactly. That is the default, unless the model's deployment sets `any_numerics`.
    #[must_use]
    pub const fn with_strict_replay(mut self) -> Self {
        self.any_numerics = Some(false);
        self
    }

    /// Sends an API key with every call.
    pub fn with_key(mut self, key: &str) -> Result<Self, InvalidKey> {
        let mut value: MetadataValue<Ascii> = format!("Bearer {key}").parse().map_err(|_| InvalidKey)?;
        value.set_sensitive(true);
        self.authorization = Some(value);
        Ok(self)
    }

    /// Calls the preferred coordinator, then the others for as long as [`next_step`] allows.
    pub(crate) async fn call<T, R, F>(
        &self,
        message: T,
        kind: CallKind,
        call: F,
    ) -> Result<(R, String), ClientError>
    where
        T: Clone,
        F: AsyncFn(Channel, Request<T>) -> Result<tonic::Response<R>, Status>,
    {
        self.call_within(&self.context(), message, kind, call).await
    }

    /// The same, as a part of a request that has begun.
    pub(crate) async fn call_within<T, R, F>(
        &self,
        context: &CallContext,
        message: T,
        kind: CallKind,
        call: F,
    ) -> Result<(R, String), ClientError>
    where
        T: Clone,
        F: AsyncFn(Channel, Request<T>) -> Result<tonic::Response<R>, Status>,
    {
        self.coordinators.keep_current().await;
        let mut attempts = 0;
        loop {
            let (address, channel, count) = self.coordinators.preferred(kind);
            attempts += 1;

            let probed = if kind.is_idempotent() { Ok(()) } else { probe(channel.clone(), context).await };
            let (status, failed_kind) = match probed {
                // Only the probe was sent, which may always be repeated.
                Err(status) => (status, CallKind::ReadOnly),
                Ok(()) => match call(channel, self.request(context, message.clone(), count)).await {
                    Ok(response) => return Ok((response.into_inner(), address)),
                    Err(status) => (status, kind),
                },
            };

            let NextStep::Retry(wait) = next_step(&status, failed_kind, attempts, count as u32) else {
                // A caller who repeats the write would get the same answer here again and again.
                if is_outcome_unknown(&status) {
                    self.leave(&address);
                }
                return Err(ClientError::Call { status: Box::new(status), endpoint: address, attempts });
            };

            tracing::debug!(%address, %status, ?wait, "call failed; trying the next coordinator");
            self.leave(&address);
            tokio::time::sleep(wait).await;

            // All have failed, so they may have moved.
            if !wait.is_zero() {
                self.coordinators.look_up().await;
            }
        }
    }

    /// Returns the request of one attempt, with its metadata.
    fn request<T>(&self, context: &CallContext, message: T, coordinators: usize) -> Request<T> {
        let mut request = Request::new(message);
        attach(context, request.metadata_mut());

        if let Ok(key) = context.request_id.as_str().parse() {
            request.metadata_mut().insert(IDEMPOTENCY_KEY, key);
        }

        if coordinators > 1 {
            request.metadata_mut().insert(RESUMES, MetadataValue::from_static("true"));
        }

        if let Some(is_allowed) = self.any_numerics {
            let value = MetadataValue::from_static(if is_allowed { "true" } else { "false" });
            request.metadata_mut().insert(ANY_NUMERICS, value);
        }

        if let Some(authorization) = &self.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }

        request
    }

    /// Lets the next call begin at another coordinator than this one, which has been lost.
    pub(crate) fn leave(&self, address: &str) {
        self.coordinators.leave(address);
    }

    /// Returns the context of a new request.
    pub(crate) fn context(&self) -> CallContext {
        let mut context = CallContext::new(RequestId::from_random(self.env.random.next_u64()));
        context.deadline = self.options.timeout.map(|timeout| tokio::time::Instant::now() + timeout);
        context
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use helixflow_env::net::grpc;
    use helixflow_proto::error::{Reason, status};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_tries_its_coordinators_in_turn_and_stays_with_the_one_that_answers() {
        let addresses = ["a:1", "b:1", "c:1"].map(str::to_owned);
        let client =
            Client::new(&Env::simulated(1), &addresses, ClientOptions::default()).expect("addresses");

        // How many attempts in a row fail, and which coordinator answers then: each call starts where the last one ended.
        for (failures, expected) in [(0, "a:1"), (1, "b:1"), (2, "a:1"), (4, "b:1"), (8, "a:1"), (0, "a:1")] {
            let remaining = AtomicU32::new(failures);
            let call = async |_, _: Request<()>| {
                let fails =
                    remaining.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
                fails.map_or(Ok(tonic::Response::new(())), |_| Err(Status::unavailable("refused")))
            };
            let ((), address) = client.call((), CallKind::ReadOnly, call).await.expect("an answer");
            assert_eq!(address, expected, "after {failures} failures");
        }

        // A stream was lost at the coordinator that answered last; another one ended long ago.
        for (lost, expected) in [("a:1", "b:1"), ("a:1", "b:1"), ("b:1", "c:1")] {
            client.leave(lost);
            let answer = async |_, _: Request<()>| Ok(tonic::Response::new(()));
            let ((), address) = client.call((), CallKind::ReadOnly, answer).await.expect("an answer");
            assert_eq!(address, expected, "after a loss at {lost}");
        }
    }

    /// A removed coordinator that was restarted in a loop took each attempt to remove it, and ended before it could answer.
    #[tokio::test(start_paused = true)]
    async fn after_an_unknown_outcome_the_next_call_begins_at_another_coordinator() {
        let env = Env::simulated(1);
        let addresses = [start_server(&env).await, start_server(&env).await, start_server(&env).await];
        let client = Client::new(&env, &addresses, ClientOptions::default()).expect("addresses");

        for (failure, next) in [
            (status(Reason::Refused, "no"), 0),
            (status(Reason::OutcomeUnknown, "no answer"), 1),
            (Status::from_error(Box::new(std::io::Error::from(std::io::ErrorKind::BrokenPipe))), 2),
        ] {
            let fail = async |_, _: Request<()>| Err::<tonic::Response<()>, _>(failure.clone());
            assert!(client.call((), CallKind::UnnumberedWrite, fail).await.is_err());
            assert_eq!(
                client.coordinators.preferred(CallKind::ReadOnly).0,
                addresses[next],
                "after {failure}"
            );
        }
    }

    /// Starts a server that answers probes, and returns its address.
    async fn start_server(env: &Env) -> String {
        let listener = env.network.bind(([127, 0, 0, 1], 0).into()).await.expect("a port");
        let address = listener.local_addr().to_string();

        let (_, health) = tonic_health::server::health_reporter();
        tokio::spawn(grpc::server().add_service(health).serve_with_incoming(grpc::incoming(listener)));

        address
    }
}
