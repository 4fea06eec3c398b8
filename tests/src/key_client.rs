//! A test client that authenticates with an API key and trusts the cluster's CA.

use std::process::Output;

use anyhow::Result;
use helixflow_env::Env;
use tempfile::{NamedTempFile, TempPath};

use crate::cluster::TestCluster;
use crate::program::{run_with, stdout_of};

/// Its key, and the file with the certificates of the CAs.
#[derive(Debug)]
pub struct KeyClient {
    key: String,
    authorities: TempPath,
}

impl KeyClient {
    /// Creates a key of a tenant, and restricts the tenant with these options.
    ///
    /// # Errors
    /// When the cluster refuses that.
    pub fn new(cluster: &TestCluster, tenant: &str, restrictions: &[&str]) -> Result<Self> {
        let key = stdout_of(cluster.run(&["key", "create", tenant])?)?.trim().to_owned();
        let authorities = NamedTempFile::new()?.into_temp_path();
        let known = stdout_of(cluster.run(&["certificate", "authorities"])?)?;
        Env::real().disk.write_durably(&authorities, known.as_bytes())?;
        stdout_of(cluster.run(&[&["tenant", "restrict", tenant], restrictions].concat())?)?;
        Ok(Self { key, authorities })
    }

    /// Runs a command at one coordinator.
    ///
    /// # Errors
    /// When it cannot be started or does not end in time.
    pub fn run(&self, command: &[&str], endpoint: &str) -> Result<Output> {
        let authorities = self.authorities.to_string_lossy();
        let variables = [("HELIXFLOW_API_KEY", self.key.as_str()), ("HELIXFLOW_AUTHORITIES", &authorities)];
        run_with(&[command, &["--endpoint", endpoint]].concat(), "", &variables)
    }
}
