//! Each pair of features in `docs/reference/features.md` is refused by `apply`, or answers through a rollout and a killed node.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use helixflow_model::Feature;
use helixflow_tests::cluster::{TIMEOUT, TestCluster, write_tiny_model};
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::{http, python, workspace_root};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::adapters_are_served_as_models::write_adapter;
use crate::idle_models_return_quickly::put_to_sleep;

const ADAPTER_ANSWER: &str = "<adapted>";

/// An engine, and the features of a deployment.
type Case = (String, Vec<Feature>);

/// Returns the pairs whose cells begin with a word.
fn pairs(word: &str) -> Result<Vec<Case>> {
    let page = fs::read_to_string(workspace_root().join("docs/reference/features.md"))?;
    let mut cases = Vec::new();
    for section in page.split_once("-->").context("the tables")?.1.split("## ").skip(1) {
        let engine = section.lines().next().context("a heading")?.to_lowercase();
        for (index, row) in section.lines().filter(|line| line.starts_with("| `")).enumerate() {
            let cells = row
                .split(" | ")
                .skip(1)
                .zip(Feature::ALL)
                .take(index)
                .filter(|(cell, _)| cell.starts_with(word));
            cases.extend(cells.map(|(_, other)| (engine.clone(), vec![other, Feature::ALL[index]])));
        }
    }

    Ok(cases)
}

struct Fleet {
    cluster: TestCluster,
    folder: TempDir,
    model: String,
    adapter: String,
}

impl Fleet {
    fn start() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let python = python()?;
        let script = workspace_root().join("tests/scripts/stand_in_rank.py");
        let engines = ["vllm", "sglang"].map(|name| {
            let command = json!([python, "-B", script, "{port}", folder.path(), "8", name, "{gpus}"]);
            json!({ "extends": name, "command": command, "allowed_flags": ["--label"], "environment": { "VLLM_TARGET_DEVICE": "cpu" } })
        });

        let file = folder.path().join("engine.toml");
        let model = write_tiny_model(folder.path())?;
        fs::write(&file, toml::to_string(&json!({ "engines": engines }))?)?;
        fs::write(folder.path().join("deterministic"), "")?;

