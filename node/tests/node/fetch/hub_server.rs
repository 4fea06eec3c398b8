//! A fake hub on loopback whose behavior a test sets for each request.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};

use helixflow_node::weights::FetchSettings;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinHandle;

/// How the hub handles one request.
#[derive(Clone, Debug)]
pub(crate) enum Behavior {
    /// Sends the requested bytes.
    Serve,
    /// Sends the whole file, even if a range was requested.
    IgnoreRange,
    /// Announces all requested bytes, sends this many and closes the connection.
    DisconnectAfter(usize),
    /// Announces all requested bytes, sends this many and stalls.
    StallAfter(usize),
    /// Sends this many bytes as a complete body without an announced length.
    TruncateAfter(usize),
    /// Sends more than the file, without an announced length.
    TooLong,
    /// Sends the requested range with every byte changed.
    WrongBytes,
    /// Sends a range that starts at another byte than requested.
    WrongRange,
    /// Announces a file that is one byte longer.
    WrongLength,
    /// Responds with this status and no body.
    Status(u16),
    /// Accepts no more requests, with this header.
    Limited(&'static str),
    /// Redirects to this address.
    Redirect(String),
}

/// A request's path, and its first byte if it asks for a range.
type Request = (String, Option<usize>);

/// The running hub; dropping this stops it.
pub(crate) struct HubServer {
    pub(crate) address: String,
    requests: Arc<Mutex<Vec<Request>>>,
    task: JoinHandle<()>,
}

impl HubServer {
    /// Serves `file`. Each request uses the next behavior; the last one is repeated.
    #[expect(clippy::disallowed_types, reason = "the test server uses the real network")]
    pub(crate) async fn start(file: &[u8], behaviors: &[Behavior]) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = format!("http://{}", listener.local_addr().expect("an address"));
        let requests = Arc::new(Mutex::new(Vec::new()));
        let file = Arc::new(file.to_vec());

        let mut behaviors = VecDeque::from(behaviors.to_vec());
        let request_log = requests.clone();
        let task = tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let Ok((path, from)) = read_request(&mut stream).await else { continue };
                request_log.lock().expect("the request log").push((path, from));

                let behavior =
                    if behaviors.len() > 1 { behaviors.pop_front() } else { behaviors.front().cloned() };
                let file = file.clone();
                tokio::spawn(async move {
                    // The client may disconnect early.
                    let _disconnected =
                        response(&mut stream, behavior.unwrap_or(Behavior::Serve), &file, from).await;
                });
            }
        });
        Self { address, requests, task }
    }

    /// Configures this hub in the settings.
    pub(crate) fn configure(&self, settings: &mut FetchSettings) {
        settings.hub.clone_from(&self.address);
    }

    /// Returns the first requested byte of each request, `None` for the whole file.
    pub(crate) fn ranges(&self) -> Vec<Option<usize>> {
        self.requests.lock().expect("the request log").iter().map(|(_, from)| *from).collect()
    }

    /// Returns the path of each request.
    pub(crate) fn paths(&self) -> Vec<String> {
        self.requests.lock().expect("the request log").iter().map(|(path, _)| path.clone()).collect()
    }
}

impl Drop for HubServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn read_request(stream: &mut (impl AsyncReadExt + Unpin)) -> io::Result<Request> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await?);
    }

    let head = String::from_utf8_lossy(&head).to_lowercase();
    let path = head.split(' ').nth(1).unwrap_or_default().to_owned();
    let from =
        head.lines().find_map(|line| line.strip_prefix("range: bytes=")?.strip_suffix('-')?.parse().ok());
    Ok((path, from))
}

async fn response(
    stream: &mut (impl AsyncWriteExt + Unpin),
    behavior: Behavior,
    file: &[u8],
    from: Option<usize>,
) -> io::Result<()> {
    let size = file.len();
    let start = from.unwrap_or(0);
    let requested = || file.get(start..).unwrap_or_default();
    let (head, body) = match &behavior {
        Behavior::Status(status) => (format!("HTTP/1.1 {status} Test\r\ncontent-length: 0"), Vec::new()),
        Behavior::Limited(header) => {
            (format!("HTTP/1.1 429 Too Many Requests\r\ncontent-length: 0\r\n{header}"), Vec::new())
        }
        Behavior::Redirect(to) => {
            (format!("HTTP/1.1 302 Found\r\ncontent-length: 0\r\nlocation: {to}"), Vec::new())
        }
        Behavior::IgnoreRange => (whole(size), file.to_vec()),
        Behavior::WrongLength => (whole(size + 1), Vec::new()),
        Behavior::WrongRange => {
            (partial(start + 1, size), file.get(start + 1..).unwrap_or_default().to_vec())
        }
        Behavior::WrongBytes => {
            (partial_or_whole(from, size), requested().iter().map(|byte| !byte).collect())
        }
        Behavior::TooLong => ("HTTP/1.1 200 OK".to_owned(), [file, b"!"].concat()),
        Behavior::TruncateAfter(count) => {
            ("HTTP/1.1 200 OK".to_owned(), requested().iter().take(*count).copied().collect())
        }
        Behavior::DisconnectAfter(count) | Behavior::StallAfter(count) => {
            (partial_or_whole(from, size), requested().iter().take(*count).copied().collect())
        }
        Behavior::Serve => (partial_or_whole(from, size), requested().to_vec()),
    };

    stream.write_all(format!("{head}\r\nconnection: close\r\n\r\n").as_bytes()).await?;
    stream.write_all(&body).await?;
    stream.flush().await?;

    if matches!(behavior, Behavior::StallAfter(_)) {
        std::future::pending::<()>().await;
    }

    stream.shutdown().await
}

fn partial_or_whole(from: Option<usize>, size: usize) -> String {
    from.map_or_else(|| whole(size), |from| partial(from, size))
}

fn whole(size: usize) -> String {
    format!("HTTP/1.1 200 OK\r\ncontent-length: {size}")
}

fn partial(from: usize, size: usize) -> String {
    let last = size - 1;
    let length = size - from;
    format!(
        "HTTP/1.1 206 Partial Content\r\ncontent-length: {length}\r\ncontent-range: bytes {from}-{last}/{size}"
    )
}
