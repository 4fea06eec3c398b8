//! The handshake between processes: every internal call and reply contains cluster, protocol versions and build as metadata.
//!
//! A process of another cluster, or without a common protocol version, is refused. The metadata needs no connection preface,
//! so gRPC proxies between processes work. It does not authenticate anybody.

mod client;
mod server;

use std::sync::Arc;

use helixflow_model::ClusterId;
use http::HeaderMap;

pub use client::HelloClient;
pub use server::{HelloLayer, HelloService};

/// The oldest protocol version that this build supports.
pub const LOWEST_PROTOCOL: u32 = 1;
/// The newest protocol version that this build supports.
pub const HIGHEST_PROTOCOL: u32 = 1;

const CLUSTER: &str = "helixflow-cluster";
const PROTOCOL: &str = "helixflow-protocol";
const BUILD: &str = "helixflow-build";

/// The handshake metadata of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The cluster to which it belongs.
    pub cluster: ClusterId,
    /// The oldest protocol version that it supports.
    pub lowest: u32,
    /// The newest one.
    pub highest: u32,
    /// Its build, for log messages.
    pub build: String,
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
        "the {side} sent no {CLUSTER} and {PROTOCOL} metadata: it is not a process of this cluster, or runs an older build"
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
    /// The processes have no protocol version in common.
    #[error(
        "the {side} supports protocol versions {lowest} to {highest} (build {build}), this process {LOWEST_PROTOCOL} to {HIGHEST_PROTOCOL}: upgrade the older of the two"
    )]
    IncompatibleProtocol {
        /// `caller` or `server`.
        side: &'static str,
        /// The oldest version of the other process.
        lowest: u32,
        /// The newest version of the other process.
        highest: u32,
        /// The build of the other process.
        build: String,
    },
}

impl Hello {
    /// Returns the handshake of this build, as a process of `cluster`.
    pub fn new(cluster: ClusterId) -> Self {
        let build = env!("CARGO_PKG_VERSION").to_owned();
        Self { cluster, lowest: LOWEST_PROTOCOL, highest: HIGHEST_PROTOCOL, build }
    }

    /// Writes the handshake into the headers of a call or reply.
    pub fn write(&self, headers: &mut HeaderMap) {
        let mut put = |name: &'static str, value: String| {
            if let Ok(value) = http::HeaderValue::from_str(&value) {
                headers.insert(name, value);
            }
        };

        put(CLUSTER, self.cluster.to_string());
        put(PROTOCOL, format!("{}-{}", self.lowest, self.highest));
        put(BUILD, self.build.clone());
    }

    /// Whether the headers contain a handshake.
    pub fn is_in(headers: &HeaderMap) -> bool {
        headers.contains_key(CLUSTER) || headers.contains_key(PROTOCOL)
    }

    /// Checks the handshake in the headers of a call or reply; `side` names the other process in the error.
    pub fn check(&self, headers: &HeaderMap, side: &'static str) -> Result<(), HelloMismatch> {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let Some(cluster) = text(CLUSTER) else {
            return Err(HelloMismatch::Missing { side });
        };
        let Some(protocol) = text(PROTOCOL) else {
            return Err(HelloMismatch::Missing { side });
        };

        if cluster != self.cluster.as_str() {
            return Err(HelloMismatch::WrongCluster {
                side,
                remote: cluster.to_owned(),
                local: self.cluster.clone(),
            });
        }

        let versions =
            protocol.split_once('-').and_then(|(low, high)| Some((low.parse().ok()?, high.parse().ok()?)));
        let (lowest, highest) = versions.unwrap_or((0, 0));
        if lowest > self.highest || highest < self.lowest {
            let build = text(BUILD).unwrap_or("unknown").to_owned();
            return Err(HelloMismatch::IncompatibleProtocol { side, lowest, highest, build });
        }

        Ok(())
    }
}

impl From<HelloMismatch> for tonic::Status {
    fn from(mismatch: HelloMismatch) -> Self {
        let reason = match &mismatch {
            HelloMismatch::WrongCluster { .. } => crate::error::Reason::WrongCluster,
            HelloMismatch::Missing { .. } | HelloMismatch::IncompatibleProtocol { .. } => {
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

    #[test]
    fn processes_need_a_common_protocol_version() {
        let local = hello("alpha");
        let mut headers = HeaderMap::new();
        Hello { lowest: 2, highest: 3, ..hello("alpha") }.write(&mut headers);
        assert!(matches!(
            local.check(&headers, "server"),
            Err(HelloMismatch::IncompatibleProtocol { lowest: 2, highest: 3, .. })
        ));

        headers.insert(PROTOCOL, http::HeaderValue::from_static("nonsense"));
        assert!(matches!(local.check(&headers, "server"), Err(HelloMismatch::IncompatibleProtocol { .. })));
    }
}
