//! A cluster keeps usage and audit records without any external service, even while its processes are killed.

use anyhow::{Context, Result};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::http::exchange;
use helixflow_tests::key_client::KeyClient;
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::recorded_load::{MODEL, SentRequests, start_cluster};
use helixflow_tests::stores::files_with;
use serde_json::{Value, json};

/// What a spreadsheet or a terminal could take for more than a name.
const USER: &str = "=1+1,\"Zoë\";@x\r\n-2\u{1b}[2J";

/// Asks for a completion by HTTP, and returns the answer.
fn complete(cluster: &TestCluster, secret: &str, model: &str) -> Result<Value> {
    let address = cluster.process("coordinator-2")?.api.context("the HTTP interface")?;
    let body = json!({ "model": model, "prompt": "A private matter", "max_tokens": 5, "temperature": 0 })
        .to_string();
    let head = format!(
        "POST /v1/completions HTTP/1.0\r\nHost: {address}\r\nAuthorization: Bearer {secret}\r\nContent-Type: application/json"
    );
    Ok(serde_json::from_str(
        &exchange(&address, &format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()))?.1,
    )?)
}

/// Returns some members of each row.
fn columns(rows: &Value, names: &[&str]) -> Value {
    let rows = rows.as_array().into_iter().flatten();
    rows.map(|row| names.iter().map(|name| row[name].clone()).collect::<Value>()).collect()
}

fn check_usage(cluster: &TestCluster, key: &str) -> Result<()> {
    let answer = complete(cluster, key, MODEL)?;
    complete(cluster, key, MODEL)?;
    complete(cluster, key, "unknown")?;
    let prompt = &answer["usage"]["prompt_tokens"];
    let generated = &answer["usage"]["completion_tokens"];
    let requests = cluster.json(&["usage", "--requests", "--tenant", "acme", "--json"])?;
    let served = json!(["acme", MODEL, "text_completion", "ok", prompt, generated, ["local"]]);
    let names = ["tenant", "model", "operation", "outcome", "prompt_tokens", "generated_tokens", "served_in"];
    assert_eq!(
        columns(&requests, &names),
        json!([served, served, ["acme", "unknown", "text_completion", "unknown_model", 0, 0, []]])
    );
    let first = &requests[0];
    assert_eq!(first["key"], cluster.json(&["key", "list", "--json"])?[0]["id"]);
    assert_eq!(first["version"], cluster.status()?["models"][0]["version"]);
    let [first_token, duration, joules] =
        ["first_token_ms", "duration_ms", "joules"].map(|name| first[name].as_f64());
    assert!(Some(0.0) < first_token && first_token <= duration && joules > Some(0.0), "{first}");

    let totals = cluster.json(&["usage", "--by", "tenant", "--json"])?;
    let twice = generated.as_u64().map(|tokens| 2 * tokens);
    assert_eq!(
        columns(&totals, &["tenant", "requests", "not_ok", "generated_tokens"]),
        json!([["acme", 3, 1, twice]])
    );
    assert_eq!(cluster.json(&["usage", "--until", "1h", "--json"])?, json!([]));
    check_refusal(&cluster.run(&["usage", "--since", "yesterday"])?, 2, &["2026-12-01", "24h"])?;
    assert_eq!(files_with(&cluster.data_dir().join("coordinator-2/records"), "private matter"), "");
    Ok(())
}

