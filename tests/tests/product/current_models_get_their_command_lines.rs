//! Ten current models get the GPUs, the context, the parsers and the arguments that `docs/serve/recipes.md` lists, by their names alone.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_tests::families::coding_models;
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::program::{stderr_of, stdout_of};
use helixflow_tests::stand_in_hub::{COMMIT, TOKEN};
use helixflow_tests::{stand_in_facts, workspace_root};
use serde_json::{Value, json};

use crate::models_are_served_by_their_names::repository;
use crate::vllm_computes_for_nodes::path;

/// The warning of a dry run whose estimate may be far off.
const ROUGH: &str = "the weights nearly fill the GPUs";

/// The memory of eight H200 in MiB.
const MEMORY: u64 = 8 * 143_771;

/// Starts two machines with the shipped vLLM configuration, whose program never starts.
pub(crate) fn start(setup: FleetSetup, python: &Value) -> Result<Fleet> {
    for model in coding_models() {
        setup.hub.publish(model.repo, repository(&model));
    }

    let shipped = fs::read_to_string(workspace_root().join("cluster-configs/engines/vllm.toml"))?;
    let keys = format!("python = {python}\nallow_remote_code = true\nsequences =");
    setup.set_engine_file(
        &shipped.replace(r#""vllm", "serve""#, r#""false", "serve""#).replace("sequences =", &keys),
    )?;

    let memory = format!("--memory={MEMORY}");
    let options = ["--coordinators=1", "--nodes=2", "--threads=1", "--gpus=8", &memory];
    let fleet = setup.start_with_variables(&options, &[("HF_TOKEN", TOKEN)])?;

    stdout_of(fleet.cluster.run(&["model", "remove", "tiny"])?)?;
    apply_recipes_for_h200(&fleet)?;
    Ok(fleet)
}

/// The simulated GPUs have the name of an H100, so the shipped recipes that name the H200 are added with that name instead.
fn apply_recipes_for_h200(fleet: &Fleet) -> Result<()> {
    const CONDITION: &str = r#"gpus = ["H200"]"#;

    for entry in fs::read_dir(workspace_root().join("cluster-configs/recipes"))? {
        let entry = entry?;
        let recipe = fs::read_to_string(entry.path())?;
        if recipe.contains(CONDITION) {
            let file = fleet.folder().join(entry.file_name());
            fs::write(&file, recipe.replace(CONDITION, r#"gpus = ["H100"]"#))?;
            stdout_of(fleet.cluster.run(&["recipe", "add", &file.to_string_lossy()])?)?;
        }
    }

    Ok(())
}

/// Returns the dry run of a deployment and its notes. The machine that runs this test may lack the host memory for it.
pub(crate) fn plan(fleet: &Fleet, keys: &Value) -> Result<(Value, String)> {
    let file = fleet.folder().join("models.json");
    fs::write(&file, json!({ "deployments": { "m": keys } }).to_string())?;

    let output = fleet.cluster.run(&[
        "apply",
        "--dry-run",
        "--json",
        "--skip-engine-check",
        "-f",
        &file.to_string_lossy(),
    ])?;

    let notes = stderr_of(&output);
    let planned: Value = serde_json::from_str(&stdout_of(output)?)?;
    Ok((planned["deployments"][0].clone(), notes))
}

/// Compares each model with its documented row, and returns its command lines. With `tunes`, also those with its tuning.
fn command_lines(fleet: &Fleet, tunes: bool) -> Result<Vec<Value>> {
    let page = fs::read_to_string(workspace_root().join("docs/serve/recipes.md"))?;
    let mut lines = Vec::new();
    let mut wrong = String::new();
    for model in coding_models() {
        let mut keys = json!({ "model": model.repo });
        let (mut planned, mut notes) = plan(fleet, &keys)?;
        if notes.contains(&format!("--trust-remote-code {COMMIT}")) {
            keys["trust_remote_code"] = json!(COMMIT);
            (planned, notes) = plan(fleet, &keys)?;
        }

        let is_expected = |line: &str| {
            !line.contains("warning")
                || line.ends_with("use a machine with more memory")
                || line.contains(ROUGH)
        };
        ensure!(notes.lines().all(is_expected), "{notes}");

        // The published runs of these two had far less cache than the formula gives.
        let is_far_off = ["zai-org/GLM-5.3", "MiniMaxAI/MiniMax-M3"].contains(&model.repo);
        ensure!(!is_far_off || notes.contains(ROUGH), "{notes}");

        let row = row(model.repo, &planned)?;
        wrong.extend((!page.lines().any(|line| line == row)).then(|| format!("{row}\n")));
        lines.push(planned["command"].clone());

        let tuning: Vec<&Value> =
            planned["tuning"]["arguments"].as_object().context("a tuning")?.values().collect();
        if tunes && !tuning.is_empty() {
            keys["engine"] = json!("vllm");
            keys["engine_args"] = json!(tuning);
            lines.push(plan(fleet, &keys)?.0["command"].clone());
        }
    }

    ensure!(wrong.is_empty(), "docs/serve/recipes.md lacks these rows:\n{wrong}");

    Ok(lines)
}

fn row(repo: &str, planned: &Value) -> Result<String> {
    let command: Vec<String> = serde_json::from_value(planned["command"].clone())?;
    let parser = command.iter().skip_while(|word| *word != "--tool-call-parser").nth(1);
    let parser = parser.map_or_else(|| "HelixFlow".to_owned(), |name| format!("vLLM's `{name}`"));
    let is_own = |word: &&String| {
        word.starts_with("--") && !word.contains("-parser") && *word != "--enable-auto-tool-choice"
    };
    let own = command.iter().skip_while(|word| !word.contains("enable_kv_cache_events")).filter(is_own);
    let arguments: Vec<String> = own.map(|word| format!("`{word}`")).collect();

    let tuning = &planned["tuning"];
    let estimate = &planned["estimates"][0];
    let variant = (tuning["variant"] != "").then_some("smaller variant");
    let offered: Vec<&str> = tuning["arguments"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, _)| key.as_str())
        .chain(variant)
        .collect();

    let [arguments, offered] = [arguments.join(" "), offered.join(", ")]
        .map(|cell| if cell.is_empty() { "–".to_owned() } else { cell });
    Ok(format!(
        "| {repo} | {} | {} | {parser} | {arguments} | {offered} |",
        estimate["gpus"], estimate["context"]
    ))
}

#[test]
fn ten_models_get_their_documented_rows() -> Result<()> {
    let configs: Vec<Value> = coding_models()
        .iter()
        .map(|model| serde_json::from_slice(&model.small_files["config.json"]))
        .collect::<Result<_, _>>()?;

    let known = |config| -> Option<(&str, &str)> {
        let text = |path| Value::pointer(config, path)?.as_str();
        Some((
            text("/architectures/0")?,
            text("/model_type").filter(|name| *name != "mimo_v2").unwrap_or_default(),
        ))
    };

    let setup = FleetSetup::new()?;
    stand_in_facts::install(
        setup.folder(),
        "0.36.0",
        &configs.iter().filter_map(known).collect::<Vec<_>>(),
        "",
    )?;

    let python = stand_in_facts::python_of(setup.folder());
    let fleet = start(setup, &python)?;
    for (key, value, flag) in [
        ("sleep", json!(true), "--enable-sleep-mode"),
        ("lora", json!({ "max_per_batch": 1 }), "--enable-lora"),
        ("prefill", json!({}), "--kv-transfer-config"),
    ] {
        let keys = json!({ "model": "moonshotai/Kimi-K3", "engine": "vllm", key: value });
        let command = plan(&fleet, &keys).context(key)?.0["command"].to_string();
        assert!(command.contains("--nnodes") && command.contains(flag), "{command}");
    }

    command_lines(&fleet, false).map(drop)
}

#[test]
#[ignore = "needs vLLM 0.36: make verify-vllm-versions"]
fn the_newest_vllm_has_each_architecture_and_its_parser_accepts_each_command_line() -> Result<()> {
    let python = path("HELIXFLOW_TEST_VLLM_NEWEST")?;
    let fleet = start(FleetSetup::new()?, &json!(python))?;
    let has_answered = |node| fleet.cluster.data_dir().join(node).join("engine-vllm.json").exists();
    fleet.cluster.wait_for("the answers of vLLM", |_| has_answered("node-1") && has_answered("node-2"))?;

    let mut lines = command_lines(&fleet, true)?;
    let count = lines.len();
    lines.push(json!(["vllm", "serve", "model", "--renamed-flag"]));
    let mut parser = Command::new(python);
    parser.arg(workspace_root().join("tests/scripts/vllm_parses.py")).arg(json!(lines).to_string());

    let output =
        stdout_of(parser.env("PYTHONPATH", workspace_root().join("node/src/attached/probe")).output()?)?;
    let accepted: Vec<bool> = serde_json::from_str(output.lines().last().context("an answer")?)?;
    println!(
        "vLLM's parser accepts {} of {count} command lines",
        accepted.iter().filter(|is_accepted| **is_accepted).count()
    );
    assert_eq!(accepted, [vec![true; count], vec![false]].concat(), "{output}");

    Ok(())
}
