//! A write that is sent while its coordinator shuts down takes effect exactly once, at whatever moment the shutdown begins.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;

use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_env::net::grpc;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

/// How many turns of the scheduler the shutdown is delayed at most. The last ones come after all writes.
const LAST_TURN: u32 = 100;

/// The first write opens the connection, and the others find it open.
const WRITES: u32 = 3;

#[tokio::test(start_paused = true)]
async fn each_write_is_applied_once() -> anyhow::Result<()> {
    let mut applied_by_stopping = Vec::new();

    for turns in 0..=LAST_TURN {
        let env = Env::simulated(1);
        let stopping = Coordinator::start(&env, wait_for_turns(turns)).await?;
        let healthy = Coordinator::start(&env, std::future::pending()).await?;

        let addresses = [stopping.address.clone(), healthy.address.clone()];
        let client = Client::new(&env, &addresses, ClientOptions::default())?;

        // A task of its own takes turns with the server's tasks.
        let writes = tokio::spawn(async move {
            for _ in 0..WRITES {
                client.remove_coordinator(1).await?;
            }

            anyhow::Ok(())
        });

        let outcome = writes.await?;
        assert!(outcome.is_ok(), "a shutdown after {turns} turns: {outcome:?}");
        assert_eq!(stopping.applied() + healthy.applied(), WRITES, "a shutdown after {turns} turns");

        applied_by_stopping.push(stopping.applied());
    }

    applied_by_stopping.dedup();
    assert_eq!(
        applied_by_stopping,
        [0, 1, 2, 3],
        "the shutdown has come before, between and after the writes"
    );

    Ok(())
}

/// Lets each other task run so many times. Tokio's `yield_now` is too coarse: it lets them run until they are idle.
async fn wait_for_turns(mut turns: u32) {
    std::future::poll_fn(|context| {
        if turns == 0 {
            return Poll::Ready(());
        }

        turns -= 1;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// A server that answers every call with an empty message, and counts the writes.
struct Coordinator {
    address: String,
    applied: Arc<AtomicU32>,
}

impl Coordinator {
    async fn start(env: &Env, stop: impl Future<Output = ()> + Send + 'static) -> anyhow::Result<Self> {
        let listener = env.network.bind("127.0.0.1:0".parse()?).await?;
        let address = listener.local_addr().to_string();

        let applied = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&applied);
        let service = service_fn(move |request| answer(request, Arc::clone(&counter)));

        tokio::spawn(Server::builder().serve_with_incoming_shutdown(service, grpc::incoming(listener), stop));

        Ok(Self { address, applied })
    }

    fn applied(&self) -> u32 {
        self.applied.load(Ordering::Relaxed)
    }
}

async fn answer(
    request: http::Request<Body>,
    applied: Arc<AtomicU32>,
) -> Result<http::Response<Body>, Infallible> {
    let is_write = request.uri().path().ends_with("/RemoveCoordinator");

    let method = service_fn(move |_: Request<()>| {
        applied.fetch_add(u32::from(is_write), Ordering::Relaxed);
        std::future::ready(Ok::<_, Status>(Response::new(())))
    });

    Ok(tonic::server::Grpc::new(ProstCodec::<(), ()>::default()).unary(method, request).await)
}
