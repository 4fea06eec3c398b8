//! Follows the runbook for stolen keys in `docs/operate/security.md`, command by command.

use helixflow_env::Env;
use helixflow_env::net::grpc::ExpectedServer;
use helixflow_env::net::{Tls, TlsConfig};
use helixflow_tests::cluster::{TINY_MODEL, write_tiny_model};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

/// The commands of the runbook that have not been run.
struct Runbook(Vec<&'static str>);

impl Runbook {
    fn read() -> Result<Self> {
        let manual = include_str!("../../../../docs/operate/security.md");
        let section = manual
            .split("\n## ")
            .find(|section| section.starts_with("Emergency rotation"))
            .context("the runbook")?;
        Ok(Self(section.lines().rev().filter_map(|line| line.trim().strip_prefix("helixflow ")).collect()))
    }

    /// Runs the next command with these placeholders replaced, and with options that choose a test machine.
    fn next(&mut self, machines: &Machines, values: &[(&str, &str)], options: &[&str]) -> Result<String> {
        let words = self.0.pop().context("the runbook has no further command")?.split(' ');
        let words =
            words.map(|word| values.iter().find(|(name, _)| *name == word).map_or(word, |(_, value)| value));
        Ok(machines.run(&words.chain(options.iter().copied()).collect::<Vec<_>>())?.trim().to_owned())
    }
}

/// Whether a port completes the handshakes of TLS and HTTP/2 with the holder of a certificate.
fn accepts(address: &str, certificate: &str) -> Result<bool> {
    let env = Env::real();
    let env = env.clone().with_tls(Tls::open(TlsConfig::new(certificate.into()), env.disk)?);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let connection = env.network.connect(address.to_owned()).await?;
        let mut connection = env.network.encrypt(connection, address, &ExpectedServer::Member).await?;
        let exchange = async {
            connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
            connection.flush().await?;
            connection.read_u8().await
        };
        Ok(exchange.await.is_ok())
    })
}

/// Returns the gRPC and Raft addresses of two coordinators, and the address of a node.
fn ports(machines: &Machines) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for file in ["first/coordinator.toml", "second/coordinator.toml", "node/node.toml"] {
        let config: toml::Table = std::fs::read_to_string(machines.path(file))?.parse()?;
        let listeners =
            ["grpc", "raft"].into_iter().filter_map(|table| config.get(table)?["listen"].as_str());
        found.extend(
            listeners.filter_map(|address| Some(format!("127.0.0.1:{}", address.rsplit_once(':')?.1))),
        );
    }

    ensure!(found.len() == 5, "{found:?}");

    Ok(found)
}

fn wait_until_complete(machines: &Machines) -> Result<()> {
    machines.wait_for("two coordinators and a ready replica", |status| {
        let serves = |node: &Value| node["health"] == "live" && node["replicas"][0]["phase"] == "ready";
        count(status, "coordinators", |_| true) == 2 && count(status, "nodes", serves) == 1
    })
}

/// Returns the new CA certificate. The first process is the node, which keeps running.
fn follow_the_runbook(machines: &mut Machines, first: &str) -> Result<String> {
    let mut runbook = Runbook::read()?;
    let config = machines.path("first/coordinator.toml");
    let own = machines.path("first/coordinator/certificate.pem");
    let host = ("HOST:7100", first);
    machines.running.truncate(1);
    runbook.next(machines, &[("/etc/helixflow/coordinator.toml", &config)], &["--yes"])?;
    machines.start("first", "coordinator")?;
    let status = ["status", "--endpoint", first, "--identity", &own];
    let began = Instant::now();
    while machines.run(&status).is_err() && began.elapsed() < TIMEOUT {}

    let token =
        runbook.next(machines, &[host, ("/var/lib/helixflow/coordinator/certificate.pem", &own)], &[])?;
    runbook.next(machines, &[host, ("TOKEN", &token)], &[])?;
    let token = runbook.next(machines, &[], &[])?;
    runbook.next(machines, &[host, ("TOKEN", &token)], &["--dir", &machines.path("node")])?;
    let dir = machines.path("second");
    let port = free_ports()?.to_string();
    std::fs::rename(&dir, machines.path("second-before"))?;
    let token = runbook.next(machines, &[], &[])?;
    runbook.next(
        machines,
        &[host, ("TOKEN", &token), ("REGION", "eu-1")],
        &["--dir", &dir, "--port", &port],
    )?;
    machines.start("second", "coordinator")?;
    wait_until_complete(machines)?;

    let authorities = runbook.next(machines, &[], &[])?;
    assert!(runbook.next(machines, &[], &[])?.contains("acme"));
    assert!(runbook.next(machines, &[], &[])?.contains("EmergencyRotation"));
    runbook.next(machines, &[("FILE", &machines.path("backup"))], &[])?;
    assert_eq!(runbook.0, [""; 0]);
    Ok(authorities)
}

