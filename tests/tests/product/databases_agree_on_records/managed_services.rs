//! PostgreSQL as managed services offer it: behind a pooler, with a certificate that has no host name, and without a superuser.

use std::process::Command;

use helixflow_records::ReplicationSslMode;
use helixflow_records::postgres::{ages, prune};
use helixflow_tests::program::stdout_of;
use helixflow_tests::stores::{TestPooler, issue_certificate};
use helixflow_tests::tool;

use super::*;

#[test]
fn records_are_written_read_and_erased_through_pgbouncer_and_leave_no_session_state() -> Result<()> {
    let database = TestDatabase::create()?;
    let pooler = TestPooler::start(&database)?;
    let writer = Writer::start("eu", &[("eu", pooler.url())])?;
    writer.append("a", ends("ok", 1));
    writer.append("b", |entry| entry.tenant = "globex".to_owned());
    wait_for_rows(&database, "a ok 1, b unfinished 0")?;
    assert!(matches!(&writer.read()[..], [Ok(_), Ok(_)]), "{:?}", writer.read());
    assert_eq!(writer.earlier_keys(), Ok(0));

    // An erasure has several batches.
    database.query(
        "INSERT INTO helixflow.usage SELECT copy.* FROM helixflow.usage AS original, generate_series(1, 2100) AS number,
         jsonb_populate_record(original, jsonb_build_object('id', md5(number::text))) AS copy WHERE original.request_id = 'a'",
    )?;
    let config = &writer.config;
    let disk = Env::real().disk;
    let tenant = "acme".parse()?;
    let find = |erases| {
        writer.runtime.block_on(find_tenant(config, &config.databases[0], disk.as_ref(), &tenant, erases))
    };
    assert_eq!([find(false)?, find(true)?, find(false)?], [2101, 2101, 0]);
    assert_eq!(database.query("SELECT count(*), count(tenant) FROM helixflow.usage")?, "2102|1");
    let ages = writer.runtime.block_on(ages(config, &config.databases[0], disk.as_ref()))?;
    assert!(ages.oldest_unix_ms.is_some() && ages.key_since_unix_ms.is_some());

    drop(writer);
    // PgBouncer sets the first itself, and the server resets the second for each transaction.
    let state = "SELECT name FROM pg_settings WHERE source = 'session' AND name NOT IN ('application_name', 'transaction_isolation')
                 UNION SELECT name FROM pg_prepared_statements UNION SELECT relname FROM pg_class WHERE relpersistence = 't'";
    assert_eq!(pooler.query_each(state)?.concat(), "");
    Ok(())
}

#[test]
fn a_server_is_verified_by_its_authority_and_unless_the_url_has_verify_ca_by_its_name() -> Result<()> {
    let mut database = TestDatabase::create()?;
    let other = tempfile::tempdir()?;
    issue_certificate(other.path(), None)?;
    let url = database.url();
    let wrong = other.path().join("ca.crt");
    let check = |query: &str, authorities: Option<&std::path::Path>, expected: &str| {
        let databases = [("eu", format!("{url}?{query}"))];
        let writer =
            Writer::new("eu", &databases, |config| config.authorities = authorities.map(Into::into))?;
        let outcome = writer.earlier_keys().map_or_else(|error| error, |_| "connected".to_owned());
        assert!(outcome.contains(expected), "{query}: {outcome}");
        anyhow::Ok(())
    };
    check("sslmode=verify-ca", Some(&wrong), "does not support TLS")?;

    let right = database.enable_tls(None)?;
    check("sslmode=verify-ca", Some(&right), "connected")?;
    check(&format!("sslmode=verify-ca&sslrootcert={}", right.display()), Some(&wrong), "connected")?;
    check("sslmode=verify-ca", Some(&wrong), "invalid peer certificate")?;
    check("sslmode=verify-ca", None, "UnknownIssuer")?;
    check("sslmode=verify-full", Some(&right), "end the url with ?sslmode=verify-ca")?;
    check("sslmode=require", Some(&right), "not valid for name")?;

    let right = database.enable_tls(Some("IP:127.0.0.1"))?;
    check("sslmode=verify-full", Some(&right), "connected")?;
    check("sslmode=verify-full", None, "UnknownIssuer")
}

