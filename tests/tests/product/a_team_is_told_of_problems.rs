//! A chat, real Alertmanager, a monitor and a script all learn that a model is down, and that it is back.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test starts real processes, with real files and the real network"
)]

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;

use anyhow::{Context, Result};
use helixflow_tests::cluster::{TINY_MODEL, TestCluster, free_ports};
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::program::{TestProcess, check_refusal, run, stderr_of, stdout_of};
use helixflow_tests::{binary, http, scrape, tool};
use serde_json::{Value, json};

/// The secret part of each URL.
const SECRET: &str = "T0-hunter2";
/// Notes its process id, and starts the stand-in once there is no file `hold`.
const HELD_ENGINE: &str = r#"echo $$ >"$0/pid"; while [ -e "$0/hold" ]; do sleep 0.1; done; exec "$@""#;

/// A server for webhooks. It accepts every request at once, except that those to `/slow/` hang until they are released, and then fail.
#[derive(Default)]
struct Receiver {
    /// The path and the body of each accepted request.
    accepted: Mutex<Vec<(String, String)>>,
    is_slow_hanging: Mutex<bool>,
    released: Condvar,
}

impl Receiver {
    /// Returns the receiver with its address.
    fn start() -> Result<(Arc<Self>, String)> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        let receiver = Arc::new(Self::default());

        let shared = Arc::clone(&receiver);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let receiver = Arc::clone(&shared);
                thread::spawn(move || receiver.serve(stream));
            }
        });

        Ok((receiver, address))
    }

    fn serve(&self, mut stream: TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream.try_clone()?);
        let head: Vec<String> =
            (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let path = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default().to_owned();
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());

        let mut body = String::new();
        reader.take(length.unwrap_or(0)).read_to_string(&mut body)?;

        let is_hanging = self.is_slow_hanging.lock().unwrap_or_else(PoisonError::into_inner);
        if path.starts_with("/slow/") && *is_hanging {
            drop(self.released.wait_while(is_hanging, |is_hanging| *is_hanging));
            return write!(stream, "HTTP/1.1 500 Error\r\nconnection: close\r\n\r\nCannot POST {path}");
        }

        self.accepted.lock().unwrap_or_else(PoisonError::into_inner).push((path, body));
        stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nok")
    }

    fn set_hanging(&self, is_hanging: bool) {
        *self.is_slow_hanging.lock().unwrap_or_else(PoisonError::into_inner) = is_hanging;
        self.released.notify_all();
    }

    /// Counts the requests to a receiver whose body has this text.
    fn count(&self, name: &str, text: &str) -> usize {
        let accepted = self.accepted.lock().unwrap_or_else(PoisonError::into_inner);
        let own = accepted.iter().filter(|(path, _)| *path == format!("/{name}/{SECRET}"));
        own.filter(|(_, body)| body.contains(text)).count()
    }
}

struct Alertmanager {
    address: String,
    _process: TestProcess,
}

impl Alertmanager {
    fn start(folder: &Path) -> Result<Self> {
        let config = folder.join("alertmanager.yml");
        fs::write(
            &config,
            json!({ "route": { "receiver": "none" }, "receivers": [{ "name": "none" }] }).to_string(),
        )?;

        let address = format!("127.0.0.1:{}", free_ports()?);
        let mut command = Command::new(tool("alertmanager")?);
        command
            .arg(format!("--config.file={}", config.display()))
            .arg(format!("--storage.path={}", folder.join("alerts").display()))
            .arg(format!("--web.listen-address={address}"))
            .arg("--cluster.listen-address=")
            .stderr(Stdio::null());

        Ok(Self { address, _process: TestProcess::start(&mut command)? })
    }

    /// Returns the firing alerts with this name; `None` if Alertmanager does not answer.
    fn firing(&self, name: &str) -> Option<Vec<Value>> {
        let (_, body) = http::get(&self.address, &format!("/api/v2/alerts?filter=alertname={name}")).ok()?;
        serde_json::from_str(&body).ok()
    }
}

/// Starts three coordinators that notify the receiver and Alertmanager after a second, and one node.
fn start_fleet(setup: FleetSetup, receiver: &str, alertmanager: &str) -> Result<Fleet> {
    let mut command = vec![json!("sh"), json!("-c"), json!(HELD_ENGINE), json!(setup.folder())];
    command.extend(
        setup.stand_in("stand_in_engine.py", &["2", "vllm"])?.as_array().cloned().unwrap_or_default(),
    );
    setup.set_engines(&[
        json!({ "name": "held", "dialect": "completions", "command": command, "models": [TINY_MODEL] }),
    ])?;

    // People end a file with a line break.
    let url_file = setup.folder().join("chat-url");
    fs::write(&url_file, format!("http://{receiver}/chat/{SECRET}\n"))?;

    let notifications = toml::Value::try_from(json!({
        "delay_s": 1,
        "webhooks": [
            { "name": "slow", "url": format!("http://{receiver}/slow/{SECRET}") },
            { "name": "chat", "url_file": url_file },
            { "name": "alerts", "url": format!("http://{alertmanager}"), "format": "alertmanager" },
        ],
        "heartbeat": { "url": format!("http://{receiver}/monitor/{SECRET}"), "interval_s": 1 },
    }))?;

    let fleet = setup.start(&["--coordinators=3", "--nodes=1"])?;
    fleet.cluster.configure_coordinators(&format!("notifications = {notifications}"))?;
    fleet.cluster.wait_for("a healthy cluster", passes_check)?;
    Ok(fleet)
}

