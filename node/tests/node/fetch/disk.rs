//! Tests of local sources, full disks, corrupt files and models described from a file.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;

use helixflow_engine::gguf::Cut;
use helixflow_model::{Bytes, ModelId, ModelSource, WeightChunk};
use helixflow_node::weights::{
    Catalogue, FetchError, FetchProgress, FetchStage, fetch, link_by_name, local_model,
};
use sha2::{Digest, Sha256};
use tokio::sync::watch;

use super::fixture::{Fixture, hub_source};
use super::hub_server::{Behavior, HubServer};

/// Writes the model's file outside the weights directory and returns it as a source.
fn file_source(fixture: &Fixture) -> ModelSource {
    let path = fixture.path("elsewhere/my model.gguf");
    fixture.write(&path, &fixture.weights);
    ModelSource::Path(path.to_string_lossy().into_owned())
}

#[tokio::test]
async fn a_local_file_is_copied_and_later_changes_do_not_affect_the_copy() {
    let fixture = Fixture::new();
    let source = file_source(&fixture);
    fixture.assert_fetched(fixture.fetch(vec![source]).await);
    fixture.write(&fixture.path("elsewhere/my model.gguf"), b"overwritten by its owner");
    assert!(std::fs::read(fixture.cached_path("gguf")).expect("the copy") == fixture.weights);
}

#[tokio::test]
async fn sources_are_tried_in_order_until_one_gives_the_file() {
    let mut fixture = Fixture::new();
    let server = HubServer::start(&fixture.weights, &[Behavior::Status(404)]).await;
    server.configure(&mut fixture.settings);

    let missing = ModelSource::Path("/no/such/file.gguf".to_owned());
    let sources = vec![missing.clone(), hub_source(), file_source(&fixture)];
    fixture.assert_fetched(fixture.fetch(sources).await);
    assert_eq!(server.ranges(), [None]);
}

#[tokio::test]
async fn when_every_source_fails_the_error_lists_each_cause() {
    let mut fixture = Fixture::new();
    let server = HubServer::start(&fixture.weights, &[Behavior::Status(403)]).await;
    server.configure(&mut fixture.settings);

    let sources = vec![ModelSource::Path("/no/such/file.gguf".to_owned()), hub_source()];
    let message = fixture.fetch(sources).await.expect_err("no source works").to_string();
    for text in [
        "path:/no/such/file.gguf",
        "check that it exists",
        "hf:owner/name@0123abc",
        "403",
        "--model FILE.gguf",
    ] {
        assert!(message.contains(text), "{text:?} is missing in {message}");
    }
}

#[tokio::test]
async fn a_cached_file_is_used_without_any_source() {
    let fixture = Fixture::new();
    fixture.write(&fixture.cached_path("gguf"), &fixture.weights);
    fixture.assert_fetched(fixture.fetch(vec![]).await);
    assert!(!fixture.cached_path("lock").exists(), "a cached file needs no lock");
}

#[tokio::test]
async fn a_corrupt_cached_file_is_replaced() {
    let fixture = Fixture::new();
    let mut corrupt = fixture.weights.clone();
    corrupt.swap(10, 11);
    fixture.write(&fixture.cached_path("gguf"), &corrupt);
    fixture.assert_fetched(fixture.fetch(vec![file_source(&fixture)]).await);
}

#[tokio::test]
async fn a_full_disk_ends_the_fetch_with_the_space_to_free_and_no_leftovers() {
    let mut fixture = Fixture::new();
    let server = HubServer::start(&fixture.weights, &[Behavior::Serve]).await;
    server.configure(&mut fixture.settings);
    for source in [file_source(&fixture), hub_source()] {
        std::fs::create_dir_all(fixture.dir()).expect("a directory");

        // Each write to this device fails as on a full disk.
        symlink("/dev/full", fixture.cached_path("part")).expect("a link");

        let error = fixture.fetch(vec![source, hub_source()]).await.expect_err("the disk is full");
        assert!(matches!(error, FetchError::DiskFull { needed: Bytes(3_000_000), .. }), "{error:?}");
        assert!(error.to_string().contains("free at least 2.9 MiB"), "{error}");
        assert!(fixture.leftovers().is_empty(), "{:?}", fixture.leftovers());
    }

    assert_eq!(server.ranges(), [None], "another source does not help against a full disk");
}

#[tokio::test]
async fn the_error_names_a_directory_that_cannot_be_created() {
    let fixture = Fixture::new();
    fixture.write(&fixture.dir(), b"a file where the directory should be");
    let error = fixture.fetch(vec![]).await.expect_err("no directory");
    assert!(matches!(&error, FetchError::File { path, .. } if *path == fixture.dir()), "{error:?}");
}

#[tokio::test]
async fn path_traversal_in_a_model_description_is_refused() {
    let fixture = Fixture::new();
    let progress = watch::Sender::new(FetchProgress::default());
    let mut spec = fixture.spec(vec![]);
    spec.sha256 = "../../etc/passwd".to_owned();
    let error = fetch(&spec, &fixture.dir(), &fixture.settings, &progress).await.expect_err("no hash");
    assert!(matches!(error, FetchError::InvalidHash(_)), "{error:?}");

    let traversal = ModelSource::Hf {
        repo: "owner/name".to_owned(),
        revision: "main".to_owned(),
        file: "../../other".to_owned(),
    };
    let error = fixture.fetch(vec![traversal]).await.expect_err("no source");
    assert!(matches!(error, FetchError::InvalidSource(..)), "{error:?}");
}

