//! Service discovery: coordinators and nodes register with Consul and deregister, and coordinators are found through Consul
//! and DNS.
//!
//! A mock agent accepts only the documented requests, and can fail. The real agent serves a cluster with mTLS, also by DNS.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes and waits for them")]
#![expect(clippy::print_stdout, reason = "the test prints the times that it measured")]

use std::collections::BTreeMap;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_env::certificates::{CertificateAuthority, Subject};
use helixflow_env::consul::{ConsulConfig, ServiceInstance, keep_registered};
use helixflow_env::net::{ClientTls, Connection, pick_free_ports};
use helixflow_model::{ClusterId, CoordinatorId, Identity, Region, Role};
use helixflow_proto::v1::{Duty, TokenizeRequest};
use helixflow_tests::cluster::{TIMEOUT, free_ports};
use helixflow_tests::program::{TestProcess, check_refusal, run_with, stdout_of};
use helixflow_tests::{binary, full_counts, http, model_file};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

const COORDINATOR: &str = "helixflow-coordinator";
const NODE: &str = "helixflow-node";
const MODEL: &str = "smollm2-135m-instruct";
/// How soon a process that drains must have left.
const LEAVE_WITHIN: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(50);

/// What the stand-in of the agent knows, and how it behaves.
#[derive(Default)]
struct AgentState {
    token: String,
    /// The registrations by their ids, each with the last update of its check under `Update`.
    services: BTreeMap<String, Value>,
    failure: Option<Failure>,
    /// How many requests were refused or ignored.
    failed: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Failure {
    Error,
    Silence,
}

impl AgentState {
    fn named(&self, name: &str) -> Option<&Value> {
        self.services.values().find(|service| service["Name"] == name)
    }

    fn has(&self, name: &str, status: &str) -> bool {
        self.named(name).is_some_and(|service| service["Update"]["Status"] == status)
    }

    fn answer(&mut self, line: &str, token: &str, body: Value) -> (u16, String) {
        let (call, query) = line.split_once('?').unwrap_or((line, ""));
        let (call, last) = call.rsplit_once('/').unwrap_or_default();
        match call {
            _ if self.failure.is_some() => (500, "No cluster leader".to_owned()),
            _ if token != self.token => (403, "ACL not found".to_owned()),
            "PUT /v1/agent/service" if last == "register" && body["Check"]["TTL"].is_string() => {
                self.services.insert(body["ID"].as_str().unwrap_or_default().to_owned(), body);
                (200, String::new())
            }
            "PUT /v1/agent/service/deregister" if self.services.contains_key(last) => {
                self.services.remove(last);
                (200, String::new())
            }
            "PUT /v1/agent/check/update" => {
                let service = self.services.values_mut().find(|service| service["Check"]["CheckID"] == last);
                let Some(service) = service else { return (404, "Unknown check ID".to_owned()) };
                service["Update"] = body;
                (200, String::new())
            }
            "GET /v1/health/service" if query.contains("passing") => {
                // As for a service without an address of its own.
                let entry = |service: &Value| json!({ "Node": { "Address": service["Address"] }, "Service": { "Port": service["Port"] } });
                let entries = self.named(last).filter(|_| self.has(last, "passing")).map(entry);
                (200, json!(Vec::from_iter(entries)).to_string())
            }
            _ => (404, String::new()),
        }
    }
}

/// Serves the HTTP interface of an agent. Returns its state, and the table `consul` for it.
async fn stand_in(env: &Env, token_file: &Path) -> Result<(watch::Sender<AgentState>, ConsulConfig)> {
    let mut listener = env.network.bind(([127, 0, 0, 1], 0).into()).await?;
    let address = format!("http://{}", listener.local_addr());
    env.disk.write_durably(token_file, b"first-token\n")?;

    let agent = watch::Sender::new(AgentState { token: "first-token".to_owned(), ..AgentState::default() });
    let shared = agent.clone();
    tokio::spawn(async move {
        while let Ok(connection) = listener.accept().await {
            tokio::spawn(serve(connection, shared.clone()));
        }
    });

    Ok((agent, ConsulConfig { address, token_file: Some(token_file.to_owned()), ..ConsulConfig::default() }))
}

async fn serve(connection: Connection, agent: watch::Sender<AgentState>) -> Result<()> {
    let mut connection = BufReader::new(connection);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(connection.read_line(&mut head).await? > 0, "the request is incomplete");
    }

