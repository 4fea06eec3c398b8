//! The command line and the console edit a model alike, no edit undoes another, and a command that waits tells the truth. The engines are
//! stand-ins.

use std::process::Command;
use std::thread;

use anyhow::{Context, Result, ensure};
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::program::{check_refusal, stderr_of, stdout_of};
use helixflow_tests::stand_in_facts;
use helixflow_tests::tiny_repository::tiny_repository;
use serde_json::{Value, json};

use crate::the_console_guards_its_routes::{call, sign_in};

const FAMILIES: [(&str, &str); 2] = [("HarbourForCausalLM", "harbour"), ("MeadowForCausalLM", "meadow")];
const FP8: &str = "--kv-cache-dtype=fp8";
const BLOCKS: &str = "--block-size=128";

/// Starts nodes with two entries for vLLM, and publishes a model of each family.
pub(crate) fn start(nodes: &str, gpus: &str) -> Result<Fleet> {
    let setup = FleetSetup::new()?;
    stand_in_facts::install(setup.folder(), "0.36.0", &FAMILIES, "")?;

    let arguments = ["4", "vllm", "--max-model-len", "{context}", "--tensor-parallel-size", "{gpus}"];
    let engine = json!({
        "extends": "vllm",
        "command": setup.stand_in("stand_in_engine.py", &arguments)?,
        "python": stand_in_facts::python_of(setup.folder()),
    });
    let mut next = engine.clone();
    next["name"] = json!("vllm-next");
    setup.set_engines(&[engine, next])?;

    let fleet = setup.start(&[
        "--coordinators=1",
        "--nodes",
        nodes,
        "--threads=1",
        "--gpus",
        gpus,
        "--memory=65536",
    ])?;
    run(&fleet, &["model", "remove", "tiny"])?;

    for (class, family) in FAMILIES {
        let mut files = tiny_repository();
        let mut config: Value = serde_json::from_slice(&files["config.json"])?;
        config["model_type"] = json!(family);
        config["architectures"] = json!([class]);

        files.insert("config.json".to_owned(), config.to_string().into());
        fleet.hub.publish(&format!("owner/{family}"), files);
    }

    Ok(fleet)
}

/// Runs a command that must succeed, and returns both of its outputs.
pub(crate) fn run(fleet: &Fleet, arguments: &[&str]) -> Result<String> {
    let output = fleet.cluster.run(arguments)?;
    Ok(stderr_of(&output) + &stdout_of(output)?)
}

fn settings(fleet: &Fleet, name: &str) -> Result<Value> {
    Ok(fleet.cluster.json(&["export", "--json"])?["deployments"][name].clone())
}

struct Console {
    api: String,
    session: String,
}

impl Console {
    fn open(fleet: &Fleet) -> Result<Self> {
        Ok(Self { api: fleet.api()?, session: sign_in(&fleet.cluster, "admin", "admin")? })
    }

    fn post(&self, verb: &str, form: &Value) -> Result<(u16, Value)> {
        let origin = format!("Origin: http://{}\r\n", self.api);
        call(&self.api, &format!("POST /console/models/{verb}"), &self.session, &origin, form)
    }
}

/// Makes an edit of `by-command` with the command line and of `by-console` with the console. Returns what the command has printed, and the
/// console's answer.
fn edit_both(
    fleet: &Fleet,
    console: &Console,
    verb: &str,
    options: &[&str],
    mut form: Value,
) -> Result<(String, Value)> {
    // The command has made its edit when it begins to wait for the rollout, which this test does not need.
    let model = form["model"].as_str().context("a model")?;
    let waits = if verb == "rollout" { &["--timeout=3"][..] } else { &[] };
    let output =
        fleet.cluster.run(&[&["model", verb, model, "--name=by-command"], waits, options].concat())?;

    form["name"] = json!("by-console");
    let (status, answer) = console.post(verb, &form)?;
    ensure!(status == 200, "{answer}");

    assert_eq!(settings(fleet, "by-command")?, settings(fleet, "by-console")?, "{}", stderr_of(&output));
    Ok((stderr_of(&output), answer))
}

