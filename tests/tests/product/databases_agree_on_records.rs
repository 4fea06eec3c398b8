//! Record storage on real PostgreSQL servers: migrations, partitions and retention, keys, TLS, and the rule for two regions.
#![expect(clippy::disallowed_methods, reason = "a test changes real files")]

mod managed_services;

use anyhow::{Context, Result};
use futures::StreamExt;
use helixflow_env::Env;
use helixflow_model::CoordinatorId;
use helixflow_proto::v1::{ReadRecordsRequest, RecordEntry, RecordKind};
use helixflow_records::entry::record_id;
use helixflow_records::postgres::{Administrator, find_tenant, replicate, status};
use helixflow_records::{PostgresConfig, Recorder, RecordsConfig};
use helixflow_tests::stores::{PASSWORD, TestDatabase, postgres_table, wait_until};
use helixflow_tests::workspace_root;
use tempfile::TempDir;
use tokio::runtime::Runtime;

const KEY: &str = "the-first-encryption-key-0123456789";
const DAY_MS: i64 = 86_400_000;

/// The records of one coordinator, on threads that end with it.
struct Writer {
    runtime: Runtime,
    recorder: Recorder,
    config: PostgresConfig,
    folder: TempDir,
}

impl Writer {
    /// Prepares one that writes nothing yet.
    fn new(
        region: &str,
        databases: &[(&str, String)],
        change: impl FnOnce(&mut PostgresConfig),
    ) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let mut all: RecordsConfig =
            toml::from_str(&format!("postgres = {}", postgres_table(folder.path(), KEY, databases)?))?;
        let config = all.postgres.as_mut().context("a database")?;
        change(config);

        let config = config.clone();
        let recorder = Recorder::new(all, Env::real(), folder.path(), CoordinatorId(1), region.parse()?)?;
        Ok(Self { runtime: Runtime::new()?, recorder, config, folder })
    }

    fn start(region: &str, databases: &[(&str, String)]) -> Result<Self> {
        let writer = Self::new(region, databases, |_| ())?;
        writer.runtime.spawn(writer.recorder.clone().write());
        writer.runtime.spawn(writer.recorder.clone().maintain());
        Ok(writer)
    }

    /// Appends an entry of the request with this name.
    fn append(&self, name: &str, change: impl FnOnce(&mut RecordEntry)) {
        let mut entry = self.recorder.begin(RecordKind::Usage, record_id(&[name.as_bytes()]));
        entry.request_id = name.to_owned();
        entry.tenant = "acme".to_owned();
        change(&mut entry);
        self.runtime.block_on(async { self.recorder.append(&mut entry).wait().await });
    }

    /// Reads the first database.
    fn read(&self) -> Vec<Result<RecordEntry, String>> {
        self.runtime
            .block_on(self.recorder.read_databases(&ReadRecordsRequest::default()).remove(0).collect())
    }

    /// Connects to the first database, and returns the records under earlier keys or the error.
    fn earlier_keys(&self) -> Result<i64, String> {
        let disk = Env::real().disk;
        let status = self.runtime.block_on(status(&self.config, &self.config.databases[0], disk.as_ref()));
        status.map(|status| status.earlier_keys.values().sum()).map_err(|error| error.to_string())
    }

    /// Returns the warnings about the first database.
    fn warnings(&self) -> Result<Vec<String>> {
        let disk = Env::real().disk;
        Ok(self.runtime.block_on(status(&self.config, &self.config.databases[0], disk.as_ref()))?.warnings)
    }

    fn replicate(&self) -> Result<usize> {
        let administrator =
            Administrator { user: "postgres".to_owned(), password: Some(PASSWORD.to_owned()) };
        Ok(self.runtime.block_on(replicate(&self.config, &administrator, Env::real().disk.as_ref()))?.len())
    }
}

/// Waits until a database has just these requests, each with its outcome and tokens.
fn wait_for_rows(database: &TestDatabase, expected: &str) -> Result<()> {
    let rows = || {
        database.query("SELECT string_agg(concat_ws(' ', request_id, outcome, generated_tokens), ', ' ORDER BY request_id) FROM helixflow.usage")
    };
    wait_until(expected, || rows().is_ok_and(|rows| rows == expected))
        .with_context(|| format!("{:?}\n{}", rows(), database.log()))
}

/// Waits until the initial table sync of a subscriber has ended and is on disk, so that a crash cannot interrupt it.
fn wait_for_durable_sync(database: &TestDatabase) -> Result<()> {
    let is_ready = "SELECT bool_and(srsubstate IN ('s', 'r')) FROM pg_subscription_rel";
    wait_until("the table sync", || database.query(is_ready).is_ok_and(|ready| ready == "t"))?;
    database.administer("CHECKPOINT").map(drop)
}

fn ends(outcome: &str, tokens: u32) -> impl FnOnce(&mut RecordEntry) {
    move |entry| {
        entry.outcome = outcome.to_owned();
        entry.generated_tokens = tokens;
    }
}

