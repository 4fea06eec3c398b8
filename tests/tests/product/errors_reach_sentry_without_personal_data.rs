//! A daemon sends its errors to Sentry only if its region has a DSN, with their context and without personal data.
//!
//! The binary cannot be made to panic. Panics and the generated cases are tested in `cli/src/daemon/error_events/tests`.
#![expect(clippy::disallowed_methods, reason = "a test writes real files")]

#[path = "../../../cli/src/daemon/error_events/tests/server.rs"]
mod server;

use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, ensure};
use helixflow_env::Env;
use helixflow_env::net::pick_free_ports;
use helixflow_tests::cluster::TIMEOUT;
use helixflow_tests::program::{TestProcess, check_refusal, run, run_with, stderr_of, stdout_of};
use helixflow_tests::{binary, model_file};
use serde_json::{Value, json};
use server::{KEY, SentryServer};
use tempfile::TempDir;

const DSN_VARIABLE: &str = "HELIXFLOW_CONFIG__SENTRY__DSN";
const NO_DSN: &str = "no errors are sent to Sentry";
const ANY_PORT: &str = "127.0.0.1:0";

/// The folder of a daemon, with a person's name in its path.
struct Machine {
    folder: TempDir,
    config: String,
}

impl Machine {
    fn new(keys: &str) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("jane-doe").tempdir()?;
        let config = folder.path().join("config.toml");
        let data_dir = folder.path().join("data");
        let shared = format!(
            "cluster = 'alpha'\nregion = 'eu-1'\ndata_dir = {data_dir:?}\nhttp.listen = '{ANY_PORT}'"
        );
        std::fs::write(&config, format!("{shared}\n{keys}\n"))?;
        Ok(Self { config: config.to_str().context("a path")?.to_owned(), folder })
    }

    fn coordinator(grpc: &str, raft: &str, keys: &str) -> Result<Self> {
        Self::new(&format!("id = 4\ngrpc.listen = '{grpc}'\nraft.listen = '{raft}'\n{keys}"))
    }

    fn start(&self, role: &str) -> Result<TestProcess> {
        let mut command = Command::new(binary()?);
        TestProcess::start(command.args([role, "run", "--config", &self.config]).stderr(Stdio::null()))
    }
}

/// Runs a coordinator that ends with an error, because a file is where its data directory should be.
fn failing_coordinator(keys: &str, variables: &[(&str, &str)]) -> Result<Output> {
    let machine = Machine::coordinator(ANY_PORT, ANY_PORT, keys)?;
    std::fs::write(machine.folder.path().join("data"), "")?;
    let output = run_with(&["coordinator", "run", "--config", &machine.config], "", variables)?;
    check_refusal(&output, 1, &["jane-doe", "cannot be created"])?;
    Ok(output)
}

fn tags<'a, const N: usize>(event: &'a Value, names: [&str; N]) -> [&'a str; N] {
    names.map(|name| event["tags"][name].as_str().unwrap_or_default())
}

#[test]
fn an_error_of_a_node_arrives_with_its_context() -> Result<()> {
    let server = SentryServer::start(0)?;
    let ports = pick_free_ports(&Env::real(), 2)?;
    let grpc = ports[0].to_string();
    let raft = ports[1].to_string();
    let coordinator = Machine::coordinator(&grpc, &raft, "")?;
    let sentry = format!("sentry = {{ dsn = {{ eu-1 = {:?} }}, environment = 'staging' }}", server.dsn);
    let node = Machine::new(&format!(
        "coordinators = ['{grpc}']\ngrpc.listen = '{ANY_PORT}'\nweights_limit = 1\n{sentry}"
    ))?;
    let _processes = (coordinator.start("coordinator")?, node.start("node")?);
    let began = tokio::time::Instant::now();
    while let Err(error) = stdout_of(run(&["cluster", "bootstrap", &raft, "--endpoint", &grpc])?) {
        ensure!(began.elapsed() < TIMEOUT, error);
    }
    let model = model_file()?;
    stdout_of(run(&[
        "model",
        "add",
        model.to_str().context("a path")?,
        "--name",
        "jane-doe",
        "--endpoint",
        &grpc,
    ])?)?;

    let (request, event) = server.next_event()?;
    assert!(request.starts_with("POST /api/7/envelope/ ") && request.contains(&format!("sentry_key={KEY}")));
    assert_eq!(event["sdk"]["name"], "sentry.rust");
    assert_eq!(event["release"], concat!("helixflow@", env!("CARGO_PKG_VERSION")));
    assert_eq!(event["environment"], "staging");
    assert_eq!(tags(&event, ["cluster", "region", "role", "id"]), ["alpha", "eu-1", "node", "node-1"]);
    assert!(tags(&event, ["location"])[0].starts_with("actors/src/supervisor/shards.rs:"), "{event}");
    let exception = &event["exception"]["values"][0];
    assert_eq!(
        (&exception["type"], &event["extra"]["replica"]),
        (&json!("shard failed"), &json!("replica-1"))
    );
    assert!(
        exception["value"].to_string().contains("[masked], but weights_limit is [masked]"),
        "{exception}"
    );
    assert!(exception["stacktrace"].to_string().contains("helixflow_actors::supervisor"), "{exception}");
    assert!(event["breadcrumbs"].to_string().contains("shard assigned"), "{event}");
    for personal in ["jane", "127.0.0.1", "abs_path", "server_name"] {
        assert!(!event.to_string().contains(personal), "{personal} is in {event}");
    }
    Ok(())
}

