//! Models and backups are uploaded incrementally to a real S3 server, and a cluster that is restored from it serves
//! requests.
#![expect(clippy::disallowed_methods, reason = "a test changes real files")]

use std::path::Path;

use anyhow::{Context, Result};
use helixflow_engine::gguf::GgufFile;
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::model_file;
use helixflow_tests::program::{check_refusal, run_with, stdout_of};
use helixflow_tests::recorded_load::{MODEL, start_cluster};
use helixflow_tests::stores::{TestBucket, wait_until};
use serde_json::Value;

const STORE: &str = "s3://bucket/a folder";
/// One of the smallest matrices, beside which the lists of blocks weigh most.
const TENSOR: &str = "blk.7.attn_k.weight";

fn run(bucket: &TestBucket, arguments: &[&str]) -> Result<String> {
    stdout_of(run_with(arguments, "", &bucket.variables())?)
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("a path in UTF-8")
}

/// Writes the default model with other weights in one tensor, and returns the size of that.
fn write_second_version(to: &Path) -> Result<usize> {
    let file = GgufFile::open(&model_file()?)?;
    let range = file.tensors().find(|(name, _)| *name == TENSOR).context("the tensor")?.1.range.clone();
    let mut bytes = std::fs::read(model_file()?)?;

    // A block of Q4_1 has two scales before its weights.
    bytes[range.clone()]
        .chunks_mut(20)
        .flat_map(|block| &mut block[4..])
        .for_each(|weights| *weights ^= 0x11);
    std::fs::write(to, bytes)?;
    Ok(range.len())
}

#[test]
fn a_second_version_uploads_and_downloads_about_the_tensor_that_differs() -> Result<()> {
    let bucket = TestBucket::start()?;
    let folder = tempfile::tempdir()?;
    let first = model_file()?;
    let second = folder.path().join("second.gguf");
    let pulled = folder.path().join("pulled");
    let tensor = write_second_version(&second)? as u64;
    let push = |file: &Path, options: &[&str]| -> Result<Value> {
        let arguments = ["model", "push", text(file)?, STORE, "--name", "team/assistant", "--json"];
        Ok(serde_json::from_str(&run(&bucket, &[&arguments, options].concat())?)?)
    };
    let pull = |address: &str| {
        run_with(&["model", "pull", address, "--to", text(&pulled)?], "", &bucket.variables())
    };
    let is_pulled = |file: &Path| -> Result<bool> {
        Ok(std::fs::read(pulled.join("team-assistant.gguf"))? == std::fs::read(file)?)
    };
    let stored = || -> Result<u64> { Ok(bucket.objects("")?.iter().map(|(_, size)| size).sum()) };
    let first_address = push(&first, &[])?["address"].as_str().context("an address")?.to_owned();
    let before = stored()?;
    let first_blocks = bucket.objects("a folder/blocks")?;
    let pushed = push(&second, &[])?;
    let added = stored()? - before;
    eprintln!("the first version takes {before} bytes; a tensor of {tensor} bytes adds {added}");
    assert_eq!(pushed["uploaded_bytes"], added);
    assert!(added > tensor / 2 && added * 100 < tensor * 105, "{added} bytes for a tensor of {tensor}");
    assert_eq!(
        serde_json::from_str::<Vec<Value>>(&run(&bucket, &["model", "list", "--store", STORE, "--json"])?)?
            .len(),
        2
    );

    let (damaged, size) = first_blocks.iter().max_by_key(|(_, size)| size).context("a block")?;
    std::fs::write(damaged, vec![0; *size as usize])?;
    check_refusal(&pull(&first_address)?, 1, &["is damaged", "--verify"])?;
    push(&first, &["--verify"])?;
    stdout_of(pull(&first_address)?)?;
    assert!(is_pulled(&first)?);
    // What the first version has too cannot be downloaded any more.
    first_blocks.iter().try_for_each(|(block, _)| std::fs::remove_file(block))?;
    stdout_of(pull(pushed["address"].as_str().context("an address")?)?)?;
    assert!(is_pulled(&second)?);

    check_refusal(&pull(STORE)?, 1, &["append the model id to the store"])?;
    check_refusal(&pull(&format!("{STORE}#other"))?, 1, &["has no model \"other\"", "model list --store"])?;
    let wrong = [&bucket.variables()[..3], &[("AWS_SECRET_ACCESS_KEY", "wrong")]].concat();
    check_refusal(&run_with(&["model", "list", "--store", STORE], "", &wrong)?, 1, &["credentials"])
}

/// Loses the only coordinator's data, and restores the backup of a time.
fn restore(cluster: &TestCluster, bucket: &TestBucket, config: &Path, at: &str) -> Result<()> {
    cluster.hold_restarts(true)?;
    cluster.kill("coordinator-1")?;

    let changed = std::fs::read_to_string(config)?.replace("coordinator-1\"", "coordinator-1/restored\"");
    std::fs::write(config, changed)?;

    let command =
        |at| ["cluster", "restore", STORE, "--at", at, "--config", config.to_str().unwrap_or_default()];
    check_refusal(
        &run_with(&command("2020-01-01"), "", &bucket.variables())?,
        1,
        &["the oldest backup is from"],
    )?;
    assert!(run(bucket, &command(at))?.contains(at));

    cluster.hold_restarts(false)
}

#[test]
fn a_cluster_that_is_restored_to_an_earlier_time_serves_a_model_from_the_store() -> Result<()> {
    let bucket = TestBucket::start()?;
    let cluster = start_cluster(&["--coordinators", "1", "--nodes", "1"], &bucket.variables())?;
    let config = cluster.data_dir().join("coordinator-1/config.toml");
    let file = cluster.data_dir().join("other.gguf");
    let operate =
        |command: &[&str]| run(&bucket, &[command, &["--data-dir", text(cluster.data_dir())?]].concat());
    let backups = || run(&bucket, &["cluster", "backups", STORE, "--config", text(&config)?]);
    std::fs::write(&file, helixflow_gguf_reference::byte_model::writer("{{ messages }}").to_bytes())?;
    run(&bucket, &["model", "push", text(&file)?, STORE])?;
    std::fs::remove_file(&file)?;
    // No node fetches it before the restore.
    operate(&["model", "add", &format!("{STORE}#other"), "--replicas", "0"])?;
    operate(&["cluster", "backup", STORE])?;
    let before_removal = backups()?.trim().to_owned();
    operate(&["model", "remove", "other"])?;
    cluster.configure_coordinators(&format!("backups = {{ store = {STORE:?}, interval_s = 1 }}"))?;
    wait_until("two scheduled backups", || backups().is_ok_and(|times| times.lines().count() >= 3))?;

    restore(&cluster, &bucket, &config, &before_removal)?;
    wait_until("the restored cluster", || operate(&["model", "scale", "other", "1"]).is_ok())?;
    let answer = |model| operate(&["generate", "Hi", "--max-tokens", "8", "--model", model]);
    wait_until("the model", || answer("other").is_ok() && answer(MODEL).is_ok())?;
    assert_eq!(answer("other")?, answer(MODEL)?, "both have the same weights");
    assert!(operate(&["audit", "--csv"])?.contains(",Restore,"));
    Ok(())
}

#[test]
fn a_file_of_workload_identity_federation_is_refused_with_the_alternatives() -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(file.path(), r#"{"type": "external_account", "audience": "pool"}"#)?;
    let variables = [("GOOGLE_APPLICATION_CREDENTIALS", text(file.path())?)];
    let output = run_with(&["model", "list", "--store", "gs://bucket"], "", &variables)?;
    check_refusal(&output, 1, &["workload identity federation", "service account"])
}