/// Returns two coordinators and a node with a model, and the address of the first coordinator.
fn form() -> Result<(Machines, String)> {
    let mut machines = Machines::new(USUAL)?;
    let dir = machines.path("first");
    let port = free_ports()?.to_string();
    machines.run(&[
        "init",
        "--advertise",
        "127.0.0.1",
        "--region",
        "eu-1",
        "--dir",
        &dir,
        "--port",
        &port,
    ])?;

    machines.start("first", "coordinator")?;
    let first = format!("127.0.0.1:{port}");
    machines.wait_for("a leader", |status| status["leader"].is_u64())?;

    machines.join("second", "coordinator", &first, &[])?;
    machines.join("node", "node", &first, &[])?;
    machines.running.reverse();
    machines.wait_for("the node", |status| count(status, "nodes", |node| node["health"] == "live") == 1)?;
    machines.run(&["model", "add", &write_tiny_model(machines.folder.path())?, "--name", TINY_MODEL])?;
    wait_until_complete(&machines)?;
    Ok((machines, first))
}

#[test]
fn every_process_refuses_the_old_keys_after_an_emergency_rotation() -> Result<()> {
    let (mut machines, first) = form()?;
    let key = machines.create(&["key", "create", "acme"])?;
    let access = machines.create(&["token", "issue", "acme"])?;
    let join_token = machines.create(&["token", "create", "--role", "operator"])?;
    let stolen = machines.path("stolen.pem");
    let trusted = machines.path("authorities.pem");
    std::fs::copy(machines.path("second/coordinator/certificate.pem"), &stolen)?;
    for address in ports(&machines)? {
        assert!(accepts(&address, &stolen)?, "{address}");
    }
    let running = [
        "certificate",
        "rotate",
        "--emergency",
        "--yes",
        "--config",
        &machines.path("first/coordinator.toml"),
    ];
    ensure!(machines.run(&running).is_err(), "the data of a running coordinator is changed");

    let authorities = follow_the_runbook(&mut machines, &first)?;

    // The thief trusts the new CA, so each refusal is the server's.
    std::fs::write(&stolen, format!("{}{authorities}\n", std::fs::read_to_string(&stolen)?))?;
    std::fs::write(&trusted, &authorities)?;
    for address in ports(&machines)? {
        assert!(accepts(&address, &machines.path("second/coordinator/certificate.pem"))?, "{address}");
        assert!(!accepts(&address, &stolen)?, "{address}");
    }
    let log = PathBuf::from(machines.path("node.log"));
    assert!(log_contains(&log, &["closing the connections that the old CAs authenticated"])?);
    let fresh = machines.create(&["token", "issue", "acme"])?;
    for coordinator in [&ports(&machines)?[0], &ports(&machines)?[2]] {
        let generate = |secret: &str| {
            let variables = [("HELIXFLOW_API_KEY", secret), ("HELIXFLOW_AUTHORITIES", &trusted)];
            let command =
                ["generate", "--endpoint", coordinator, "--model", TINY_MODEL, "--max-tokens", "2", "One"];
            machines.run_as("client", &command, &variables)
        };

        for valid in [&key, &fresh] {
            machines
                .wait_for("an answer", |_| generate(valid).is_ok_and(|output| output.status.success()))?;
        }

        check_refusal(&generate(&access)?, 1, &["access token is not valid"])?;
    }
    let new_pin = machines.create(&["token", "create", "--role", "operator"])?;
    let forged = format!(
        "{}.{}",
        join_token.rsplit_once('.').context("a token")?.0,
        new_pin.rsplit_once('.').context("a token")?.1
    );
    check_refusal(
        &machines.run_as("thief", &["join", &first, "--token", &forged], &[])?,
        1,
        &["the join token is not valid"],
    )
}
