//! A family that the binary does not know is served through a recipe file, and a model on which the engine would fail is refused before its
//! download. The engine is a stand-in; `make verify-vllm-versions` asks the real one.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::process::Output;

use anyhow::{Context, Result, ensure};
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::program::{check_refusal, run, stderr_of, stdout_of};
use helixflow_tests::stand_in_hub::{COMMIT, TOKEN};
use helixflow_tests::tiny_repository::tiny_repository;
use helixflow_tests::{http, stand_in_facts};
use serde_json::{Value, json};

const REPO: &str = "owner/harbour";
const KNOWN: [(&str, &str); 1] = [("HarbourForCausalLM", "harbour")];
/// A format of calls that no node can parse.
const TEMPLATE: &str = "{{ tools | tojson }}{% for m in messages %}{{ m.role }}: {{ m.content }}{% for c in m.tool_calls %}\
    ~{{ c.function.name }}~{{ c.function.arguments | tojson }}~{% endfor %}{{ eos_token }}{% endfor %}assistant: ";
const RECIPE: &str = r#"engine = "vllm"
model_types = ["harbour"]

[[settings]]
tool_call_parser = "harbour"
arguments = ["--block-size=128"]
tuning = { "FP8 KV cache" = "--kv-cache-dtype=fp8" }
variants = { "owner/harbour" = "owner/harbour-fp8" }
"#;

/// Starts a node whose engine has the keys of the shipped vLLM, and publishes the family on the hub.
fn start(coordinators: &str) -> Result<Fleet> {
    let setup = FleetSetup::new()?;
    stand_in_facts::install(setup.folder(), "0.36.0", &KNOWN, "")?;
    setup.order("parsed", &json!([["name", "depth"], ["arguments", "{}"]]).to_string())?;

    let arguments = ["1", "vllm", "--max-model-len", "{context}", "--tensor-parallel-size", "{gpus}"];
    let engine = json!({
        "extends": "vllm",
        "command": setup.stand_in("stand_in_engine.py", &arguments)?,
        "python": stand_in_facts::python_of(setup.folder()),
    });

    let mut trusting = engine.clone();
    trusting["name"] = json!("trusting");
    trusting["allow_remote_code"] = json!(true);
    setup.set_engines(&[engine, trusting])?;

    let options = ["--coordinators", coordinators, "--nodes=1", "--threads=1", "--gpus=4", "--memory=65536"];
    let fleet = setup.start_with_variables(&options, &[("HF_TOKEN", TOKEN)])?;

    publish(&fleet, REPO, &json!({}))?;
    publish(&fleet, "owner/harbour-fp8", &json!({ "variant": true }))?;
    Ok(fleet)
}

fn publish(fleet: &Fleet, repo: &str, keys: &Value) -> Result<()> {
    let mut files = tiny_repository();
    let mut config: Value = serde_json::from_slice(&files["config.json"])?;
    config["model_type"] = json!(KNOWN[0].1);
    config["architectures"] = json!([KNOWN[0].0]);
    config.as_object_mut().context("keys")?.extend(keys.as_object().cloned().unwrap_or_default());

    files.extend([
        ("config.json".to_owned(), config.to_string().into()),
        ("chat_template.jinja".to_owned(), TEMPLATE.into()),
    ]);
    fleet.hub.publish(repo, files);
    Ok(())
}

/// Runs a command that must succeed, and returns both of its outputs.
fn output_of(fleet: &Fleet, arguments: &[&str]) -> Result<String> {
    let output = fleet.cluster.run(arguments)?;
    Ok(stderr_of(&output) + &stdout_of(output)?)
}

fn expect_output(fleet: &Fleet, arguments: &[&str], texts: &[&str]) -> Result<()> {
    let output = output_of(fleet, arguments)?;
    ensure!(
        texts.iter().all(|text| output.contains(text)),
        "{arguments:?} lacks one of {texts:?}:\n{output}"
    );
    Ok(())
}

fn add_recipe(fleet: &Fleet, text: &str) -> Result<Output> {
    let file = fleet.folder().join("harbour.toml");
    fs::write(&file, text)?;
    fleet.cluster.run(&["recipe", "add", &file.to_string_lossy()])
}

fn post_once_served(fleet: &Fleet, path: &str, request: &Value) -> Result<(u16, String)> {
    let api = fleet.api()?;
    fleet.cluster.wait_for_some("the model", |_| {
        http::post_json(&api, path, &request.to_string()).ok().filter(|(code, _)| ![404, 503].contains(code))
    })
}

