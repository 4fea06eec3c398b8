//! A single-threaded pass-through proxy: the lower bound for the cost of a proxy built on the same libraries.
#![expect(clippy::disallowed_types, reason = "a benchmark of the real network")]

use anyhow::Result;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime;

/// The first argument of the process that is only this proxy; its addresses follow.
pub(crate) const ARGUMENT: &str = "pass-through";

/// Serves until it is killed, if this process was started for it.
pub(crate) fn run_if_asked() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    if arguments.next().as_deref() != Some(ARGUMENT) {
        return Ok(());
    }
    let Some((listen, node)) = arguments.next().zip(arguments.next()) else { return Ok(()) };
    runtime::Builder::new_current_thread().enable_all().build()?.block_on(serve(&listen, &node))
}

async fn serve(listen: &str, node: &str) -> Result<()> {
    let stream = TcpStream::connect(node).await?;
    stream.set_nodelay(true)?;

    let (node, connection) =
        client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    tokio::spawn(connection);

    let listener = TcpListener::bind(listen).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let node = node.clone();
        let pass_on = service_fn(move |request: Request<Incoming>| node.clone().send_request(request));
        let server = server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(stream), pass_on));
    }
}
