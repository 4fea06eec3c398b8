//! Autoscaling with real processes: replicas come and go with the load, and requests wake models that take turns on few GPUs.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError, RwLock};
use std::thread::{scope, sleep};
use std::time::Duration;

use anyhow::{Context, Result};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::http;
use helixflow_tests::program::stdout_of;
use serde_json::{Value, json};

/// Starts one node with the engines `works` and `crashes`, whose batches have two places.
fn start(coordinators: u32, gpus: u32) -> Result<Fleet> {
    let setup = FleetSetup::new()?;
    let engine = |name: &str, flag: &str| {
        let command = setup.stand_in("stand_in_engine.py", &["2", "vllm", flag])?;
        anyhow::Ok(json!({ "name": name, "dialect": "completions", "sequences": 2, "command": command }))
    };
    setup.set_engines(&[engine("works", "-")?, engine("crashes", "--crash")?])?;

    setup.start(&[&format!("--coordinators={coordinators}"), &format!("--gpus={gpus}"), "--nodes=1"])
}

fn deploy(fleet: &Fleet, names: &[&str], autoscaling: &Value) -> Result<String> {
    let mut deployments = json!({});
    for name in names {
        deployments[name] = json!({ "model": fleet.model, "engine": "works", "autoscaling": autoscaling });
    }

    stdout_of(fleet.apply(&deployments, &[])?)
}

/// Waits until the node runs a number of replicas of `m` that is accepted.
fn wait_for_replicas(fleet: &Fleet, accepts: impl Fn(usize) -> bool) -> Result<()> {
    fleet.cluster.wait_for("the replicas", |cluster| {
        let status = cluster.status().unwrap_or_default();
        let Some(replicas) = status["nodes"][0]["replicas"].as_array() else { return false };
        let phases: Vec<_> = replicas
            .iter()
            .filter(|replica| replica["model"] == "m")
            .map(|replica| &replica["phase"])
            .collect();
        phases.iter().all(|phase| *phase == "ready") && accepts(phases.len())
    })
}

/// Moves the clients to a follower, since HTTP requests end with their gateway, and kills the leader.
fn kill_leader(fleet: &Fleet, api: &RwLock<String>) -> Result<()> {
    let leader =
        fleet.cluster.wait_for_some("a leader", |cluster| cluster.status().ok()?["leader"].as_u64())?;
    let follower = fleet.api_of(leader % 3 + 1)?;
    fleet.cluster.wait_for("a gateway", |_| ask(&follower, "m", 1).0 == 200)?;
    *api.write().unwrap_or_else(PoisonError::into_inner) = follower;
    fleet.cluster.kill(&format!("coordinator-{leader}")).map(drop)
}

fn ask(api: &str, model: &str, tokens: u32) -> (u16, String) {
    let request = json!({ "model": model, "prompt": "a", "max_tokens": tokens });
    http::post_json_within(Duration::from_secs(180), api, "/v1/completions", &request.to_string())
        .unwrap_or_else(|error| (0, format!("{error:#}")))
}

#[test]
fn five_times_the_load_adds_replicas_and_its_end_removes_them_while_leaders_are_killed() -> Result<()> {
    let fleet = start(3, 4)?;
    // A long queue time leaves no reserve, so that one client needs one replica however slow the machine is.
    deploy(&fleet, &["m"], &json!({ "max": 4, "queue_time_ms": 60_000, "scale_down_delay_s": 3 }))?;

    let api = RwLock::new(fleet.api_of(1)?);
    let clients = AtomicUsize::new(1);
    let failures = Mutex::new(Vec::new());
    let client = |number: usize| {
        while clients.load(Relaxed) > 0 {
            if number >= clients.load(Relaxed) {
                sleep(Duration::from_millis(50));
                continue;
            }
            let answer = ask(&api.read().unwrap(), "m", 40);
            failures.lock().unwrap().extend((answer.0 != 200).then_some(answer));
        }
    };

    let plan = |cluster: &TestCluster| cluster.run(&["plan"]).and_then(stdout_of).unwrap_or_default();
    scope(|scope| {
        (0..5).for_each(|number| drop(scope.spawn(move || client(number))));

        let steps = || {
            fleet.cluster.wait_for("a measured demand", |cluster| {
                let plan = plan(cluster);
                plan.contains("m has 1 of 1 to 4 replicas: ") && plan.contains("tokens/s")
            })?;

            clients.store(5, Relaxed);
            kill_leader(&fleet, &api)?;
            wait_for_replicas(&fleet, |count| count >= 2)?;
            clients.store(1, Relaxed);
            kill_leader(&fleet, &api)?;
            wait_for_replicas(&fleet, |count| count == 1)
        };
        let result = steps();
        clients.store(0, Relaxed);
        result.with_context(|| plan(&fleet.cluster))
    })?;

    assert_eq!(*failures.lock().unwrap(), []);
    let events = stdout_of(fleet.cluster.run(&["events"])?)?;
    assert!(events.contains("the autoscaler changed the replicas from 1 to"), "{events}");

    Ok(())
}

