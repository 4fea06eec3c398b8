//! A coordinator counts quotas in real Redis servers that have a private CA and passwords, and that require a client certificate.
#![expect(clippy::disallowed_methods, reason = "a test changes real files")]

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Result;
use helixflow_env::Env;
use helixflow_env::net::pick_free_ports;
use helixflow_tests::cluster::{TestCluster, new_data_dir, write_tiny_model};
use helixflow_tests::key_client::KeyClient;
use helixflow_tests::program::{TestProcess, stdout_of};
use helixflow_tests::stores::{files_with, issue_certificate, wait_until};
use helixflow_tests::{http, tool};

/// Starts a server that speaks only TLS.
fn start(folder: &Path, port: u16, settings: &str, options: &[&str]) -> Result<TestProcess> {
    let tls =
        "tls-cert-file server.crt\ntls-key-file server.key\ntls-ca-cert-file ca.crt\ntls-replication yes";
    let file = folder.join(format!("{port}.conf"));
    std::fs::write(&file, format!("bind 127.0.0.1\nport 0\ntls-port {port}\n{tls}\n{settings}\n"))?;

    let mut server = Command::new(tool("redis-server")?);
    let server =
        TestProcess::start(server.arg(file).args(options).current_dir(folder).stdout(Stdio::null()))?;
    wait_until("Redis", || http::is_open(&format!("127.0.0.1:{port}")))?;
    Ok(server)
}

fn ask(folder: &Path, port: u16, command: &str) -> Result<String> {
    let arguments = format!("--tls --cert server.crt --key server.key --cacert ca.crt -p {port} {command}");
    let mut client = Command::new(tool("redis-cli")?);
    stdout_of(
        client.args(arguments.split(' ')).env("REDISCLI_AUTH", "for-servers").current_dir(folder).output()?,
    )
}

#[test]
fn in_each_mode() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let data_dir = new_data_dir()?;
    let folder = folder.path();
    let ports = pick_free_ports(&Env::real(), 4)?;
    let [single, sentinel, shard, bus] = [0, 1, 2, 3].map(|place| ports[place].port());
    issue_certificate(folder, Some("IP:127.0.0.1"))?;
    let server = "save ''\nrequirepass for-servers";
    let monitor = format!(
        "requirepass for-sentinels\nsentinel monitor main 127.0.0.1 {single} 1\nsentinel auth-pass main for-servers"
    );
    let sharded = format!(
        "{server}\ncluster-enabled yes\ntls-cluster yes\ncluster-port {bus}\ncluster-announce-ip 127.0.0.1"
    );
    let _servers = [
        start(folder, single, server, &[])?,
        start(folder, sentinel, &monitor, &["--sentinel"])?,
        start(folder, shard, &sharded, &[])?,
    ];
    ask(folder, shard, "cluster addslotsrange 0 16383")?;
    std::fs::write(folder.join("password"), "for-servers\r\n")?;
    std::fs::write(folder.join("sentinel-password"), "for-sentinels\n")?;

    let model = write_tiny_model(data_dir.path())?;
    let cluster =
        TestCluster::start_in(data_dir, &["--coordinators", "1", "--nodes", "1", "--model", &model], &[])?;
    let client = KeyClient::new(&cluster, "acme", &["--max-priority", "normal"])?;
    stdout_of(cluster.run(&["tenant", "quota", "acme", "--requests-per-minute", "1000"])?)?;
    let file = cluster.data_dir().join("coordinator-1/config.toml");
    let original = std::fs::read_to_string(&file)?;
    let configure = |url: String, settings: &str| {
        let table =
            format!("urls = ['{url}'], authorities = '@/ca.crt', password_file = '@/password'{settings}");
        let table = table.replace("'@/", &format!("'{}/", folder.display()));
        std::fs::write(&file, format!("redis = {{ {table} }}\n{original}"))?;
        cluster.restart("coordinator-1")
    };
    configure(format!("rediss://127.0.0.1:{single}"), "")?;
    wait_until("a refusal", || !files_with(cluster.data_dir(), "Redis is unavailable").is_empty())?;

    let endpoint = cluster.process("coordinator-1")?.grpc;
    let sentinels = ", mode = 'sentinel', master = 'main'";
    for (url, store, settings) in [
        (format!("rediss://127.0.0.1:{single}"), single, ""),
        (
            format!("rediss://127.0.0.1:{sentinel}"),
            single,
            &format!("{sentinels}, sentinel_password_file = '@/sentinel-password'"),
        ),
        (format!("rediss://:for-sentinels@127.0.0.1:{sentinel}"), single, sentinels),
        (format!("rediss://127.0.0.1:{shard}"), shard, ", mode = 'cluster'"),
    ] {
        configure(url, &format!(", certificate = '@/server.crt', key = '@/server.key'{settings}"))?;
        ask(folder, store, "flushall")?;
        wait_until(&format!("a count in Redis{settings}"), || {
            let _ = client.run(&["generate", "--max-tokens", "1", "a"], &endpoint);
            ask(folder, store, "keys *").is_ok_and(|keys| keys.contains("helixflow:{acme}:tenant:requests"))
        })?;
    }
    Ok(())
}