#[test]
fn a_schema_is_migrated_once_and_whole_and_keeps_its_rows() -> Result<()> {
    let database = TestDatabase::create()?;
    let databases = [("eu", database.url())];
    let first = std::fs::read_to_string(
        workspace_root().join("coordinator/records/src/postgres/migrations/1_tables.sql"),
    )?;
    database.query(&format!(
        "CREATE SCHEMA helixflow; CREATE TABLE helixflow.migrations AS SELECT 1::bigint AS version; {first}
         INSERT INTO helixflow.usage SELECT gen_random_uuid(), now() - age, now(), 0, 1, 'eu', NULL, name, '', 'ok', 0, '', '', '{{}}', 0, 0, 0, 0, 0, false, ''
         FROM (VALUES ('new', interval '0'), ('old', '399 days'), ('expired', '401 days')) AS requests (name, age);
         CREATE TABLE helixflow.usage_2020_01 PARTITION OF helixflow.usage FOR VALUES FROM ('2020-01-01') TO ('2020-02-01');
         ALTER TABLE helixflow.migrations ADD CONSTRAINT planted CHECK (version = 1)"
    ))?;
    let idle = Writer::new("eu", &databases, |_| ())?;
    assert!(idle.earlier_keys().is_err_and(|error| error.contains("planted")));
    assert_eq!(
        database.query("SELECT to_regproc('helixflow.keep_partitions')")?,
        "",
        "a failed migration leaves nothing"
    );
    database.query("ALTER TABLE helixflow.migrations DROP CONSTRAINT planted")?;

    let writers = [(); 3].map(|()| Writer::start("eu", &databases));
    wait_for_rows(&database, "new ok 0, old ok 0")?;
    assert_eq!(
        database.query("SELECT string_agg(version::text, ' ' ORDER BY version) FROM helixflow.migrations")?,
        "1 2 3 4"
    );
    let partitions = "SELECT tableoid::regclass::text ~ '_other', to_regclass('helixflow.usage_2020_01') FROM helixflow.usage ORDER BY began";
    let is_kept = || database.query(partitions).is_ok_and(|rows| rows == "t|\nf|");
    wait_until("a partition for this month, and none for an expired one", is_kept)?;
    drop(writers);
    database.query("INSERT INTO helixflow.migrations VALUES (5)")?;
    assert!(idle.earlier_keys().is_err_and(|error| error.contains("update HelixFlow")));
    Ok(())
}

#[test]
fn entries_wait_for_a_database_come_back_whole_and_follow_a_new_key() -> Result<()> {
    let mut database = TestDatabase::create()?;
    database.crash()?;
    let writer = Writer::start("eu", &[("eu", database.url())])?;
    let mut written = RecordEntry::default();
    writer.append("a", |entry| {
        entry.user = "=Zoë\n'\"\\ \0".to_owned();
        entry.api_key = "key".to_owned();
        entry.model = "m".to_owned();
        entry.served_in = vec!["eu".to_owned(), "us".to_owned()];
        entry.permitted_regions = vec!["eu".to_owned()];

        entry.prompt_tokens = u32::MAX;
        entry.first_token_us = Some(0);
        entry.began_unix_ms -= 40 * DAY_MS;
        entry.other_numerics_from = Some(7);
        entry.cache_miss = Some("changed".to_owned());
        entry.changed_message = Some(0);
        written = RecordEntry { user: entry.user.replace('\0', "\u{fffd}"), ..entry.clone() };
    });
    database.start()?;
    wait_for_rows(&database, "a unfinished 0")?;
    let check = || {
        let read = writer.read();
        let [Ok(entry)] = &read[..] else { panic!("{read:?}") };
        assert_eq!(RecordEntry { written_unix_ms: 0, ..entry.clone() }, written);
    };
    check();

    let keys = writer.folder.path().join("keys");
    let second = "the-second-encryption-key-0123456789";
    let set_keys = |text: String| Env::real().disk.write_durably(&keys, text.as_bytes());
    set_keys(second.to_owned())?;
    assert!(
        matches!(&writer.read()[0], Err(warning) if warning.contains("add it to the coordinators' keys"))
    );
    assert_eq!(writer.earlier_keys(), Ok(1));
    set_keys(format!("{second}\n{KEY}"))?;
    wait_until("the rotation", || writer.earlier_keys() == Ok(0))?;
    set_keys(second.to_owned())?;
    check();
    assert_eq!(
        database.query(&format!("SELECT helixflow.decrypt(tenant, '{second}') FROM helixflow.usage"))?,
        "acme"
    );
    assert!(
        database.query(&format!("SELECT helixflow.decrypt(tenant, '{KEY}') FROM helixflow.usage")).is_err()
    );
    Ok(())
}