#[test]
fn a_hundred_requests_wake_one_replica_and_are_all_answered() -> Result<()> {
    let fleet = start(1, 2)?;
    let api = fleet.api_of(1)?;
    let run = |arguments: &[&str]| stdout_of(fleet.cluster.run(arguments)?);

    // Allow a long queue time, so that the backlog needs no second replica however slowly a busy machine works it off.
    let limits = json!({ "min": 0, "max": 2, "queue_time_ms": 60_000, "scale_down_delay_s": 2 });
    deploy(&fleet, &["m"], &limits)?;
    wait_for_replicas(&fleet, |count| count == 0)?;
    assert!(deploy(&fleet, &["m"], &limits)?.contains("m unchanged"));
    let metrics = http::get(&fleet.cluster.process("coordinator-1")?.http.context("a port")?, "/metrics")?.1;
    assert!(metrics.contains("helixflow_model_min_replicas{model=\"m\"} 0"), "{metrics}");
    assert!(
        run(&["model", "list", "--served"])?
            .contains("m scales between 0 and 2 replicas, and starts with its next request")
    );

    let answers = scope(|scope| {
        let clients: Vec<_> = (0..100).map(|_| scope.spawn(|| ask(&api, "m", 2))).collect();
        clients
            .into_iter()
            .map(|client| client.join().unwrap())
            .filter(|answer| answer.0 != 200)
            .collect::<Vec<_>>()
    });
    assert_eq!(answers, []);
    wait_for_replicas(&fleet, |count| count == 0)?;
    let events = run(&["events"])?;
    assert_eq!(events.matches("place m version").count(), 2, "{events}");

    assert!(run(&["model", "scale", "m", "0"])?.contains("autoscaling is off"));
    fleet.cluster.wait_for("a refusal", |_| ask(&api, "m", 1).1.contains("is scaled to 0 replicas"))?;
    assert!(run(&["model", "scale", "m", "--min=0", "--max=1"])?.contains("between 0 and 1"));
    fleet.cluster.wait_for("an answer", |_| ask(&api, "m", 1).0 == 200)
}

#[test]
fn requests_with_a_wrong_key_or_above_their_rate_limit_wake_no_model() -> Result<()> {
    let fleet = start(1, 2)?;
    let api = fleet.api_of(1)?;
    let run = |arguments: &[&str]| stdout_of(fleet.cluster.run(arguments)?);
    deploy(&fleet, &["m", "refused"], &json!({ "min": 0, "max": 1, "scale_down_delay_s": 2 }))?;
    let key = run(&["key", "create", "acme"])?;
    run(&["tenant", "quota", "acme", "--requests-per-minute", "1"])?;
    fleet.cluster.wait_for("idle GPUs", |cluster| {
        let status = cluster.status().unwrap_or_default();
        status["nodes"][0]["replicas"]
            .as_array()
            .is_some_and(|all| all.iter().all(|replica| replica["model"] == "tiny"))
    })?;

    assert_eq!(status_with_key(&api, "m", key.trim())?, 200);
    assert_eq!(status_with_key(&api, "refused", key.trim())?, 429);
    assert_eq!(status_with_key(&api, "refused", &format!("{}x", key.trim()))?, 401);
    // The autoscaler runs several times before it stops `m`.
    wait_for_replicas(&fleet, |count| count == 0)?;
    let events = run(&["events"])?;
    let starts = ["place m version", "place refused version"].map(|event| events.matches(event).count());
    assert_eq!(starts, [2, 1], "each model starts once when it is added: {events}");
    Ok(())
}

