//! A cluster in two regions writes its records to real PostgreSQL servers, while coordinators, nodes and those servers are killed.

use anyhow::{Context, Result, ensure};
use helixflow_tests::http;
use helixflow_tests::program::{check_refusal, run_with, stdout_of};
use helixflow_tests::recorded_load::{SentRequests, start_cluster};
use helixflow_tests::stores::{PASSWORD, TestDatabase, files_with, postgres_table, wait_until};
use serde_json::Value;

const TENANT: &str = "tenant-with-a-rare-name";
const KEY: &str = "0123456789abcdef-an-encryption-key";
/// Sums up all rows but for their encrypted columns, and counts ids and requests that have several.
const SUMMARY: &str = "SELECT count(*), count(*) - count(DISTINCT id), count(*) - count(DISTINCT request_id),
    md5(string_agg((id, began, written, outcome, generated_tokens)::text, '' ORDER BY id)) FROM helixflow.usage";

/// Checks that no name and no key is in a server's files, which do have the records.
fn check_files(database: &TestDatabase, api_key: &str, request: &str) -> Result<()> {
    database.administer("CHECKPOINT")?;
    ensure!(!files_with(database.folder(), request).is_empty(), "the search finds nothing at all");

    for secret in [TENANT, api_key, KEY] {
        assert_eq!(files_with(database.folder(), secret), "", "{secret}");
    }

    // OpenPGP: a symmetric key's packet of version 4, with cipher 9, which is AES-256.
    assert_eq!(
        database.query("SELECT DISTINCT substring(tenant FROM 3 FOR 2) FROM helixflow.usage")?,
        "\\x0409"
    );
    assert!(!database.log().contains("duplicate key"), "{}", database.log());

    Ok(())
}

#[test]
fn each_request_is_one_row_in_both_regions_and_no_name_is_in_their_files() -> Result<()> {
    let mut databases = [TestDatabase::create()?, TestDatabase::create()?];
    let cluster = start_cluster(&["--nodes", "2", "--regions", "eu,us"], &[])?;
    let table =
        postgres_table(cluster.data_dir(), KEY, &[("eu", databases[0].url()), ("us", databases[1].url())])?;
    cluster.configure_coordinators(&format!("records.postgres = {table}"))?;
    let config = cluster.data_dir().join("coordinator-1/config.toml").display().to_string();
    let database = |command: &[&str]| {
        run_with(&[&["database"], command, &["--config", &config]].concat(), "", &[("PGPASSWORD", PASSWORD)])
    };
    assert_eq!(database(&["status"])?.status.code(), Some(1), "nothing replicates yet");
    assert!(stdout_of(database(&["replicate"])?)?.contains("eu receives the records of us"));
    assert!(stdout_of(database(&["replicate"])?)?.starts_with("nothing was missing"));

    let key = stdout_of(cluster.run(&["key", "create", TENANT])?)?;
    let mut faults = 0;
    let mut lost = None::<usize>;
    let sent = SentRequests::under_faults(&cluster, key.trim(), |random| {
        // Each database in turn is away for two of three faults.
        if faults % 3 == 0 {
            databases[*lost.insert(faults / 3 % 2)].crash()?;
        } else if let Some(index) = lost.take_if(|_| faults % 3 == 2) {
            databases[index].start()?;
        }

        faults += 1;
        cluster.restart(["coordinator-1", "coordinator-2", "coordinator-3", "node-1"][random % 4])
    })?;
    lost.map(|index| databases[index].start()).transpose()?;

    // With an hour's end, or a restart, a file is complete and is removed once it is sent.
    cluster.configure_coordinators("")?;
    let files = ["1", "2", "3"].map(|id| cluster.data_dir().join(format!("coordinator-{id}/records")));
    wait_until("the files to be sent", || files.iter().all(|folder| files_with(folder, TENANT).is_empty()))?;
    let summaries = || databases.iter().map(|database| database.query(SUMMARY)).collect::<Result<Vec<_>>>();
    wait_until("both to have the same", || summaries().is_ok_and(|both| both[0] == both[1]))?;
    let records = cluster.json(&["usage", "--requests", "--tenant", TENANT, "--json"])?;
    sent.check(&records)?;
    assert!(
        summaries()?[0].starts_with(&format!("{}|0|0|", records.as_array().map_or(0, Vec::len))),
        "{:?}",
        summaries()
    );
    let status: Value = serde_json::from_str(&stdout_of(database(&["status", "--json"])?)?)?;
    assert!(status[0]["status"]["audit"].as_u64() > Some(0), "{status}");
    let first = ["key", "request_id"].map(|name| records[0][name].as_str().unwrap_or_default());
    databases.iter().try_for_each(|database| check_files(database, first[0], first[1]))?;

    let address = cluster.process("coordinator-1")?.http.context("a port for metrics")?;
    let exported = [
        r#"helixflow_records_replication_up{database="eu",subscriber="us"} 1"#,
        r#"helixflow_records_replication_up{database="us",subscriber="eu"} 1"#,
        r#"helixflow_records_replication_lag_bytes{database="eu",subscriber="us"} "#,
        r#"helixflow_records_unused_slots{database="us"} 0"#,
    ];
    wait_until("the metrics of replication", || {
        http::get(&address, "/metrics").is_ok_and(|(_, text)| exported.iter().all(|line| text.contains(line)))
    })?;

    databases[0].crash()?;
    let output = cluster.run(&["usage", "--requests", "--json"])?;
    sent.check(&serde_json::from_slice(&output.stdout)?)?;
    eprintln!(
        "{} requests answered, {} failed, {} processes killed: each has one row",
        sent.answered.len(),
        sent.failed,
        sent.faults
    );
    check_refusal(&output, 1, &["records may be missing: the database of eu"])
}