    let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    let mut body = vec![0; header("content-length: ").parse().unwrap_or(0)];
    connection.read_exact(&mut body).await?;

    let (line, _) = head.split_once(" HTTP/1.1").context("no request line")?;
    let mut answer = None;
    agent.send_modify(|state| {
        let body = serde_json::from_slice(&body).unwrap_or_default();
        let (status, text) = state.answer(line, header("x-consul-token: "), body);
        state.failed += usize::from(status != 200);
        answer = (state.failure != Some(Failure::Silence)).then_some((status, text));
    });

    if let Some((status, text)) = answer {
        let answer = format!("HTTP/1.1 {status} -\r\ncontent-length: {}\r\n\r\n{text}", text.len());
        connection.write_all(answer.as_bytes()).await?;
    }

    connection.read_to_end(&mut body).await?;
    Ok(())
}

/// Waits until the state of the stand-in meets a condition, and returns how long that took.
async fn until(
    agent: &watch::Sender<AgentState>,
    what: &str,
    holds: impl Fn(&AgentState) -> bool,
) -> Result<Duration> {
    let began = Instant::now();
    let mut state = agent.subscribe();
    timeout(TIMEOUT, state.wait_for(holds)).await.with_context(|| format!("waiting for {what}"))??;
    Ok(began.elapsed())
}

/// Asks until a condition holds, and returns how long that took.
async fn poll(what: &str, holds: impl AsyncFn() -> Result<bool>) -> Result<Duration> {
    let began = Instant::now();
    loop {
        match holds().await {
            Ok(true) => return Ok(began.elapsed()),
            last if began.elapsed() > TIMEOUT => bail!("waited {TIMEOUT:?} for {what}: {last:?}"),
            _ => sleep(POLL).await,
        }
    }
}

/// Prints how long a process took to leave. Only a run that has the machine to itself is held to the bound.
fn report_leaving(what: &str, took: Duration) -> Result<()> {
    println!("{what}: deregistered after {took:.1?}");
    ensure!(took < LEAVE_WITHIN || !full_counts(), "{what} took longer than {LEAVE_WITHIN:?}");
    Ok(())
}

fn signal(process: &TestProcess, signal: Signal) -> Result<()> {
    Ok(kill_process(Pid::from_child(&process.0), signal)?)
}

fn free_addresses<const N: usize>() -> Result<[SocketAddr; N]> {
    pick_free_ports(&Env::real(), N)?.try_into().ok().context("too few ports")
}

/// The folders of all machines, and the home of their operator.
struct Machines(TempDir);

impl Machines {
    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn run_with(&self, arguments: &[&str], variables: &[(&str, &str)]) -> Result<Output> {
        let home = self.0.path().to_string_lossy().into_owned();
        let own = [("HOME", home.as_str()), ("XDG_CONFIG_HOME", ""), ("XDG_STATE_HOME", "")];
        tokio::task::block_in_place(|| run_with(arguments, "", &[&own, variables].concat()))
    }

    fn run(&self, arguments: &[&str]) -> Result<String> {
        Ok(stdout_of(self.run_with(arguments, &[])?)?.trim().to_owned())
    }

    /// Runs `init` or `join` for a machine that listens only at `host`, and returns its configuration.
    fn prepare(&self, command: &[&str], role: Role, host: &str, port: u16) -> Result<Value> {
        let dir = self.path(&format!("{role}-{host}"));
        let port = port.to_string();
        let place =
            ["--region", "eu-1", "--advertise", host, "--port", &port, "--dir", &dir.to_string_lossy()];
        self.run(&[command, &place].concat())?;

        let text = std::fs::read_to_string(dir.join(format!("{role}.toml")))?;
        Ok(toml::from_str(
            &text.replace("listen = \"127.0.0.1", "listen = \"0.0.0.0").replace("0.0.0.0", host),
        )?)
    }

