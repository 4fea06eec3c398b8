//! Authorization: a cluster with mTLS rejects every caller whose certificate does not permit the call.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_env::Env;
use helixflow_env::certificates::{AuthorityFiles, CertificateAuthority, Subject};
use helixflow_env::disk::MemoryDisk;
use helixflow_env::net::grpc::{ChannelOptions, dial};
use helixflow_env::net::{ClientTls, Tls, TlsConfig};
use helixflow_model::{ClusterId, Identity, Region};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::weight_service_client::WeightServiceClient;
use helixflow_proto::v1::{JoinNodeRequest, ReadWeightsRequest, StatusRequest, WatchNodeRequest};
use helixflow_tests::cluster::{TIMEOUT, TestCluster};
use helixflow_tests::http::exchange;
use helixflow_tests::program::{check_refusal, run_with, stdout_of};
use ring::digest::{SHA256, digest};
use serde_json::Value;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// The CA of a cluster, as `helixflow up` keeps it.
struct Authority {
    cluster: ClusterId,
    files: AuthorityFiles,
}

impl Authority {
    fn of(cluster: &TestCluster) -> Result<Self> {
        let bytes = Env::real().disk.read(&cluster.data_dir().join("authority.json"))?;
        let saved: Value = serde_json::from_slice(&bytes)?;
        let text = |key: &str| Ok::<_, anyhow::Error>(saved[key].as_str().context("a text")?.to_owned());
        let files = AuthorityFiles { key: text("key")?, certificate: text("certificate")? };
        Ok(Self { cluster: ClusterId::new(cluster.record()?.cluster)?, files })
    }

    /// Returns an environment with a certificate that ends `ends_in_s` seconds from now.
    fn issue(&self, identity: &Identity, ends_in_s: i64) -> Result<Env> {
        let life = Duration::from_secs(3600);
        let subject = Subject { cluster: &self.cluster, identity, hosts: &[], issued_at: 0, life };
        let issued_at = Env::real().wall_clock.now_unix_ms() + (ends_in_s - 3600) * 1000;
        let own = CertificateAuthority::open(&self.files)?.issue_with_key(&subject, issued_at, 1)?;
        let disk = Arc::new(MemoryDisk::default());
        let text = format!("{own}{}", self.files.certificate);
        helixflow_env::Disk::write_durably(disk.as_ref(), "/c.pem".as_ref(), text.as_bytes())?;
        Ok(Env::real().with_tls(Tls::open(TlsConfig::new("/c.pem".into()), disk)?))
    }
}

fn connect(env: &Env, address: &str) -> Result<ClusterServiceClient<Channel>> {
    Ok(ClusterServiceClient::new(dial(&env.network, address, &ChannelOptions::default())?))
}

async fn status(env: &Env, address: &str) -> Result<(), Status> {
    let mut client = connect(env, address).map_err(|error| Status::internal(error.to_string()))?;
    client.status(StatusRequest::default()).await.map(drop)
}

#[tokio::test]
async fn certificates_of_others_for_other_calls_or_out_of_date_are_refused() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators", "1", "--nodes", "1", "--threads", "1"])?;
    let address = cluster.endpoints()?.pop().context("a coordinator")?;
    let authority = Authority::of(&cluster)?;
    let region = Region::new("local")?;
    let operator = Identity::operator("ann")?;
    status(&authority.issue(&operator, 3600)?, &address).await.context("an operator's call")?;

    let expired = status(&authority.issue(&operator, -10)?, &address).await;
    ensure!(expired.is_err(), "an expired certificate is accepted");
    let stranger = CertificateAuthority::create(&authority.cluster, Env::real().wall_clock.now_unix_ms())?;
    let stranger = Authority { cluster: authority.cluster.clone(), files: stranger };
    let refused = status(&stranger.issue(&operator, 3600)?, &address).await;
    ensure!(refused.is_err(), "another authority's certificate is accepted");
    let anonymous = ClientTls::new(Some(&authority.files.certificate))?;
    let refused = status(&Env::real().with_client_tls(anonymous), &address).await;
    assert_eq!(refused.map_err(|status| status.code()), Err(Code::Unauthenticated));

    let node = authority.issue(&Identity::node("00112233445566778899aabbccddeeff", region), 3600)?;
    let refused = status(&node, &address).await;
    assert_eq!(refused.map_err(|status| status.code()), Err(Code::PermissionDenied), "an operator's method");
    let mut client = connect(&node, &address)?;
    let claimed = JoinNodeRequest {
        history: None,
        uuid: "ffeeddccbbaa99887766554433221100".to_owned(),
        region: "local".to_owned(),
        advertise: "127.0.0.1:9".to_owned(),
        memory_bytes: 1,
        boards: Vec::new(),
        inventory: Some(Default::default()),
        started_unix_ms: 0,
    };
    let refused = client.join_node(claimed).await.map(drop);
    assert_eq!(refused.map_err(|status| status.code()), Err(Code::PermissionDenied), "another node's name");
    let refused = client.watch_node(WatchNodeRequest { node: 1 }).await.map(drop);
    assert_eq!(refused.map_err(|status| status.code()), Err(Code::PermissionDenied), "another node's orders");
    Ok(())
}

