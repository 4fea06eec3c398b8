//! A repository's chat template and JSON files can neither end a node nor fill its memory.
#![expect(clippy::disallowed_methods, reason = "a test reads the state of real processes")]

use std::{fs, thread};

use anyhow::{Context, Result};
use helixflow_tests::cluster::{TIMEOUT, TestCluster, write_tiny_model};
use helixflow_tests::http::post_json_within;
use helixflow_tests::program::{check_refusal, stderr_of};
use helixflow_tests::stand_in_hub::StandInHub;
use helixflow_tests::tiny_repository::tiny_repository;
use procfs::process::{LimitValue, Process};
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use serde_json::json;

const PLAIN: &str = "{{ messages[0].content }}";
const ABORTED: &str = "too much memory, time or depth";
/// The limit of one job, with the time that its process has used before.
const MAX_CPU_LIMIT_SECONDS: u64 = 15;
/// Template code that the library's own limits do not stop, by the word that triggers it.
const ATTACKS: [(&str, &str); 4] = [
    ("depth", "{% set n = namespace(a=[]) %}{% for i in range(99999) %}{% set n.a = [[n.a]] %}{% endfor %}"),
    ("tojson", "{{ ([0] * 25000000) | tojson }}"),
    ("sort", "{{ (['x' * 1000000 ~ __mark] * 1000) | sort | length }}"),
    (
        "time",
        "{% set n = namespace(a=[], b=[]) %}{% for i in range(60) %}{% set n.a = [n.a, n.a] %}\
              {% set n.b = [n.b, n.b] %}{% endfor %}{{ n.a == n.b }}",
    ),
];

fn start(hub: &StandInHub) -> Result<TestCluster> {
    let folder = tempfile::tempdir()?;
    let model = write_tiny_model(folder.path())?;
    let cache = folder.path().join("hub").display().to_string();
    let variables = [("HF_ENDPOINT", hub.endpoint.as_str()), ("HF_HUB_CACHE", &cache)];
    TestCluster::start_in(folder, &["--coordinators", "1", "--nodes", "1", "--model", &model], &variables)
}

fn publish(hub: &StandInHub, name: &str, file: &str, content: String) {
    let mut files = tiny_repository();
    files.insert(file.to_owned(), content.into_bytes());
    hub.publish(name, files);
}

fn peak_mib(pid: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = status.split_once("VmHWM:").and_then(|(_, rest)| rest.split_whitespace().next());
    Ok(kib.context("a peak")?.parse::<u64>()? >> 10)
}

fn template_processes(node: u32) -> Result<Vec<Pid>> {
    let read = |pid: &Pid, file| {
        fs::read_to_string(format!("/proc/{}/{file}", pid.as_raw_pid())).unwrap_or_default()
    };

    let all = fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    let children = all.filter(|pid| read(pid, "status").contains(&format!("\nPPid:\t{node}\n")));
    Ok(children.filter(|pid| read(pid, "cmdline").contains("run-template")).collect())
}

/// Brings the CPU limit of a template's process forward, if it has set itself one. On a busy machine, the whole limit can take minutes to reach.
fn shorten_cpu_limit(pid: Pid) -> Result<()> {
    let limit = Process::new(pid.as_raw_pid())?.limits()?.max_cpu_time;

    if matches!(limit.soft_limit, LimitValue::Value(..=MAX_CPU_LIMIT_SECONDS)) {
        prlimit(Some(pid), Resource::Cpu, Rlimit { current: Some(2), maximum: None })?;
    }

    Ok(())
}

#[test]
fn a_template_that_exceeds_a_limit_fails_only_its_own_request() -> Result<()> {
    let hub = StandInHub::start()?;
    let branches =
        ATTACKS.map(|(word, code)| format!("{{% if messages[0].content == '{word}' %}}{code}{{% endif %}}"));
    publish(&hub, "owner/lurking", "chat_template.jinja", branches.concat() + PLAIN);
    publish(&hub, "owner/signs", "chat_template.jinja", format!("{{{{ {}1 }}}}", "-".repeat(200_000)));
    let cluster = start(&hub)?;
    let node = cluster.process("node-1")?.pid;
    let plan = stderr_of(&cluster.run(&["model", "add", "owner/signs", "--dry-run"])?);
    assert!(plan.contains(ABORTED), "{plan}");

    cluster.add_model(&["owner/lurking"])?;
    let address =
        cluster.record()?.processes.into_iter().find_map(|process| process.api).context("a port")?;
    let ask = |text: &str| {
        let chat = json!({ "model": "owner/lurking", "max_tokens": 1, "messages": [{ "role": "user", "content": text }] });
        post_json_within(TIMEOUT, &address, "/v1/chat/completions", &chat.to_string())
    };

    for (word, _) in ATTACKS {
        let (status, answer) = thread::scope(|scope| {
            let request = scope.spawn(|| ask(word));

            cluster.wait_for("the answer", |_| {
                for pid in template_processes(node).into_iter().flatten().filter(|_| word == "time") {
                    // The process may have just ended.
                    let _ = shorten_cpu_limit(pid);
                }
                request.is_finished()
            })?;

            request.join().unwrap()
        })?;

        assert!(status == 400 && answer.contains(ABORTED), "{word}: {answer}");
        assert_eq!(ask("hello")?.0, 200, "after {word}");
    }

    let idle = template_processes(node)?;
    assert!(!idle.is_empty());
    idle.into_iter().try_for_each(|pid| kill_process(pid, Signal::KILL))?;
    cluster.wait_for("their end", |_| template_processes(node).is_ok_and(|left| left.is_empty()))?;
    assert_eq!(ask("hello")?.0, 200, "after kill -9");
    assert!(peak_mib(node)? < 300);
    Ok(())
}

#[test]
fn files_that_are_too_large_to_parse_are_refused() -> Result<()> {
    let hub = StandInHub::start()?;
    publish(&hub, "owner/config", "config.json", format!(r#"{{"a": [{}0]}}"#, "[0],".repeat(4 << 20)));
    let cluster = start(&hub)?;
    let added = cluster.run(&["model", "add", "owner/config", "--dry-run"])?;
    check_refusal(&added, 1, &["config.json has more than 500000 JSON values"])?;
    assert!(peak_mib(cluster.process("node-1")?.pid)? < 300);

    Ok(())
}
