//! Compliance policies: a compliant cluster passes all of them, each fails on a real injected violation, and the signed
//! reports reveal tampering.
#![expect(clippy::disallowed_methods, reason = "a test changes real files")]

use std::path::Path;
use std::process::{Command, Output};

use anyhow::{Context, Result};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::{check_refusal, run_with, stdout_of};
use helixflow_tests::recorded_load::{MODEL, start_cluster};
use helixflow_tests::stores::{TestDatabase, postgres_table, wait_until};
use serde_json::Value;

const KEY: &str = "an-encryption-key-for-this-test-0123";

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("a path in UTF-8")
}

/// Returns the violations of a check, each after the name of its policy.
fn violations(check: &Output) -> Result<Vec<String>> {
    let report: Value = serde_json::from_slice(&check.stdout).with_context(|| format!("{check:?}"))?;
    assert_eq!(report["passed"], check.status.success());

    let of_policy = |result: &Value| {
        let texts = result["violations"].as_array().cloned().unwrap_or_default();
        texts
            .iter()
            .map(|text| format!("{}: {text}", result["policy"].as_str().unwrap_or_default()))
            .collect::<Vec<_>>()
    };
    Ok(report["results"].as_array().context("results")?.iter().flat_map(of_policy).collect())
}

/// Waits until a check has just these violations: each a policy and a part of its text.
fn expect(cluster: &TestCluster, expected: &[(&str, &str)]) -> Result<()> {
    let check = || violations(&cluster.run(&["compliance", "check", "--json"])?);
    let is = |violation: &String, (policy, part): &(&str, &str)| {
        violation.starts_with(policy) && violation.contains(part)
    };
    let are_these = |found: Vec<String>| {
        expected.iter().all(|wanted| found.iter().any(|violation| is(violation, wanted)))
            && found.iter().all(|violation| expected.iter().any(|wanted| is(violation, wanted)))
    };
    wait_until("the violations", || check().is_ok_and(are_these))
        .with_context(|| format!("{expected:?}, but {:#?}", check()))
}

/// Changes the configuration of the first coordinator, and restarts it.
fn configure(cluster: &TestCluster, change: impl Fn(String) -> String) -> Result<()> {
    let config = cluster.data_dir().join("coordinator-1/config.toml");
    std::fs::write(&config, change(std::fs::read_to_string(&config)?))?;
    cluster.restart("coordinator-1")
}

/// Signs reports, and lets OpenSSL check a signature too.
fn check_reports(cluster: &TestCluster, home: &Path) -> Result<()> {
    let reports = home.join("my reports");
    let variables = [("XDG_CONFIG_HOME", text(home)?)];
    let compliance = |arguments: &[&str]| run_with(&[&["compliance"], arguments].concat(), "", &variables);
    let check = ["check", "--json", "--reports", text(&reports)?, "--data-dir", text(cluster.data_dir())?];
    for _ in 0..3 {
        stdout_of(compliance(&check)?)?;
    }
    let verified = stdout_of(compliance(&["verify", text(&reports)?])?)?;
    let newest = verified.split_whitespace().last().context("a SHA-256")?;
    let file = |name: &str| reports.join(name);
    let mut openssl = Command::new("openssl");
    openssl.args(["pkeyutl", "-verify", "-rawin", "-inkey"]).arg(home.join("helixflow/report-key.pem"));
    stdout_of(openssl.arg("-in").arg(file("000002.json")).arg("-sigfile").arg(file("000002.sig")).output()?)?;
    let report = std::fs::read_to_string(file("000002.json"))?;
    assert!(!report.contains(KEY) && !report.contains("password") && !report.contains("PRIVATE"));
    assert_eq!(
        violations(&compliance(&["check", "--json", "--evidence", text(&file("000002.json"))?])?)?,
        [""; 0]
    );

    std::fs::remove_file(file("000003.json"))?;
    check_refusal(&compliance(&["verify", text(&reports)?, "--includes", newest])?, 1, &["were removed"])?;
    std::fs::write(file("000002.json"), report.replace("\"passed\": true", "\"passed\": false"))?;
    check_refusal(&compliance(&["verify", text(&reports)?])?, 1, &["report 2 was changed"])
}

