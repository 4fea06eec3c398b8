//! Tenant export and erasure: a tenant's data in every kind of store is exported, and an independent search finds none after
//! erasure.
#![expect(clippy::disallowed_methods, reason = "a test reads real files")]

use std::process::Command;

use anyhow::{Context, Result};
use helixflow_tests::cached_answers::{Asker, cache_settings, start_cluster_with_embeddings};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::stores::{TestBucket, TestDatabase, TestRedis, files_with, postgres_table, wait_until};
use serde_json::{Value, json};

const ERASED: &str = "umbrella-labs";
const KEPT: &str = "acme-works";
const QUESTION: &str = "How do I reset my password?";
const KEY: &str = "an-encryption-key-for-this-test-0123";

struct Stores {
    cluster: TestCluster,
    database: TestDatabase,
    bucket: TestBucket,
    redis: TestRedis,
}

impl Stores {
    fn start() -> Result<Self> {
        let database = TestDatabase::create()?;
        let bucket = TestBucket::start()?;
        let redis = TestRedis::start()?;
        let cluster =
            start_cluster_with_embeddings(&["--coordinators", "3", "--nodes", "1"], &bucket.variables())?;
        let region = cluster.status()?["nodes"][0]["region"].as_str().context("a region")?.to_owned();
        let postgres = postgres_table(cluster.data_dir(), KEY, &[(&region, database.url())])?;

        let backups = "backups = { store = 's3://bucket', interval_s = 3 }";
        let cache = cache_settings();
        let url = redis.url();
        cluster.configure_coordinators(&format!(
            "records.postgres = {postgres}\n{backups}\nredis.urls = [{url:?}]\n{cache}"
        ))?;

        Ok(Self { cluster, database, bucket, redis })
    }

    /// Returns the kinds of stores that have a name, without asking HelixFlow.
    fn with(&self, name: &str) -> Result<Vec<&'static str>> {
        let rows = format!(
            "SELECT count(*) FROM (SELECT tenant FROM helixflow.usage UNION ALL SELECT tenant FROM helixflow.audit) AS every
             WHERE helixflow.decrypt(tenant, '{KEY}') = '{name}'"
        );

        let mut blocks = Vec::new();
        for (path, _) in self.bucket.objects("")? {
            // One that is being written or removed is passed over.
            blocks.extend(
                std::fs::read(path).and_then(|block| zstd::decode_all(&block[..])).unwrap_or_default(),
            );
        }

        let files = files_with(self.cluster.data_dir(), name);
        let is_state = |file: &str| ["/log/", "/snapshot", ".backup"].iter().any(|part| file.contains(part));
        let found = [
            ("Raft", files.lines().any(is_state)),
            ("records", files.contains(".records")),
            ("other files", files.lines().any(|file| !is_state(file) && !file.contains(".records"))),
            ("database", self.database.query(&rows)? != "0"),
            ("backups", String::from_utf8_lossy(&blocks).contains(name)),
            ("Redis", self.redis.keys()?.contains(name)),
        ];
        Ok(found.into_iter().filter(|(_, is_found)| *is_found).map(|(store, _)| store).collect())
    }

    fn export(&self, tenant: &str) -> Result<[usize; 4]> {
        let export = self.cluster.json(&["tenant", "export", tenant])?;
        Ok(["api_keys", "cached_answers", "usage", "audit"]
            .map(|list| export[list].as_array().map_or(0, Vec::len)))
    }

    /// Returns the number of all requests, and of all keys that were created.
    fn totals(&self) -> Result<(usize, usize)> {
        let requests = self.cluster.json(&["usage", "--requests", "--json"])?.as_array().map_or(0, Vec::len);
        Ok((requests, stdout_of(self.cluster.run(&["audit", "--csv"])?)?.matches(",PutKey,").count()))
    }
}

#[test]
fn an_erasure_reaches_every_store_says_when_it_does_not_and_leaves_the_others() -> Result<()> {
    let stores = Stores::start()?;
    let cluster = &stores.cluster;
    let [erased, kept] = [ERASED, KEPT].map(|tenant| {
        let asker = Asker::create(cluster, tenant)?;
        let limits = ["--requests-per-minute", "1000", "--tokens-per-month", "1000000"];
        stdout_of(cluster.run(&[&["tenant", "quota", tenant], &limits[..]].concat())?)?;
        asker.fill(cluster, QUESTION)?;
        anyhow::Ok(asker)
    });
    let erased = erased?;
    let kept = kept?;
    let everywhere = ["Raft", "records", "database", "backups", "Redis"];
    let is_everywhere = |asker: &Asker, tenant| {
        asker.ask(QUESTION, &json!({})).is_ok() && stores.with(tenant).is_ok_and(|found| found == everywhere)
    };
    wait_until("traces in every store", || is_everywhere(&erased, ERASED))
        .with_context(|| format!("{:?}", stores.with(ERASED)))?;
    let [keys, answers, requests, actions] = stores.export(ERASED)?;
    assert!((keys, answers) == (1, 1) && requests >= 4 && actions >= 3, "{:?}", stores.export(ERASED));
    let found = cluster.json(&["tenant", "erase", ERASED, "--dry-run", "--json"])?;
    let has = |place: &str| {
        let is_it = |finding: &&Value| finding["place"].as_str().is_some_and(|name| name.contains(place));
        found["places"].as_array().into_iter().flatten().filter(is_it).any(|finding| finding["found"] != 0)
    };
    assert!(
        ["Raft", "records", "answer cache", "database", "backups", "Redis"].into_iter().all(has),
        "{found:#}"
    );
    check_refusal(&cluster.run(&["tenant", "erase", ERASED])?, 1, &["--yes"])?;
    let totals = stores.totals()?;

    cluster.hold_restarts(true)?;
    cluster.kill("coordinator-3")?;
    let erase = || cluster.run(&["tenant", "erase", ERASED, "--yes"]);
    let names_it = |output: std::process::Output| {
        output.status.code() == Some(1) && String::from_utf8_lossy(&output.stdout).contains("coordinator-3")
    };
    wait_until("an erasure that misses a coordinator", || erase().is_ok_and(names_it))?;
    assert!(stores.with(ERASED)?.contains(&"Raft"));
    cluster.hold_restarts(false)?;
    wait_until("a whole erasure", || erase().is_ok_and(|output| output.status.success()))
        .with_context(|| format!("{:?}", erase()))?;

    assert_eq!(stores.with(ERASED)?, [""; 0], "{}", files_with(cluster.data_dir(), ERASED));
    assert_eq!(stores.totals()?, totals, "the records stay, without the name");
    let digest =
        stdout_of(Command::new("sh").args(["-c", &format!("printf {ERASED} | sha256sum")]).output()?)?;
    assert!(stdout_of(cluster.run(&["audit", "--csv"])?)?.contains(&digest[..64]), "the erasure is recorded");
    assert!(
        stdout_of(cluster.run(&["audit", "--csv"])?)?.contains("outcome_unknown"),
        "and so is the incomplete one"
    );
    assert!(erased.ask(QUESTION, &json!({})).unwrap_or_default()["cached"].is_null());
    assert_eq!(kept.ask(QUESTION, &json!({}))?["cached"], true);
    wait_until("the other tenant's traces", || is_everywhere(&kept, KEPT))?;
    // Each coordinator starts from its snapshot now.
    cluster.configure_coordinators("")?;
    kept.wait_until_served(cluster)?;
    assert_eq!(stores.with(ERASED)?, [""; 0]);
    wait_until("an empty export", || stores.export(ERASED).is_ok_and(|counts| counts[..3] == [0; 3]))
}