/// Sends a forwarded request, because other requests from this machine need no valid key.
fn status_with_key(api: &str, model: &str, key: &str) -> Result<u16> {
    let body = json!({ "model": model, "prompt": "a", "max_tokens": 1 }).to_string();
    let request = format!(
        "POST /v1/completions HTTP/1.0\r\nHost: {api}\r\nVia: 1.1 proxy\r\nAuthorization: Bearer {key}\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    Ok(http::exchange(api, &request)?.0.split(' ').nth(1).context("a status line")?.parse()?)
}

#[test]
fn ten_busy_models_take_turns_on_two_gpus() -> Result<()> {
    let fleet = start(1, 2)?;
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
    deploy(&fleet, &names, &json!({ "min": 0, "max": 1 }))?;

    let api = fleet.api_of(1)?;
    let answered = Mutex::new(BTreeSet::new());
    let failures = Mutex::new(Vec::new());
    let is_over = || answered.lock().unwrap().len() == names.len() || !failures.lock().unwrap().is_empty();

    // No client pauses, so a model gets a GPU only by ending another one's turn.
    let client = |name: &'static str| {
        while !is_over() {
            match ask(&api, name, 40) {
                (200, _) => drop(answered.lock().unwrap().insert(name)),
                failure if !is_over() => failures.lock().unwrap().push(failure),
                _ => {}
            }
        }
    };

    scope(|scope| {
        names.into_iter().for_each(|name| drop(scope.spawn(move || client(name))));
        let result = fleet.cluster.wait_for("an answer of each model", |_| is_over());
        // This ends the requests that wait for their next turn.
        fleet.cluster.kill("coordinator-1").and(result)
    })?;

    assert_eq!(*failures.lock().unwrap(), []);
    Ok(())
}

#[test]
fn every_coordinator_knows_a_model_once_it_is_added() -> Result<()> {
    let fleet = start(3, 1)?;
    let apis = [fleet.api_of(1)?, fleet.api_of(2)?, fleet.api_of(3)?];
    for name in ["a", "b", "c", "d"] {
        let options = ["--name", name, "--engine=works", "--replicas=0"];
        stdout_of(fleet.cluster.run(&[&["model", "add", &fleet.model][..], &options].concat())?)?;
        assert_eq!(apis.each_ref().map(|api| ask(api, name, 1).0), [503; 3]);
    }

    assert_eq!(apis.each_ref().map(|api| ask(api, "typo", 1).0), [404; 3]);
    Ok(())
}

#[test]
fn requests_for_a_model_that_never_starts_get_its_error() -> Result<()> {
    let fleet = start(1, 1)?;
    let options = ["--name=m", "--engine=crashes", "--min-replicas=0", "--max-replicas=1"];
    stdout_of(fleet.cluster.run(&[&["model", "add", &fleet.model][..], &options].concat())?)?;

    let api = fleet.api_of(1)?;
    assert_eq!(http::get(&api, "/v1/models/m")?.0, 200);

    let (status, error) = ask(&api, "m", 1);
    assert!(
        status == 503 && error.contains("model m cannot start") && error.contains("CUDA out of memory"),
        "{error}"
    );

    // The error outlives the replica, which the autoscaler stops.
    let entry = json!({ "model": fleet.model, "engine": "crashes", "autoscaling": { "min": 0, "max": 1, "scale_down_delay_s": 1 } });
    let file = json!({ "deployments": { "m": entry } }).to_string();
    let waited = fleet.cluster.run_with_input(&["apply", "-f", "-", "--wait"], &file)?;
    assert!(
        !waited.status.success() && String::from_utf8_lossy(&waited.stderr).contains("CUDA out of memory"),
        "{waited:?}"
    );

    Ok(())
}
