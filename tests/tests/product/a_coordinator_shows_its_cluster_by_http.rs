//! A coordinator's HTTP API serves the web page to everyone, and the cluster status to admins.

use std::future::poll_fn;

use anyhow::{Context, Result};
use helixflow_env::Env;
use helixflow_env::net::ClientTls;
use helixflow_env::net::grpc::{ChannelOptions, dial};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::http::{exchange, get};
use helixflow_tests::program::stdout_of;
use helixflow_tests::shared_cluster::READ_ONLY_CLUSTER;
use serde_json::Value;
use tonic::client::GrpcService;
use tonic::codegen::http::Request;

fn address() -> Result<String> {
    READ_ONLY_CLUSTER.get()?.process("coordinator-1")?.api.context("the coordinator has no HTTP interface")
}

#[test]
fn the_page_and_its_files_may_load_and_run_nothing_else() -> Result<()> {
    let address = address()?;
    let mut waiting = vec!["/".to_owned()];
    let mut checked = Vec::new();
    while let Some(path) = waiting.pop() {
        let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n");
        let (head, body) = exchange(&address, &request)?;
        assert!(head.starts_with("HTTP/1.0 200"), "{path}: {head}");
        assert!(
            head.contains("content-security-policy: default-src 'none'; script-src 'self';"),
            "{path}: {head}"
        );
        assert!(head.contains("x-content-type-options: nosniff"), "{path}: {head}");

        checked.push(path);

        // The files that this one names.
        let quoted = body.split('"').filter(|text| text.starts_with("/page/") || text.starts_with("./"));
        let named = quoted.map(|text| text.replacen("./", "/page/", 1));
        let new: Vec<String> =
            named.filter(|path| !checked.contains(path) && !waiting.contains(path)).collect();
        waiting.extend(new);
    }

    checked.sort();
    checked.dedup();
    assert_eq!(checked.len(), 21, "{checked:?}");

    Ok(())
}

#[test]
fn only_pages_of_an_allowed_origin_may_call_from_a_browser() -> Result<()> {
    const PAGE: &str = "http://localhost:5173";

    const PREFLIGHT: &str =
        "Access-Control-Request-Method: POST\r\nAccess-Control-Request-Headers: authorization\r\n";

    let cluster =
        TestCluster::start_tiny(&["--coordinators=1", "--nodes=1", "--allow-origin=http://localhost:5173/"])?;
    let allowing = cluster.process("coordinator-1")?.api.context("no HTTP API")?;
    let head = |address: &str, method: &str, origin: &str, rest: &str| {
        let request = format!("{method} /v1/models HTTP/1.0\r\nOrigin: {origin}\r\n{rest}\r\n");
        anyhow::Ok(exchange(address, &request)?.0)
    };

    // The host name `a.example` is refused before any route: a preflight must pass, and a page must be able to read the refusal.
    for (method, rest, status, header) in [
        (
            "OPTIONS",
            format!("Host: a.example\r\n{PREFLIGHT}"),
            " 200 ",
            "access-control-allow-headers: authorization",
        ),
        ("GET", "Host: localhost\r\n".to_owned(), " 200 ", "access-control-expose-headers: *"),
        ("GET", "Host: a.example\r\n".to_owned(), " 401 ", "vary: "),
    ] {
        let allowed = head(&allowing, method, PAGE, &rest)?;
        let expected = [status, header, &format!("access-control-allow-origin: {PAGE}")];
        assert!(expected.iter().all(|part| allowed.contains(part)), "{allowed}");

        for refused in [
            head(&allowing, method, "http://localhost:5174", &rest)?,
            head(&address()?, method, PAGE, &rest)?,
        ] {
            assert!(!refused.contains("access-control-allow-origin"), "{refused}");
        }
    }

    Ok(())
}

/// Returns JSON with its keys only, since temperatures and ages change.
fn keys(value: &Value) -> Value {
    match value {
        Value::Object(members) => members.iter().map(|(key, value)| (key.clone(), keys(value))).collect(),
        Value::Array(items) if items.iter().any(Value::is_object) => items.iter().map(keys).collect(),
        _ => Value::Null,
    }
}

#[test]
fn the_status_is_that_of_the_command() -> Result<()> {
    let (code, body) = get(&address()?, "/v1/status")?;
    assert_eq!(code, 200, "{body}");

    let mut shown: Value = serde_json::from_str(&body)?;
    let mut printed: Value = READ_ONLY_CLUSTER.get()?.status()?;

    // The free disk space changes between two readings.
    for status in [&mut shown, &mut printed] {
        assert!(status["coordinators"][0]["disk_free_bytes"].take().is_u64());
    }
    assert_eq!(keys(&shown), keys(&printed));

    for member in ["cluster", "leader", "coordinators", "regions", "models"] {
        assert_eq!(shown[member], printed[member]);
    }

    Ok(())
}

/// Returns the status code of a path for a caller with TLS.
async fn code(env: &Env, path: &str, key: &str) -> Result<u16> {
    let mut channel = dial(&env.network, &address()?, &ChannelOptions::default())?;
    poll_fn(|context| GrpcService::poll_ready(&mut channel, context)).await?;

    let mut request = Request::get(path);
    if !key.is_empty() {
        request = request.header("authorization", format!("Bearer {key}"));
    }

    let answer = GrpcService::call(&mut channel, request.body(tonic::body::Body::empty())?);
    Ok(answer.await?.status().as_u16())
}

#[tokio::test]
async fn only_operators_get_the_status_and_everybody_the_page() -> Result<()> {
    let cluster = READ_ONLY_CLUSTER.get()?;
    let key = stdout_of(cluster.run(&["key", "create", "acme"])?)?;
    let authorities = stdout_of(cluster.run(&["certificate", "authorities"])?)?;
    let client = Env::real().with_client_tls(ClientTls::new(Some(&authorities))?);
    let operator = Env::real().with_tls(cluster.certificate()?);
    for (who, env, key, codes) in [
        ("somebody", &client, "", [200, 401, 401]),
        ("a client", &client, key.trim(), [200, 200, 403]),
        ("an operator", &operator, "", [200, 200, 200]),
    ] {
        for (path, expected) in ["/", "/v1/models", "/v1/status"].into_iter().zip(codes) {
            assert_eq!(code(env, path, key).await?, expected, "{who} gets {path}");
        }
    }

    Ok(())
}

#[test]
fn a_web_page_with_a_name_of_its_own_has_no_rights_here() -> Result<()> {
    let request = "GET /v1/status HTTP/1.0\r\nHost: page.example\r\n\r\n";
    let (head, body) = exchange(&address()?, request)?;
    assert!(head.starts_with("HTTP/1.0 401") && body.contains("API key"), "{head}\n{body}");
    Ok(())
}