#[tokio::test]
async fn nodes_accept_only_members() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators", "1", "--nodes", "1", "--threads", "1"])?;
    let address = cluster.process("node-1")?.grpc;
    let authority = Authority::of(&cluster)?;
    let operator = authority.issue(&Identity::operator("ann")?, 3600)?;
    for env in [Env::real(), operator] {
        let channel = dial(&env.network, &address, &ChannelOptions::default())?;
        let mut client =
            WeightServiceClient::new(HelloClient::new(channel, Hello::new(authority.cluster.clone())));
        let refused = client.read(ReadWeightsRequest::default()).await.map(drop);
        let code = refused.map_err(|status| status.code());
        ensure!(matches!(code, Err(Code::Unauthenticated | Code::PermissionDenied)), "{code:?}");
    }

    Ok(())
}

#[test]
fn the_clients_of_a_local_reverse_proxy_need_keys() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators", "1", "--nodes", "1", "--threads", "1"])?;
    let api = cluster.process("coordinator-1")?.api.context("the HTTP API")?;
    let key = stdout_of(cluster.run(&["key", "create", "acme"])?)?;
    let get = |path: &str, header: &str, key: &str| {
        let request = format!(
            "GET {path} HTTP/1.0\r\nHost: {api}\r\n{header}\r\nAuthorization: Bearer {}\r\n\r\n",
            key.trim()
        );
        anyhow::Ok(exchange(&api, &request)?.0.split(' ').nth(1).context("a status")?.parse::<u16>()?)
    };
    assert_eq!(get("/v1/status", "Accept: */*", "any")?, 200);

    for header in
        ["X-Forwarded-For: 192.0.2.1", "Forwarded: for=192.0.2.1", "X-Real-IP: 192.0.2.1", "Via: 1.1 Caddy"]
    {
        let statuses = [
            get("/v1/models", header, "any")?,
            get("/v1/models", header, &key)?,
            get("/v1/status", header, &key)?,
        ];
        assert_eq!(statuses, [401, 200, 403], "{header}");
    }

    Ok(())
}

#[tokio::test]
async fn weights_are_not_sent_to_a_node_outside_the_regions_of_their_model() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators", "1", "--nodes", "1", "--threads", "1"])?;
    let address = cluster.process("node-1")?.grpc;
    let authority = Authority::of(&cluster)?;

    let file = cluster.data_dir().join("tiny.gguf");
    let sha256 = hex::encode(digest(&SHA256, &Env::real().disk.read(&file)?));
    let can_read = async |region: &str| {
        let env = authority
            .issue(&Identity::node("00112233445566778899aabbccddeeff", Region::new(region)?), 3600)?;
        let channel = dial(&env.network, &address, &ChannelOptions::default())?;
        let mut client =
            WeightServiceClient::new(HelloClient::new(channel, Hello::new(authority.cluster.clone())));
        anyhow::Ok(client.read(ReadWeightsRequest { sha256: sha256.clone(), offset: 0 }).await.is_ok())
    };
    assert!(can_read("local").await? && can_read("elsewhere").await?);

    stdout_of(cluster.run(&["model", "add", &file.to_string_lossy(), "--regions", "local"])?)?;
    let refused = async {
        while can_read("elsewhere").await? {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        can_read("local").await
    };
    assert!(tokio::time::timeout(TIMEOUT, refused).await.context("the weights still leave their region")??);

    Ok(())
}

#[test]
fn a_read_only_key_sees_the_cluster_and_does_nothing_else() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators", "1", "--nodes", "1", "--threads", "1"])?;
    let coordinator = cluster.process("coordinator-1")?;
    let key = stdout_of(cluster.run(&["key", "create", "on-call", "--read-only"])?)?;
    assert_eq!(cluster.json(&["key", "list", "--json"])?[0]["read_only"], true);

    let authorities = cluster.data_dir().join("trusted.pem");
    Env::real().disk.write_durably(&authorities, Authority::of(&cluster)?.files.certificate.as_bytes())?;

    let variables =
        [("HELIXFLOW_API_KEY", key.trim()), ("HELIXFLOW_AUTHORITIES", &authorities.to_string_lossy())];
    let run = |command: &str| {
        let arguments: Vec<&str> = command.split(' ').chain(["--endpoint", &coordinator.grpc]).collect();
        run_with(&arguments, "", &variables)
    };

    let api = coordinator.api.as_ref().context("the HTTP API")?;
    let http = |line: &str, header: &str| {
        let body = r#"{"model": "tiny", "prompt": "Hi", "max_tokens": 1}"#;
        let head = format!("{line} HTTP/1.0\r\nHost: {api}\r\n{header}\r\nContent-Type: application/json");
        anyhow::Ok(exchange(api, &format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()))?.0)
    };
    assert!(http("POST /v1/completions", "X-Request-Id: order-7")?.starts_with("HTTP/1.0 200"));

    for command in [
        "status",
        "model list",
        "coordinator list",
        "tenant list",
        "key list",
        "export",
        "plan",
        "explain order-7",
    ] {
        stdout_of(run(command)?).context(command)?;
    }

    let backup = format!("cluster backup {}", cluster.data_dir().join("backup").display());
    for command in [
        &backup,
        "key create acme",
        "token create --role operator",
        "node drain 1",
        "audit",
        "tenant restrict on-call",
    ] {
        check_refusal(&run(command)?, 1, &["the API key is read-only"]).context(command.to_owned())?;
    }

    let bearer = format!("Authorization: Bearer {}\r\nVia: 1.1 proxy", key.trim());
    assert!(http("GET /v1/status", &bearer)?.starts_with("HTTP/1.0 200"));
    assert!(http("POST /v1/completions", &bearer)?.starts_with("HTTP/1.0 403"));

    Ok(())
}
