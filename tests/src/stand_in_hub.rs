//! A stand-in for the Hugging Face hub: revisions, paged listings, gated repositories, and large files on a second server.
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "real processes call it over the real network"
)]

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Result;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

/// The token that may read gated repositories.
pub const TOKEN: &str = "hf_granted0123456789";
/// A valid token without access to them.
pub const OTHER_TOKEN: &str = "hf_stranger0123456789";
/// The commit of every repository. The branch `main` and the tag `v1` stand for it.
pub const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
/// The entries on a page of a listing.
const PAGE: usize = 50;

/// A file of a repository.
#[derive(Clone, Debug)]
pub struct HubFile {
    /// Its first bytes; the others are zeros.
    pub start: Vec<u8>,
    /// Its size.
    pub size: u64,
    /// The hash in the listing.
    pub sha256: String,
}

impl From<Vec<u8>> for HubFile {
    fn from(start: Vec<u8>) -> Self {
        Self { size: start.len() as u64, sha256: hex::encode(digest(&SHA256, &start)), start }
    }
}

/// The files of a repository by their paths.
pub type HubFiles = BTreeMap<String, HubFile>;

/// What the hub serves, and what it was asked.
#[derive(Debug, Default)]
pub struct HubState {
    /// The repositories by `OWNER/NAME`.
    pub repositories: BTreeMap<String, HubFiles>,
    /// The names of those that need [`TOKEN`].
    pub gated: Vec<String>,
    /// The offset in each large file at which the connection breaks.
    pub breaks_at: Option<u64>,
    /// The method and target of each request.
    pub requests: Vec<String>,
    /// The ranges of large files that were requested, by `OWNER/NAME/PATH`.
    pub downloads: Vec<(String, Range<u64>)>,
    /// Whether the server of the large files has seen a token.
    pub has_leaked_token: bool,
    storage: String,
}

/// The running hub. It serves until the test's process ends.
#[derive(Debug)]
pub struct StandInHub {
    /// The value for `HF_ENDPOINT`.
    pub endpoint: String,
    state: Arc<Mutex<HubState>>,
}

struct HubRequest {
    line: String,
    headers: BTreeMap<String, String>,
}

struct HubResponse {
    status: u16,
    headers: String,
    length: u64,
    body: Box<dyn Read>,
}

impl StandInHub {
    /// Starts a hub without repositories.
    ///
    /// # Errors
    /// When there is no free port.
    pub fn start() -> Result<Self> {
        let state = Arc::new(Mutex::new(HubState::default()));
        let hub = Self { endpoint: listen(&state)?, state };
        hub.state().storage = listen(&hub.state)?;
        Ok(hub)
    }

    /// Locks the state.
    pub fn state(&self) -> MutexGuard<'_, HubState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds or replaces a repository.
    pub fn publish(&self, repo: &str, files: impl IntoIterator<Item = (String, impl Into<HubFile>)>) {
        let files = files.into_iter().map(|(path, file)| (path, file.into()));
        self.state().repositories.insert(repo.to_owned(), files.collect());
    }
}

fn listen(state: &Arc<Mutex<HubState>>) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let state = Arc::clone(state);
    let address = format!("http://{}", listener.local_addr()?);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let state = Arc::clone(&state);
            std::thread::spawn(move || serve(&stream, &state));
        }
    });

    Ok(address)
}

fn serve(mut stream: &TcpStream, state: &Mutex<HubState>) -> io::Result<u64> {
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let line = lines.next().unwrap_or_default().trim_end_matches(" HTTP/1.1").to_owned();
    let header =
        |line: String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()));
    let request = HubRequest { line, headers: lines.filter_map(header).collect() };
    let HubResponse { status, headers, length, mut body } =
        state.lock().unwrap_or_else(PoisonError::into_inner).respond(&request);
    let head =
        format!("HTTP/1.1 {status} Hub\r\n{headers}content-length: {length}\r\nconnection: close\r\n\r\n");
    stream.write_all(head.as_bytes())?;
    if request.line.starts_with("HEAD ") { Ok(0) } else { io::copy(&mut body, &mut stream) }
}

impl HubResponse {
    fn new(status: u16, headers: String, body: &Value) -> Self {
        let body = body.to_string();
        Self { status, headers, length: body.len() as u64, body: Box::new(io::Cursor::new(body)) }
    }

    fn error(status: u16, code: &str) -> Self {
        Self::new(status, format!("x-error-code: {code}\r\n"), &json!({ "error": code }))
    }
}