    /// Starts a daemon. What it logs is in `NAME.log`.
    fn start(&self, name: &str, role: Role, config: &Value) -> Result<TestProcess> {
        let file = self.path(&format!("{name}.toml"));
        let log = self.path(&format!("{name}.log"));
        std::fs::write(&file, toml::to_string(config)?)?;

        let log = File::options().append(true).create(true).open(log)?;
        let mut command = Command::new(binary()?);
        command.args([role.as_str(), "run", "--config"]).arg(file).env("HELIXFLOW_LOG", "debug");
        TestProcess::start(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log))
    }
}

#[tokio::test(start_paused = true)]
async fn an_instance_leaves_at_once_while_it_drains_and_then_returns() -> Result<()> {
    let env = Env::simulated(1);
    let (agent, config) = stand_in(&env, Path::new("/token")).await?;
    let instance = ServiceInstance {
        role: Role::Node,
        cluster: ClusterId::new("alpha")?,
        region: Region::new("eu-1")?,
        zone: None,
        grpc: "[fd00::7]:7400".to_owned(),
        http: "0.0.0.0:7500".parse()?,
        api: None,
    };

    let (draining, state) = watch::channel(false);
    tokio::spawn(keep_registered(env, config, instance, state, std::future::pending()));
    for _ in 0..2 {
        draining.send_replace(false);

        // Nothing answers on its HTTP port.
        until(&agent, "a registration", |state| state.has(NODE, "critical")).await?;
        assert_eq!(agent.borrow().named(NODE).map(|node| &node["Address"]), Some(&json!("fd00::7")));

        draining.send_replace(true);
        assert_eq!(until(&agent, "its end", |state| state.services.is_empty()).await?, Duration::ZERO);

        sleep(TIMEOUT).await;
        assert!(agent.borrow().services.is_empty(), "it has returned while it drains");
    }

    Ok(())
}

/// Both processes are registered, tell why they are not ready, and are hidden from clients.
async fn check_before_the_bootstrap(
    machines: &Machines,
    agent: &watch::Sender<AgentState>,
    consul: &ConsulConfig,
) -> Result<()> {
    let says = |state: &AgentState, name: &str, text: &str| {
        state.named(name).is_some_and(|service| service.to_string().contains(text))
    };
    until(agent, "reasons", |state| {
        says(state, COORDINATOR, "not a member") && says(state, NODE, "not joined")
    })
    .await?;

    ensure!(agent.borrow().has(COORDINATOR, "critical") && agent.borrow().has(NODE, "critical"));
    assert_eq!(
        agent.borrow().named(NODE).map(|node| &node["Tags"]),
        Some(&json!(["alpha", "eu-1", "rack-1"]))
    );

    let status = ["status", "--endpoint", "consul://"];
    for (token, complaint) in [("first-token", "no healthy instance"), ("wrong", "check the token")] {
        let variables = [("CONSUL_HTTP_ADDR", consul.address.as_str()), ("CONSUL_HTTP_TOKEN", token)];
        check_refusal(&machines.run_with(&status, &variables)?, 1, &[complaint])?;
    }

    Ok(())
}

/// Makes the calls of `helixflow node drain` and `uncordon`.
async fn drain_and_uncordon(agent: &watch::Sender<AgentState>, client: &Client) -> Result<()> {
    let node = client.status().await?.nodes[0].node;
    let began = Instant::now();
    client.set_scheduling(node, Duty::Drain).await?;
    until(agent, "the drain", |state| state.named(NODE).is_none()).await?;
    report_leaving("node drain", began.elapsed())?;
    client.set_scheduling(node, Duty::Full).await?;
    until(agent, "the node's return", |state| state.has(NODE, "passing")).await.map(drop)
}

