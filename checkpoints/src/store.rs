//! The object store client and its content-addressed blocks.

use std::error::Error;
use std::fs::{DirBuilder, Permissions, set_permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use ring::digest::{SHA256, digest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use url::Url;

/// How many objects are under way at the same time.
pub const TRANSFERS: usize = 8;
/// The largest block. With [`TRANSFERS`] at once, 1 MiB/s brings each within the timeout of a request, 30 s.
pub(crate) const MAX_BLOCK_BYTES: usize = 4 << 20;
/// No object is larger, compressed or not. That is the list of a terabyte's blocks.
const MAX_OBJECT_BYTES: usize = 32 << 20;
/// Weights compress by a few percent at any level.
const COMPRESSION_LEVEL: i32 = 1;

/// Why a checkpoint cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The address has no known form. It is not shown, since it may contain a secret.
    #[error(
        "write the address of an object store as s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER or file:///FOLDER; \
         credentials come from the environment"
    )]
    Address,
    /// The address is that of a cloud, and this build has no client for it.
    #[error(
        "this build lacks the Cargo feature `cloud-storage`: install HelixFlow again with `--features cloud-storage`, or use file:///FOLDER"
    )]
    MissingFeature,
    /// A variable of the environment would make every request fail.
    #[error(
        "the variable {0} cannot be used: remove line breaks from it, and write an endpoint as https://HOST:PORT"
    )]
    Variable(String),
    /// A request has failed.
    #[error(
        "{address} cannot be used; check the bucket or the folder, and the credentials and the endpoint in the environment: {cause}"
    )]
    Request {
        /// The store.
        address: String,
        /// Why not.
        cause: String,
    },
    /// The store has answered 403.
    #[error(
        "{address} refuses access; check the credentials and their permissions, which on S3 must include s3:ListBucket: {cause}"
    )]
    Denied {
        /// The store.
        address: String,
        /// The answer.
        cause: String,
    },
    /// Google's credentials are of a kind that the client cannot read.
    #[error(
        "GOOGLE_APPLICATION_CREDENTIALS names a file of workload identity federation, which is not supported: name the key of a service \
         account, or unset it to use the identity of the machine or of the GKE pod"
    )]
    FederatedIdentity,
    /// A backup was uploaded while an erasure removed blocks.
    #[error(
        "the backup was withdrawn, because a tenant was erased during its upload: take it again when `helixflow tenant erase` has succeeded"
    )]
    Erasing,
    /// An object is not there.
    #[error("{0} is missing in the object store: `helixflow model push --verify` repairs a model")]
    Missing(String),
    /// An object is not as it was written.
    #[error("{0} is damaged in the object store: `helixflow model push --verify` repairs a model")]
    Damaged(String),
    /// The file to upload cannot be read.
    #[error("the model's file cannot be read")]
    Read(#[source] Box<dyn Error + Send + Sync>),
    /// The file to upload is not the one that was described.
    #[error("the model's file changed during the upload: push it again")]
    Changed,
    /// There is no such model.
    #[error("{address} has no {wanted}: `helixflow model list --store {address}` shows what it has")]
    UnknownModel {
        /// The store.
        address: String,
        /// The model, with its version if one was named.
        wanted: String,
    },
}

/// A part of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    /// Its length before compression.
    pub size: u64,
    sha256: String,
}

impl Block {
    pub(crate) fn of(content: &[u8]) -> Self {
        Self { size: content.len() as u64, sha256: hex::encode(digest(&SHA256, content)) }
    }

    /// Whether this is its content.
    pub fn is(&self, content: &[u8]) -> bool {
        *self == Self::of(content)
    }

    pub(crate) fn name(&self) -> &str {
        &self.sha256
    }
}

/// What an upload has sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Uploaded {
    /// The size of all objects, compressed.
    pub bytes: u64,
}

/// Whether a text is meant as the address of an object store.
pub fn is_store_address(text: &str) -> bool {
    text.split_once("://").is_some_and(|(scheme, _)| ["s3", "gs", "az", "file"].contains(&scheme))
}

/// Returns the URLs that the environment puts in the place of the cloud's own, which have TLS, for the store at an address.
pub fn endpoints(address: &str) -> Vec<String> {
    let variables: &[&str] = match address.split_once("://") {
        Some(("s3", _)) => {
            &["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL_STS"]
        }
        Some(("az", _)) => &["AZURE_ENDPOINT", "AZURE_STORAGE_ENDPOINT", "AZURITE_BLOB_STORAGE_URL"],
        Some(("gs", _)) => &["GOOGLE_BASE_URL"],
        _ => &[],
    };
    variables.iter().filter_map(|name| std::env::var(name).ok()).collect()
}

/// A folder of an object store. Clones share its connections.
#[derive(Clone, Debug)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    folder: Path,
    address: String,
}

impl Store {
    /// Checks the form of an address.
    pub fn check_address(address: &str) -> Result<(), StoreError> {
        parse(address).map(drop)
    }