fn passes_check(cluster: &TestCluster) -> bool {
    cluster.run(&["status", "--confirmed", "--check"]).is_ok_and(|output| output.status.success())
}

fn leader(cluster: &TestCluster) -> Result<String> {
    let id = cluster.wait_for_some("a leader", |cluster| cluster.status().ok()?["leader"].as_u64())?;
    Ok(format!("coordinator-{id}"))
}

#[test]
fn an_outage_is_told_across_a_change_of_the_leader() -> Result<()> {
    let setup = FleetSetup::new()?;
    let (receiver, address) = Receiver::start()?;
    let alertmanager = Alertmanager::start(setup.folder())?;
    let fleet = start_fleet(setup, &address, &alertmanager.address)?;
    let cluster = &fleet.cluster;
    let wait_for_text = |name: &str, text: &str| cluster.wait_for(text, |_| receiver.count(name, text) > 0);

    // One command tries all receivers.
    cluster.wait_for("Alertmanager", |_| alertmanager.firing("TestMessage").is_some())?;
    assert_eq!(stdout_of(cluster.run(&["notifications", "test"])?)?.matches("accepted").count(), 4);
    assert_eq!(receiver.count("chat", "test message"), 1);
    assert_eq!(alertmanager.firing("TestMessage").map(|alerts| alerts.len()), Some(1));

    // `events` follows only the coordinator that will be killed.
    let first_leader = leader(cluster)?;
    let followed = fleet.folder().join("followed");
    let mut follow = Command::new(binary()?);
    follow.args(["events", "--follow", "--endpoint", &cluster.process(&first_leader)?.grpc, "--data-dir"]);
    let _follow = TestProcess::start(follow.arg(cluster.data_dir()).stdout(File::create(&followed)?))?;
    let events = || fs::read_to_string(&followed).unwrap_or_default();

    // The engine is killed, and takes long to start again.
    receiver.set_hanging(true);
    fleet.order("hold", "")?;
    let pid = fs::read_to_string(fleet.folder().join("pid"))?;
    assert!(Command::new(tool("kill")?).args(["-KILL", pid.trim()]).status()?.success());

    wait_for_text("chat", "WARNING: EngineCrashed for tiny")?;
    wait_for_text("chat", "CRITICAL: ModelUnavailable for tiny")?;
    cluster.wait_for("the alert", |_| {
        alertmanager.firing("ModelUnavailable").is_some_and(|alerts| alerts.len() == 1)
    })?;
    cluster.wait_for("the event", |_| events().contains("ModelUnavailable: tiny cannot answer"))?;
    check_failing_status(cluster, "ModelUnavailable for tiny")?;

    let metrics = scrape::metrics(&cluster.process("node-1")?.http.context("a port")?)?;
    assert!(metrics.contains("helixflow_engine_crashes_total{model=\"tiny\"} 1"), "{metrics}");
    let metrics = scrape::metrics(&cluster.process(&first_leader)?.http.context("a port")?)?;
    assert!(metrics.contains("helixflow_problems{severity=\"critical\"} 1"), "{metrics}");
    assert!(metrics.contains("# HELP helixflow_notifications_total "), "{metrics}");
    assert!(scrape::total(&metrics, "helixflow_notifications_total") > 0.0, "{metrics}");

    // The next leader knows what the webhooks have been told, and the hanging one gets its message later.
    let pings = receiver.count("monitor", "");
    cluster.restart(&first_leader)?;
    receiver.set_hanging(false);
    wait_for_text("slow", "CRITICAL: ModelUnavailable for tiny")?;
    assert_eq!(receiver.count("monitor", ""), pings, "the monitor is not pinged during an outage");

    fs::remove_file(fleet.folder().join("hold"))?;
    wait_for_text("chat", "RESOLVED: ModelUnavailable for tiny")?;
    cluster
        .wait_for("the resolved alert", |_| alertmanager.firing("ModelUnavailable") == Some(Vec::new()))?;
    cluster.wait_for("the next ping", |_| receiver.count("monitor", "") > pings)?;
    cluster.wait_for("the last event", |_| events().contains("ModelUnavailable has ended for tiny"))?;
    cluster.wait_for("a check that passes", passes_check)?;

    assert!(receiver.count("chat", "CRITICAL: ModelUnavailable for tiny") <= 2);
    assert_eq!(events().matches("ModelUnavailable: tiny").count(), 1, "{}", events());
    assert_eq!(cluster.run(&["status", "--check=warning"])?.status.code(), Some(1), "the crash is recent");

    // Without a quorum, the last coordinator tells it.
    cluster.hold_restarts(true)?;
    cluster.kill("coordinator-1")?;
    cluster.kill("coordinator-2")?;
    let lost = wait_for_text("chat", "CRITICAL: NoQuorum for coordinator-3");
    cluster.hold_restarts(false)?;
    lost?;

    cluster.restart("coordinator-3")?;
    wait_for_text("chat", "RESOLVED: NoQuorum for coordinator-3")?;
    check_that_no_url_leaks(&fleet)
}

