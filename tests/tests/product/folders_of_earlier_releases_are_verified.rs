//! A folder that 0.1.1 added has only one hash. It is still fetched, verified and served.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_model::{Bytes, ModelSource, ModelSpec, Requirements, engine_feature};
use helixflow_node::weights::{Catalogue, FetchSettings, fetch};
use helixflow_proto::v1::AddModelRequest;
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::stand_in_hub::{COMMIT, StandInHub};
use helixflow_tests::{python, workspace_root};
use serde_json::json;
use tokio::sync::watch;

/// Folders in `tests/data/unlisted_folders`, with the hash and the size that the code of 0.1.1 gives them.
const FOLDERS: [(&str, &str, u64); 2] = [
    ("byte_level", "313b6f78a7289b8adad6f82134c5d54188032153f075a88407869730cae34127", 1989),
    ("sentence_piece", "aa999739ea502eb6c87a932e1371d767472f0ff9b898f18aec4282d589118521", 1834),
];

fn files(folder: &str) -> Result<Vec<(String, Vec<u8>)>> {
    let read = |entry: std::io::Result<fs::DirEntry>| {
        let entry = entry?;
        Ok((entry.file_name().to_string_lossy().into_owned(), fs::read(entry.path())?))
    };
    fs::read_dir(workspace_root().join("tests/data/unlisted_folders").join(folder))?.map(read).collect()
}

fn spec((id, sha256, size): (&str, &str, u64), source: ModelSource) -> Result<ModelSpec> {
    Ok(ModelSpec {
        id: id.parse()?,
        architecture: "other".parse()?,
        sha256: sha256.to_owned(),
        size: Bytes(size),
        sources: vec![source],
        replicas: 1,
        requires: Requirements { features: [engine_feature("stand-in")?].into(), ..Requirements::default() },
        ..Catalogue::embedded()?.models()[0].clone()
    })
}

#[tokio::test]
async fn a_repository_is_fetched_and_verified_and_then_needs_no_hub() -> Result<()> {
    for folder in FOLDERS {
        let hub = StandInHub::start()?;
        let home = tempfile::tempdir()?;
        let repo = format!("owner/{}", folder.0);
        let source = ModelSource::Hf { repo: repo.clone(), revision: COMMIT.to_owned(), file: String::new() };
        let spec = spec(folder, source)?;
        let settings = FetchSettings { hub: hub.endpoint.clone(), ..FetchSettings::default() };
        let fetched = async || -> Result<PathBuf> {
            Ok(fetch(&spec, home.path(), &settings, &watch::Sender::default()).await?)
        };

        let changed =
            files(folder.0)?.into_iter().map(|(name, content)| (name, [content, b" ".into()].concat()));
        hub.publish(&repo, changed);
        assert!(format!("{:#}", fetched().await.expect_err("other files")).contains("has changed"));
        hub.publish(&repo, files(folder.0)?);
        let path = fetched().await?;
        hub.state().repositories.clear();
        assert_eq!(fetched().await?, path);
        fs::remove_file(fs::canonicalize(path.join("model.safetensors"))?)?;
        assert!(fetched().await.is_err(), "a file was evicted");
    }

    Ok(())
}

fn start(folder: &Path) -> Result<TestCluster> {
    let script = workspace_root().join("tests/scripts/stand_in_engine.py");
    let engine = json!({ "name": "stand-in", "dialect": "completions", "command": [python()?, script, "{port}", folder] });
    let file = folder.join("engine.toml");
    fs::write(&file, toml::to_string(&json!({ "engines": [engine] }))?)?;
    TestCluster::start_tiny(&["--coordinators=1", "--nodes=1", &format!("--engine={}", file.display())])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_folder_is_served_until_it_changes() -> Result<()> {
    let engine = tempfile::tempdir()?;
    let model = tempfile::tempdir()?;
    files(FOLDERS[0].0)?
        .into_iter()
        .try_for_each(|(name, content)| fs::write(model.path().join(name), content))?;
    let cluster = start(engine.path())?;
    let client = Client::new(
        &Env::real().with_tls(cluster.certificate()?),
        &cluster.endpoints()?,
        ClientOptions::default(),
    )?;
    let source = ModelSource::Path(model.path().to_str().context("a path in UTF-8")?.to_owned());
    client
        .add_version(AddModelRequest { model: Some(spec(FOLDERS[0], source)?.into()), ..Default::default() })
        .await?;
    let chat = ["chat", "--model", FOLDERS[0].0, "--max-tokens=2", "ab"];
    cluster
        .wait_for("an answer", |cluster| cluster.run(&chat).is_ok_and(|output| output.status.success()))?;

    fs::write(model.path().join("merges.txt"), "b a\n")?;
    cluster.restart("node-1")?;
    cluster.wait_for("the replica to fail", |cluster| {
        cluster.status().is_ok_and(|status| status["nodes"].to_string().contains("has changed"))
    })
}
