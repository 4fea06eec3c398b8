//! The servers on a coordinator's ports: Raft, metrics and probes, gRPC, and the HTTP interface.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use helixflow_env::Randomness;
use helixflow_env::exposition::Exposition;
use helixflow_env::net::{Listener, grpc};
use helixflow_env::runtime::DedicatedRuntime;
use helixflow_gateway::Gateway;
use helixflow_model::RequestId;
use helixflow_proto::context::{ContextLayer, FindClient, OnRefusal, Trust};
use helixflow_proto::hello::{Hello, HelloLayer};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::runtime::Handle as Runtime;
use tonic::service::Routes;

use super::Tasks;
use crate::access::Access;
use crate::console::Console;
use crate::error::CoordinatorError;
use crate::gauges::Gauges;
use crate::http;
use crate::http::HttpState;
use crate::records::Auditor;

/// The longest wait of a reloaded coordinator for its nodes, which connect again at once.
const FIRST_REPORTS_TIMEOUT: Duration = Duration::from_secs(2);

impl Tasks {
    /// Serves the Raft port on Raft's runtime. When the process stops, port and Raft end at once, so that another coordinator can
    /// lead while this one serves its last requests.
    pub(crate) fn serve_raft(&mut self, port: Listener, routes: Routes, runtime: &Runtime) {
        // Only a server with a shutdown signal tells its peers to go away when it is dropped. After a reload, they would otherwise keep
        // calling this process instead of its successor.
        let shutdown = std::future::pending();
        let server = grpc::server()
            .layer(HelloLayer::new(Hello::new(self.config.cluster.clone())))
            .layer(context_layer(Trust::Members, Arc::clone(&self.env.random)))
            .add_routes(routes)
            .serve_with_incoming_shutdown(grpc::incoming(port), shutdown);

        let stop = self.steps.stop.clone();
        let raft = self.raft.clone();
        let closed = self.steps.raft_closed.clone().drop_guard();
        let serve = async move {
            let _closed = closed;
            tokio::select! {
                ended = server => return ended.map_err(|source| server_error("Raft port's", source)),
                () = stop.cancelled() => {}
            }
            raft.stop().await;
            Ok(())
        };
        self.running.spawn_on(serve, runtime);
    }

    pub(crate) fn serve_http(
        &mut self,
        port: Listener,
        metrics: PrometheusHandle,
        gauges: Gauges,
        text: Exposition,
    ) {
        let raft = self.raft.clone();
        let stop = self.steps.stop.clone();
        let state = HttpState { raft, metrics, gauges, exposition: text, stop };
        let serve = http::serve(port, state, self.steps.released.clone());
        self.running.spawn(async move { serve.await.map_err(|source| server_error("HTTP", source)) });
    }

    /// Returns what finds out who clients are.
    pub(super) fn find_client(&mut self) -> FindClient {
        let cluster = self.config.cluster.clone();
        let issuers = self.config.issuers.clone();
        let access = Arc::new(Access::new(
            cluster,
            self.config.id,
            self.env.clone(),
            self.raft.state(),
            issuers,
            self.config.console.clone(),
        ));
        self.run_until_stopped(Arc::clone(&access).keep_current());
        Arc::new(move |secret| access.find(secret))
    }

    /// Serves the gRPC port for clients, nodes and operators, on each thread of the gateway.
    pub(super) fn serve_grpc(
        &mut self,
        port: Listener,
        runtimes: &[DedicatedRuntime],
        gateway: &Gateway,
        find_client: &FindClient,
        routes: &Routes,
        auditor: Arc<Auditor>,
    ) -> Result<(), CoordinatorError> {
        let on_refusal = both(auditor.on_refusal(), gateway.on_refusal());
        let incoming = grpc::incoming_by_turns(port, runtimes.len());

        for (thread, (runtime, incoming)) in runtimes.iter().zip(incoming).enumerate() {
            let context = context_layer(Trust::Clients, Arc::clone(&self.env.random));
            let context = context.with_keys(Arc::clone(find_client)).on_refusal(Arc::clone(&on_refusal));
            let server = gateway
                .serve_grpc(thread, routes.clone(), context, incoming)
                .map_err(|source| server_error("gRPC", source))?;

            self.running.spawn_on(server.map(Ok), runtime.handle());
        }

        Ok(())
    }

    /// Serves the HTTP interface, on the same threads as gRPC.
    pub(super) fn serve_api(
        &mut self,
        port: Listener,
        runtimes: &[DedicatedRuntime],
        gateway: &Gateway,
        find_client: &FindClient,
        cluster: &Routes,
        console: Arc<Console>,
    ) {
        let on_refusal = both(console.on_refusal(), gateway.on_refusal());
        let console = console.routers(cluster.clone());
        let cors = self.config.cors.clone().unwrap_or_default();
        let incoming = grpc::incoming_by_turns(port, runtimes.len());
        for (thread, (runtime, incoming)) in runtimes.iter().zip(incoming).enumerate() {
            let context = context_layer(Trust::Clients, Arc::clone(&self.env.random));
            let context = context.with_keys(Arc::clone(find_client)).on_refusal(Arc::clone(&on_refusal));
            let leaving = self.steps.stop.clone();
            let server = gateway.serve_http(
                thread,
                cluster.clone(),
                console.clone(),
                &cors,
                context,
                incoming,
                leaving,
            );

            // Until the server is polled, its connections wait in the kernel's queue.
            let opened = self.api_opened.clone();
            let serve = async move {
                opened.cancelled().await;
                server.await.map_err(|source| server_error("HTTP interface's", source))
            };
            self.running.spawn_on(serve, runtime.handle());
        }
    }

    /// Lets the clients of a reloaded coordinator wait until it knows the replicas. Nodes report at the gRPC port, so only the other stays shut.
    pub(super) fn await_first_reports(&mut self, gateway: &Gateway) {
        if !self.is_successor {
            return self.api_opened.cancel();
        }

        // The servers must also start if the process is stopped meanwhile, or they would never end.
        let opens_on_drop = self.api_opened.clone().drop_guard();
        let reports = gateway.routing().wait_for_first_reports(FIRST_REPORTS_TIMEOUT);
        let open = async move {
            reports.await;
            drop(opens_on_drop);

            // The end of a task would end the process.
            std::future::pending::<()>().await;
        };
        self.run_until_stopped(open);
    }
}

/// Returns the layer that gives each call its context.
fn context_layer(trust: Trust, random: Arc<dyn Randomness>) -> ContextLayer {
    ContextLayer::new(trust, move || RequestId::from_random(random.next_u64()))
}

fn both(first: OnRefusal, second: OnRefusal) -> OnRefusal {
    Arc::new(move |path, context, refusal| {
        first(path, context, refusal);
        second(path, context, refusal);
    })
}

fn server_error(
    name: &'static str,
    source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> CoordinatorError {
    CoordinatorError::Server { name, source: source.into() }
}