#[test]
fn regions_replicate_without_a_superuser_and_log_no_password_on_postgres_18() -> Result<()> {
    const SECRET: &str = "the-administrator's-sesame";
    let mut databases = [TestDatabase::create_recent()?, TestDatabase::create_recent()?];
    let mut urls = Vec::new();
    for database in &mut databases {
        let authority = database.enable_tls(None)?;
        urls.push(format!("{}?sslmode=verify-ca&sslrootcert={}", database.url(), authority.display()));
        database.administer(&format!("CREATE USER admin PASSWORD $${SECRET}$$"))?;
    }
    let [eu, us] = &databases;
    let pooler = TestPooler::start(eu)?;
    let writer = Writer::start("eu", &[("eu", pooler.url()), ("us", urls[1].clone())])?;
    writer.append("a", ends("unfinished", 1));
    let mut config = writer.config.clone();
    config.databases[0].direct_url = Some(urls[0].clone());
    let attempt = |config: &PostgresConfig, password: &str| {
        let administrator = Administrator { user: "admin".to_owned(), password: Some(password.to_owned()) };
        let joined = writer.runtime.block_on(replicate(config, &administrator, Env::real().disk.as_ref()));
        joined.map_or_else(|error| error.to_string(), |joined| format!("joined {}", joined.len()))
    };
    let everywhere =
        |statement: &str| databases.iter().try_for_each(|database| database.administer(statement).map(drop));
    for (complaint, remedy) in [
        ("run `GRANT helixflow TO admin`", "GRANT helixflow TO admin"),
        ("the attribute REPLICATION", "ALTER ROLE admin REPLICATION"),
        ("the role pg_create_subscription", "GRANT pg_create_subscription TO admin"),
        ("replication_sslmode", "ALTER ROLE admin SET log_statement = 'all'"),
        ("would log the administrator's password", "ALTER ROLE admin SET log_parameter_max_length = 0"),
    ] {
        let outcome = attempt(&config, SECRET);
        assert!(outcome.contains(complaint), "{complaint}: {outcome}");
        assert_eq!(eu.query("SELECT slot_name FROM pg_replication_slots")?, "", "a failure leaves no slot");
        everywhere(remedy)?;
    }
    config.replication_sslmode = Some(ReplicationSslMode::Require);
    assert_eq!(attempt(&config, SECRET), "joined 2");
    wait_for_rows(us, "a unfinished 1")?;
    let encrypted = "SELECT DISTINCT ssl FROM pg_stat_ssl JOIN pg_stat_replication USING (pid)";
    wait_until("replication with TLS", || eu.administer(encrypted).is_ok_and(|ssl| ssl == "t"))?;

    everywhere("ALTER ROLE admin PASSWORD 'a-new-sesame'")?;
    everywhere(
        "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE backend_type = 'walsender'",
    )?;
    assert_eq!(attempt(&config, "a-new-sesame"), "joined 0");
    writer.append("a", ends("ok", 2));
    wait_for_rows(us, "a ok 2")?;
    assert!(us.log().contains("helixflow.statement"), "the server does log statements");
    for log in databases.iter().map(TestDatabase::log) {
        assert!(!log.contains("sesame"), "{log}");
    }
    Ok(())
}

