//! The HTTP/2 server of the gRPC port. A connection and its calls share one task.
//!
//! tonic's server gives each call a task of its own. Of the tokens that arrive together, the first would then leave only after all others were
//! handled. Here it waits only for those of its own connection, with which it shares a system call.

use std::convert::Infallible;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::pin;

use bytes::Bytes;
use futures::future::{BoxFuture, Either, select};
use futures::{FutureExt, Stream, StreamExt};
use helixflow_env::net::Connection;
use helixflow_env::net::grpc::{MAX_METADATA, SERVER_KEEP_ALIVE};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::server::Connected;
use tower::{Service, ServiceExt};

use crate::nodes::upstream::MAX_STREAMS;
use crate::nodes::when_woken::WhenWoken;

/// HTTP/2 flow control window of this port, in bytes: no more is sent in about one and a half round trips. The largest digest
/// then arrives over a round trip of 200 ms in 1.3 s, within the time limit of a call; with the usual mebibyte it takes 19 s.
pub const WINDOW: u32 = 16 << 20;

/// Runs futures in the task of one connection. Its queue holds no more than the calls that the connection may have.
#[derive(Clone)]
struct ConnectionTask(mpsc::UnboundedSender<BoxFuture<'static, ()>>);

impl ConnectionTask {
    /// The task ends after its last future, once this and its clones are dropped.
    fn spawn(tasks: &TaskTracker) -> Self {
        let (sender, futures) = mpsc::unbounded_channel();
        tasks.spawn(UnboundedReceiverStream::new(futures).for_each_concurrent(None, std::convert::identity));
        Self(sender)
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ConnectionTask {
    fn execute(&self, future: F) {
        // A panic ends only its own call, as in a task of its own. The receiver outlives all senders unless the runtime ends.
        let _ = self.0.send(AssertUnwindSafe(future).catch_unwind().map(drop).boxed());
    }
}

/// Serves until `stop` is cancelled. Then it closes the port, and waits for the calls that have begun.
pub(crate) async fn serve<S, B>(
    service: S,
    incoming: impl Stream<Item = io::Result<Connection>>,
    stop: CancellationToken,
) where
    S: Service<Request<Body>, Response = Response<B>, Error = Infallible, Future: Send>,
    S: Clone + Send + 'static,
    B: http_body::Body<Data = Bytes, Error = Status> + Send + 'static,
{
    let tasks = TaskTracker::new();
    {
        let mut incoming = pin!(incoming.take_until(stop.cancelled()));
        while let Some(accepted) = incoming.next().await {
            let Ok(connection) = accepted else { continue };
            serve_connection(connection, service.clone(), &ConnectionTask::spawn(&tasks), stop.clone());
        }
    }

    tasks.close();
    tasks.wait().await;
}

fn serve_connection<S, B>(connection: Connection, service: S, task: &ConnectionTask, stop: CancellationToken)
where
    S: Service<Request<Body>, Response = Response<B>, Error = Infallible, Future: Send>,
    S: Clone + Send + 'static,
    B: http_body::Body<Data = Bytes, Error = Status> + Send + 'static,
{
    let peer = connection.connect_info();
    let address = connection.remote_address();
    let call = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(peer.clone());
        if let Some(address) = address {
            request.extensions_mut().insert(address);
        }
        service.clone().oneshot(request.map(Body::new))
    });

    let connection = Builder::new(task.clone())
        .timer(TokioTimer::new())
        .keep_alive_interval(SERVER_KEEP_ALIVE)
        .keep_alive_timeout(SERVER_KEEP_ALIVE)
        .max_header_list_size(MAX_METADATA)
        // This count never falls, and refused calls raise it: a proxy's connection would end some day, with all its streams.
        .max_local_error_reset_streams(None)
        .max_concurrent_streams(MAX_STREAMS as u32)
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .serve_connection(TokioIo::new(connection), call);

    let connection = Box::pin(connection);
    let stopped = WhenWoken::new(stop.cancelled_owned().boxed());
    task.execute(async move {
        let outcome = match select(connection, stopped).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right(((), mut connection)) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        tracing::debug!(?outcome, "connection has ended");
    });
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tokio::sync::{Notify, watch};
    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn a_connection_writes_its_tokens_before_those_of_the_next_are_handled() {
        let tasks = TaskTracker::new();
        let steps = Arc::new(Mutex::new(Vec::new()));
        let arrival = Arc::new(Notify::new());
        for _ in 0..2 {
            let task = ConnectionTask::spawn(&tasks);
            let (queue, mut queued) = watch::channel(());
            for _ in 0..2 {
                let steps = Arc::clone(&steps);
                let arrival = Arc::clone(&arrival);
                let queue = queue.clone();
                task.execute(async move {
                    arrival.notified().await;
                    steps.lock().push("handle");
                    queue.send_replace(());
                });
            }

            let steps = Arc::clone(&steps);
            task.execute(async move {
                while queued.changed().await.is_ok() {
                    steps.lock().push("write");
                }
            });
        }

        yield_now().await;
        arrival.notify_waiters();
        tasks.close();
        tasks.wait().await;
        assert_eq!(*steps.lock(), ["handle", "handle", "write", "handle", "handle", "write"]);
    }

    #[tokio::test]
    async fn a_call_that_panics_ends_no_other() {
        let tasks = TaskTracker::new();
        let (sender, sent) = tokio::sync::oneshot::channel();
        let task = ConnectionTask::spawn(&tasks);
        task.execute(async { panic!("on purpose") });
        task.execute(async { sender.send(()).expect("a receiver") });
        assert_eq!(sent.await, Ok(()));
    }
}