/// Returns the status and the body of a chat with a tool.
fn chat_with_tool(fleet: &Fleet, model: &str) -> Result<(u16, String)> {
    let tools = json!([{ "type": "function", "function": { "name": "depth" } }]);
    post_once_served(
        fleet,
        "/v1/chat/completions",
        &json!({ "model": model, "messages": [{ "role": "user", "content": "?" }], "tools": tools }),
    )
}

/// Returns the arguments of the engine that got the latest chat.
fn engine_arguments(fleet: &Fleet) -> Result<String> {
    let chat = fleet.read_note("last-chat")?;
    Ok(serde_json::from_value::<Vec<String>>(chat["arguments"].clone())?.join(" "))
}

#[test]
fn a_new_family_gets_tool_calls_through_a_recipe_file_that_restarts_nothing() -> Result<()> {
    let fleet = start("3")?;
    expect_output(&fleet, &["model", "add", REPO], &["nobody can parse its tool calls", "add a recipe"])?;
    assert_eq!(chat_with_tool(&fleet, REPO)?.0, 400);

    check_refusal(
        &add_recipe(&fleet, &RECIPE.replace("tool_call_parser", "tool_parser"))?,
        1,
        &["harbour.toml", "tool_call_parser"],
    )?;
    check_refusal(&add_recipe(&fleet, &RECIPE.replace("size=128", "size 128"))?, 1, &["--flag=value"])?;
    let joined = RECIPE.replace("size=128", "size=128 --enforce-eager");
    check_refusal(&add_recipe(&fleet, &joined)?, 1, &["--enforce-eager an item of its own"])?;

    let doubted = add_recipe(&fleet, &format!("{RECIPE}gpus = [\"hoper\"]\n"))?;
    assert!(stderr_of(&doubted).contains("warning: gpus: \"hoper\" matches no known GPU"), "{doubted:?}");

    stdout_of(add_recipe(&fleet, &format!("\u{feff}{}", RECIPE.replace('\n', "\r\n")))?)?;
    assert!(
        stdout_of(add_recipe(&fleet, &output_of(&fleet, &["recipe", "show", "harbour"])?)?)?
            .contains("unchanged")
    );
    expect_output(&fleet, &["model", "add", REPO], &["is unchanged"])?;
    (1..=3).try_for_each(|number| fleet.cluster.restart(&format!("coordinator-{number}")))?;
    expect_output(&fleet, &["recipe", "list"], &["harbour", "added", "kimi-k3", "shipped"])?;

    expect_output(
        &fleet,
        &["model", "rollout", REPO],
        &["will parse its tool calls, with the parser harbour", "adds --block-size=128"],
    )?;
    // The version keeps its recipe, also through a restart of its node.
    output_of(&fleet, &["recipe", "remove", "harbour"])?;
    fleet.cluster.reboot("node-1")?;
    let (status, answer) = chat_with_tool(&fleet, REPO)?;
    assert!(status == 200 && answer.contains(r#""name":"depth""#), "{answer}");
    let arguments = engine_arguments(&fleet)?;
    for expected in [
        "--enable-prompt-token-ids",
        "--tool-call-parser harbour",
        "--block-size=128",
        "--max-model-len auto",
    ] {
        assert!(arguments.contains(expected) && !arguments.contains("fp8"), "{arguments}");
    }
    let questions = fs::read_to_string(fleet.folder().join("asked"))?.lines().count();
    assert_eq!(questions, 2, "each of the two engines is asked once");

    output_of(&fleet, &["model", "rollback", REPO])?;
    assert_eq!(chat_with_tool(&fleet, REPO)?.0, 400);
    Ok(())
}

#[test]
fn tuning_is_offered_and_one_option_takes_it() -> Result<()> {
    let fleet = start("1")?;
    fs::write(fleet.folder().join("fitted"), "32")?;
    stdout_of(add_recipe(&fleet, RECIPE)?)?;
    let offer =
        ["--tune takes them", "smaller variant: owner/harbour-fp8", "FP8 KV cache: --kv-cache-dtype=fp8"];
    expect_output(&fleet, &["model", "add", REPO, "--dry-run"], &offer)?;
    check_refusal(
        &fleet.cluster.run(&["model", "add", REPO, "--", "--chat-template=/etc/shadow"])?,
        1,
        &["allowed_flags"],
    )?;
    let add = ["model", "add", REPO, "--tune", "--", "--max-num-seqs", "4"];
    expect_output(&fleet, &add, &["tuned with smaller variant", "tuned with FP8 KV cache", "is added"])?;
    expect_output(&fleet, &add, &["is unchanged"])?;
    let exported = &fleet.cluster.json(&["export", "--json"])?["deployments"][REPO];
    assert_eq!(exported["model"], "owner/harbour-fp8");
    assert_eq!(exported["engine_args"], json!(["--max-num-seqs", "4", "--kv-cache-dtype=fp8"]));

    // The engine has found memory for only 32 tokens.
    let (status, answer) = post_once_served(
        &fleet,
        "/v1/completions",
        &json!({ "model": REPO, "prompt": vec![5; 40], "max_tokens": 1 }),
    )?;
    assert!(status == 400 && answer.contains("32"), "{answer}");
    Ok(())
}

#[test]
fn a_model_on_which_the_engine_would_fail_is_refused_unless_it_is_deployed_or_the_check_is_skipped()
-> Result<()> {
    let fleet = start("1")?;
    let next = "owner/next";
    let cluster = &fleet.cluster;
    let folder = fleet.folder();
    publish(&fleet, next, &json!({ "model_type": "next", "architectures": ["NextForCausalLM"] }))?;
    let texts = ["vllm 0.36.0 cannot load the architecture NextForCausalLM", "--skip-engine-check"];
    check_refusal(&cluster.run(&["model", "add", next])?, 1, &texts)?;
    let file = format!("deployments:\n  {next}: {{replicas: 0}}\n");
    check_refusal(&cluster.run_with_input(&["apply", "-f", "-"], &file)?, 1, &texts)?;
    stdout_of(cluster.run_with_input(&["apply", "-f", "-", "--skip-engine-check"], &file)?)?;
    assert!(stdout_of(cluster.run_with_input(&["apply", "-f", "-"], &file)?)?.contains("unchanged"));
    stdout_of(add_recipe(&fleet, &RECIPE.replace("--block-size=128", "--trust-remote-code"))?)?;
    check_refusal(
        &cluster.run(&["model", "add", REPO])?,
        1,
        &["the recipe harbour cannot be applied", "allowed_flags"],
    )?;
    output_of(&fleet, &["recipe", "remove", "harbour"])?;

    // The engine is upgraded while the node runs.
    stand_in_facts::install(folder, "0.40.0", &KNOWN, "--scheduling-policy")?;
    check_refusal(
        &cluster.run(&["model", "add", REPO])?,
        1,
        &["vllm 0.40.0 has no flag --scheduling-policy"],
    )?;
    let checked = run(&["check", &cluster.data_dir().join("node-1/config.toml").to_string_lossy()])?;
    let report = String::from_utf8_lossy(&checked.stdout);
    assert!(
        !checked.status.success()
            && report.contains("has no flag --scheduling-policy: correct `generate_arguments`"),
        "{report}"
    );
    expect_output(&fleet, &["model", "rollout", next], &["it keeps its version"])?;
    stand_in_facts::install(folder, "0.40.0", &KNOWN, "")?;
    expect_output(&fleet, &["model", "add", REPO, "--dry-run"], &["newer than this HelixFlow knows"])?;
    fs::remove_file(folder.join("facts"))?;
    expect_output(
        &fleet,
        &["model", "add", REPO, "--dry-run"],
        &["has not reported its version", "No such file"],
    )
}

#[test]
fn code_is_trusted_at_one_commit_and_only_where_the_node_permits_it() -> Result<()> {
    let fleet = start("1")?;
    let other = "f".repeat(40);
    publish(
        &fleet,
        REPO,
        &json!({ "model_type": "custom", "auto_map": { "AutoConfig": "harbour.Config" } }),
    )?;
    let add = |more: &[&str]| fleet.cluster.run(&[&["model", "add", REPO], more].concat());
    check_refusal(&add(&[])?, 1, &["its configuration needs the Python code", "allow_remote_code", COMMIT])?;
    check_refusal(
        &add(&["--trust-remote-code", COMMIT, "--engine=vllm", "--skip-engine-check"])?,
        1,
        &["allow_remote_code"],
    )?;
    check_refusal(&add(&["--trust-remote-code", "true", "--engine=trusting"])?, 1, &["whole commit"])?;
    check_refusal(
        &add(&["--trust-remote-code", &other, "--engine=trusting", "--skip-engine-check"])?,
        1,
        &["is trusted at", COMMIT],
    )?;
    stdout_of(add(&["--trust-remote-code", COMMIT, "--engine=trusting"])?)?;
    chat_with_tool(&fleet, REPO)?;
    assert!(engine_arguments(&fleet)?.ends_with("--trust-remote-code"));
    assert_eq!(fleet.cluster.json(&["export", "--json"])?["deployments"][REPO]["trust_remote_code"], COMMIT);

    output_of(&fleet, &["model", "add", "owner/harbour-fp8", "--name", REPO])?;
    assert_eq!(
        fleet.cluster.json(&["export", "--json"])?["deployments"][REPO]["trust_remote_code"],
        Value::Null
    );
    Ok(())
}