impl HubState {
    fn respond(&mut self, request: &HubRequest) -> HubResponse {
        self.requests.push(request.line.clone());
        let token = request.headers.get("authorization").map(|value| value.trim_start_matches("Bearer "));
        if request.line == "GET /api/whoami-v2" {
            let is_known = token.is_some_and(|token| [TOKEN, OTHER_TOKEN].contains(&token));
            return HubResponse::new(if is_known { 200 } else { 401 }, String::new(), &Value::Null);
        }

        let target = request.line.split_once(" /").unwrap_or_default().1.trim_start_matches("api/models/");
        let asked = request.headers.get("range").map_or("", String::as_str);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let [owner, name, kind, revision, ref inside @ ..] = path.splitn(5, '/').collect::<Vec<_>>()[..]
        else {
            return HubResponse::error(403, "Unknown");
        };

        let repo = format!("{owner}/{name}");
        let file = inside.concat();
        let is_locked = self.gated.contains(&repo) && token != Some(TOKEN);
        let denied = |status| if token.is_some() { status } else { 401 };
        let Some(files) = self.repositories.get(&repo) else {
            return HubResponse::error(denied(404), "RepoNotFound");
        };

        match (kind, files.get(&file).cloned()) {
            // The signature of a redirect covers the range of its request, if that had one.
            ("storage", _) if !query.is_empty() && query != asked => HubResponse::error(403, "InvalidRange"),
            ("storage", Some(content)) => {
                self.has_leaked_token |= token.is_some();
                let range = requested_range(request, content.size);
                self.downloads.push((format!("{repo}/{file}"), range.clone()));
                send(&content, range, self.breaks_at)
            }
            _ if token.is_some_and(|token| ![TOKEN, OTHER_TOKEN].contains(&token)) => {
                HubResponse::error(401, "None")
            }
            _ if !["main", "v1", COMMIT].contains(&revision) => HubResponse::error(404, "RevisionNotFound"),
            ("revision", _) => HubResponse::new(200, String::new(), &json!({ "sha": COMMIT })),
            ("tree", _) => list(files, query, is_locked),
            _ if is_locked => HubResponse::error(denied(403), "GatedRepo"),
            (_, Some(_)) if is_large(&file) => {
                let location =
                    format!("location: {}/{repo}/storage/{COMMIT}/{file}?{asked}\r\n", self.storage);
                HubResponse::new(302, location, &Value::Null)
            }
            (_, Some(content)) => send(&content, requested_range(request, content.size), None),
            (_, None) => HubResponse::error(404, "EntryNotFound"),
        }
    }
}

fn is_large(path: &str) -> bool {
    [".safetensors", ".gguf", ".pth", ".bin"].iter().any(|ending| path.ends_with(ending))
}

fn list(files: &HubFiles, query: &str, masks_hashes: bool) -> HubResponse {
    let first = query.split_once("cursor=").and_then(|(_, first)| first.parse().ok()).unwrap_or(0);
    let entry = |(path, file): (&String, &HubFile)| {
        let oid = if masks_hashes { "*".repeat(64) } else { file.sha256.clone() };
        json!({ "type": "file", "path": path, "size": file.size, "lfs": is_large(path).then(|| json!({ "oid": oid })) })
    };

    let next = first + PAGE;
    let link = format!("link: <https://hub.test/tree?recursive=true&cursor={next}>; rel=\"next\"\r\n");
    let page = files.iter().skip(first).take(PAGE).map(entry).collect();
    HubResponse::new(200, if next < files.len() { link } else { String::new() }, &page)
}

fn requested_range(request: &HubRequest, size: u64) -> Range<u64> {
    let range = request.headers.get("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
    let (first, last) = range.unwrap_or_default();
    first.parse().unwrap_or(0)..last.parse().map_or(size, |last: u64| size.min(last + 1))
}

fn send(file: &HubFile, range: Range<u64>, breaks_at: Option<u64>) -> HubResponse {
    let mut start = io::Cursor::new(file.start.clone());
    start.set_position(range.start);
    let sent = range.end.min(breaks_at.unwrap_or(u64::MAX)).saturating_sub(range.start);
    HubResponse {
        status: if range == (0..file.size) { 200 } else { 206 },
        headers: format!(
            "content-range: bytes {}-{}/{}\r\n",
            range.start,
            range.end.saturating_sub(1),
            file.size
        ),
        length: range.end - range.start,
        body: Box::new(start.chain(io::repeat(0)).take(sent)),
    }
}
