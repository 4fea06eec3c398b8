//! The coordinator's own binary, which a machine with a join token downloads from the gRPC port.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_LENGTH, RETRY_AFTER};
use axum::response::{IntoResponse, Response};
use bytes::BytesMut;
use helixflow_env::Disk;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::DescribeBinaryResponse;
use object::Endianness;
use object::elf::{FileHeader64, VER_FLG_WEAK};
use object::read::elf::FileHeader;
use ring::digest::{SHA256, digest};
use tokio::io::AsyncReadExt;
use tokio::sync::{Mutex, OnceCell, Semaphore};
use tokio::time::sleep;
use tonic::Status;

use super::{Service, digest_of};

/// The running binary, also after an upgrade has replaced its file.
const FILE: &str = "/proc/self/exe";
const CHUNK_BYTES: usize = 256 << 10;
/// The pause between two chunks of all downloads together. The threads that relay tokens encrypt them, and need a small part of this
/// time for one.
const CHUNK_PAUSE: Duration = Duration::from_millis(1);
/// The downloads take turns at each chunk, so a slow machine holds up no other.
static CHUNK_TURN: Mutex<()> = Mutex::const_new(());
/// The downloads that may run at once. Each has an open file and a few chunks in memory.
static DOWNLOADS: Semaphore = Semaphore::const_new(32);

/// Returns the path of the download for the secret of a join token. The path has only the secret's hash, which cannot be used to join:
/// the new machine cannot verify the server yet.
pub fn binary_path(secret: &str) -> String {
    format!("/binary/{:?}", digest_of(secret))
}

/// The description of the binary, computed when it is first needed.
#[derive(Default)]
pub(crate) struct OwnBinary(OnceCell<DescribeBinaryResponse>);

impl OwnBinary {
    #[expect(clippy::disallowed_methods, reason = "hashing takes a second, and no simulation asks for it")]
    pub(super) async fn describe(&self, disk: &Arc<dyn Disk>) -> Result<DescribeBinaryResponse, Status> {
        let disk = Arc::clone(disk);
        let read = async || {
            let described = tokio::task::spawn_blocking(move || describe(&disk.read(FILE.as_ref()).ok()?));
            let problem = "the coordinator cannot read its own binary: create a token without --command";
            described.await.ok().flatten().ok_or_else(|| status(Reason::Refused, problem))
        };
        self.0.get_or_try_init(read).await.cloned()
    }
}

fn describe(binary: &[u8]) -> Option<DescribeBinaryResponse> {
    Some(DescribeBinaryResponse {
        sha256: hex::encode(digest(&SHA256, binary)),
        size_bytes: binary.len() as u64,
        architecture: std::env::consts::ARCH.to_owned(),
        glibc: oldest_glibc(binary).ok()?.iter().map(u32::to_string).collect::<Vec<_>>().join("."),
        ..Default::default()
    })
}

/// Returns the oldest glibc whose loader accepts a binary; empty if it needs none.
fn oldest_glibc(binary: &[u8]) -> object::Result<Vec<u32>> {
    let header = FileHeader64::<Endianness>::parse(binary)?;
    let endian = header.endian()?;
    let mut oldest = Vec::new();

    let sections = header.sections(endian, binary)?;
    let Some((mut libraries, names)) = sections.gnu_verneed(endian, binary)? else { return Ok(oldest) };
    let names = sections.strings(endian, binary, names)?;
    while let Some((_, mut versions)) = libraries.next()? {
        while let Some(version) = versions.next()? {
            let name = String::from_utf8_lossy(version.name(endian, names)?);
            let is_required = !version.vna_flags.get(endian).contains(VER_FLG_WEAK);
            if let Some(number) = name.strip_prefix("GLIBC_").filter(|_| is_required) {
                oldest = oldest.max(number.split('.').map_while(|part| part.parse().ok()).collect());
            }
        }
    }

    Ok(oldest)
}

/// Sends the binary to whoever knows the hash of a join token that is still valid.
#[expect(clippy::disallowed_methods, reason = "the binary is no file of the simulated disk")]
pub(super) async fn download(State(service): State<Arc<Service>>, Path(hash): Path<String>) -> Response {
    let state = Arc::clone(&service.raft.state().borrow());
    let now = service.issuer.now();
    let mut valid = state.trust().tokens().iter().filter(|(_, token)| token.expires > now);
    if !valid.any(|(token_digest, _)| digest_of(&format!("{token_digest:?}")) == digest_of(&hash)) {
        return (StatusCode::FORBIDDEN, "the join token is used up, expired or revoked\n").into_response();
    }

    let Ok(place) = DOWNLOADS.try_acquire() else {
        let advice = "too many machines download the binary: try again\n";
        return (StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, 10)], advice).into_response();
    };

    let opened = async {
        let file = tokio::fs::File::open(FILE).await?;
        std::io::Result::Ok((file.metadata().await?.len(), file))
    };
    let Ok((length, file)) = opened.await else { return StatusCode::INTERNAL_SERVER_ERROR.into_response() };

    let chunks = futures::stream::try_unfold((file, place), async |(mut file, place)| {
        wait_for_turn().await;

        // tokio reads a file on another thread.
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        let length = file.read_buf(&mut chunk).await?;
        std::io::Result::Ok((length > 0).then(|| (chunk.freeze(), (file, place))))
    });
    ([(CONTENT_LENGTH, length)], Body::from_stream(chunks)).into_response()
}

async fn wait_for_turn() {
    // A task of its own releases the turn in time, even if the download is no longer polled because its machine reads nothing.
    let pause = tokio::spawn(async {
        let _turn = CHUNK_TURN.lock().await;
        sleep(CHUNK_PAUSE).await;
    });
    let _ = pause.await;
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn all_downloads_share_one_pace() {
        let began = Instant::now();

        join_all((0..8).map(|_| wait_for_turn())).await;

        assert!(began.elapsed() >= 8 * CHUNK_PAUSE, "chunks were sent side by side on the simulated clock");
    }
}
