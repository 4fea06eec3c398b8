//! Opens the data directory of a stopped coordinator, to create, restore or recover a cluster in it.

use std::path::PathBuf;

use helixflow_env::Env;
use helixflow_env::net::{Tls, TlsConfig};
use helixflow_policy::state::{Coordinator, FEATURE_LEVEL};
use helixflow_raft::{OfflineDataDir, OfflineSetup, StoreCertificate};

use crate::certificates::Issuer;
use crate::config::CoordinatorConfig;
use crate::coordinator::lock_data_dir;
use crate::error::CoordinatorError;

impl CoordinatorConfig {
    /// Locks the data directory of this configuration, and creates it if it is missing.
    pub fn open_offline(&self, env: &Env) -> Result<OfflineDataDir, CoordinatorError> {
        self.check()?;

        let registration = Coordinator {
            region: self.region.clone(),
            grpc: Self::address_before_start(&self.grpc, "grpc.listen")?,
            raft: Self::address_before_start(&self.raft, "raft.listen")?,
            level: FEATURE_LEVEL,
        };

        let store_certificate = self.own_certificate().map(|path| -> StoreCertificate {
            let issuer = Issuer { cluster: self.cluster.clone(), env: env.clone() };
            let identity = self.identity();
            let hosts = self.hosts(&registration.grpc);
            Box::new(move |state| issuer.store_own(state, &identity, &hosts, &path))
        });

        Ok(OfflineDataDir::new(OfflineSetup {
            env: env.clone(),
            cluster: self.cluster.clone(),
            id: self.id,
            registration,
            data_dir: self.data_dir.clone(),
            store_certificate,
            lock: lock_data_dir(self, env)?,
        }))
    }

    /// Returns the file of the certificate, unless another program renews it.
    fn own_certificate(&self) -> Option<PathBuf> {
        match &self.tls {
            Some(TlsConfig { key: None, authorities: None, certificate, .. }) => Some(certificate.clone()),
            Some(_) => None,
            None => Some(Tls::first_certificate(&self.data_dir)),
        }
    }
}
