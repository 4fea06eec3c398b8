//! `model test` names each fault of a model, rollouts judge what agents get, `bench --agents` finds a capacity, and a support bundle
//! has no secrets.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

use anyhow::{Context, Result, ensure};
use helixflow_gguf_reference::byte_model;
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::{check_refusal, stderr_of, stdout_of};
use helixflow_tests::{http, python, workspace_root};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::a_real_model_calls_tools::MODEL as GRANITE;
use crate::cache_tiers_keep_prompts::Subject;
use crate::groups_start_and_fail_together::Groups;
use crate::reasoning_and_calls_are_parsed::TEMPLATE;
use crate::stored_responses_belong_to_their_tenant::call;

const HUB_TOKEN: &str = "planted-token-of-the-hub";
const CONTEXT: u32 = 1024;
/// Each fault of the stand-in, with the check that it fails and a part of the finding.
const FAULTS: [(&str, &str, &str); 9] = [
    ("babbles", "chat", "gave \"!!!!\" as the capital"),
    ("leaks-reasoning", "reasoning", "`reasoning_parser`"),
    ("unparsed-calls", "tool loop", "`tool_call_parser`"),
    ("ignores-schemas", "structured output", "does not match its schema"),
    ("no-prefix-cache", "prefix cache", "0 of the first turn's"),
    ("forgets", "long context", "instead of the number"),
    ("ignores-cancellation", "cancellation", "still held the KV cache"),
    ("small-cache", "KV capacity", "% of the estimate"),
    ("ignores-results", "tool loop", "ignored the result"),
];

/// The model `m` on the stand-in of `model_engine.py`.
struct Team {
    groups: Groups,
    folder: TempDir,
}

/// Returns the result, the finding and the next step of each check.
pub(crate) fn test_model(cluster: &TestCluster, arguments: &[&str]) -> Result<BTreeMap<String, String>> {
    let output = cluster.run(&[&["model", "test", "--json"], arguments].concat())?;
    let report: Value = serde_json::from_slice(&output.stdout).with_context(|| stderr_of(&output))?;
    let rows = report["checks"].as_array().context("checks")?;
    ensure!(
        output.status.success() == rows.iter().all(|row| row["result"] != "failed"),
        "{}",
        stderr_of(&output)
    );

    let text = |row: &Value, key: &str| row[key].as_str().unwrap_or_default().to_owned();
    Ok(rows
        .iter()
        .map(|row| {
            (text(row, "check"), ["result", "detail", "next_step"].map(|key| text(row, key)).join(": "))
        })
        .collect())
}

fn with_result<'a>(checks: &'a BTreeMap<String, String>, result: &str) -> Vec<&'a str> {
    let mut names: Vec<_> = checks
        .iter()
        .filter(|(_, text)| text.starts_with(result))
        .filter_map(|(name, _)| name.split(',').next())
        .collect();
    names.dedup();
    names
}

/// Runs `model test` on Granite, which does not reason.
#[expect(clippy::print_stdout, reason = "the findings on a real model are worth reading")]
pub(crate) fn check_granite(cluster: &TestCluster, arguments: &[&str]) -> Result<()> {
    let checks = test_model(cluster, &[&[GRANITE], arguments].concat())?;
    println!("{checks:#?}");
    ensure!(with_result(&checks, "failed").is_empty() && with_result(&checks, "skipped") == ["reasoning"]);
    Ok(())
}

impl Team {
    fn start(nodes: u32, keys: Value) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let script = workspace_root().join("tests/scripts/model_engine.py");
        let command = json!([
            python()?,
            "-B",
            script,
            "{port}",
            folder.path(),
            "8",
            "vllm",
            "--max-model-len",
            "{context}",
            "--enable-prompt-tokens-details"
        ]);
        fs::write(folder.path().join("m.gguf"), byte_model::with_context(TEMPLATE, CONTEXT).to_bytes())?;

        let team = Self {
            groups: Groups::start_real(
                nodes,
                json!({ "command": command, "environment": { "HF_TOKEN": HUB_TOKEN } }),
            )?,
            folder,
        };

        // The leader would otherwise repair the faults that `model test` is to find.
        team.groups.cluster.configure_coordinators("replica_check_interval_s = 3600")?;

        let planned: Value = serde_json::from_str(&stdout_of(team.apply(
            CONTEXT,
            keys.clone(),
            &["--dry-run", "--json"],
        )?)?)?;

        let estimate = planned["deployments"][0]["estimates"][0]["kv_tokens"]
            .as_u64()
            .with_context(|| planned.to_string())?;
        fs::write(team.file("kv-tokens"), estimate.to_string())?;
        stdout_of(team.apply(CONTEXT, keys, &["--wait"])?)?;

