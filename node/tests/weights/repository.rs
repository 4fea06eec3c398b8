//! Tests of safetensors repositories: each is downloaded as a folder, and then read without the hub.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use helixflow_model::{ModelSource, ModelSpec};
use helixflow_node::weights::{
    DownloadedFile, FetchError, FetchProgress, FetchSettings, fetch, fetch_hub_file,
};
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tokio::task::JoinHandle;

const COMMIT: &str = "c0ffee";
const FILES: [(&str, &str); 5] = [
    (
        "config.json",
        r#"{"num_hidden_layers": 3, "max_position_embeddings": 64, "hidden_size": 64, "num_attention_heads": 4}"#,
    ),
    (
        "tokenizer.json",
        r#"{"added_tokens": [{"id": 2, "content": "<|end|>", "special": true}],
            "pre_tokenizer": {"type": "Sequence", "pretokenizers": [
                {"type": "Digits", "individual_digits": true}, {"type": "ByteLevel"}]},
            "model": {"type": "BPE", "vocab": {"a": 0, "b": 1}, "merges": []}}"#,
    ),
    ("tokenizer_config.json", r#"{"eos_token": "<|end|>"}"#),
    ("model.safetensors", "weights"),
    ("README.md", "not a part of the model"),
];

/// Answers as the hub does, and returns its address.
#[expect(clippy::disallowed_types, reason = "the test server uses the real network")]
async fn start_hub() -> (String, JoinHandle<()>) {
    let file = |(name, text): &(&str, &str)| {
        let large = name.ends_with(".safetensors").then(|| hex::encode(Sha256::digest(text)));
        let mut entry = json!({ "type": "file", "path": name, "size": text.len(), "oid": "0123" });
        if let Some(oid) = large {
            entry["lfs"] = json!({ "oid": oid, "size": text.len() });
        }
        entry
    };
    let folder = json!({ "type": "directory", "path": "onnx", "size": 0, "oid": "0123" });
    let list: Vec<_> = FILES.iter().map(file).chain([folder]).collect();
    let mut answers = BTreeMap::from([
        ("/api/models/owner/tiny-1.5/revision/main".to_owned(), json!({ "sha": COMMIT }).to_string()),
        (format!("/api/models/owner/tiny-1.5/revision/{COMMIT}"), json!({ "sha": COMMIT }).to_string()),
        (format!("/api/models/owner/tiny-1.5/tree/{COMMIT}"), json!(list).to_string()),
    ]);
    for (name, text) in FILES {
        answers.insert(format!("/owner/tiny-1.5/resolve/{COMMIT}/{name}"), text.to_owned());
    }
    let answer = async |State(answers): State<Arc<BTreeMap<String, String>>>, request: Request| {
        answers.get(request.uri().path()).cloned().ok_or(StatusCode::NOT_FOUND)
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = format!("http://{}", listener.local_addr().expect("an address"));
    let router = Router::new().fallback(answer).with_state(Arc::new(answers));
    let server = tokio::spawn(async { axum::serve(listener, router).await.expect("it serves") });
    (address, server)
}

fn settings(hub: &str) -> FetchSettings {
    let mut settings = FetchSettings { hub: hub.to_owned(), ..FetchSettings::default() };
    settings.limits.retries = 0;
    settings
}

async fn download(dir: &Path, hub: &str) -> Result<DownloadedFile, FetchError> {
    let progress = watch::Sender::new(FetchProgress::default());
    let page = "https://huggingface.co/owner/tiny-1.5";
    fetch_hub_file(page, dir, &settings(hub), &progress).await
}

/// Fetches the model as a node does.
async fn fetch_model(model: &ModelSpec, dir: &Path, hub: &str) -> Result<std::path::PathBuf, FetchError> {
    fetch(model, dir, &settings(hub), &watch::Sender::new(FetchProgress::default())).await
}

#[tokio::test]
async fn a_repository_becomes_a_folder_that_later_starts_find_without_the_hub() {
    let (user, node) = (tempfile::tempdir().expect("a folder"), tempfile::tempdir().expect("a folder"));
    let (hub, server) = start_hub().await;
    let DownloadedFile { path, id, source } = download(user.path(), &hub).await.expect("a folder");
    assert_eq!(id.as_str(), "tiny-1.5");
    assert!(!path.join("README.md").exists() && path.join("model.safetensors").exists());
    let progress = watch::Sender::new(FetchProgress::default());
    let mut model = helixflow_node::describe(&path, &progress).await.expect("a model").spec;
    assert!(
        matches!(&source, ModelSource::Hf { revision, file, .. } if revision == COMMIT && file.is_empty())
    );
    model.sources = vec![source];

    let fetched = fetch_model(&model, node.path(), &hub).await.expect("a folder");
    assert_eq!(std::fs::read(fetched.join("model.safetensors")).expect("a file"), b"weights");
    server.abort();
    assert_eq!(fetch_model(&model, node.path(), &hub).await.expect("the same folder"), fetched);
    std::fs::write(fetched.join("config.json"), "{}").expect("a write");
    assert!(fetch_model(&model, node.path(), &hub).await.is_err(), "a changed file is downloaded again");
    let (hub, _server) = start_hub().await;
    let mended = fetch_model(&model, node.path(), &hub).await;
    assert_eq!(mended.expect("a folder"), fetched);
}
