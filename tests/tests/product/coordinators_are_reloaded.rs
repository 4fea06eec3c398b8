//! A coordinator is reloaded without refusing a client, and an upgrade of all processes fails no request and restarts no engine.
//!
//! The test plays the part of systemd. `make verify-systemd` has the real one.
#![expect(clippy::disallowed_methods, reason = "a test controls real processes in real time")]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use helixflow_tests::cluster::{TINY_MODEL, is_alive};
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::program::{check_refusal, run, stdout_of};
use helixflow_tests::sse::EventStream;
use helixflow_tests::stream_hold::HeldStreams;
use helixflow_tests::{binary, http};
use serde_json::{Value, json};

/// With a single client, a request would often miss the moment in which the new process has no report yet.
const CLIENTS: usize = 4;

/// A cluster whose processes the test has taken over from `helixflow up`.
struct Machines {
    fleet: Fleet,
    /// The present process of each service.
    pids: BTreeMap<String, u32>,
    /// The processes that have been replaced, and may still run.
    replaced: Vec<u32>,
    /// Receives what the first coordinator tells systemd.
    notifications: UnixDatagram,
}

impl Machines {
    /// Starts some machines, each with a coordinator and a node, and one replica in all.
    fn start(count: u32) -> Result<Self> {
        let setup = FleetSetup::new()?;
        let command = setup.stand_in("stand_in_engine.py", &["8", "vllm"])?;
        setup.set_engines(&[json!({ "extends": "vllm", "command": command, "models": [TINY_MODEL] })])?;

        let sizes = [format!("--coordinators={count}"), format!("--nodes={count}")];
        let fleet = setup.start(&[&sizes[0], &sizes[1], "--replicas=1", "--allow-faults"])?;
        fleet.cluster.hold_restarts(true)?;

        let notifications = UnixDatagram::bind(fleet.folder().join("notify-coordinator-1"))?;
        notifications.set_read_timeout(Some(Duration::from_secs(60)))?;

        let processes = fleet.cluster.record()?.processes;
        let pids = processes.iter().map(|process| (process.id.clone(), process.pid)).collect();
        let mut machines = Self { fleet, pids, replaced: Vec::new(), notifications };

        for coordinator in processes.iter().filter(|process| process.role == "coordinator") {
            machines.restart(&coordinator.id, "-KILL")?;
        }
        Ok(machines)
    }

    fn config(&self, id: &str) -> PathBuf {
        self.fleet.cluster.data_dir().join(id).join("config.toml")
    }

    /// Ends a process with a signal, starts it again, and waits until it has rejoined.
    fn restart(&mut self, id: &str, signal: &str) -> Result<()> {
        let cluster = &self.fleet.cluster;
        let old = self.pids[id];
        ensure!(Command::new("kill").args([signal, &old.to_string()]).status()?.success());
        cluster.wait_for("the end of the process", |_| !is_alive(old))?;

        let log = fs::File::options().append(true).open(cluster.data_dir().join(format!("logs/{id}.log")))?;
        let mut command = Command::new(binary()?);
        command.args([&cluster.process(id)?.role, "run", "--config"]).arg(self.config(id));
        if id == "coordinator-1" {
            command.env("NOTIFY_SOCKET", self.fleet.folder().join("notify-coordinator-1"));
        }

        let pid = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?.id();
        self.pids.insert(id.to_owned(), pid);
        self.wait_until_rejoined(id)
    }

    fn try_reload(&self, id: &str) -> Result<Output> {
        run(&["coordinator", "reload", "--config", &self.config(id).to_string_lossy()])
    }

    fn reload(&mut self, id: &str) -> Result<()> {
        let said = stdout_of(self.try_reload(id)?)?;
        let pid = said.split_whitespace().last().context("a process id")?.parse()?;

        self.replaced.extend(self.pids.insert(id.to_owned(), pid));
        self.wait_until_rejoined(id)
    }

    fn wait_until_rejoined(&self, id: &str) -> Result<()> {
        let address = self.fleet.cluster.process(id)?.http.context("a port for probes")?;
        let has_rejoined = || http::get(&address, "/readyz/rejoined").is_ok_and(|(status, _)| status == 200);

        self.fleet.cluster.wait_for("the process to rejoin", |_| has_rejoined())
    }

    fn wait_for_notification(&self, expected: &str) -> Result<()> {
        let mut buffer = [0; 256];
        loop {
            let length =
                self.notifications.recv(&mut buffer).with_context(|| format!("waiting for {expected}"))?;
            if String::from_utf8_lossy(&buffer[..length]).trim() == expected {
                return Ok(());
            }
        }
    }

    /// Runs `work` while some clients each send one request after the other. Returns their number, and the longest time that one took.
    fn under_load(&mut self, work: impl FnOnce(&mut Self) -> Result<()>) -> Result<(u32, Duration)> {
        let api = self.fleet.api()?;
        let request = json!({ "model": TINY_MODEL, "prompt": "a", "max_tokens": 1 }).to_string();
        let is_over = AtomicBool::new(false);

        let client = || {
            let mut count = 0;
            let mut longest = Duration::ZERO;

            while !is_over.load(Relaxed) {
                let began = Instant::now();
                let (status, answer) =
                    http::post_json_within(Duration::from_secs(60), &api, "/v1/completions", &request)?;
                ensure!(status == 200, "{status} {answer}");

                count += 1;
                longest = longest.max(began.elapsed());
            }

            Ok((count, longest))
        };

        std::thread::scope(|scope| {
            let clients = [(); CLIENTS].map(|()| scope.spawn(client));
            let outcome = work(self);
            is_over.store(true, Relaxed);
            outcome?;

            clients.into_iter().try_fold((0, Duration::ZERO), |(total, longest), client| {
                let (count, own_longest) = client.join().map_err(|_| anyhow!("a client has panicked"))??;
                Ok((total + count, longest.max(own_longest)))
            })
        })
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        let running = self.pids.values().chain(&self.replaced).filter(|pid| is_alive(**pid));
        let _ = Command::new("kill").arg("-KILL").args(running.map(u32::to_string)).output();
    }
}