/// Inverts the second half of each file of a folder. A single bit in a compressed block may not change its content.
fn damage(folder: &Path) -> Result<()> {
    for file in std::fs::read_dir(folder)? {
        let path = file?.path();
        let mut bytes = std::fs::read(&path)?;
        let middle = bytes.len() / 2;
        bytes[middle..].iter_mut().for_each(|byte| *byte = !*byte);
        std::fs::write(path, bytes)?;
    }
    Ok(())
}

#[test]
fn each_policy_fails_when_its_cause_is_planted_in_a_real_cluster() -> Result<()> {
    let mut database = TestDatabase::create()?;
    let folder = tempfile::tempdir()?;
    let cluster = start_cluster(&["--coordinators", "1", "--nodes", "1"], &[])?;
    let operate = |arguments: &[&str]| stdout_of(cluster.run(arguments)?);
    expect(&cluster, &[("access", "local_plaintext"), ("backups", "takes no backups")])?;
    // The database is in another region than the coordinator.
    let postgres = postgres_table(folder.path(), KEY, &[("us-9", database.url())])?;
    let store = folder.path().join("store");
    let sound = format!(
        "records.postgres = {postgres}\nbackups = {{ store = 'file://{}', interval_s = 1 }}\n",
        text(&store)?
    );
    configure(&cluster, |config| sound.clone() + &config.replace("local_plaintext = true", ""))?;
    expect(&cluster, &[])?;
    let generate =
        ["generate", "Hi", "--model", MODEL, "--max-tokens", "1", "--endpoint", &cluster.endpoints()?[0]];
    let key = operate(&["key", "create", "acme", "--days", "30"])?;
    let authorities = folder.path().join("authorities.pem");
    std::fs::write(&authorities, operate(&["certificate", "authorities"])?)?;
    let client = [("HELIXFLOW_API_KEY", key.trim()), ("HELIXFLOW_AUTHORITIES", text(&authorities)?)];
    wait_until("an answer", || run_with(&generate, "", &client).is_ok_and(|output| output.status.success()))?;
    wait_until("its record", || {
        database.query("SELECT count(*) FROM helixflow.usage").is_ok_and(|rows| rows != "0")
    })?;
    check_reports(&cluster, folder.path())?;

    let region = cluster.status()?["nodes"][0]["region"].as_str().context("a region")?.to_owned();
    operate(&["tenant", "restrict", "acme", "--regions", &region])?;
    operate(&["key", "create", "globex"])?;
    // No process is in that region, so nothing is ever sent to this address.
    let planted = "records.usage = false\nrecords.retention_days = 900\nsentry.dsn.nowhere = 'http://key@sentry.invalid/1'\n";
    configure(&cluster, |config| {
        planted.to_owned() + &config.replace("interval_s = 1 ", "interval_s = 9999 ")
    })?;
    let name = std::fs::read_dir(store.join("backups"))?.next().context("backups")??.path();
    damage(&name.join("blocks"))?;
    database.query("UPDATE helixflow.encryption_keys SET first_used = now() - interval '401 days'")?;
    let mut expected = vec![
        ("audit_trail", "records no requests"),
        ("backups", "cannot be restored"),
        ("encryption", "reaches Sentry without TLS"),
        ("key_rotation", "does not expire"),
        ("retention", "900 days is too long"),
    ];
    let of_database = [
        ("key_rotation", "database of us-9: its key is older"),
        ("residency", "records of acme are in us-9"),
    ];
    expect(&cluster, &[&expected[..], &of_database].concat())?;
    database.crash()?;
    expected.push(("completeness", "database of us-9"));
    expect(&cluster, &expected)
}

#[test]
fn an_open_cluster_fails_encryption_and_access() -> Result<()> {
    let cluster = start_cluster(&["--coordinators", "1", "--nodes", "1", "--no-tls"], &[])?;
    expect(
        &cluster,
        &[("access", "lets anybody"), ("backups", "takes no backups"), ("encryption", "without TLS")],
    )
}
