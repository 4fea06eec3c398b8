//! The handshake between processes: every internal call and reply names the cluster and the release as metadata.
//!
//! A process of another cluster, or of a release before the previous one, is refused. The metadata needs no connection preface,
//! so gRPC proxies between processes work. It does not authenticate anybody.

mod client;
mod server;

use std::sync::Arc;

use helixflow_model::{ClusterId, PREVIOUS_RELEASE};
use http::HeaderMap;
use semver::Version;

pub use client::HelloClient;
pub use server::{HelloLayer, HelloService};

/// The release of this build.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// The key of the release in the metadata. A coordinator also sends it to clients.
pub const RELEASE_KEY: &str = "helixflow-build";

const CLUSTER_KEY: &str = "helixflow-cluster";
/// A key and a value without which 0.1.6 refuses a process.
const PROTOCOL: (&str, &str) = ("helixflow-protocol", "1-1");

/// The handshake metadata of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The cluster to which it belongs.
    pub cluster: ClusterId,
    /// The release that the process runs.
    pub release: String,
}

/// A handshake and its metadata, which are made once because every call contains them.
#[derive(Debug)]
pub struct Handshake {
    hello: Hello,
    metadata: HeaderMap,
}

impl Handshake {
    /// Prepares the metadata.
    pub fn new(hello: Hello) -> Arc<Self> {
        let mut metadata = HeaderMap::new();
        hello.write(&mut metadata);
        Arc::new(Self { hello, metadata })
    }

    /// Writes it into the headers of a call or reply.
    pub fn write(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.metadata {
            headers.insert(name, value.clone());
        }
    }

    /// Checks the headers of the other `side`: `caller` or `server`.
    pub fn check(&self, headers: &HeaderMap, side: &'static str) -> Result<(), HelloMismatch> {
        // Nearly always the other process sends the same.
        if self.metadata.iter().all(|(name, value)| headers.get(name) == Some(value)) {
            return Ok(());
        }
        self.hello.check(headers, side)
    }
}

/// Why a handshake failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloMismatch {
    /// The metadata is missing.
    #[error(
        "the {side} sent no {CLUSTER_KEY} and {RELEASE_KEY} metadata: it is not a process of this cluster"
    )]
    Missing {
        /// `caller` or `server`.
        side: &'static str,
    },
    /// The process belongs to another cluster.
    #[error(
        "the {side} belongs to cluster {remote}, this process to {local}: check the addresses in its configuration"
    )]
    WrongCluster {
        /// `caller` or `server`.
        side: &'static str,
        /// The cluster of the other process.
        remote: String,
        /// The cluster of this process.
        local: ClusterId,
    },
    /// The process is too old.
    #[error(transparent)]
    Outdated(#[from] OutdatedRelease),
}

/// A process of a release before the previous one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the {process} runs HelixFlow {release}, but {RELEASE} works only beside {PREVIOUS_RELEASE} or later: take a backup, stop all \
     coordinators and nodes, install {RELEASE} on each machine, and start them again"
)]
pub struct OutdatedRelease {
    process: &'static str,
    release: String,
}

/// Checks that a process of this release can be in one cluster with this build. A newer process makes the same check of this one.
pub fn check_release(process: &'static str, release: &str) -> Result<(), OutdatedRelease> {
    let version = Version::parse(release).ok();

    if version >= Version::parse(PREVIOUS_RELEASE).ok() {
        Ok(())
    } else {
        Err(OutdatedRelease { process, release: release.to_owned() })
    }
}

impl Hello {
    /// Returns the handshake of this build, as a process of `cluster`.
    pub fn new(cluster: ClusterId) -> Self {
        Self { cluster, release: RELEASE.to_owned() }
    }

    /// Writes the handshake into the headers of a call or reply.
    pub fn write(&self, headers: &mut HeaderMap) {
        for (name, value) in [(CLUSTER_KEY, self.cluster.as_str()), (RELEASE_KEY, &self.release), PROTOCOL] {
            if let Ok(value) = http::HeaderValue::from_str(value) {
                headers.insert(name, value);
            }
        }
    }

    /// Whether the headers contain a handshake.
    pub fn is_in(headers: &HeaderMap) -> bool {
        headers.contains_key(CLUSTER_KEY)
    }

    /// Checks the handshake in the headers of a call or reply; `side` names the other process in the error.
    pub fn check(&self, headers: &HeaderMap, side: &'static str) -> Result<(), HelloMismatch> {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let cluster = text(CLUSTER_KEY).ok_or(HelloMismatch::Missing { side })?;
        let release = text(RELEASE_KEY).ok_or(HelloMismatch::Missing { side })?;

        if cluster != self.cluster.as_str() {
            return Err(HelloMismatch::WrongCluster {
                side,
                remote: cluster.to_owned(),
                local: self.cluster.clone(),
            });
        }

        Ok(check_release(side, release)?)
    }
}

impl From<HelloMismatch> for tonic::Status {
    fn from(mismatch: HelloMismatch) -> Self {
        let reason = match &mismatch {
            HelloMismatch::WrongCluster { .. } => crate::error::Reason::WrongCluster,
            HelloMismatch::Missing { .. } | HelloMismatch::Outdated(_) => {
                crate::error::Reason::ProtocolMismatch
            }
        };
        crate::error::status(reason, mismatch.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(cluster: &str) -> Hello {
        Hello::new(ClusterId::new(cluster).expect("a valid name"))
    }

    #[test]
    fn a_process_of_the_cluster_is_accepted_and_one_of_another_cluster_gets_the_reason() {
        let local = hello("alpha");
        let mut headers = HeaderMap::new();
        assert_eq!(local.check(&headers, "caller"), Err(HelloMismatch::Missing { side: "caller" }));

        local.write(&mut headers);
        assert_eq!(local.check(&headers, "caller"), Ok(()));

        let refused = hello("beta").check(&headers, "caller").map_err(|error| error.to_string());
        assert_eq!(
            refused,
            Err("the caller belongs to cluster alpha, this process to beta: check the addresses in its configuration".to_owned())
        );
    }

    fn check_caller_of(release: &str) -> Result<(), HelloMismatch> {
        let mut headers = HeaderMap::new();
        Hello { release: release.to_owned(), ..hello("alpha") }.write(&mut headers);

        Handshake::new(hello("alpha")).check(&headers, "caller")
    }

    #[test]
    fn the_previous_release_and_every_later_one_is_accepted() {
        for release in [PREVIOUS_RELEASE, RELEASE, "0.10.0", "1.0.0-rc.1"] {
            assert_eq!(check_caller_of(release), Ok(()), "{release}");
        }
    }

    #[test]
    fn an_earlier_release_is_refused_with_the_steps_of_the_upgrade() {
        for release in ["0.1.0", "0.1.5", "nonsense"] {
            let refusal = check_caller_of(release).unwrap_err().to_string();

            assert!(refusal.starts_with(&format!("the caller runs HelixFlow {release}, but")), "{refusal}");
            assert!(refusal.contains("take a backup, stop all coordinators and nodes, install"), "{refusal}");
        }
    }
}
