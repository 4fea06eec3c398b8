//! `NodeDiagnosticsService`: describes the node for a support bundle, kills an engine for `helixflow model test`, and checks GPUs again.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use helixflow_actors::{GpuDesk, GpuDiagnostics, ShardTable};
use helixflow_env::Disk;
use helixflow_model::ReplicaId;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::node_diagnostics_service_server::NodeDiagnosticsService;
use helixflow_proto::v1::{
    DescribeProcessRequest, GpuRecordingPage, KillEngineRequest, KillEngineResponse, ProcessDescription,
    ReadGpuRecordingRequest, RecheckGpusRequest, RecheckGpusResponse,
};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::attached::AttachedEngines;
use crate::shard::NodeShard;

/// The wait for an engine that has not told its version yet.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);
/// The parts of the system, each with a file and the beginning of the line that has its version.
const VERSION_FILES: [(&str, &str, &str); 4] = [
    ("os", "/etc/os-release", "PRETTY_NAME="),
    ("kernel", "/proc/sys/kernel/osrelease", ""),
    ("nvidia_driver", "/proc/driver/nvidia/version", "NVRM version:"),
    ("amd_driver", "/sys/module/amdgpu/version", ""),
];

pub(super) struct DiagnosticsGrpcService {
    pub(super) engines: Arc<AttachedEngines>,
    pub(super) shard_table: watch::Receiver<ShardTable<NodeShard>>,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) gpus: GpuDiagnostics,
}

impl DiagnosticsGrpcService {
    /// Returns the GPU with an id, or all for an empty one.
    fn select_gpus(&self, id: &str) -> Result<Vec<Arc<GpuDesk>>, Status> {
        let gpus = self.gpus.select(id);
        if gpus.is_empty() {
            return Err(status(
                Reason::Refused,
                "the node has no such GPU: `helixflow status --json` lists their ids",
            ));
        }

        Ok(gpus)
    }

    fn system_versions(&self) -> impl Iterator<Item = (String, String)> {
        VERSION_FILES.into_iter().filter_map(|(name, file, start)| {
            let text = String::from_utf8(self.disk.read(Path::new(file)).ok()?).ok()?;
            let version = text.lines().find_map(|line| line.strip_prefix(start))?;
            Some((name.to_owned(), version.trim().trim_matches('"').to_owned()))
        })
    }
}

#[tonic::async_trait]
impl NodeDiagnosticsService for DiagnosticsGrpcService {
    async fn describe(
        &self,
        _: Request<DescribeProcessRequest>,
    ) -> Result<Response<ProcessDescription>, Status> {
        let config = self.engines.config();
        let deadline = Instant::now() + VERSION_TIMEOUT;
        let engines = config.engines.iter().map(async |engine| {
            let version = self.engines.version_by(engine, deadline).await;
            (format!("engine {}", engine.name), version.unwrap_or_else(|| "unknown".to_owned()))
        });
        let mut versions =
            BTreeMap::from_iter(join_all(engines).await.into_iter().chain(self.system_versions()));
        versions.insert("helixflow".to_owned(), env!("CARGO_PKG_VERSION").to_owned());
        Ok(Response::new(ProcessDescription { versions, configuration: config.masked_text.clone() }))
    }

    async fn kill_engine(
        &self,
        request: Request<KillEngineRequest>,
    ) -> Result<Response<KillEngineResponse>, Status> {
        let replica = ReplicaId(request.get_ref().replica);
        let shard = self.shard_table.borrow().get(&replica).and_then(|slot| slot.running.clone());
        let shard = shard.ok_or_else(|| status(Reason::Refused, format!("{replica} is not running")))?;
        if !shard.engine()?.attached.as_ref().is_some_and(|attached| attached.kill()) {
            let problem = format!("{replica} has no engine process that its node has started");
            return Err(status(Reason::Refused, problem));
        }

        tracing::warn!(%replica, "an admin has killed the engine");
        Ok(Response::new(KillEngineResponse {}))
    }

    async fn recheck_gpus(
        &self,
        request: Request<RecheckGpusRequest>,
    ) -> Result<Response<RecheckGpusResponse>, Status> {
        let gpus = self.select_gpus(&request.get_ref().gpu)?;
        tracing::info!(gpus = gpus.len(), "an admin has the health of GPUs checked again");
        let reports = join_all(gpus.iter().map(|gpu| gpu.recheck())).await;

        let mut response = RecheckGpusResponse::default();
        for (gpu, report) in gpus.iter().zip(reports) {
            match report {
                Some(report) => response.gpus.push(report.into()),
                None => response.unreadable.push(gpu.id().to_string()),
            }
        }

        Ok(Response::new(response))
    }

    async fn read_gpu_recording(
        &self,
        request: Request<ReadGpuRecordingRequest>,
    ) -> Result<Response<GpuRecordingPage>, Status> {
        let ReadGpuRecordingRequest { gpu, start, .. } = request.into_inner();
        let [gpu] = &self.select_gpus(&gpu)?[..] else {
            return Err(status(Reason::Refused, "name one GPU: `helixflow status --json` lists their ids"));
        };

        let (text, next) = gpu.recording_page(start);
        Ok(Response::new(GpuRecordingPage { text, next }))
    }
}