    /// Opens a store with the credentials of the environment, as its cloud's own tools find them. It connects with the first request.
    pub fn open(address: &str) -> Result<Self, StoreError> {
        let (url, folder) = parse(address)?;
        check_variables(
            std::env::vars_os()
                .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())),
        )?;

        let objects: object_store::Result<Arc<dyn ObjectStore>> = match url.scheme() {
            #[cfg(feature = "cloud-storage")]
            "s3" | "gs" | "az" => crate::cloud::open(url),
            _ => Ok(Arc::new(LocalFileSystem::new().with_fsync(true))),
        };

        let address = address.trim_end_matches('/').to_owned();
        match objects {
            Ok(objects) => Ok(Self { objects, folder, address }),
            Err(error) if error.to_string().contains("`external_account`") => {
                Err(StoreError::FederatedIdentity)
            }
            Err(error) => Err(StoreError::Request { address, cause: without_body(&error.to_string()) }),
        }
    }

    /// Returns its address.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the folder with this name in it. Any name is one part of the path.
    pub(crate) fn within(&self, name: &str) -> Self {
        Self { folder: self.path(name), ..self.clone() }
    }

    fn path(&self, name: &str) -> Path {
        self.folder.clone().join(name)
    }

    fn failed(&self, error: &object_store::Error) -> StoreError {
        let address = self.address.clone();
        let cause = without_body(&error.to_string());
        match error {
            // Without the permission to list, S3 also answers so for an object that does not exist.
            object_store::Error::PermissionDenied { .. } => StoreError::Denied { address, cause },
            _ => StoreError::Request { address, cause },
        }
    }

    pub(crate) async fn contains(&self, name: &str) -> Result<bool, StoreError> {
        match self.objects.head(&self.path(name)).await {
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            found => found.map(|_| true).map_err(|error| self.failed(&error)),
        }
    }

    /// Returns the objects in it, and in its folders.
    pub(crate) async fn list(&self) -> Result<Vec<ObjectMeta>, StoreError> {
        self.objects.list(Some(&self.folder)).try_collect().await.map_err(|error| self.failed(&error))
    }

    pub(crate) async fn remove(&self, name: &str) -> Result<(), StoreError> {
        match self.objects.delete(&self.path(name)).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            removed => removed.map_err(|error| self.failed(&error)),
        }
    }

    pub(crate) async fn put(&self, name: &str, content: Bytes) -> Result<Uploaded, StoreError> {
        let compressed = off_thread(move || zstd::bulk::compress(&content, COMPRESSION_LEVEL)).await;
        let compressed = compressed.map_err(|error| StoreError::Read(error.into()))?;
        let bytes = compressed.len() as u64;
        self.objects.put(&self.path(name), compressed.into()).await.map_err(|error| self.failed(&error))?;
        Ok(Uploaded { bytes })
    }

    pub(crate) async fn put_json(&self, name: &str, value: &impl Serialize) -> Result<Uploaded, StoreError> {
        self.put(name, serde_json::json!(value).to_string().into()).await
    }

    /// Returns an object's content, once `check` has accepted it.
    async fn get<T: Send + 'static>(
        &self,
        path: &Path,
        capacity: usize,
        check: impl FnOnce(Vec<u8>) -> Option<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let damaged = || StoreError::Damaged(path.to_string());
        let compressed = match self.objects.get(path).await {
            Ok(found) if found.meta.size > MAX_OBJECT_BYTES as u64 => return Err(damaged()),
            Ok(found) => found.bytes().await.map_err(|error| self.failed(&error))?,
            Err(object_store::Error::NotFound { .. }) => return Err(StoreError::Missing(path.to_string())),
            Err(error) => return Err(self.failed(&error)),
        };
        let content = off_thread(move || zstd::bulk::decompress(&compressed, capacity).map(check)).await;
        content.ok().flatten().ok_or_else(damaged)
    }

    pub(crate) async fn get_bytes(&self, name: &str) -> Result<Bytes, StoreError> {
        self.get(&self.path(name), MAX_OBJECT_BYTES, |content| Some(content.into_boxed_slice().into())).await
    }

    pub(crate) async fn get_json_at<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &Path,
    ) -> Result<T, StoreError> {
        self.get(path, MAX_OBJECT_BYTES, |json| serde_json::from_slice(&json).ok()).await
    }

    pub(crate) async fn get_json<T: DeserializeOwned + Send + 'static>(
        &self,
        name: &str,
    ) -> Result<T, StoreError> {
        self.get_json_at(&self.path(name)).await
    }

    /// Returns the blocks that an object lists.
    pub(crate) async fn get_list(&self, name: &str) -> Result<Vec<Block>, StoreError> {
        let is_sound = |blocks: &Vec<Block>| blocks.iter().all(|block| block.size <= MAX_BLOCK_BYTES as u64);
        self.get(&self.path(name), MAX_OBJECT_BYTES, move |json| {
            serde_json::from_slice(&json).ok().filter(is_sound)
        })
        .await
    }

    /// Closes the folder to other users, if it is one of this machine. A bucket has permissions of its own.
    pub(crate) fn make_private(&self) -> Result<(), StoreError> {
        if !self.address.starts_with("file:") {
            return Ok(());
        }

        let folder =
            LocalFileSystem::new().path_to_filesystem(&self.folder).map_err(|error| self.failed(&error))?;
        let made = DirBuilder::new()
            .recursive(true)
            .create(&folder)
            .and_then(|()| set_permissions(&folder, Permissions::from_mode(0o700)));
        made.map_err(|error| StoreError::Request { address: self.address.clone(), cause: error.to_string() })
    }

    /// Returns the content of a block, which is verified.
    pub async fn get_block(&self, block: &Block) -> Result<Bytes, StoreError> {
        let path = self.within("blocks").path(block.name());
        let block = block.clone();
        self.get(&path, MAX_BLOCK_BYTES, move |content| block.is(&content).then(|| content.into())).await
    }
}

