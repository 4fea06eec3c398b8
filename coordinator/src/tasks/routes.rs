//! The gRPC services besides inference, and the console.

use std::sync::Arc;

use helixflow_env::net::Listener;
use helixflow_gateway::telemetry::Telemetry;
use helixflow_gateway::{Batches, Gateway};
use helixflow_proto::hello::Hello;
use helixflow_proto::v1::cluster_service_server::ClusterServiceServer;
use helixflow_proto::v1::compliance_service_server::ComplianceServiceServer;
use helixflow_proto::v1::deployment_service_server::DeploymentServiceServer;
use helixflow_proto::v1::digest_service_server::DigestServiceServer;
use helixflow_proto::v1::model_service_server::ModelServiceServer;
use helixflow_proto::v1::operations_service_server::OperationsServiceServer;
use helixflow_proto::v1::placement_service_server::PlacementServiceServer;
use helixflow_proto::v1::quota_service_server::QuotaServiceServer;
use helixflow_proto::v1::record_service_server::RecordServiceServer;
use helixflow_proto::v1::telemetry_service_server::TelemetryServiceServer;
use tokio::runtime::Handle as Runtime;
use tonic::service::Routes;

use super::Tasks;
use super::fleet::Fleet;
use crate::compliance::{self, Stores};
use crate::console::Console;
use crate::digests::MAX_DIGEST_BYTES;
use crate::offload::Offloaded;
use crate::operations::{self, LogRelay};
use crate::problems::Problems;
use crate::quotas::QuotaLedger;
use crate::records::{Audited, Auditor};
use crate::telemetry::MAX_REPORT_BYTES;
use crate::threads::Threads;
use crate::{cluster, digests, models, quotas, records, telemetry};

impl Tasks {
    /// Returns the services that only nodes and coordinators call.
    pub(super) fn member_routes(&self, fleet: &Fleet, ledger: Arc<QuotaLedger>) -> Routes {
        let Fleet { telemetry, liveness, .. } = fleet;
        let network = Arc::clone(&self.env.network);
        let reports = telemetry::Service::new(
            telemetry.clone(),
            network,
            self.raft.state(),
            self.steps.released.clone(),
        );
        let reports = TelemetryServiceServer::new(reports).max_decoding_message_size(MAX_REPORT_BYTES);
        let region = self.config.region.clone();
        let digests = digests::Service::new(region, telemetry.clone(), liveness.clone(), self.raft.state());
        let digests = DigestServiceServer::new(digests).max_decoding_message_size(MAX_DIGEST_BYTES);

        let quotas = QuotaServiceServer::new(quotas::Service { raft: self.raft.clone(), ledger });
        let here = Runtime::current();
        Routes::new(reports)
            .add_service(Offloaded::new(digests, &here))
            .add_service(Offloaded::new(quotas, &here))
    }

    /// Adds the services for records and compliance.
    pub(super) fn add_record_routes(
        &mut self,
        routes: Routes,
        auditor: &Arc<Auditor>,
        stores: Stores,
        threads: &Threads,
        has_console: bool,
    ) -> Routes {
        let records = records::Service::new(
            self.recorder.clone(),
            self.config.id,
            self.raft.state(),
            self.env.clone(),
            Hello::new(self.config.cluster.clone()),
            threads.records.handle().clone(),
        );

        if has_console {
            let sums = Arc::clone(&stores.usage).keep_current(records.clone(), self.raft.state());
            self.work_on_records(Box::pin(sums), threads);
        }

        let compliance = compliance::Service::new(stores, threads.records.handle().clone());
        routes
            .add_service(Audited(RecordServiceServer::new(records), Arc::clone(auditor)))
            .add_service(Audited(ComplianceServiceServer::new(compliance), Arc::clone(auditor)))
    }

    /// Adds the other services that operators call.
    pub(super) fn add_operator_routes(
        &mut self,
        routes: Routes,
        fleet: &Fleet,
        auditor: &Arc<Auditor>,
        operations: operations::Service,
        problems: Problems,
    ) -> Routes {
        let cluster = cluster::Service::new(
            self.config.cluster.clone(),
            fleet.telemetry.clone(),
            fleet.leader_plan.clone(),
            problems,
            self.steps.stop.clone(),
        )
        .with_mapped_tenants(self.config.console.mapped_tenants());

        let deployments = cluster::Deployments {
            plan: fleet.leader_plan.clone(),
            models: self.model_service(),
            lease: self.config.timings.node_lease,
        };

        let deployments = Audited(DeploymentServiceServer::new(deployments), Arc::clone(auditor));
        let here = Runtime::current();
        let cluster = Offloaded::new(Audited(ClusterServiceServer::new(cluster), Arc::clone(auditor)), &here);
        routes
            .add_service(Offloaded::new(PlacementServiceServer::new(fleet.leader_plan.clone()), &here))
            .add_service(Offloaded::new(ModelServiceServer::new(self.model_service()), &here))
            .add_service(Offloaded::new(deployments, &here))
            .add_service(Offloaded::new(
                Audited(OperationsServiceServer::new(operations), Arc::clone(auditor)),
                &here,
            ))
            .add_service(cluster)
    }

    pub(super) fn operations_service(&self, gateway: &Gateway, batches: Arc<Batches>) -> operations::Service {
        let hello = Hello::new(self.config.cluster.clone());
        let weights = operations::WeightsRelay {
            raft: self.raft.clone(),
            network: Arc::clone(&self.env.network),
            hello: hello.clone(),
        };

        let diagnostics = operations::DiagnosticsRelay {
            state: self.raft.state(),
            network: Arc::clone(&self.env.network),
            hello: hello.clone(),
            configuration: self.config.masked_text.clone(),
        };

        let logs =
            LogRelay::new(self.raft.state(), Arc::clone(&self.env.network), hello, self.steps.stop.clone());
        operations::Service {
            raft: self.raft.clone(),
            routing: gateway.routing(),
            checker: gateway.replica_checker(),
            logs,
            diagnostics,
            health: self.health.clone(),
            receivers: Arc::clone(&self.receivers),
            weights,
            batches,
            wall_clock: Arc::clone(&self.env.wall_clock),
        }
    }

    fn model_service(&self) -> models::Service {
        models::Service {
            state: self.raft.state(),
            network: Arc::clone(&self.env.network),
            hello: Hello::new(self.config.cluster.clone()),
            region: self.config.region.clone(),
        }
    }

    pub(super) fn console(
        &mut self,
        stores: &Stores,
        auditor: &Arc<Auditor>,
        address: &str,
        api: Option<&Listener>,
        telemetry: &Telemetry,
    ) -> Arc<Console> {
        let console = Console {
            config: self.config.clone(),
            env: self.env.clone(),
            raft: self.raft.clone(),
            auditor: Arc::clone(auditor),
            usage: Arc::clone(&stores.usage),
            history: Arc::default(),
            change_rates: parking_lot::Mutex::default(),
            address: address.to_owned(),
            api_port: api.map(|port| port.local_addr().port()),
            stop: self.steps.stop.clone(),
        };

        if api.is_some() {
            self.run_until_stopped(Arc::clone(&console.history).record(self.env.clone(), telemetry.watch()));
        }

        Arc::new(console)
    }
}
