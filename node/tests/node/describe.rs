//! Tests of describing a local file as a model: an unusable file is rejected with an error that names what would work.

use helixflow_actors::with_causes;
use helixflow_engine::gguf::TensorType;
use helixflow_gguf_reference::GgufWriter;
use helixflow_model::{ModelSpec, ShardPhase};
use helixflow_node::describe;
use helixflow_node::weights::{FetchProgress, FetchSettings};
use tokio::sync::watch;

use crate::model;
use crate::test_node::{TestNode, write};

async fn describe_file(content: &[u8]) -> Result<ModelSpec, String> {
    let folder = tempfile::tempdir().expect("a temporary folder");
    // Nothing depends on the ending.
    let path = folder.path().join("sha256-12ab");
    write(&path, content);

    let described =
        describe(&path, None, &FetchSettings::default(), &watch::Sender::new(FetchProgress::default())).await;
    described.map_err(|error| with_causes(&error))?.model.for_built_in()
}

#[tokio::test]
async fn a_file_that_a_node_can_load_is_described() {
    let spec = describe_file(&model::gguf_file()).await.expect("a model");
    assert_eq!((spec.id.as_str(), spec.layers, spec.context), ("sha256-12ab", model::LAYERS, model::CONTEXT));
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_node_cannot_load_is_refused_by_both_with_what_would_work() {
    const BF16: u32 = 30;
    const F32: u32 = TensorType::F32 as u32;
    const NAN: [u8; 4] = f32::NAN.to_le_bytes();

    let changed = |change: fn(&mut GgufWriter) -> &mut GgufWriter| change(&mut model::writer("")).to_bytes();
    for (content, reasons) in [
        (b"PK\x03\x04 a wheel".to_vec(), ["not a GGUF file", "use the path of a .gguf file"]),
        (
            changed(|writer| writer.tensor("blk.0.attn_q.bias", F32, &[1], &[0; 4])),
            ["blk.0.attn_q.bias", "another model"],
        ),
        (
            changed(|writer| {
                writer.tensor(
                    "output.weight",
                    BF16,
                    &[model::HIDDEN_SIZE, model::VOCABULARY],
                    &[0; 2].repeat(16_576),
                )
            }),
            ["BF16", "use a file in F32"],
        ),
        (changed(|writer| writer.u32("split.count", 2)), ["part 1 of 2", "llama-gguf-split --merge"]),
        (
            changed(|writer| writer.tensor("output.weight", F32, &[1], &[0; 4])),
            ["output.weight", "dimensions"],
        ),
        (
            changed(|writer| {
                writer.tensor(
                    "output.weight",
                    F32,
                    &[model::HIDDEN_SIZE, model::VOCABULARY],
                    &NAN.repeat(16_576),
                )
            }),
            ["output.weight", "fetch it again"],
        ),
    ] {
        let error = describe_file(&content).await.expect_err(reasons[0]);
        let node = TestNode::start(content, model::LAYERS).await;
        let report = node.coordinator.wait_for_phase(ShardPhase::Failed).await;
        for message in [error, report.replicas[0].detail.clone()] {
            assert!(reasons.iter().all(|reason| message.contains(reason)), "{message}");
        }
    }
}