        let is_checked = |log: String| log.contains("capital of France") && log.contains("weather in Paris");
        team.groups
            .cluster
            .wait_for("the first checks", |_| team.text(&["logs", "m"]).is_ok_and(is_checked))?;
        Ok(team)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Versions differ in their contexts.
    fn apply(&self, context: u32, mut keys: Value, flags: &[&str]) -> Result<Output> {
        keys["model"] = json!(self.file("m.gguf"));
        keys["engine"] = json!("vllm");
        keys["context"] = json!(context);
        self.groups.cluster.run_with_input(
            &[&["apply", "-f", "-"], flags].concat(),
            &json!({ "deployments": { "m": keys } }).to_string(),
        )
    }

    fn text(&self, arguments: &[&str]) -> Result<String> {
        stdout_of(self.groups.cluster.run(arguments)?)
    }

    fn check_faults(&self, faults: &[(&str, &str, &str)]) -> Result<()> {
        fs::write(
            self.file("faults"),
            faults.iter().map(|(fault, ..)| *fault).collect::<Vec<_>>().join(" "),
        )?;

        let mut checks = test_model(&self.groups.cluster, &["m", "--timeout=10"])?;

        // The calls that the tool loop cannot parse also fail the check of each replica.
        let each_replica = checks.remove("tool call, each replica").context("the check of each replica")?;
        let has_unparsed_calls = faults.iter().any(|(fault, ..)| *fault == "unparsed-calls");
        assert!(
            each_replica.starts_with(if has_unparsed_calls { "failed" } else { "passed" }),
            "{each_replica}"
        );

        let mut expected: Vec<_> = faults.iter().map(|(_, check, _)| *check).collect();
        expected.sort_unstable();
        assert_eq!(
            (with_result(&checks, "failed"), with_result(&checks, "skipped")),
            (expected, vec![]),
            "{checks:#?}"
        );

        for (_, check, finding) in faults {
            assert!(
                checks
                    .iter()
                    .filter(|(name, _)| name.starts_with(check))
                    .all(|(_, text)| text.contains(finding)),
                "{checks:#?}"
            );
        }

        Ok(fs::write(self.file("faults"), "")?)
    }

    fn ask(&self, key: &str, question: &str) -> Result<Value> {
        let tool = json!({ "type": "function", "function": { "name": "get_weather", "parameters": { "type": "object" } } });
        let request =
            json!({ "model": "m", "messages": [{ "role": "user", "content": question }], "tools": [tool] });
        call(&self.groups.cluster, "coordinator-1", key, "POST /v1/chat/completions", &request)
    }

    /// Returns the names and the contents of all files in a bundle, as Python unpacks them.
    fn bundle(&self, flags: &[&str]) -> Result<String> {
        let archive = self.file("bundle.zip").to_string_lossy().into_owned();
        self.text(&[&["support-bundle", "--output", &archive], flags].concat())?;
        let unpack = "import sys, zipfile; z = zipfile.ZipFile(sys.argv[1]); [print('FILE', n, z.read(n).decode()) for n in z.namelist()]";
        stdout_of(Command::new(python()?).args(["-c", unpack, &archive]).output()?)
    }

    fn check_bundle(&self) -> Result<()> {
        let cluster = &self.groups.cluster;
        let key = self.text(&["key", "create", "acme"])?.trim().to_owned();
        self.ask(&key, &format!("planted prompt with {key}"))?;

        let log = self.text(&["logs", "m"])?;
        assert!(log.contains("planted prompt") && log.contains(&key), "{log}");

        let engine_key = fs::read_dir(self.folder.path())?
            .flatten()
            .find_map(|file| Some(file.file_name().to_str()?.strip_prefix("key-")?.to_owned()));
        let secrets = [key.as_str(), HUB_TOKEN, &engine_key.context("the engine's key")?];

        let bundle = self.bundle(&[])?;
        let full = self.bundle(&["--full-logs"])?;
        assert!(secrets.iter().all(|secret| !bundle.contains(secret) && !full.contains(secret)), "{full}");
        assert!(
            !bundle.contains("planted prompt")
                && full.contains("planted prompt")
                && full.contains("warning: the engine logs"),
            "{bundle}"
        );

        for file in [
            "versions.json",
            "gpus.json",
            "events.json",
            "deployments.json",
            "configurations/node-1.toml",
            "configurations/coordinator-1.toml",
            "starts/node-1/vllm-m.log",
            "reports/model-test-",
        ] {
            assert!(bundle.matches(file).count() >= 2, "{file} is not both listed and included: {bundle}");
        }

        assert!(
            ["Starting with", "HF_TOKEN = \"[redacted]\"", "\"kernel\"", "`tool_call_parser`"]
                .iter()
                .all(|text| bundle.contains(text)),
            "{bundle}"
        );

        cluster.hold_restarts(true)?;
        cluster.kill("node-1")?;
        assert!(self.bundle(&[])?.contains("not included: node-1: "));

        Ok(())
    }
}