#[test]
fn the_command_line_and_the_console_make_the_same_edits() -> Result<()> {
    let fleet = start("1", "8")?;
    let console = Console::open(&fleet)?;

    let form = json!({ "model": "owner/harbour", "gpus": "1", "context": 64, "engine_args": [FP8, BLOCKS] });
    edit_both(&fleet, &console, "add", &["--gpus=1", "--context=64", "--", FP8, BLOCKS], form)?;

    // Another entry of the same engine keeps the arguments, and a canary's replicas are not those of the model.
    let form = json!({ "model": "owner/harbour", "engine": "vllm-next", "traffic": 10, "replicas": 2 });
    let (printed, answer) = edit_both(
        &fleet,
        &console,
        "rollout",
        &["--engine=vllm-next", "--traffic=10", "--replicas=2"],
        form,
    )?;

    let edited = settings(&fleet, "by-command")?;
    assert_eq!((&edited["engine_args"], &edited["replicas"]), (&json!([FP8, BLOCKS]), &json!(1)));
    assert!(printed.contains("  - engine: vllm\n  + engine: vllm-next"), "{printed}");
    assert_eq!(answer["changes"][1], "+ engine: vllm-next");

    // Another family drops what was chosen for the old one.
    let (printed, answer) = edit_both(&fleet, &console, "rollout", &[], json!({ "model": "owner/meadow" }))?;

    let dropped = format!("engine_args: {BLOCKS}, which belongs to the family harbour");
    assert_eq!(settings(&fleet, "by-command")?["engine_args"], json!([FP8]));
    assert!(printed.contains(&format!("dropped {dropped}")), "{printed}");
    assert_eq!(answer["dropped"][1], dropped);

    // A form that has shown an earlier version changes nothing.
    let (_, answer) =
        console.post("rollout", &json!({ "name": "by-console", "context": 32, "version": "earlier" }))?;
    assert!(answer.to_string().contains("meanwhile"), "{answer}");

    check_concurrent_edits(&fleet)
}

/// Each of these edits asks a node before it writes, so they all begin from the same state.
fn check_concurrent_edits(fleet: &Fleet) -> Result<()> {
    let edits: [&[&str]; 4] =
        [&["--context=48"], &["--gpus=2"], &["--", "--dtype=half"], &["--max-staleness=9", "--engine=vllm"]];

    thread::scope(|scope| {
        let add = |options: &[&str]| {
            run(fleet, &[&["model", "add", "owner/meadow", "--name=by-command"], options].concat())
        };
        let threads = edits.map(|options| scope.spawn(move || add(options)));
        threads.into_iter().try_for_each(|thread| thread.join().ok().context("a thread")?.map(drop))
    })?;

    let edited = settings(fleet, "by-command")?;
    let values = ["context", "gpus", "engine_args", "max_staleness_s"].map(|key| edited[key].clone());
    assert_eq!(values, [json!(48), json!(2), json!(["--dtype=half"]), json!(9)]);
    Ok(())
}

/// Kills the only engine that has started since the order `own-gpus`, with which it notes its process id.
fn kill_canary(fleet: &Fleet) -> Result<()> {
    let pid = fleet.notes("engine-").pop().context("the canary's note")?;
    stdout_of(Command::new("kill").args(["-9", &pid]).output()?).map(drop)
}

#[test]
fn a_full_fleet_is_maintained_and_changed_without_the_hub() -> Result<()> {
    let fleet = start("2", "1")?;
    stdout_of(fleet.apply(&json!({ "m": { "model": "owner/harbour", "replicas": 2, "gpus": 1 } }), &[])?)?;
    assert_eq!(run(&fleet, &["status"])?.matches("GPU 0 (engine 0.36.0)").count(), 2);

    run(&fleet, &["node", "drain", "--force", "node-1"])?;
    assert!(run(&fleet, &["node", "uncordon", "--wait", "node-1"])?.contains("node-1 serves again"));
    assert!(run(&fleet, &["model", "list"])?.contains("2 of 2 ready"));

    let refused = fleet.cluster.run(&["model", "rollout", "m", "--image=vllm/vllm-openai:v0.36.0"])?;
    check_refusal(&refused, 1, &["does not run in a container"])?;

    fleet.hub.state().repositories.clear();
    fleet.order("own-gpus", "")?;
    run(&fleet, &["model", "rollout", "m", "--traffic=50", "--", FP8])?;

    assert_eq!(fleet.count_notes("engine-"), 1, "the canary has taken the place of one old replica");

    kill_canary(&fleet)?;
    fleet.cluster.wait_for("the halt", |_| {
        run(&fleet, &["model", "list"]).is_ok_and(|list| list.contains("is halted"))
    })?;

    let halted = fleet.cluster.run(&["model", "rollout", "m", "--traffic=50"])?;
    check_refusal(&halted, 1, &["is halted", "helixflow model rollback m", "helixflow model resume m"])?;

    assert!(run(&fleet, &["model", "resume", "m"])?.contains("gets 50 % of the requests"));
    Ok(())
}
