//! Compiles the .proto files without protoc, and writes their descriptors for gRPC reflection.

use std::path::PathBuf;
use std::{env, fs};

use protox::prost::Message;

const FILES: [&str; 24] = [
    "helixflow/v1/inference.proto",
    "helixflow/v1/shard.proto",
    "helixflow/v1/pipeline.proto",
    "helixflow/v1/group.proto",
    "helixflow/v1/prefill.proto",
    "helixflow/v1/weights.proto",
    "helixflow/v1/telemetry.proto",
    "helixflow/v1/problems.proto",
    "helixflow/v1/capacity.proto",
    "helixflow/v1/cluster.proto",
    "helixflow/v1/models.proto",
    "helixflow/v1/deployments.proto",
    "helixflow/v1/operations.proto",
    "helixflow/v1/raft.proto",
    "helixflow/v1/identity.proto",
    "helixflow/v1/quotas.proto",
    "helixflow/v1/records.proto",
    "helixflow/v1/compliance.proto",
    "helixflow/v1/responses.proto",
    "helixflow/v1/batches.proto",
    "helixflow/v1/console.proto",
    "helixflow/v1/explanations.proto",
    "helixflow/v1/engine_network.proto",
    "inference/open_inference.proto",
];

/// Messages that become JSON in their own form.
const SERIALIZED: [&str; 17] = [
    "EccErrors",
    "RowRemapping",
    "PcieLink",
    "FaultEvent",
    "Usage",
    "Quota",
    "TenantQuotas",
    "TenantSummary",
    "PersonSummary",
    "MemoryEstimate",
    "LogBatch",
    "ClusterEvent",
    "BatchProgress",
    "ReplicaStatus",
    "ReplicaCondition",
    "ServingVersion",
    "Wait",
];

#[expect(clippy::disallowed_methods, reason = "a build script writes files; no simulation runs it")]
fn main() -> Result<(), Box<dyn std::error::Error>> {
    for file in FILES {
        println!("cargo:rerun-if-changed={file}");
    }

    let descriptors = protox::compile(FILES, ["."])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;

    let mut build = tonic_prost_build::configure();
    for message in SERIALIZED {
        build = build.type_attribute(format!(".helixflow.v1.{message}"), "#[derive(serde::Serialize)]");
    }

    build
        .type_attribute(
            ".helixflow.v1.RecordEntry",
            "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]",
        )
        .btree_map(".helixflow.v1.NodeInventory")
        .btree_map(".helixflow.v1.Deployment")
        .btree_map(".helixflow.v1.ApplyDeploymentsRequest")
        .btree_map(".helixflow.v1.RecipeSettings")
        .btree_map(".helixflow.v1.ModelTraits")
        .btree_map(".helixflow.v1.Tuning")
        .btree_map(".helixflow.v1.FindEngineRequest")
        .btree_map(".helixflow.v1.ListRecipesResponse")
        .btree_map(".helixflow.v1.CoordinatorHealth")
        .btree_map(".helixflow.v1.StandbyOrders")
        .btree_map(".helixflow.v1.NodePart")
        .btree_map(".helixflow.v1.ProcessDescription")
        .btree_map(".helixflow.v1.SetPowerBudgetsRequest")
        .btree_map(".helixflow.v1.ReportDemandRequest")
        .btree_map(".helixflow.v1.ReportDemandResponse")
        // Stream tags and cache keys hash the encoding, which needs a fixed order.
        .btree_map(".helixflow.v1.Sampling")
        .bytes(".helixflow.v1.CreateBatchRequest")
        .bytes(".helixflow.v1.FileChunk")
        .bytes(".helixflow.v1.PutPartRequest")
        .bytes(".helixflow.v1.ChatImage")
        .bytes(".helixflow.v1.ShardTranscribeRequest")
        .bytes(".helixflow.v1.StoredResponse")
        .bytes(".helixflow.v1.RaftFrame")
        .bytes(".helixflow.v1.LayerBatch")
        .bytes(".helixflow.v1.SnapshotChunk")
        .bytes(".helixflow.v1.WeightBytes")
        .compile_fds(descriptors)?;

    Ok(())
}