#[test]
fn too_few_workers_are_refused_and_the_slot_of_a_removed_region_is_shown_and_pruned() -> Result<()> {
    let eu = TestDatabase::create()?;
    let mut us = TestDatabase::create()?;
    let both = Writer::new("eu", &[("eu", eu.url()), ("us", us.url())], |_| ())?;
    let mut set_workers = |count: u32| {
        us.administer(&format!("ALTER SYSTEM SET max_logical_replication_workers = {count}"))?;
        us.crash().and_then(|()| us.start())
    };
    set_workers(1)?;
    assert!(
        both.replicate()
            .is_err_and(|error| error.to_string().contains("max_logical_replication_workers to at least 2"))
    );
    set_workers(2)?;
    assert_eq!(both.replicate()?, 2);
    assert!(matches!(&both.warnings()?[..], [warning] if warning.contains("max_slot_wal_keep_size")));

    let alone = Writer::new("eu", &[("eu", eu.url())], |_| ())?;
    assert!(
        matches!(&alone.warnings()?[..], [warning] if warning.contains("helixflow_eu_to_us_") && warning.contains("--prune"))
    );
    eu.administer("SELECT pg_create_physical_replication_slot('helixflow_standby')")?;
    let administrator = Administrator { user: "postgres".to_owned(), password: Some(PASSWORD.to_owned()) };
    let prune = |writer: &Writer| {
        writer.runtime.block_on(prune(&writer.config, &administrator, Env::real().disk.as_ref()))
    };
    assert_eq!((prune(&both)?.len(), prune(&alone)?.len()), (0, 2));
    assert_eq!(alone.warnings()?, [""; 0]);
    let left = "SELECT slot_name FROM pg_replication_slots WHERE slot_name !~ '^pg_' UNION SELECT subname FROM pg_subscription
                UNION SELECT pubname FROM pg_publication";
    assert_eq!(eu.query(left)?, "helixflow_standby");
    Ok(())
}

#[test]
fn the_documented_query_logs_no_key_and_the_status_warns_of_a_server_that_does_on_postgres_18() -> Result<()>
{
    let database = TestDatabase::create_recent()?;
    let writer = Writer::start("eu", &[("eu", database.url())])?;
    writer.append("a", ends("ok", 7));
    wait_for_rows(&database, "a ok 7")?;
    let manual = std::fs::read_to_string(workspace_root().join("docs/operate/records.md"))?;
    let example =
        manual.split("```sql\n").nth(1).and_then(|rest| rest.split("```").next()).context("an example")?;
    let example = example.replace("/etc/helixflow/record-keys", "keys").replace("2026-12-01", "2000-01-01");
    let psql = |script: String| {
        std::fs::write(writer.folder.path().join("script"), script)?;
        let mut psql = Command::new(tool("psql-18")?);
        psql.args(["-XqAt", "-v", "ON_ERROR_STOP=1", "-f", "script", &database.url()])
            .env("PGPASSWORD", PASSWORD);
        stdout_of(psql.current_dir(writer.folder.path()).output()?)
    };
    assert_eq!(psql(example.clone())?, "acme||7|\n");
    assert!(psql(example.replace("model", "misspelt")).is_err());
    assert!(database.log().contains("misspelt") && !database.log().contains(KEY), "{}", database.log());
    assert_eq!(writer.warnings()?, [""; 0]);

    for (setting, warnings) in [
        ("log_min_duration_statement = 500", 1),
        ("log_parameter_max_length = 0", 0),
        ("log_parameter_max_length_on_error = 64", 1),
    ] {
        database.administer(&format!("ALTER ROLE helixflow SET {setting}"))?;
        assert_eq!(
            writer.warnings()?.iter().filter(|warning| warning.contains("record keys")).count(),
            warnings,
            "{setting}"
        );
    }
    Ok(())
}

#[test]
fn a_refusal_of_pgcrypto_names_its_remedy_and_an_administrator_can_create_it() -> Result<()> {
    let database = TestDatabase::create()?;
    let as_administrator = |statement: &str| database.administer_in("helixflow", statement);
    as_administrator(
        "CREATE FUNCTION allow_list() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
             IF session_user <> 'postgres' AND NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'pgcrypto') THEN
                 RAISE 'extension \"pgcrypto\" is not allow-listed' USING HINT = 'see the manual';
             END IF;
         END $$;
         CREATE EVENT TRIGGER allow_list ON ddl_command_start WHEN TAG IN ('CREATE EXTENSION') EXECUTE FUNCTION allow_list()",
    )?;

    let writer = Writer::new("eu", &[("eu", database.url())], |_| ())?;
    let refusal = writer.earlier_keys().err().context("a refusal")?;
    assert!(refusal.contains("(see the manual)") && refusal.contains("azure.extensions"), "{refusal}");

    as_administrator("CREATE EXTENSION pgcrypto")?;
    assert_eq!(writer.earlier_keys(), Ok(0));

    Ok(())
}
