//! A real vLLM reports its architectures and flags, and a model on which it would fail is refused before its download.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;

use anyhow::Result;
use helixflow_tests::families::coding_models;
use helixflow_tests::program::{check_refusal, run_with, stderr_of};
use helixflow_tests::stand_in_hub::StandInHub;
use helixflow_tests::tiny_repository::tiny_repository;
use helixflow_tests::workspace_root;
use serde_json::json;

use crate::models_are_served_by_their_names::{repository, start};
use crate::vllm_computes_for_nodes::path;

/// Neither release for the CPU can load it.
const NEW_MODEL: &str = "tencent/Hy4-flash";
/// `--no-enable-log-requests` has replaced it.
const RENAMED: &str = "--disable-log-requests";

#[test]
#[ignore = "needs vLLM: make verify-vllm-versions"]
fn an_architecture_that_vllm_cannot_load_and_a_renamed_flag_are_refused() -> Result<()> {
    let hub = StandInHub::start()?;
    let folder = tempfile::tempdir()?;
    let python = path("HELIXFLOW_TEST_VLLM")?;
    coding_models()
        .iter()
        .filter(|model| model.repo == NEW_MODEL)
        .for_each(|model| hub.publish(model.repo, repository(model)));
    hub.publish("owner/tiny", tiny_repository());
    let shipped = fs::read_to_string(workspace_root().join("cluster-configs/engines/vllm-cpu.toml"))?;
    let shipped = shipped.replace("/opt/vllm/bin/python", &python.to_string_lossy());
    // The second engine is started by the program `vllm`, whose Python the node must find.
    let renamed = json!({ "extends": "vllm", "name": "renamed", "command": [python.with_file_name("vllm"), "serve", "{model}", "--port", "{port}", RENAMED] });
    let file = folder.path().join("engines.toml");
    fs::write(&file, shipped + &toml::to_string(&json!({ "engines": [renamed] }))?)?;
    let cluster =
        start(&hub, &["--coordinators=1", "--nodes=1", "--threads=1", "--engine", &file.to_string_lossy()])?;
    cluster.wait_for("the answers of vLLM", |_| {
        ["vllm-cpu", "renamed"]
            .iter()
            .all(|name| cluster.data_dir().join(format!("node-1/engine-{name}.json")).exists())
    })?;

    let refused = cluster.run(&["model", "add", NEW_MODEL])?;
    check_refusal(&refused, 1, &["cannot load the architecture HYV4FlashForConditionalGeneration"])?;
    print!("{}", stderr_of(&refused));
    assert!(hub.state().downloads.iter().all(|(_, range)| range.end <= 256), "more than headers was read");
    check_refusal(
        &cluster.run(&["model", "add", "owner/tiny", "--engine=renamed"])?,
        1,
        &[&format!("has no flag {RENAMED}")],
    )?;
    let accepted = cluster.run(&["model", "add", "owner/tiny", "--dry-run"])?;
    assert!(
        accepted.status.success() && !stderr_of(&accepted).contains("warning: the engine"),
        "{accepted:?}"
    );

    let config = cluster.data_dir().join("node-1/config.toml");
    let checked = run_with(
        &["check", &config.to_string_lossy(), "--model", NEW_MODEL],
        "",
        &[("HF_ENDPOINT", &hub.endpoint)],
    )?;
    let report = String::from_utf8_lossy(&checked.stdout);
    print!("{report}");
    assert!(!checked.status.success() && report.contains("cannot load the architecture"));
    assert_eq!(report.matches("correct `").count(), 1, "only the renamed flag is unknown");
    Ok(())
}
