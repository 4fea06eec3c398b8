//! The gateway, its quotas, and its tasks besides the ports.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use helixflow_env::runtime::DedicatedRuntime;
use helixflow_gateway::quotas::{Quotas, RedisCounters};
use helixflow_gateway::telemetry::Telemetry;
use helixflow_gateway::{Gateway, GatewaySetup};
use helixflow_proto::hello::Hello;

use super::Tasks;
use crate::cluster::confirm_state;
use crate::compliance::Stores;
use crate::quotas;
use crate::quotas::QuotaLedger;

impl Tasks {
    /// Starts what admits requests within the quotas. Returns it with the ledger that it uses as the leader.
    pub(super) fn keep_quotas(
        &mut self,
        redis: Option<Arc<RedisCounters>>,
    ) -> (Arc<Quotas>, Arc<QuotaLedger>) {
        let hello = Hello::new(self.config.cluster.clone());
        let ledger = Arc::default();
        let (quotas, exchange) =
            quotas::Exchange::new(self.raft.clone(), &self.env, hello, Arc::clone(&ledger), redis);
        self.run_until_stopped(exchange.run());
        (quotas, ledger)
    }

    pub(super) fn gateway(&self, telemetry: &Telemetry, quotas: Arc<Quotas>, stores: &Stores) -> Gateway {
        let raft = self.raft.clone();
        Gateway::new(GatewaySetup {
            env: self.env.clone(),
            hello: Hello::new(self.config.cluster.clone()),
            id: self.config.id,
            region: self.config.region.clone(),
            reflection: self.config.reflection,
            state: self.raft.state(),
            quorum_age: Box::new(move || raft.status().quorum_age),
            confirm_state: confirm_state(self.raft.clone(), Arc::clone(&self.env.random)),
            propose: crate::batches::propose(self.raft.clone(), self.env.clone()),
            reports: telemetry.watch(),
            quotas,
            recorder: self.recorder.clone(),
            cache: stores.cache.clone(),
            responses: Arc::clone(&stores.responses),
            conversations: Arc::clone(&stores.conversations),
            traffic: Arc::clone(&self.health.traffic),
            batches: Arc::clone(&stores.batches),
            queue_timeout: self.config.queue_timeout_s.map(|limit| Duration::from_secs(limit.get().into())),
            hold_timeout: Duration::from_secs(self.config.hold_timeout_s.into()),
            drain_timeout: self.config.drain_timeout(),
            openai_error_codes: self.config.openai_error_codes,
            images: self.config.images.clone().unwrap_or_default(),
            stop: self.steps.closing.clone(),
        })
    }

    /// Starts the gateway's tasks besides its ports.
    pub(super) fn run_gateway(&mut self, gateway: Gateway, runtimes: &[DedicatedRuntime]) {
        if let Some(last) = runtimes.last() {
            let thread = runtimes.len() - 1;
            let raft = self.raft.clone();
            let is_leader = Box::new(move || raft.status().role == helixflow_raft::RaftRole::Leader);
            let check_interval = Duration::from_secs(self.config.replica_check_interval_s.into());

            // In a reload, the gateway closes only after the new process has begun this work.
            for work in [
                gateway.run_batches(thread),
                gateway.run_handovers(thread),
                gateway.run_checks(thread, check_interval, is_leader),
            ] {
                let work = self.steps.stop.clone().run_until_cancelled_owned(work);
                self.running.spawn_on(work.map(|_| Ok(())), last.handle());
            }
        }

        self.run_until(self.steps.drained.clone(), gateway.keep_current());
    }
}
