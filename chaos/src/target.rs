//! The cluster under test: its record in the data directory, and the status that its coordinators report.

mod faults;
mod firewall;
mod flood;
mod power_cut;
mod pressure;
mod signals;
mod snapshot;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use helixflow_client::{Client, ClientError, ClientOptions};
use helixflow_env::Env;
use helixflow_env::cluster_file::{ClusterFile, ProcessRecord};

use crate::error::ChaosError;

pub use faults::{LocalTestbed, heal};
pub use firewall::prepare_namespace;
pub use snapshot::{NodeView, Snapshot};

/// Timeout of a status call. Callers poll, so a coordinator that is still starting is asked again.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// A cluster on this machine.
#[derive(Clone, Debug)]
pub struct LocalCluster {
    env: Env,
    data_dir: PathBuf,
}

impl LocalCluster {
    /// Opens the cluster that runs in this data directory, and verifies that each recorded process belongs to it and
    /// listens on the loopback interface only.
    ///
    /// # Errors
    /// When no cluster runs there, or the record names another process or machine.
    pub fn open(env: &Env, data_dir: &Path) -> Result<Self, ChaosError> {
        let cluster = Self { env: env.clone(), data_dir: data_dir.to_owned() };
        for process in cluster.processes()? {
            if !is_loopback(&process.grpc) {
                return Err(ChaosError::NotLocal { id: process.id, address: process.grpc });
            }
            signals::open_verified(&cluster, &process)?;
        }

        Ok(cluster)
    }

    /// The environment in which the cluster runs.
    #[must_use]
    pub fn env(&self) -> &Env {
        &self.env
    }

    /// The data directory.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// The processes that are recorded now.
    ///
    /// # Errors
    /// When there is no record, or it is damaged.
    pub fn processes(&self) -> Result<Vec<ProcessRecord>, ChaosError> {
        Ok(ClusterFile::read(self.env.disk.as_ref(), &self.data_dir)?.processes)
    }

    /// The gRPC addresses of the coordinators.
    ///
    /// # Errors
    /// When there is no record, or it is damaged.
    pub fn endpoints(&self) -> Result<Vec<String>, ChaosError> {
        Ok(ClusterFile::read(self.env.disk.as_ref(), &self.data_dir)?.coordinators())
    }

    /// Returns the cluster's status from the coordinator at this address.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn status(&self, endpoint: &str) -> Result<Snapshot, ClientError> {
        let options = ClientOptions { timeout: Some(STATUS_TIMEOUT) };
        let client = Client::new(&self.env, &[endpoint.to_owned()], options)?;
        Ok(client.status().await?.into())
    }
}

/// Whether an address can only be on this machine.
fn is_loopback(address: &str) -> bool {
    address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(record: &str) -> LocalCluster {
        let env = Env::simulated(1);
        env.disk.create_dir_all(Path::new("/c")).expect("a folder");
        env.disk.write_durably(Path::new("/c/cluster.json"), record.as_bytes()).expect("a write");
        LocalCluster { env, data_dir: PathBuf::from("/c") }
    }

    #[test]
    fn a_record_is_read_in_its_published_form() {
        let cluster = cluster(
            r#"{"cluster": "00ff", "processes": [
                {"id": "coordinator-1", "role": "coordinator", "region": "a", "pid": 7, "grpc": "127.0.0.1:1", "http": null},
                {"id": "node-1", "role": "node", "region": "a", "pid": 8, "grpc": "127.0.0.1:2", "http": null}]}"#,
        );
        assert_eq!(cluster.endpoints().expect("a record"), ["127.0.0.1:1"]);
        assert_eq!(cluster.processes().expect("a record").len(), 2);
    }

    #[test]
    fn a_cluster_on_another_machine_is_refused() {
        let record = r#"{"cluster": "00ff", "processes": [
            {"id": "node-1", "role": "node", "region": "a", "pid": 8, "grpc": "10.0.0.1:2", "http": null}]}"#;
        let LocalCluster { env, data_dir } = cluster(record);
        assert!(matches!(LocalCluster::open(&env, &data_dir), Err(ChaosError::NotLocal { .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn a_gpu_or_a_tenant_that_cannot_be_reset_in_time_is_an_error() {
        for (role, hint) in [("node", "GPU"), ("coordinator", "tenant")] {
            let LocalCluster { env, data_dir } = cluster(&format!(
                r#"{{"cluster": "00ff", "processes": [
                    {{"id": "{role}-1", "role": "{role}", "region": "a", "pid": 0, "grpc": "127.0.0.1:1", "http": "127.0.0.1:2"}}]}}"#
            ));
            let _silent = env.network.bind("127.0.0.1:2".parse().unwrap()).await.unwrap();
            let error = heal(&env, &data_dir).await.unwrap_err().to_string();
            assert!(error.contains(hint), "{error}");
        }
    }

    #[test]
    fn a_directory_without_a_cluster_is_refused_with_the_command_to_start_one() {
        let opened = LocalCluster::open(&Env::simulated(1), Path::new("/none")).map(|_| ());
        assert!(opened.is_err_and(|error| error.to_string().contains("helixflow up")));
    }
}
