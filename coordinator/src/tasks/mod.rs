//! The servers and tasks of a coordinator, and how they are connected.

mod fleet;
mod gateway;
mod membership;
mod routes;
mod servers;
mod stores;

use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Env;
use helixflow_env::net::Listener;
use helixflow_gateway::ActiveRequests;
use helixflow_policy::failover::Advice;
use helixflow_proto::v1::console_service_server::ConsoleServiceServer;
use helixflow_raft::Handle;
use helixflow_records::Recorder;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::certificates::{self};
use crate::cluster;
use crate::config::CoordinatorConfig;
use crate::error::CoordinatorError;
use crate::gauges::Gauges;
use crate::notifications::Receivers;
use crate::problems::HealthMonitor;
use crate::records::{Audited, Auditor};
use crate::stop_steps::StopSteps;
use crate::threads::Threads;

/// How long connections and calls other than requests may take to end when the process stops.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The tasks of a coordinator that is starting, and what they share.
pub(crate) struct Tasks {
    pub(crate) config: CoordinatorConfig,
    pub(crate) env: Env,
    pub(crate) raft: Handle,
    /// Advice on timings that do not fit the network.
    pub(crate) advice: watch::Receiver<Option<Advice>>,
    pub(crate) steps: StopSteps,
    /// Whether a reload has started this process, so that clients are waiting for it.
    pub(crate) is_successor: bool,
    /// Cancelled once the HTTP interface may accept connections.
    pub(crate) api_opened: CancellationToken,
    pub(crate) running: JoinSet<Result<(), CoordinatorError>>,
    pub(crate) recorder: Recorder,
    pub(crate) receivers: Arc<Receivers>,
    pub(crate) health: HealthMonitor,
    /// The tasks that write the records. They outlast the other tasks, whose last requests they record.
    pub(crate) recording: JoinSet<()>,
}

impl Tasks {
    /// Starts everything behind the ports for clients, nodes and operators, and then serves those ports.
    pub(crate) fn start_services(
        &mut self,
        port: Listener,
        api: Option<Listener>,
        threads: &Threads,
        certificates: certificates::Service,
    ) -> Result<(Gauges, ActiveRequests), CoordinatorError> {
        let fleet = self.control_fleet();
        let stores = self.open_stores(threads)?;

        let (quotas, ledger) = self.keep_quotas(stores.redis.clone());
        let gateway = self.gateway(&fleet.telemetry, quotas, &stores);
        self.relay_reports(&fleet, &gateway);
        self.await_first_reports(&gateway);
        self.run_until_stopped(cluster::report_demand(fleet.leader_plan.clone(), gateway.wake_queue()));

        let problems = self.watch_problems(&fleet, threads);
        let auditor = Auditor::new(self.recorder.clone(), self.raft.state(), Arc::clone(&self.env.random));
        let operations = self.operations_service(&gateway, Arc::clone(&stores.batches));
        let console = self.console(&stores, &auditor, &certificates.address, api.as_ref(), &fleet.telemetry);

        let routes = self.member_routes(&fleet, ledger);
        let routes = self.add_record_routes(routes, &auditor, stores, threads, api.is_some());
        let routes = certificates.add_to(routes, &auditor);
        let routes = routes
            .add_service(Audited(ConsoleServiceServer::from_arc(Arc::clone(&console)), Arc::clone(&auditor)));
        let routes = self.add_operator_routes(routes, &fleet, &auditor, operations, problems.clone());

        let runtimes = &threads.gateways;
        let find_client = self.find_client();
        if let Some(api) = api {
            self.serve_api(api, runtimes, &gateway, &find_client, &routes, console);
        }
        self.serve_grpc(port, runtimes, &gateway, &find_client, &routes, auditor)?;

        let requests = gateway.requests();
        let gauges = Gauges {
            routing: gateway.routing(),
            wake_queue: gateway.wake_queue(),
            reports: fleet.telemetry.watch(),
            planned: fleet.planned,
            problems,
        };

        self.run_gateway(gateway, runtimes);
        Ok((gauges, requests))
    }

    /// Runs a task until the process stops.
    fn run_until_stopped(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.run_until(self.steps.stop.clone(), work);
    }

    fn run_until(&mut self, end: CancellationToken, work: impl Future<Output = ()> + Send + 'static) {
        self.running.spawn(async move {
            end.run_until_cancelled(work).await;
            Ok(())
        });
    }
}
