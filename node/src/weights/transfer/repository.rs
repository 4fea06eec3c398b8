//! Lists the files of a repository on the Hugging Face hub, with the hashes of the large ones.

use std::collections::BTreeMap;

use helixflow_proto::file_names::is_path;
use http::HeaderMap;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::http_response::next_page;
use super::hub_client::{HubClient, Wanted};
use crate::weights::error::FetchError;
use crate::weights::source::is_sha256;

/// Maximum size of an answer of the hub's API.
const MAX_ANSWER_BYTES: u64 = 64 << 20;
/// Maximum pages of a listing; each has up to a thousand files.
const MAX_PAGES: usize = 100;

/// A file of a folder or repository.
#[derive(Clone, Debug)]
pub(crate) struct ListedFile {
    pub(crate) size: u64,
    /// Known for large files on the hub.
    pub(crate) sha256: Option<String>,
}

/// An entry of a listing.
#[derive(Deserialize)]
struct Entry {
    #[serde(rename = "type")]
    kind: String,
    path: String,
    #[serde(default)]
    size: u64,
    lfs: Option<LargeFile>,
}

#[derive(Deserialize)]
struct LargeFile {
    /// The file's SHA-256. The hub masks it for callers without access to a gated repository.
    oid: String,
}

#[derive(Deserialize)]
struct Revision {
    /// The revision's commit.
    sha: String,
}

/// Returns the commit that a branch, a tag or a commit stands for.
pub(crate) async fn commit(hub: &HubClient, revision: &str) -> Result<String, FetchError> {
    let url = hub.api_url(&format!("revision/{}", revision.replace('/', "%2F")));
    let (_, Revision { sha }) = ask(hub, &url).await?;
    let is_commit = !sha.is_empty() && sha.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_commit { Ok(sha) } else { Err(FetchError::NotAHub { url }) }
}

/// Returns the files under a folder by their paths in it, except those whose names are not safe on a disk.
pub(crate) async fn list(
    hub: &HubClient,
    commit: &str,
    folder: &str,
) -> Result<BTreeMap<String, ListedFile>, FetchError> {
    let url = hub.api_url(&format!("tree/{commit}"));
    let prefix = join(folder, "");
    let mut files = BTreeMap::new();
    let mut query = "recursive=true".to_owned();
    for _ in 0..MAX_PAGES {
        let (headers, entries): (_, Vec<Entry>) = ask(hub, &format!("{url}?{query}")).await?;
        for Entry { kind, path, size, lfs } in entries {
            if let Some(path) = path.strip_prefix(&prefix).filter(|path| kind == "file" && is_path(path)) {
                let sha256 = lfs.map(|large| large.oid).filter(|oid| is_sha256(oid));
                files.insert(path.to_owned(), ListedFile { size, sha256 });
            }
        }

        let Some(next) = next_page(&headers) else { return Ok(files) };
        next.clone_into(&mut query);
    }

    Err(FetchError::NotAHub { url })
}

/// Returns the path of a file in a repository, given its folder there.
pub(crate) fn join(folder: &str, path: &str) -> String {
    if folder.is_empty() { path.to_owned() } else { format!("{folder}/{path}") }
}

async fn ask<T: DeserializeOwned>(hub: &HubClient, url: &str) -> Result<(HeaderMap, T), FetchError> {
    let (headers, answer) = hub.read(url, Wanted::AtMost(MAX_ANSWER_BYTES)).await?;
    let answer = serde_json::from_slice(&answer).map_err(|_| FetchError::NotAHub { url: url.to_owned() })?;
    Ok((headers, answer))
}