fn check_failing_status(cluster: &TestCluster, problem: &str) -> Result<()> {
    let output = cluster.run(&["status", "--check"])?;
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr_of(&output).contains(problem), "{}", stderr_of(&output));

    let text = String::from_utf8(output.stdout)?;
    assert!(text.contains("critical: tiny cannot answer") && text.contains("Next step: "), "{text}");
    Ok(())
}

fn check_that_no_url_leaks(fleet: &Fleet) -> Result<()> {
    let cluster = &fleet.cluster;
    let archive = fleet.folder().join("bundle.zip").display().to_string();
    stdout_of(cluster.run(&["support-bundle", "--output", &archive])?)?;

    let unpack = "import sys, zipfile; z = zipfile.ZipFile(sys.argv[1]); [print(z.read(n).decode()) for n in z.namelist()]";
    let bundle =
        stdout_of(Command::new(helixflow_tests::python()?).args(["-c", unpack, &archive]).output()?)?;
    assert!(bundle.contains("notifications.webhooks") && bundle.contains("\"EngineCrashed\""), "{bundle}");

    let mut texts = vec![bundle, cluster.output()];
    for number in 1..=3 {
        texts.push(fs::read_to_string(cluster.data_dir().join(format!("logs/coordinator-{number}.log")))?);
    }

    assert!(!texts.iter().any(|text| text.contains(SECRET)), "a URL has leaked");
    Ok(())
}

#[test]
fn status_and_check_tell_that_the_public_certificate_has_expired() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators=1", "--nodes=1"])?;
    let folder = cluster.data_dir().join("coordinator-1");
    fs::write(folder.join("names"), "subjectAltName=DNS:llm.example\n")?;

    for arguments in [
        "req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout public.key -out request -subj /CN=llm.example",
        "x509 -req -in request -key public.key -days 0 -extfile names -out public.pem",
    ] {
        stdout_of(Command::new(tool("openssl")?).args(arguments.split(' ')).current_dir(&folder).output()?)?;
    }

    let file = folder.join("config.toml");
    let mut config: toml::Table = fs::read_to_string(&file)?.parse()?;
    let tls = config.get_mut("tls").and_then(toml::Value::as_table_mut).context("the table tls")?;
    for (key, name) in [("public_certificate", "public.pem"), ("public_key", "public.key")] {
        tls.insert(key.to_owned(), folder.join(name).display().to_string().into());
    }

    fs::write(&file, config.to_string())?;
    cluster.restart("coordinator-1")?;

    let status = cluster.run(&["status", "--check"])?;
    let problem = "CertificateExpiring for public certificate of coordinator-1";
    assert!(stderr_of(&status).contains(problem), "{}", stderr_of(&status));

    let check = run(&["check", &file.display().to_string()])?;
    assert_eq!(check.status.code(), Some(1));
    assert!(String::from_utf8(check.stdout)?.contains("the public certificate of this machine has expired"));
    Ok(())
}

#[test]
fn no_error_in_the_configuration_quotes_a_url() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("coordinator.toml");
    let example =
        fs::read_to_string(helixflow_tests::workspace_root().join("cluster-configs/coordinator.toml"))?;

    for (line, advice) in [
        ("notifications.webhooks = ['https://chat.invalid/hooks/SECRET']", "invalid type"),
        ("notifications.heartbeat = \"https://monitor.invalid/?id=SECRET\"", "invalid type"),
        ("notifications.heartbeat.url = monitor.invalid/SECRET", "cannot be used"),
        ("notifications.heartbeat.url = 'monitor.invalid/SECRET'", "begins with https://"),
        ("notifications.webhooks = [{ url = 'https://chat.invalid/SECRET' }]", "missing field `name`"),
        ("notifications.webhooks = [{ name = 'https://chat.invalid/SECRET' }]", "its own name"),
    ] {
        fs::write(&file, format!("{}\n{example}", line.replace("SECRET", SECRET)))?;
        let output = run(&["check", &file.display().to_string()])?;
        check_refusal(&output, 1, &[advice])?;
        assert!(!stderr_of(&output).contains(SECRET), "{}", stderr_of(&output));
    }

    Ok(())
}