#[tokio::test]
async fn progress_ends_at_ready_with_every_byte() {
    let fixture = Fixture::new();
    let progress = watch::Sender::new(FetchProgress::default());
    let spec = fixture.spec(vec![file_source(&fixture)]);
    fetch(&spec, &fixture.dir(), &fixture.settings, &progress).await.expect("the file is fetched");
    assert_eq!(
        *progress.borrow(),
        FetchProgress { stage: FetchStage::Ready, done: spec.size, total: spec.size }
    );
}

#[tokio::test]
async fn a_model_described_from_a_file_can_be_fetched() {
    let fixture = Fixture::new();
    file_source(&fixture);
    let progress = watch::Sender::new(FetchProgress::default());
    let link = fixture.path("elsewhere/my-model.gguf");
    symlink("my model.gguf", &link).expect("a link");
    let file = fixture.path("elsewhere/../elsewhere/my-model.gguf");
    let cuts = [Cut { offset: 1000, layer: Some(2) }];
    let (model, chunks) =
        local_model(&file, &cuts, &fixture.settings, &progress).await.expect("the file is read");
    assert_eq!((model.id.as_str(), model.size), ("my-model", Bytes(3_000_000)));
    assert_eq!(model.sha256, fixture.sha256());
    let (first, last) = fixture.weights.split_at(1000);
    let chunk = |bytes: &[u8], layer| WeightChunk {
        layer,
        size: Bytes(bytes.len() as u64),
        sha256: hex::encode(Sha256::digest(bytes)),
    };
    assert_eq!(chunks, [chunk(first, None), chunk(last, Some(2))]);
    fixture.assert_fetched(fixture.fetch(vec![model.source]).await);

    let error = local_model(&fixture.path("none.gguf"), &[], &fixture.settings, &progress)
        .await
        .expect_err("no such file");
    assert!(error.to_string().contains("none.gguf"), "{error}");
}

/// Returns the bytes that this process has read so far.
fn bytes_read() -> usize {
    let io = std::fs::read_to_string("/proc/self/io").expect("Linux counts them");
    io.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).expect("a count")
}

/// The test runner gives each test its own process.
#[tokio::test]
async fn an_unchanged_file_is_read_for_its_checksum_only_once() {
    let mut fixture = Fixture::new();
    fixture.settings.checksums = Some(fixture.path("checksums"));
    let source = file_source(&fixture);
    let file = fixture.path("elsewhere/my model.gguf");
    let backdate = || std::fs::File::open(&file).and_then(|file| file.set_modified(std::time::UNIX_EPOCH));
    backdate().expect("a time");
    let progress = watch::Sender::default();
    let cuts = [Cut { offset: 1000, layer: Some(2) }];
    let describe =
        async |cuts| local_model(&file, cuts, &fixture.settings, &progress).await.expect("a model");
    let first = describe(&cuts[..]).await;
    fixture.assert_fetched(fixture.fetch(vec![source]).await);
    let before = bytes_read();
    assert_eq!(describe(&cuts[..]).await, first);
    fixture.fetch(vec![]).await.expect("the copy");
    assert!(bytes_read() - before < fixture.weights.len() / 10);
    assert_eq!(describe(&[]).await.1.len(), 1);

    let mut changed = fixture.weights.clone();
    changed.swap(10, 11);
    fixture.write(&fixture.cached_path("gguf"), &changed);
    fixture.fetch(vec![]).await.expect_err("the copy was changed");
    fixture.write(&file, &changed);
    backdate().expect("a time");
    assert_ne!(describe(&[]).await.0.sha256, first.0.sha256);
}

#[tokio::test]
async fn files_of_different_names_are_different_models() {
    let fixture = Fixture::new();
    let progress = watch::Sender::new(FetchProgress::default());
    let long = "m".repeat(240);
    let names = ["my model (2)", "модель", "модели", "模型", "v1.5", "v1.6", &long, &long[1..]];
    let mut ids = BTreeSet::new();
    for name in names {
        let file = fixture.path(&format!("{name}.gguf"));
        fixture.write(&file, b"weights");
        ids.insert(local_model(&file, &[], &fixture.settings, &progress).await.expect("a model").0.id);
    }

    assert_eq!(ids.len(), names.len(), "{ids:?}");
    assert!(ids.iter().any(|id| id.as_str() == "my-model--2-"), "{ids:?}");
}

#[tokio::test]
async fn a_fetched_file_can_be_linked_by_its_models_name() {
    let fixture = Fixture::new();
    let mut spec = fixture.spec(vec![file_source(&fixture)]);
    spec.id = ModelId::new("owner/tiny").expect("a name");

    let fetched = fixture.fetch(spec.sources.clone()).await.expect("the file is fetched");
    for _ in 0..2 {
        let link = link_by_name(&spec, &fetched).expect("the link is made");
        assert_eq!(link, fixture.dir().join("owner-tiny.gguf"));
        assert!(std::fs::read(&link).expect("the link leads to the file") == fixture.weights);
    }

    assert!(fixture.leftovers().is_empty(), "{:?}", fixture.leftovers());
}

#[test]
fn the_embedded_catalogue_equals_the_file_in_the_repository() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../cluster-configs/models.toml");
    let text = std::fs::read_to_string(path).expect("the catalogue is read");
    let parsed = Catalogue::parse(&text).expect("the catalogue is valid");
    assert_eq!(parsed, Catalogue::embedded().expect("the embedded catalogue is valid"));
}