#[test]
fn the_faults_of_a_model_are_named_and_their_bundle_has_no_secrets() -> Result<()> {
    let team = Team::start(1, json!({}))?;
    // A healthy model also misses once if the second turn goes to another replica.
    fs::write(team.file("faults"), "misses-second-turns")?;

    let checks = test_model(&team.groups.cluster, &["m", "--timeout=10"])?;
    assert!(checks.values().all(|text| text.starts_with("passed")), "{checks:#?}");
    assert!(checks["prefix cache"].contains("cached in turn 3"), "{checks:#?}");

    let quick = FAULTS[..8].iter().copied().filter(|(fault, ..)| *fault != "ignores-cancellation");
    team.check_faults(&quick.collect::<Vec<_>>())?;
    check_refusal(
        &team.groups.cluster.run(&["model", "test", "n"])?,
        1,
        &["not served", "choose one of these: m"],
    )?;

    check_refusal(
        &team.groups.cluster.run(&["model", "test", "m", "--disrupt"])?,
        1,
        &["is killed", "--yes"],
    )?;

    team.check_bundle()
}

#[test]
#[ignore = "takes a minute: make verify-model-test"]
fn each_fault_fails_only_its_own_check() -> Result<()> {
    let team = Team::start(1, json!({}))?;
    FAULTS.chunks(1).try_for_each(|fault| team.check_faults(fault))
}

#[test]
#[ignore = "takes minutes: make verify-model-test"]
fn each_disruption_passes_puts_its_settings_back_and_fails_for_its_fault() -> Result<()> {
    let team = Team::start(1, json!({ "sleep": true, "autoscaling": { "min": 2, "max": 2 }, "gpus": 1 }))?;
    let cluster = &team.groups.cluster;
    let before = team.text(&["export"])?;
    let disrupt = |kinds: &str| test_model(cluster, &["m", "--yes", "--timeout=30", kinds]);
    let checks = disrupt("--disrupt")?;
    assert!(checks.len() == 19 && checks.values().all(|text| text.starts_with("passed")), "{checks:#?}");
    assert!(checks["killed engine"].contains("got all") && team.text(&["audit"])?.contains("KillEngine"));

    for (fault, kinds, check, finding) in [
        ("no-wake", "--disrupt=sleep", "sleep and wake", "started anew"),
        ("no-sleep", "--disrupt=sleep", "sleep and wake", "stopped instead of sleeping"),
        ("fail-late", "--disrupt=kill", "killed engine", "did not come back"),
    ] {
        fs::write(team.file(fault), "")?;
        let checks = disrupt(kinds)?;
        assert!(checks[check].starts_with("failed") && checks[check].contains(finding), "{checks:#?}");
        assert_eq!(team.text(&["export"])?, before);
    }

    Ok(())
}