fn check_exports(cluster: &TestCluster) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let _inside = runtime.enter();
    let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
    runtime.block_on(async { client.open_session().await?.put_tenant("-2-2", USER, None).await })?;
    let token = runtime.block_on(client.issue_access_token("-2-2", USER, 600))?.0;
    let export = |command: &[&str]| stdout_of(cluster.run(&[command, &["--tenant=-2-2"]].concat())?);

    // Until the coordinator knows the token's key, it takes a local client for anonymous.
    cluster.wait_for("a request with the token", |cluster| {
        complete(cluster, &token, MODEL).is_ok()
            && export(&["usage"]).is_ok_and(|table| table.contains(MODEL))
    })?;

    let as_text = "'-2-2,\"'=1+1,\"\"Zoë\"\";'@x\r\n'-2\u{1b}[2J\",";
    for command in [&["usage", "--by", "tenant,user", "--csv"][..], &["usage", "--requests", "--csv"]] {
        let csv = export(command)?;
        assert!(csv.starts_with('\u{feff}') && csv.contains(as_text), "{csv}");
    }

    let audit = export(&["audit", "--csv"])?;
    assert!(audit.contains(",PutTenant,'-2-2,") && audit.contains(";'@x"), "{audit}");
    assert_eq!(
        serde_json::from_str::<Value>(&export(&["usage", "--by", "user", "--json"])?)?[0]["user"],
        USER
    );

    let table = export(&["usage", "--by", "user"])?;
    assert!(table.contains(r"@x\r\n-2\u{1b}[2J") && table.lines().count() == 3, "{table}");
    assert_eq!(files_with(cluster.data_dir(), &token), "");

    Ok(())
}

fn check_audit(cluster: &TestCluster) -> Result<()> {
    let endpoint = cluster.process("coordinator-3")?.grpc;
    let client = KeyClient::new(cluster, "other", &[])?;
    let operator = cluster.data_dir().join("operator.pem");
    let restrict = |tenant| {
        [
            "tenant",
            "restrict",
            tenant,
            "--max-staleness",
            "7",
            "--identity",
            operator.to_str().unwrap_or_default(),
        ]
    };

    stdout_of(cluster.run(&restrict("other"))?)?;
    assert!(!cluster.run(&restrict("missing"))?.status.success());

    check_refusal(&client.run(&["audit"], &endpoint)?, 1, &["only admins"])?;
    let actions = cluster.json(&["audit", "--json"])?;
    let rows = columns(&actions, &["action", "tenant", "details", "outcome", "address"]);
    let who = |row: Value| {
        rows.as_array()?
            .iter()
            .position(|found| *found == row)
            .and_then(|index| actions[index]["operator"].as_str())
    };

    let details = json!({ "regions": [], "max_staleness_s": 7, "max_priority": "" });
    for (row, caller) in [
        (json!(["RestrictTenant", "other", details, "ok", "127.0.0.1"]), "operator "),
        (json!(["RestrictTenant", "missing", details, "refused", "127.0.0.1"]), "operator "),
        (json!(["ReadRecords", "", null, "not_allowed", "127.0.0.1"]), "API key "),
    ] {
        assert!(
            who(row.clone()).is_some_and(|who| who.starts_with(caller)),
            "{row} by {caller}: {actions:#}"
        );
    }

    Ok(())
}

#[test]
fn operators_see_who_has_used_and_changed_what() -> Result<()> {
    let cluster = start_cluster(&["--nodes", "1"], &[])?;
    let key = stdout_of(cluster.run(&["key", "create", "acme"])?)?;
    let endpoint = cluster.process("coordinator-2")?.grpc;

    // That waits until this coordinator knows the key.
    stdout_of(cluster.run(&["key", "list", "--endpoint", &endpoint])?)?;
    check_usage(&cluster, key.trim())?;
    check_exports(&cluster)?;
    check_audit(&cluster)?;
    cluster.hold_restarts(true)?;
    cluster.kill("coordinator-2")?;
    check_refusal(&cluster.run(&["usage"])?, 1, &["records may be missing: coordinator-2 does not answer"])
}

#[test]
#[ignore = "a further fault variant: make verify-records"]
fn each_request_has_one_record_although_processes_are_killed() -> Result<()> {
    let cluster = start_cluster(&["--nodes", "2"], &[])?;
    let key = stdout_of(cluster.run(&["key", "create", "acme"])?)?;
    let sent = SentRequests::under_faults(&cluster, key.trim(), |random| {
        cluster.restart(["coordinator-1", "coordinator-2", "coordinator-3", "node-1"][random % 4])
    })?;
    sent.check(&cluster.json(&["usage", "--requests", "--json"])?)?;

    eprintln!(
        "{} requests answered, {} failed, {} processes killed: each has one record",
        sent.answered.len(),
        sent.failed,
        sent.faults
    );

    Ok(())
}