/// The library panics in its first request on what is refused here.
fn check_variables(mut variables: impl Iterator<Item = (String, String)>) -> Result<(), StoreError> {
    let is_server = |url: Url| matches!(url.scheme(), "http" | "https") && url.password().is_none();
    let is_wrong = |(name, value): &(String, String)| {
        let is_endpoint = name.starts_with("AWS_ENDPOINT") || name == "AZURE_STORAGE_ENDPOINT";
        let is_read = name.starts_with("AWS_") || name.starts_with("AZURE_");
        (is_read && value.contains(char::is_control))
            || (is_endpoint && (value.contains(' ') || !Url::parse(value).is_ok_and(is_server)))
    };
    variables.find(is_wrong).map_or(Ok(()), |(name, _)| Err(StoreError::Variable(name)))
}

/// Keeps only the code of a server's answer, which may quote the request with its token.
fn without_body(error: &str) -> String {
    let code =
        error.split_once("<Code>").and_then(|(_, rest)| rest.split_once('<')).map_or("", |(code, _)| code);
    format!("{}{code}", error.split('<').next().unwrap_or_default())
}

fn parse(address: &str) -> Result<(Url, Path), StoreError> {
    let url = Url::parse(address).ok().filter(|_| is_store_address(address)).ok_or(StoreError::Address)?;
    let has_more = !url.username().is_empty()
        || url.password().is_some()
        || url.query().is_some()
        || url.fragment().is_some();

    if has_more || url.port().is_some() || url.has_host() == (url.scheme() == "file") {
        return Err(StoreError::Address);
    }
    if url.scheme() != "file" && !cfg!(feature = "cloud-storage") {
        return Err(StoreError::MissingFeature);
    }

    let folder = Path::from_url_path(url.path()).map_err(|_| StoreError::Address)?;
    Ok((url, folder))
}

/// Lets several blocks be hashed and compressed at the same time.
#[expect(clippy::disallowed_methods, reason = "no simulation has an object store")]
pub(crate) async fn off_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_that_no_request_can_carry_is_refused() {
        let check = |name: &str, value: &str| {
            check_variables([(name.to_owned(), value.to_owned())].into_iter()).is_ok()
        };
        assert!(
            check("AWS_ENDPOINT", "http://minio:9000")
                && check("AWS_REGION", "eu-1")
                && check("OTHER", "a\n")
        );

        assert!(
            !check("AWS_ENDPOINT", "minio:9000")
                && !check("AWS_ENDPOINT_URL", "https://a:b@minio")
                && !check("AWS_ACCESS_KEY_ID", "a\n")
        );
    }

    #[test]
    fn a_refusal_names_the_permission_that_is_easily_forgotten() {
        let refusal = object_store::Error::PermissionDenied { path: "a".to_owned(), source: "403".into() };
        assert!(Store::open("file:///a").unwrap().failed(&refusal).to_string().contains("s3:ListBucket"));
    }

    #[test]
    fn an_error_has_the_code_of_an_answer_and_nothing_that_it_quotes() {
        let error = "status 400: <?xml?><Error><Code>ExpiredToken</Code><Token-0>secret</Token-0></Error>";
        assert_eq!(without_body(error), "status 400: ExpiredToken");
    }

    #[test]
    #[cfg(feature = "cloud-storage")]
    fn an_address_names_a_bucket_or_a_folder_and_no_secret() {
        for good in
            ["s3://bucket", "s3://bucket/a/b/", "gs://bucket/a", "az://container/a", "file:///srv/my models"]
        {
            assert!(Store::check_address(good).is_ok(), "{good}");
        }

        for bad in [
            "bucket",
            "s3://",
            "s3://id:secret@bucket",
            "s3://host:9000/bucket",
            "s3://b/a?secret=1",
            "file://a/b",
            "ftp://a",
        ] {
            assert!(
                Store::check_address(bad).is_err_and(|error| !error.to_string().contains("secret")),
                "{bad}"
            );
        }
    }
}