#[test]
#[ignore = "takes a minute: make verify-model-test"]
fn a_driver_that_hangs_fails_the_clock_limit() -> Result<()> {
    let team = Team::start(1, json!({ "gpus": 1 }))?;
    let cluster = &team.groups.cluster;
    let address = cluster.process("node-1")?.http.context("an HTTP port")?;
    for gpu in 0..2 {
        http::put_json(&address, &format!("/simulated/simulated-{gpu}"), r#"{"faults": ["blocked"]}"#)?;
    }

    let checks = test_model(cluster, &["m", "--yes", "--disrupt=clock"])?;
    assert_eq!(with_result(&checks, "failed"), ["clock limit"], "{checks:#?}");
    assert!(checks["clock limit"].contains("did not follow its limit"), "{checks:#?}");

    let budgets: Value = serde_json::from_str(&team.text(&["power", "list", "--json"])?)?;
    assert_eq!(budgets[0].get("budget_watts"), Some(&Value::Null));

    Ok(())
}

#[test]
#[ignore = "takes minutes: make verify-model-test"]
fn granite_passes_on_the_built_in_engine() -> Result<()> {
    check_granite(
        &TestCluster::start(&["--coordinators=1", "--nodes=1", "--context=2048", "--model", GRANITE])?,
        &[],
    )
}

#[test]
fn a_version_whose_tool_calls_break_is_rolled_back_unless_an_admin_forces_it() -> Result<()> {
    let team = Team::start(1, json!({ "gpus": 1 }))?;
    fs::write(team.file("faults-1000"), "unparsed-calls")?;
    let reason = "failed the tool call check, which the version before it passed: it wrote \"[TOOL_CALLS]";
    check_refusal(&team.apply(1000, json!({ "gpus": 1 }), &["--wait"])?, 1, &["rolled back", reason])?;
    assert!(!team.text(&["usage", "--json"])?.contains("\"m\""), "nobody pays for a check");

    // This version passes the checks.
    fs::write(team.file("faults-1008"), "broken-calls")?;
    let cluster = &team.groups.cluster;
    let key = team.text(&["key", "create", "acme"])?.trim().to_owned();
    let paused = json!({ "gpus": 1, "rollout": { "rollback_on_regression": true, "canary_percent": 50 } });
    stdout_of(team.apply(1008, paused, &["--wait"])?)?;
    let turn = std::cell::Cell::new(0);
    cluster.wait_for("a rollback", |_| {
        (0..8).for_each(|_| {
            drop(team.ask(&key, &format!("{} agent: the weather in Paris", turn.replace(turn.get() + 1))));
        });
        team.text(&["events"])
            .is_ok_and(|events| events.contains("-1008-gpus-1-vllm broke the tool calls of"))
    })?;

    stdout_of(team.apply(1000, json!({ "gpus": 1 }), &["--wait", "--skip-quick-checks"])?)?;
    assert!(team.text(&["audit", "--json"])?.contains("skip_quick_checks"));
    Ok(())
}

fn bench(subject: &Subject, file: &str, flags: &str) -> Result<Value> {
    let path = subject.folder.path().join(file);
    subject.run(&format!("bench --agents --output {} {flags}", path.display()))?;
    ensure!(fs::read_to_string(path.with_extension("html"))?.contains("<svg"));
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

/// Writes a trace of conversations whose prompts keep their length, and returns its option.
fn steady_trace(subject: &Subject, blocks: u64, delay_ms: u64) -> Result<String> {
    let row = |conversation: u64| {
        let ids = Vec::from_iter(conversation * blocks..(conversation + 1) * blocks);
        format!("{}\r\n", json!({ "session_id": conversation, "delay": delay_ms, "input_length": blocks * 512, "output_length": 4, "hash_ids": ids })).repeat(200)
    };
    let path = subject.folder.path().join("trace.jsonl");
    fs::write(&path, ["\u{feff}".to_owned()].into_iter().chain((0..64).map(row)).collect::<String>())?;
    Ok(format!("--trace {}", path.display()))
}

#[test]
fn two_searches_for_agents_are_compared() -> Result<()> {
    let subject = Subject::with_stand_in(100_000)?;
    subject.deploy(0, json!({ "context": 4096 }))?;

    let flags = format!(
        "{} --duration 1 --warm-up 0 --first-token-limit 60000 --token-limit 60000 --first-agents 2",
        steady_trace(&subject, 2, 50)?
    );
    let report = bench(&subject, "a.json", &format!("{flags} --max-agents 3"))?;
    assert!(report["agents"] == 3 && report["levels"][0]["cached_share"].as_f64() > Some(0.9), "{report}");

    let mut worse = report;
    worse["agents"] = json!(1);
    worse["too_many_agents"] = json!(2);

    let [before, after] =
        ["a.json", "b.json"].map(|name| subject.folder.path().join(name).to_string_lossy().into_owned());
    fs::write(&after, worse.to_string())?;
    let compared = helixflow_tests::program::run(&["bench", "compare", &before, &after])?;
    assert!(compared.status.code() == Some(1) && String::from_utf8(compared.stdout)?.contains("worse"));

    check_refusal(
        &subject.groups.cluster.run(&["bench", "--agents", "--trace", &before])?,
        1,
        &["not a trace", "line 1"],
    )
}

/// With a fixed prompt, the capacity is the number of prompts in the cache: a miss takes longer than the limit.
#[test]
#[ignore = "takes minutes: make verify-model-test"]
fn the_search_finds_the_capacity_of_the_stand_in() -> Result<()> {
    const PROMPT: u64 = 2048;

    for capacity in [13, 27] {
        let subject = Subject::with_stand_in(capacity * PROMPT + PROMPT / 2)?;
        let settings = subject.folder.path().join("settings.json");
        fs::write(
            &settings,
            fs::read_to_string(&settings)?.replacen('{', r#"{"prefill_tokens_per_second": 4000, "#, 1),
        )?;
        subject.deploy(0, json!({ "context": 4096 }))?;

        let flags = format!(
            "{} --duration 8 --warm-up 2 --first-token-limit 400",
            steady_trace(&subject, PROMPT / 512, 1000)?
        );
        let report = bench(&subject, "agents.json", &flags)?;
        let found = report["agents"].as_u64().context("agents")?;
        println!("capacity {capacity}, found {found}");
        ensure!(found.abs_diff(capacity) * 100 <= capacity * 15, "{report}");
    }

    Ok(())
}
