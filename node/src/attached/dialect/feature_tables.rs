//! Generates the tables of `docs/reference/features.md` from the validation of deployments.

use std::path::Path;

use helixflow_model::{
    Capabilities, Feature, KvCacheOptions, LaunchOptions, LoraLimits, ModelTask, ReplicaShape,
};

use super::{sglang, vllm};

const MARKER: &str = "<!-- `make reference` writes the rest of this page. -->\n";

/// Returns the engine's reason against a pair of features.
fn refusal(engine: Capabilities, pair: [Feature; 2]) -> Option<String> {
    let has = |feature| pair.contains(&feature);
    let launch = LaunchOptions {
        sleep: has(Feature::Sleep),
        lora: has(Feature::Adapters).then(|| LoraLimits::new(None, None, None)),
        prefill: has(Feature::Prefill).then(Default::default),
        kv_cache: (has(Feature::HostTier) || has(Feature::DiskTier))
            .then(|| KvCacheOptions { host: None, disk: has(Feature::DiskTier).then(Default::default) }),
        ..LaunchOptions::default()
    };

    let [nodes, tensor, pipeline, data] = [Feature::Nodes, Feature::Tensor, Feature::Pipeline, Feature::Data]
        .map(|size| 1 + u32::from(has(size)));
    let error = engine
        .check_features(&launch, ReplicaShape { nodes, tensor, pipeline, data }, ModelTask::Generate)
        .err()?
        .to_string();
    let reason = error.split_once("because ").and_then(|(_, rest)| rest.rsplit_once(": "));
    Some(reason.expect("a refusal with a reason").0.to_owned())
}

fn table(name: &str, engine: Capabilities) -> String {
    let keys = Feature::ALL.map(|feature| format!("`{}`", feature.key()));
    let mut reasons = Vec::new();
    let mut lines = vec![
        format!("\n## {name}\n"),
        format!("| | {} |", keys.join(" | ")),
        "|---".repeat(keys.len() + 1) + "|",
    ];

    for (key, feature) in keys.iter().zip(Feature::ALL) {
        let cells = Feature::ALL.map(|other| {
            let Some(reason) = refusal(engine, [feature, other]) else { return "yes".to_owned() };
            let known = reasons.iter().position(|listed| *listed == reason);
            reasons.extend(known.is_none().then_some(reason));
            format!("no ({})", known.map_or(reasons.len(), |index| index + 1))
        });
        lines.push(format!("| {key} | {} |", cells.join(" | ")));
    }

    lines.push(String::new());
    lines.extend((1..).zip(reasons).map(|(number, reason)| format!("{number}. {reason}.")));
    lines.join("\n") + "\n"
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test compares a file of the repository")]
fn the_feature_reference_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/features.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let (introduction, known) = page.split_once(MARKER).unwrap();
    let current = table("vLLM", vllm::KIND.capabilities) + &table("SGLang", sglang::KIND.capabilities);
    if std::env::var_os("HELIXFLOW_WRITE_REFERENCE").is_some() {
        return std::fs::write(&path, [introduction, MARKER, &current].concat()).unwrap();
    }

    assert!(known == current, "docs/reference/features.md is out of date: run make reference");
}
