//! The guards' table of the console, and the life of a person's sign-ins, keys and usage in a real cluster.
#![expect(clippy::disallowed_methods, reason = "a test reads the source of the routes")]

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use helixflow_tests::cluster::{TINY_MODEL, TestCluster};
use helixflow_tests::http::exchange;
use helixflow_tests::program::{check_refusal, run_with, stdout_of};
use helixflow_tests::workspace_root;
use serde_json::{Value, json};

/// The least that a caller must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Caller {
    Anybody,
    Member,
    Admin,
}

#[rustfmt::skip]
const TABLE: [(Caller, &str, &[&str]); 6] = [
    (Caller::Anybody, "GET", &["options"]),
    (Caller::Anybody, "POST", &["provider", "sign-in"]),
    (Caller::Admin, "GET", &["models", "logs", "status", "history", "events", "batches", "tenants", "people"]),
    (Caller::Admin, "POST", &[
        "models/add", "models/rollout", "models/scale", "models/rollback", "models/remove", "nodes/drain", "nodes/uncordon",
        "models/restart", "models/resume", "batches/cancel", "tenants/quota", "people/revoke",
    ]),
    (Caller::Member, "GET", &["me", "keys", "usage", "agents"]),
    // The last one ends the sign-ins.
    (Caller::Member, "POST", &["keys", "keys/revoke", "sign-out"]),
];

/// Calls a coordinator's HTTP API, and returns the status and the JSON of its answer.
pub(crate) fn call(
    api: &str,
    route: &str,
    secret: &str,
    headers: &str,
    body: &Value,
) -> Result<(u16, Value)> {
    let host = if headers.starts_with("Host:") { String::new() } else { format!("Host: {api}\r\n") };
    let authorization =
        if secret.is_empty() { String::new() } else { format!("Authorization: Bearer {secret}\r\n") };
    let body = body.to_string();
    let head = format!(
        "{route} HTTP/1.0\r\n{host}{authorization}{headers}Content-Type: application/json\r\nContent-Length: {}",
        body.len()
    );

    let (head, body) = exchange(api, &format!("{head}\r\n\r\n{body}"))?;
    Ok((
        head.split(' ').nth(1).context("a status")?.parse()?,
        serde_json::from_str(&body).unwrap_or_default(),
    ))
}

fn api(cluster: &TestCluster, number: u8) -> Result<String> {
    cluster.process(&format!("coordinator-{number}"))?.api.context("no HTTP API")
}

fn link(cluster: &TestCluster, name: &str, role: &str) -> Result<String> {
    let link = stdout_of(cluster.run(&["console", "--name", name, "--role", role, "--tenant=acme"])?)?;
    Ok(link.trim().split_once("/#link=").context("a link")?.1.to_owned())
}

pub(crate) fn sign_in(cluster: &TestCluster, name: &str, role: &str) -> Result<String> {
    let (_, answer) = call(
        &api(cluster, 1)?,
        "POST /console/sign-in",
        "",
        "",
        &json!({ "link": link(cluster, name, role)? }),
    )?;
    Ok(answer["session"].as_str().with_context(|| format!("no session: {answer}"))?.to_owned())
}