        let keys = json!({ "answer": ADAPTER_ANSWER, "target_modules": ["o_proj"] });
        let adapter = write_adapter(&folder.path().join("adapter"), 256, 0, &keys)?;
        let engine = format!("--engine={}", file.display());
        let cluster = TestCluster::start(&[
            "--coordinators=1",
            "--nodes=4",
            "--gpus=4",
            "--threads=1",
            "--replicas=1",
            "--model",
            &model,
            &engine,
        ])?;
        Ok(Self { cluster, folder, model, adapter })
    }

    fn apply(&self, (engine, features): &Case, label: u32) -> Result<Output> {
        let only_nodes = features.contains(&Feature::Nodes)
            && !features.iter().any(|feature| feature.key().ends_with("_size"));
        let mut file = json!({ "m": {
            "model": self.model, "engine": engine, "replicas": 2, "engine_args": [format!("--label={label}")],
            "nodes": 1, "tensor_parallel_size": 1 + u32::from(only_nodes), "pipeline_parallel_size": 1,
        } });

        for feature in features {
            *feature.key().split('.').fold(&mut file["m"], |keys, key| &mut keys[key]) = match feature {
                Feature::HostTier | Feature::DiskTier => json!("8MiB"),
                Feature::Sleep => json!(true),
                Feature::Adapters => json!({}),
                Feature::Prefill => json!({ "replicas": 2, "min_tokens": 10 }),
                Feature::Nodes | Feature::Tensor | Feature::Pipeline | Feature::Data => json!(2),
            };
        }

        if features.contains(&Feature::Adapters) {
            file["adapter"] = json!({ "model": self.adapter, "base": "m" });
        }

        self.cluster.run_with_input(
            &["apply", "-f", "-", "--wait", "--prune"],
            &json!({ "deployments": file }).to_string(),
        )
    }

    /// Returns the answer to a prompt that no cache has.
    fn ask(&self, model: &str, number: usize) -> Result<String> {
        let api = self.cluster.process("coordinator-1")?.api.context("an API")?;
        let prompt = [100 + number % 100, 100 + number / 100 % 100].repeat(15);
        let request = json!({ "model": model, "prompt": prompt, "max_tokens": 12, "seed": 1 });
        let (status, body) = http::post_json_within(TIMEOUT, &api, "/v1/completions", &request.to_string())?;
        let answer: Value = serde_json::from_str(&body)?;
        Ok(answer["choices"][0]["text"].as_str().with_context(|| format!("{status} {body}"))?.to_owned())
    }

    /// Counts the engines' notes whose names begin with a prefix.
    fn notes(&self, prefix: &str) -> usize {
        let files = fs::read_dir(self.folder.path()).into_iter().flatten().flatten();
        files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix)).count()
    }

    /// Kills the node of a replica's last member.
    fn kill_a_node(&self) -> Result<()> {
        let status = self.cluster.status()?;
        let mut models = status["models"].as_array().into_iter().flatten();
        let node = models.find_map(|model| model["replicas"][0]["nodes"].as_array()?.last());
        self.cluster.restart(&format!("node-{}", node.context("a replica")?))
    }

    /// Returns the number of requests, none of which has failed.
    fn check(&self, case: &Case) -> Result<usize> {
        let has = |feature| case.1.contains(&feature);
        let sent = AtomicUsize::new(1);
        let is_over = AtomicBool::new(false);
        stdout_of(self.apply(case, 1)?)?;

        let base = self.cluster.wait_for_some("a first answer", |_| self.ask("m", 0).ok())?;
        let ask = || {
            let number = sent.fetch_add(1, Relaxed);
            let (model, expected) = if has(Feature::Adapters) && number % 2 == 1 {
                ("adapter", ADAPTER_ANSWER)
            } else {
                ("m", &*base)
            };
            let text = self.ask(model, number)?;
            ensure!(text == expected, "{model} answers {text:?}");

            Ok(())
        };

        if has(Feature::Sleep) {
            ask()?;
            let starts = self.notes("rank-");
            put_to_sleep(&self.cluster, "m")?;
            stdout_of(self.apply(case, 1)?)?;
            ensure!(self.notes("rank-") == starts, "an engine has started instead of waking");
        }

        let settle = |label| {
            stdout_of(self.apply(case, label)?)?;
            let count = || if has(Feature::Prefill) { self.notes("taken-") } else { sent.load(Relaxed) };
            let goal = count() + 10;
            self.cluster.wait_for("further answers", |_| count() >= goal || is_over.load(Relaxed))
        };

        let client = || {
            let outcome =
                std::iter::repeat(()).take_while(|()| !is_over.load(Relaxed)).try_for_each(|()| ask());
            is_over.store(true, Relaxed);
            outcome
        };

        thread::scope(|scope| {
            let clients = [(); 2].map(|()| scope.spawn(client));
            let outcome =
                settle(1).and_then(|()| settle(2)).and_then(|()| self.kill_a_node()).and_then(|()| settle(2));
            is_over.store(true, Relaxed);
            clients.into_iter().try_for_each(|client| client.join().ok().context("a panic")?).and(outcome)
        })?;

        ensure!(
            self.notes("misused-") + self.notes("conflict-") == 0,
            "a ticket was misused, or a sleeper was called"
        );

        Ok(sent.into_inner())
    }
}

#[test]
fn refused_pairs_name_their_reason_and_six_features_work_at_once() -> Result<()> {
    let fleet = Fleet::start()?;
    let refused = pairs("no")?;
    assert_eq!(refused.len() + pairs("yes")?.len(), Feature::ALL.len() * (Feature::ALL.len() - 1));

    for case in &refused {
        let is_missing = case.0 == "sglang" && case.1.contains(&Feature::DiskTier);
        let [one, other] = if is_missing { [Feature::DiskTier; 2] } else { [case.1[0], case.1[1]] };
        check_refusal(&fleet.apply(case, 1)?, 1, &[one.key(), other.key(), "because"])?;
    }

    let features = vec![
        Feature::Sleep,
        Feature::Adapters,
        Feature::Prefill,
        Feature::HostTier,
        Feature::Nodes,
        Feature::Data,
    ];
    fleet.check(&("vllm".to_owned(), features)).map(drop)
}

#[test]
#[ignore = "starts a cluster for each pair: make verify-features"]
fn each_accepted_pair_answers_through_a_rollout_and_a_killed_node() -> Result<()> {
    let cases = pairs("yes")?;
    let next = AtomicUsize::new(0);
    let fails = |case: &&Case| {
        let outcome = Fleet::start().and_then(|fleet| fleet.check(case));
        println!("{case:?}: {outcome:?}");
        outcome.is_err()
    };

    let work =
        || std::iter::from_fn(|| cases.get(next.fetch_add(1, Relaxed))).filter(fails).collect::<Vec<_>>();
    let failed = thread::scope(|scope| {
        [(); 3].map(|()| scope.spawn(work)).map(|worker| worker.join().unwrap()).concat()
    });
    assert!(failed.is_empty(), "{failed:?}");

    Ok(())
}