/// The cluster serves while its agent fails in each way, and an agent that returns without any services gets them again.
async fn outlast_the_agent(
    agent: &watch::Sender<AgentState>,
    client: &Client,
    token_file: &Path,
) -> Result<()> {
    let both = |state: &AgentState| state.has(COORDINATOR, "passing") && state.has(NODE, "passing");
    for failure in [Failure::Error, Failure::Silence] {
        agent.send_modify(|state| {
            state.failure = Some(failure);
            state.failed = 0;
        });
        until(agent, "failed calls", |state| state.failed >= 4).await?;
        assert_eq!(client.status().await?.nodes[0].health, "live");
    }

    agent.send_replace(AgentState { token: "second-token".to_owned(), ..AgentState::default() });
    until(agent, "calls with the old token", |state| state.failed >= 2).await?;
    std::fs::write(token_file, "second-token")?;
    until(agent, "registrations with the new token", both).await?;
    agent.send_modify(|state| state.services.clear());
    println!("registered again {:.1?} after the agent's restart", until(agent, "registrations", both).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn processes_stay_registered_through_faults_of_the_agent_and_find_a_coordinator_that_has_moved()
-> Result<()> {
    let machines = Machines(tempfile::tempdir()?);
    let token_file = machines.path("token");
    let (agent, consul) = stand_in(&Env::real(), &token_file).await?;
    let [grpc, moved, raft] = free_addresses()?;
    let table = json!({ "address": consul.address, "token_file": token_file });
    let any = json!({ "listen": "127.0.0.1:0" });
    let mut config = json!({
        "cluster": "alpha", "id": 1, "region": "eu-1", "data_dir": machines.path("coordinator"), "consul": table,
        "grpc": { "listen": grpc }, "raft": { "listen": raft }, "http": any,
    });
    let mut coordinator = machines.start("coordinator", Role::Coordinator, &config)?;
    let node = json!({
        "cluster": "alpha", "region": "eu-1", "zone": "rack-1", "data_dir": machines.path("node"), "consul": table,
        "coordinators": format!("consul://{COORDINATOR}"), "threads": 1, "grpc": any, "http": any,
    });
    let node = machines.start("node", Role::Node, &node)?;

    check_before_the_bootstrap(&machines, &agent, &consul).await?;
    let direct = Client::new(&Env::real(), &[grpc.to_string()], ClientOptions::default())?;
    direct.bootstrap(vec![raft.to_string()]).await?;
    until(&agent, "a ready node", |state| state.has(NODE, "passing")).await?;
    let client = Client::new(
        &Env::real().with_consul(Some(&consul)),
        &["consul://".to_owned()],
        ClientOptions::default(),
    )?;
    let reports =
        async || anyhow::Ok(client.status().await?.nodes.iter().any(|node| node.report_age_ms.is_some()));
    poll("reports of the node", &reports).await?;
    outlast_the_agent(&agent, &client, &token_file).await?;
    drain_and_uncordon(&agent, &client).await?;
    machines.run(&["check", &machines.path("node.toml").to_string_lossy()])?;

    signal(&coordinator, Signal::TERM)?;
    report_leaving(
        "coordinator, SIGTERM",
        until(&agent, "its end", |state| state.named(COORDINATOR).is_none()).await?,
    )?;
    tokio::task::block_in_place(|| coordinator.0.wait())?;
    config["grpc"]["listen"] = json!(moved);
    let _coordinator = machines.start("coordinator", Role::Coordinator, &config)?;
    poll("node and client at the new address", &reports).await?;

    signal(&node, Signal::TERM)?;
    report_leaving("node, SIGTERM", until(&agent, "its end", |state| state.named(NODE).is_none()).await?)?;
    for log in ["node.log", "coordinator.log"] {
        let log = std::fs::read_to_string(machines.path(log))?;
        ensure!(
            log.contains("No cluster leader")
                && !log.contains("first-token")
                && !log.contains("second-token"),
            "{log}"
        );
    }
    Ok(())
}

/// The program `consul` as an agent for development, on ports of its own.
struct RealAgent {
    _process: TestProcess,
    http: SocketAddr,
    dns: SocketAddr,
    /// The table `consul` for its HTTPS port, which demands a certificate.
    table: Value,
}

impl RealAgent {
    async fn start(machines: &Machines) -> Result<Self> {
        let cluster = ClusterId::new("consul")?;
        let now = Env::real().wall_clock.now_unix_ms();
        let files = CertificateAuthority::create(&cluster, now)?;
        let identity = Identity::coordinator(CoordinatorId(1), Region::new("eu-1")?);

        let hosts = ["127.0.0.1".to_owned()];
        let life = Duration::from_secs(3600);
        let subject = Subject { cluster: &cluster, identity: &identity, hosts: &hosts, issued_at: 0, life };
        let [own, authority, file, log] =
            ["agent.pem", "ca.pem", "agent.json", "agent.log"].map(|name| machines.path(name));
        std::fs::write(&own, CertificateAuthority::open(&files)?.issue_with_key(&subject, now, 1)?)?;
        std::fs::write(&authority, &files.certificate)?;

        let [http, https, dns, serf, server] = free_addresses()?;
        let config = json!({
            "node_name": "agent", "bind_addr": "127.0.0.1", "client_addr": "127.0.0.1", "disable_update_check": true,
            "connect": { "enabled": false }, "log_level": "info",
            "ca_file": authority, "cert_file": own, "key_file": own, "verify_incoming_https": true,
            "ports": {
                "http": http.port(), "https": https.port(), "dns": dns.port(), "serf_lan": serf.port(),
                "server": server.port(), "serf_wan": -1, "grpc": -1,
            },
        });
        std::fs::write(&file, config.to_string())?;

        let mut command = Command::new(helixflow_tests::tool("consul")?);
        command.args(["agent", "-dev", "-config-file"]).arg(file).stdout(File::create(log)?);

        let process = TestProcess::start(&mut command)?;
        let table =
            json!({ "address": format!("https://{https}"), "authorities": authority, "certificate": own });
        let agent = Self { _process: process, http, dns, table };
        agent.wait_for("consul?passing", 1).await?;
        Ok(agent)
    }

    /// Waits until Consul lists so many instances for `SERVICE` or `SERVICE?passing`, and returns how long that took.
    async fn wait_for(&self, query: &str, count: usize) -> Result<Duration> {
        let lists = async || {
            let (_, body) = http::get(&self.http.to_string(), &format!("/v1/health/service/{query}"))?;
            anyhow::Ok(serde_json::from_str::<Vec<Value>>(&body)?.len() == count)
        };
        poll(&format!("{count} of {query}"), lists).await
    }

    /// Returns the names of the coordinators, which all have this port: as a service, by SRV records, and by A records.
    fn endpoints(&self, port: u16) -> [String; 3] {
        let name = format!("{}/eu-1.{COORDINATOR}.service.consul", self.dns);
        [
            format!("consul://{}/{COORDINATOR}?tag=alpha", self.http),
            format!("srv://{name}"),
            format!("dns://{name}:{port}"),
        ]
    }
}

/// Creates a cluster with mTLS whose machines know each other only by names. Returns its three coordinators and its three
/// nodes.
async fn form(
    machines: &Machines,
    agent: &RealAgent,
    port: u16,
) -> Result<(Vec<TestProcess>, Vec<TestProcess>)> {
    let start = |role: Role, host: &str, mut config: Value| {
        config["consul"] = agent.table.clone();
        machines.start(&format!("{role}-{host}"), role, &config)
    };

    let first = machines.prepare(&["init", "--cluster", "alpha"], Role::Coordinator, "127.0.0.1", port)?;
    let mut coordinators = vec![start(Role::Coordinator, "127.0.0.1", first)?];
    let mut nodes = Vec::new();
    agent.wait_for(&format!("{COORDINATOR}?passing"), 1).await?;

    let [_, srv, dns] = agent.endpoints(port);
    let by_table = format!("consul://{COORDINATOR}");
    let token = machines.run(&["token", "create", "--role", "coordinator", "--uses", "2"])?;
    for (host, called, join) in [("127.0.0.2", &dns, &by_table), ("127.0.0.3", &srv, &srv)] {
        let command = ["join", called.as_str(), "--token", token.as_str(), "--observer"];
        let mut config = machines.prepare(&command, Role::Coordinator, host, port)?;
        config["join"] = json!(join);
        coordinators.push(start(Role::Coordinator, host, config)?);
        agent.wait_for(&format!("{COORDINATOR}?passing"), coordinators.len()).await?;
    }

    let token = machines.run(&["token", "create", "--role", "node", "--uses", "3"])?;
    let node_port = free_ports()?;
    let hosts = [("127.0.0.1", &by_table), ("127.0.0.2", &srv), ("127.0.0.3", &dns)];
    for ((host, own), called) in hosts.into_iter().zip(agent.endpoints(port)) {
        let command = ["join", called.as_str(), "--token", token.as_str()];
        let mut config = machines.prepare(&command, Role::Node, host, node_port)?;
        config["coordinators"] = json!(own);
        config["threads"] = json!(1);
        nodes.push(start(Role::Node, host, config)?);
    }

    agent.wait_for(&format!("{NODE}?passing"), nodes.len()).await?;
    Ok((coordinators, nodes))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_cluster_and_its_clients_find_the_coordinators_through_the_real_agent() -> Result<()> {
    let machines = Machines(tempfile::tempdir()?);
    let port = free_ports()?;
    let agent = RealAgent::start(&machines).await?;
    let (coordinators, nodes) = form(&machines, &agent, port).await?;
    let model = model_file()?.to_string_lossy().into_owned();
    machines.run(&["model", "add", &model, "--name", MODEL, "--context", "512", "--replicas", "1"])?;
    let key = machines.run(&["key", "create", "acme"])?;
    let authorities = machines.run(&["certificate", "authorities"])?;
    let file = machines.path("authorities.pem").to_string_lossy().into_owned();
    std::fs::write(&file, &authorities)?;
    let variables = [("HELIXFLOW_API_KEY", key.as_str()), ("HELIXFLOW_AUTHORITIES", file.as_str())];
    let generate = |endpoint: &str| {
        machines.run_with(
            &["generate", "--endpoint", endpoint, "--model", MODEL, "--max-tokens", "2", "One"],
            &variables,
        )
    };
    for endpoint in agent.endpoints(port) {
        poll(&endpoint, async || Ok(!stdout_of(generate(&endpoint)?)?.trim().is_empty())).await?;
    }
    check_refusal(&generate(&format!("srv://{}/none.service.consul", agent.dns))?, 1, &["no such records"])?;

    // Each client begins at a random address, so some meet the coordinator that is silent and still listed.
    let env = Env::real().with_client_tls(ClientTls::new(Some(&authorities))?);
    let [_, _, dns] = agent.endpoints(port);
    poll("three addresses", async || Ok(env.network.resolve(&dns).await?.len() == 3)).await?;
    signal(&coordinators[2], Signal::STOP)?;
    let call = async |_| {
        let client =
            Client::new(&env, std::slice::from_ref(&dns), ClientOptions::default())?.with_key(&key)?;
        let request =
            TokenizeRequest { model: MODEL.to_owned(), text: "One".to_owned(), ..TokenizeRequest::default() };
        anyhow::Ok(client.tokenize(request).await?)
    };
    futures::future::try_join_all((0..16).map(call)).await?;

    signal(&coordinators[1], Signal::KILL)?;
    println!("killed: critical after {:.1?}", agent.wait_for(&format!("{COORDINATOR}?passing"), 1).await?);
    poll("one address", async || Ok(env.network.resolve(&dns).await? == [format!("127.0.0.1:{port}")]))
        .await?;
    signal(&nodes[0], Signal::TERM)?;
    report_leaving("node, SIGTERM, real agent", agent.wait_for(NODE, nodes.len() - 1).await?)?;
    if full_counts() {
        println!("critical: removed after {:.1?}", agent.wait_for(COORDINATOR, 1).await?);
    }
    Ok(())
}