#[test]
fn every_route_has_a_row_and_admits_only_its_role_and_its_own_origin() -> Result<()> {
    let rows = TABLE.iter().flat_map(|(least, method, paths)| {
        paths.iter().map(move |path| (*least, format!("{method} /console/{path}")))
    });
    let source = std::fs::read_to_string(workspace_root().join("coordinator/src/console/routes.rs"))?;
    let routes = source.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let method = words.next()?;
        let path = words.next()?.strip_prefix('"')?.strip_suffix('"')?;
        path.starts_with("/console/").then(|| format!("{method} {path}"))
    });
    assert_eq!(routes.collect::<BTreeSet<_>>(), rows.clone().map(|(_, route)| route).collect());

    // These calls come from the cluster's own user on its own machine, who is an admin by gRPC.
    let cluster =
        TestCluster::start_tiny(&["--coordinators=1", "--nodes=1", "--allow-origin=http://chat.example"])?;
    let key = |options: &[&str]| {
        stdout_of(cluster.run(&[&["key", "create", "acme"], options].concat())?)
            .map(|key| key.trim().to_owned())
    };
    let callers = [
        (Caller::Anybody, String::new()),
        (Caller::Anybody, key(&[])?),
        (Caller::Anybody, key(&["--read-only"])?),
        (Caller::Anybody, link(&cluster, "eve", "admin")?),
        (Caller::Member, sign_in(&cluster, "bob", "member")?),
        (Caller::Admin, sign_in(&cluster, "ann", "admin")?),
    ];
    let api = api(&cluster, 1)?;
    let admin = &callers[5].1;
    for (least, route) in rows {
        for headers in [
            "Origin: http://chat.example\r\n",
            "Origin: null\r\n",
            "Host: page.example\r\nOrigin: http://page.example\r\n",
        ] {
            assert_eq!(call(&api, &route, admin, headers, &json!({}))?.0, 403, "{route} with {headers}");
        }

        for (caller, secret) in &callers {
            let (status, answer) =
                call(&api, &route, secret, &format!("Origin: http://{api}\r\n"), &json!({}))?;
            let refusal = (*caller < least).then_some(if *caller == Caller::Anybody { 401 } else { 403 });
            assert_eq!(
                Some(status).filter(|status| [401, 403, 500].contains(status)),
                refusal,
                "{route} for {caller:?}: {answer}"
            );
        }
    }
    assert_eq!(call(&api, "GET /console/me", admin, "", &Value::Null)?.0, 401, "the session is signed out");
    Ok(())
}

/// A client explains a request at a coordinator that has not served it, and a client of another tenant does not.
fn check_explanation(cluster: &TestCluster, served_by: &str, asked: u8) -> Result<()> {
    let key = |tenant| stdout_of(cluster.run(&["key", "create", tenant])?).map(|key| key.trim().to_owned());
    let own = key("explained")?;
    let foreign = key("foreign")?;

    let request = json!({ "model": TINY_MODEL, "prompt": "a", "max_tokens": 1 });
    let send = |_: &TestCluster| {
        call(served_by, "POST /v1/completions", &own, "Via: proxy\r\nX-Request-Id: asked-about\r\n", &request)
    };
    cluster.wait_for("an answer", |cluster| send(cluster).is_ok_and(|(status, _)| status == 200))?;

    let authorities = cluster.data_dir().join("authorities-of-a-client.pem");
    std::fs::write(&authorities, stdout_of(cluster.run(&["certificate", "authorities"])?)?)?;
    let endpoint = cluster.endpoints()?.remove(usize::from(asked - 1));
    let explain = |key: &str| {
        let variables =
            [("HELIXFLOW_API_KEY", key), ("HELIXFLOW_AUTHORITIES", &authorities.to_string_lossy())];
        run_with(&["explain", "asked-about", "--endpoint", &endpoint], "", &variables)
    };

    cluster.wait_for("the explanation", |_| {
        explain(&own).and_then(stdout_of).is_ok_and(|steps| steps.contains("is picked"))
    })?;
    check_refusal(&explain(&foreign)?, 1, &["no coordinator remembers"])
}

#[test]
fn a_client_explains_only_its_tenants_requests_at_any_coordinator() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators=3", "--nodes=1"])?;
    check_explanation(&cluster, &api(&cluster, 1)?, 2)
}