#[test]
fn regions_agree_on_what_both_have_changed_and_keep_restricted_records_to_themselves() -> Result<()> {
    let mut eu = TestDatabase::create()?;
    let us = TestDatabase::create()?;
    let databases = [("eu", eu.url()), ("us", us.url())];
    let in_eu = Writer::start("eu", &databases)?;
    let in_us = Writer::start("us", &databases)?;
    let restricted = |entry: &mut RecordEntry| entry.permitted_regions = vec!["eu".to_owned()];
    for (name, first, second) in
        [("a", ends("ok", 9), ends("cancelled", 10)), ("b", ends("unfinished", 3), ends("draining", 7))]
    {
        in_eu.append(name, first);
        in_us.append(name, second);
    }
    in_eu.append("restricted", restricted);
    wait_for_rows(&eu, "a ok 9, b unfinished 3, restricted unfinished 0")?;
    wait_for_rows(&us, "a cancelled 10, b draining 7")?;
    assert_eq!(in_eu.replicate()?, 2);
    wait_for_rows(&eu, "a ok 9, b draining 7, restricted unfinished 0")?;
    wait_for_rows(&us, "a ok 9, b draining 7")?;

    // Both change the same records again and again while they replicate.
    for tokens in 8..40 {
        [&in_eu, &in_us]
            .into_iter()
            .zip([0, 1])
            .for_each(|(writer, more)| writer.append("b", ends("unfinished", tokens + more)));
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    wait_for_rows(&eu, "a ok 9, b unfinished 40, restricted unfinished 0")?;

    wait_for_durable_sync(&eu)?;
    eu.crash()?;
    in_eu.append("second", restricted);
    in_eu.append("c", ends("ok", 1));
    wait_for_rows(&us, "a ok 9, b unfinished 40, c ok 1")?;
    eu.create_anew()?;
    assert_eq!(in_eu.replicate()?, 2);
    in_eu.append("d", ends("ok", 2));
    wait_for_rows(
        &eu,
        "a ok 9, b unfinished 40, c ok 1, d ok 2, restricted unfinished 0, second unfinished 0",
    )?;
    wait_for_rows(&us, "a ok 9, b unfinished 40, c ok 1, d ok 2")
}

#[test]
fn an_erasure_reaches_a_database_that_was_lost_and_no_entry_brings_the_name_back() -> Result<()> {
    let eu = TestDatabase::create()?;
    let mut us = TestDatabase::create()?;
    let writer = Writer::start("eu", &[("eu", eu.url()), ("us", us.url())])?;
    writer.replicate()?;

    writer.append("a", ends("ok", 1));
    wait_for_rows(&us, "a ok 1")?;
    wait_for_durable_sync(&us)?;
    us.crash()?;
    writer.append("b", ends("unfinished", 2));
    writer.append("c", |entry| entry.tenant = "globex".to_owned());
    wait_for_rows(&eu, "a ok 1, b unfinished 2, c unfinished 0")?;

    let config = &writer.config;
    let disk = Env::real().disk;
    let tenant = "acme".parse()?;
    let find = |place: usize, erases| {
        writer.runtime.block_on(find_tenant(config, &config.databases[place], disk.as_ref(), &tenant, erases))
    };
    assert_eq!(find(0, true)?, 2);

    // As from a coordinator that was down.
    writer.append("b", ends("ok", 9));
    writer.append("d", |entry| entry.tenant = "globex".to_owned());
    us.start()?;

    for database in [&eu, &us] {
        let rows = "SELECT string_agg(concat(request_id, generated_tokens), ' ' ORDER BY request_id, generated_tokens) FROM helixflow.usage";
        wait_until("the same rows", || database.query(rows).is_ok_and(|rows| rows == "1 2 c0 d0"))
            .with_context(|| format!("{:?}\n{}", database.query(rows), database.log()))?;
    }

    assert_eq!((find(0, false)?, find(1, false)?), (0, 0));
    Ok(())
}

/// PostgreSQL drops the slot of a table's first copy before it records the copy's end. A crash in between leaves the table waiting for that
/// slot for ever, while the subscription looks healthy.
#[test]
fn a_first_copy_that_a_crash_has_interrupted_is_reported_and_repaired() -> Result<()> {
    let eu = TestDatabase::create()?;
    let mut us = TestDatabase::create()?;
    let databases = [("eu", eu.url()), ("us", us.url())];
    let writer = Writer::start("eu", &databases)?;
    let reader = Writer::new("us", &databases[1..], |_| ())?;

    writer.replicate()?;
    [&eu, &us].into_iter().try_for_each(wait_for_durable_sync)?;
    us.administer_in("helixflow", "UPDATE pg_subscription_rel SET srsubstate = 'f'")?;
    us.crash()?;
    us.start()?;
    writer.append("a", ends("ok", 1));

    let warns =
        || reader.warnings().is_ok_and(|all| all.iter().any(|warning| warning.contains("first copy")));
    wait_until("a warning", warns).with_context(|| us.log())?;
    assert_eq!(writer.replicate()?, 1);

    wait_for_rows(&us, "a ok 1")?;
    assert!(!warns());

    Ok(())
}
