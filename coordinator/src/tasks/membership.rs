//! The tasks that make this coordinator a member of its cluster: joining, its record, Consul and its certificate.

use std::sync::Arc;

use helixflow_env::consul::{self, ServiceInstance};
use helixflow_env::net::Tls;
use helixflow_model::Role;
use helixflow_policy::failover::Advice;
use helixflow_policy::state;
use helixflow_proto::v1::{AddCoordinatorRequest, TrustUpdate};
use tokio::sync::watch;

use super::Tasks;
use crate::certificates::{self, CertificateKeeper, Enrollment, Issuer, OwnBinary};
use crate::membership_monitor::{self, MembershipMonitor};
use crate::ports::Addresses;

impl Tasks {
    /// Asks the coordinators that the configuration names to add this one, as long as it is in no cluster.
    pub(crate) fn join(&mut self, addresses: &Addresses) {
        let request = AddCoordinatorRequest { raft: addresses.raft.clone(), observer: self.config.observer };
        let joining =
            membership_monitor::join(self.raft.clone(), self.env.clone(), self.config.join.clone(), request);
        self.run_until_stopped(joining);
    }

    /// Keeps this coordinator's record and membership correct.
    pub(crate) fn monitor_membership(
        &mut self,
        about: state::Coordinator,
        advice: watch::Sender<Option<Advice>>,
    ) {
        let monitor = MembershipMonitor {
            raft: self.raft.clone(),
            about,
            timings: self.config.timings.clone(),
            env: self.env.clone(),
            data_dir: self.config.data_dir.clone(),
            advice,
        };

        let stop = self.steps.stop.clone();
        self.running.spawn(async move { stop.run_until_cancelled(monitor.watch()).await.unwrap_or(Ok(())) });
    }

    /// Keeps this coordinator registered in Consul, if it is to be. It drains only when it stops.
    pub(crate) fn register(&mut self, addresses: &Addresses) {
        let Some(agent) = self.config.consul.clone() else { return };

        let instance = ServiceInstance {
            role: Role::Coordinator,
            cluster: self.config.cluster.clone(),
            region: self.config.region.clone(),
            zone: None,
            grpc: addresses.grpc.clone(),
            http: addresses.http,
            api: addresses.api,
        };

        let env = self.env.clone();
        let stop = self.steps.stop.clone().cancelled_owned();
        self.running.spawn(async move {
            Box::pin(consul::keep_registered(env, agent, instance, watch::channel(false).1, stop)).await;
            Ok(())
        });
    }

    /// Renews the certificate, and returns the service that issues those of others.
    pub(crate) fn keep_certificate(
        &mut self,
        tls: Option<Arc<Tls>>,
        addresses: &Addresses,
    ) -> certificates::Service {
        let (updates, trust) = watch::channel(TrustUpdate::default());
        let enrollment = Enrollment::new(&self.config, &self.env, tls.clone());
        if let Some(tls) = tls.clone() {
            self.run_until_stopped(async move { tls.keep_current().await });
        }

        let keeper = CertificateKeeper {
            issuer: self.issuer(),
            tls,
            first: (self.config.identity(), Tls::first_certificate(&self.config.data_dir)),
            hosts: self.config.hosts(&addresses.grpc),
            may_lack_hosts: !self.config.certificate_hosts.is_empty(),
            state: self.raft.state(),
            updates,
        };
        self.run_until_stopped(keeper.run());

        certificates::Service {
            issuer: self.issuer(),
            raft: self.raft.clone(),
            updates: trust,
            stop: self.steps.stop.clone(),
            enrollment,
            binary: OwnBinary::default(),
            address: addresses.grpc.clone(),
        }
    }

    fn issuer(&self) -> Issuer {
        Issuer { cluster: self.config.cluster.clone(), env: self.env.clone() }
    }
}