#[test]
fn a_persons_keys_share_their_limits_outlive_a_leader_and_end_with_them() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators=3", "--nodes=1"])?;
    let ann = sign_in(&cluster, "<b>ann</b>", "member")?;
    let bob = sign_in(&cluster, "bob-of-acme", "admin")?;
    let leader = u8::try_from(cluster.status()?["leader"].as_u64().context("a leader")?)?;
    let api = api(&cluster, leader % 3 + 1)?;
    let post = |path: &str, secret: &str, body: Value| {
        call(&api, &format!("POST {path}"), secret, "Via: proxy\r\n", &body)
    };
    let get = |path: &str, secret: &str| {
        call(&api, &format!("GET /console/{path}"), secret, "", &Value::Null).unwrap_or_default()
    };
    let new_key =
        |secret: &str, days: u32| post("/console/keys", secret, json!({ "name": "laptop", "days": days }));
    let complete = |key: &Value| {
        post(
            "/v1/completions",
            key["key"].as_str().unwrap_or("none"),
            json!({ "model": TINY_MODEL, "prompt": "a", "max_tokens": 2 }),
        )
        .map(|(status, _)| status)
    };
    let first = new_key(&ann, 1)?.1;
    let second = new_key(&ann, 90)?.1;
    let other = new_key(&bob, 1)?.1;
    assert_eq!([new_key(&ann, 0)?.0, new_key(&ann, 91)?.0], [400; 2]);
    assert_eq!(post("/console/keys/revoke", &ann, json!({ "id": other["id"] }))?.0, 409);
    assert_eq!(
        call(&api, "GET /v1/status", &bob, "Via: proxy\r\n", &Value::Null)?.0,
        403,
        "a session is only a client elsewhere"
    );

    let quota = json!({ "tenant": "acme", "holder": "each-user", "requests_per_minute": 1 });
    assert_eq!(post("/console/tenants/quota", &bob, quota)?.0, 200);
    cluster.wait_for("the quota", |_| get("me", &ann).1["limits"]["requests_per_minute"] == 1)?;
    assert_eq!([complete(&first)?, complete(&second)?, complete(&other)?], [200, 429, 200]);
    cluster.wait_for("the usage", |_| get("people?since=0", &bob).1["by_key"][2].is_object())?;
    let own = get("usage?since=0", &ann).1;
    assert_eq!(
        (&own["by_key"][0]["name"], &own["by_model"][0]["totals"]["requests"]),
        (&first["id"], &json!(2))
    );
    assert!(!own.to_string().contains("bob"), "{own}");
    assert!(stdout_of(cluster.run(&["audit", "--json"])?)?.contains("user bob-of-acme"));

    assert_eq!(cluster.json(&["tenant", "export", "acme"])?["people"][0]["name"], "<b>ann</b>");
    cluster.kill(&format!("coordinator-{leader}"))?;
    cluster.wait_for("a new key", |_| new_key(&bob, 1).is_ok_and(|(status, _)| status == 200))?;
    stdout_of(cluster.run(&["console", "revoke", "<b>ann</b>"])?)?;
    check_refusal(&cluster.run(&["console", "revoke", "<b>ann</b>"])?, 1, &["nobody with this name"])?;
    cluster.wait_for("the revocation", |_| get("me", &ann).0 == 401)?;
    assert_eq!([complete(&first)?, complete(&second)?], [401; 2]);

    cluster.wait_for("the erasure", |cluster| {
        cluster.run(&["tenant", "erase", "acme", "--yes"]).and_then(stdout_of).is_ok()
    })?;
    assert_eq!((get("me", &bob).0, cluster.json(&["console", "list", "--json"])?), (401, json!([])));
    assert!(!stdout_of(cluster.run(&["audit", "--json"])?)?.contains("ann</b>"));
    let next = sign_in(&cluster, "carol", "admin")?;
    let people = cluster.wait_for_some("the new sums", |_| {
        Some(get("people?since=0", &next).1).filter(|all| all["by_key"].is_array())
    })?;
    assert!(
        !people.to_string().contains("ann</b>") && people["by_model"][0]["totals"]["requests"] == 3,
        "{people}"
    );
    Ok(())
}