fn open_stream(fleet: &Fleet, tokens: usize) -> Result<EventStream> {
    let request = json!({ "model": TINY_MODEL, "prompt": "a", "max_tokens": tokens, "stream": true });
    let mut stream = EventStream::open(&fleet.cluster, "/v1/completions", &request, &[])?;

    stream.next_event()?;
    Ok(stream)
}

#[test]
fn a_stream_ends_whole_and_is_recorded_after_two_reloads_that_refuse_nobody() -> Result<()> {
    let mut machines = Machines::start(1)?;
    let hold = HeldStreams::after(&machines.fleet.cluster, 10)?;
    let mut stream = open_stream(&machines.fleet, 40)?;
    let hold = hold.keep();

    for _ in 0..2 {
        machines.under_load(|machines| machines.reload("coordinator-1"))?;
        machines.wait_for_notification(&format!("MAINPID={}", machines.pids["coordinator-1"]))?;
    }
    assert!(is_alive(machines.replaced[0]), "the first process still has the stream");

    fs::remove_dir_all(hold)?;
    let (_, last) = stream.completion(|_| Ok(()))?;
    assert_eq!(last["choices"][0]["finish_reason"], "length");

    let cluster = &machines.fleet.cluster;
    cluster
        .wait_for("the end of both old processes", |_| !machines.replaced.iter().any(|pid| is_alive(*pid)))?;

    let records = cluster.json(&["usage", "--requests", "--json"])?;
    let is_whole = |record: &&Value| record["generated_tokens"] == 40;
    assert_eq!(records.as_array().context("records")?.iter().filter(is_whole).count(), 1, "{records}");

    // An erasure reads each file of the data directory, where the socket for reloads is.
    stdout_of(cluster.run(&["key", "create", "acme"])?)?;
    stdout_of(cluster.run(&["tenant", "erase", "acme", "--yes"])?)?;

    Ok(())
}

#[test]
fn a_reloaded_follower_rejoins_while_its_old_process_still_streams() -> Result<()> {
    let mut machines = Machines::start(3)?;
    let cluster = &machines.fleet.cluster;
    cluster.wait_for("another leader", |cluster| {
        cluster.run(&["coordinator", "transfer-leader", "2"]).is_ok()
            && cluster.status().is_ok_and(|status| status["leader"] == 2)
    })?;

    let hold = HeldStreams::after(cluster, 10)?;
    let mut stream = open_stream(&machines.fleet, 40)?;
    let hold = hold.keep();

    machines.reload("coordinator-1")?;
    assert!(is_alive(machines.replaced[0]), "the old process still has the stream");

    fs::remove_dir_all(hold)?;
    let (_, last) = stream.completion(|_| Ok(()))?;
    assert_eq!(last["choices"][0]["finish_reason"], "length");

    Ok(())
}

#[test]
fn a_reload_with_an_unusable_configuration_leaves_the_old_process_serving() -> Result<()> {
    let machines = Machines::start(1)?;
    let cluster = &machines.fleet.cluster;
    let file = machines.config("coordinator-1");
    let valid = fs::read_to_string(&file)?;

    let metrics_port = |id| anyhow::Ok(cluster.process(id)?.http.context("a port")?);
    for (text, complaint) in [
        (format!("colour = 1\n{valid}"), "colour"),
        (valid.replace(&metrics_port("coordinator-1")?, &metrics_port("node-1")?), "http.listen"),
        (valid.replace("\nid = 1\n", "\nid = 2\n"), "goes on serving"),
    ] {
        assert_ne!(text, valid);
        fs::write(&file, text)?;
        check_refusal(&machines.try_reload("coordinator-1")?, 1, &[complaint])?;
    }

    let (status, answer) =
        machines.fleet.complete(&json!({ "model": TINY_MODEL, "prompt": "a", "max_tokens": 2 }))?;
    assert_eq!(status, 200, "{answer}");
    assert!(is_alive(machines.pids["coordinator-1"]));

    Ok(())
}

/// Replaces each process as `helixflow install` does, while an answer streams.
#[expect(clippy::print_stdout, reason = "the manual reports this figure")]
fn upgrade_all(count: u32) -> Result<()> {
    let mut machines = Machines::start(count)?;
    machines.fleet.order("slow", "")?;

    // The stand-in takes 30 ms for a token, so the answer outlasts the upgrade.
    let mut stream = open_stream(&machines.fleet, 200 * count as usize)?;
    let (requests, longest) = machines.under_load(|machines| {
        (1..=count).try_for_each(|machine| machines.reload(&format!("coordinator-{machine}")))?;
        (1..=count).try_for_each(|machine| machines.restart(&format!("node-{machine}"), "-USR2"))
    })?;
    println!("{count} machines: {requests} requests, none failed, and the longest took {longest:.2?}");

    let (_, last) = stream.completion(|_| Ok(()))?;
    assert_eq!(last["choices"][0]["finish_reason"], "length");
    assert_eq!(machines.fleet.count_notes("worker-"), 1, "engine starts");

    Ok(())
}

#[test]
fn an_upgrade_of_one_machine_fails_no_request() -> Result<()> {
    upgrade_all(1)
}

#[test]
#[ignore = "a further size: make verify-reload"]
fn an_upgrade_of_three_machines_fails_no_request() -> Result<()> {
    upgrade_all(3)
}
