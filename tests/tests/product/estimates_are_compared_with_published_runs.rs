//! The estimated KV caches of five published runs are those that `docs/reference/measurements.md` lists.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;

use anyhow::{Context, Result, ensure};
use helixflow_tests::families::{PublishedRun, published_runs};
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::{stand_in_facts, workspace_root};
use serde_json::json;

use crate::current_models_get_their_command_lines::{plan, start};
use crate::models_are_served_by_their_names::repository;

const GIB: f64 = (1_u64 << 30) as f64;

/// Returns the name of a copy of the model. Recipes state their reserves for repositories, so it gets the formula alone.
fn copy_of(run: &PublishedRun) -> String {
    format!("{}-copy", run.model.repo)
}

/// Returns the estimated cache on each GPU, in GiB.
fn estimate(fleet: &Fleet, run: &PublishedRun, repo: &str) -> Result<f64> {
    let fraction = format!("--gpu-memory-utilization={}", run.fraction);
    let keys = json!({ "model": repo, "engine": "vllm", "gpus": run.gpus, "engine_args": [fraction] });
    let (planned, _) = plan(fleet, &keys)?;

    let bytes = planned["estimates"][0]["kv_bytes"].as_f64().with_context(|| planned.to_string())?;
    Ok(bytes / f64::from(run.gpus) / GIB)
}

#[test]
fn five_runs_get_their_documented_estimates() -> Result<()> {
    let setup = FleetSetup::new()?;
    stand_in_facts::install(setup.folder(), "0.36.0", &[], "")?;
    for run in published_runs() {
        setup.hub.publish(run.model.repo, repository(&run.model));
        setup.hub.publish(&copy_of(&run), repository(&run.model));
    }

    let python = stand_in_facts::python_of(setup.folder());
    let fleet = start(setup, &python)?;
    let page = fs::read_to_string(workspace_root().join("docs/reference/measurements.md"))?;

    let mut missing = Vec::new();
    for run in published_runs() {
        let by_formula = format!("{:.1}", estimate(&fleet, &run, &copy_of(&run))?);
        let by_recipe = format!("{:.1}", estimate(&fleet, &run, run.model.repo)?);
        let by_recipe = if by_recipe == by_formula { "–" } else { &by_recipe };

        let PublishedRun { model, gpus, fraction, cache_gib } = &run;
        let row = format!(
            "| {} on {gpus} GPUs | {fraction} | {cache_gib} | {by_formula} | {by_recipe} |",
            model.repo
        );
        if !page.lines().any(|line| line.starts_with(&row)) {
            missing.push(row);
        }
    }

    ensure!(missing.is_empty(), "docs/reference/measurements.md lacks these rows:\n{}", missing.join("\n"));
    Ok(())
}