#[test]
fn the_error_with_which_a_daemon_ends_goes_to_the_dsn_of_its_region() -> Result<()> {
    let own = SentryServer::start(0)?;
    let other = SentryServer::start(0)?;
    let table = format!("{{ ap-1 = {1:?}, eu-1 = {0:?}, us-1 = {1:?} }}", own.dsn, other.dsn);
    let of_file = format!("{table}\n");
    for variable in
        [(DSN_VARIABLE, &table), (DSN_VARIABLE, &of_file), ("HELIXFLOW_CONFIG__SENTRY__DSN__EU-1", &own.dsn)]
    {
        let output = failing_coordinator("", &[(variable.0, variable.1), ("HELIXFLOW_LOG", "off")])?;
        let (request, event) = own.next_event()?;
        assert!(!request.contains("jane") && !stderr_of(&output).contains(KEY), "{request}");
        assert_eq!(tags(&event, ["role", "id"]), ["coordinator", "coordinator-4"]);

        let exception = &event["exception"]["values"][0];
        assert_eq!((&event["level"], &exception["type"]), (&json!("fatal"), &json!("CoordinatorError")));

        let cause =
            "[masked] cannot be created: check its parent and the permissions: File exists (os error 17)";
        assert_eq!(exception["value"], cause);
    }

    assert!(other.requests.try_recv().is_err());
    Ok(())
}

#[test]
fn nothing_is_sent_without_a_dsn_for_the_region() -> Result<()> {
    let server = SentryServer::start(0)?;
    let elsewhere = format!("sentry.dsn.us-1 = {:?}", server.dsn);
    for (keys, notices) in [("", 0), (elsewhere.as_str(), 1)] {
        let log = stderr_of(&failing_coordinator(keys, &[("SENTRY_DSN", &server.dsn)])?);
        assert_eq!(log.matches(NO_DSN).count(), notices, "{log}");
    }

    assert!(server.requests.try_recv().is_err());
    Ok(())
}

#[test]
fn a_daemon_ends_although_sentry_never_answers() -> Result<()> {
    let server = SentryServer::start(usize::MAX)?;
    failing_coordinator(&format!("sentry.dsn.eu-1 = {:?}", server.dsn), &[]).map(drop)
}

#[test]
fn a_bad_setting_is_refused_with_the_next_step_and_without_the_key() -> Result<()> {
    let good = format!("http://{KEY}@127.0.0.1:1/7");
    let table = |dsn: &str| format!("sentry = {{ dsn = {{ eu-1 = '{good}', us-1 = '{dsn}' }} }}");
    let form = "https://KEY@HOST/PROJECT";
    for (keys, variable, complaint) in [
        (table(&good.replace("/7", "")), None, "the DSN of us-1 is not valid"),
        (table(&good.replace("http", "ftp")), None, form),
        (table(KEY), None, form),
        (format!("sentry.dsn = '{good}'"), None, form),
        (String::new(), Some(good.clone()), form),
        (String::new(), Some(format!("{{ eu-1 = {good} }}")), form),
        (format!("sentry = {{ dsn = {{ eu-1 = '{good}' }}, colour = 1 }}"), None, "colour"),
        (format!("sentry = {{ dsn = {{ eu-1 = '{good}' }} ]"), None, "TOML"),
        (format!("sentry = {{ dsn = {{ eu-1 = '{good}' }}, environment = 'a b' }}"), None, "without spaces"),
    ] {
        let coordinator = Machine::coordinator(ANY_PORT, ANY_PORT, &keys)?;
        let node =
            Machine::new(&format!("coordinators = ['127.0.0.1:1']\ngrpc.listen = '{ANY_PORT}'\n{keys}"))?;
        let variables: Vec<_> = variable.iter().map(|value| (DSN_VARIABLE, value.as_str())).collect();
        for (role, config) in [("coordinator", coordinator.config.as_str()), ("node", node.config.as_str())] {
            for command in [&["check", config][..], &[role, "run", "--config", config]] {
                let output = run_with(command, "", &variables)?;
                check_refusal(&output, 1, &[complaint])?;
                ensure!(!format!("{output:?}").contains(KEY), "the key is shown: {output:?}");
            }
        }
    }

    Ok(())
}
