//! Models are added and requested by their names on Hugging Face: three real ones, and each popular family on a stand-in hub.
#![expect(clippy::disallowed_methods, reason = "a test reads the files of real processes")]

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_gguf_reference::byte_model;
use helixflow_model::{Bytes, ModelSpec};
use helixflow_proto::convert::model_from_wire;
use helixflow_proto::v1::describe_model_request::Model;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::{AddModelRequest, DescribeModelRequest, GenerateRequest, Sampling};
use helixflow_tests::cluster::{TestCluster, new_data_dir, write_tiny_model};
use helixflow_tests::families::{Family, families};
use helixflow_tests::http::post_json;
use helixflow_tests::program::{check_refusal, stderr_of, stdout_of};
use helixflow_tests::stand_in_hub::{HubFile, StandInHub, TOKEN};
use helixflow_tests::stream::Answer;
use helixflow_tests::stream_hold::HeldStreams;
use helixflow_tests::tiny_repository::{TINY_LAYERS, safetensors_header, tiny_repository};
use serde_json::{Value, json};

const SMALL: [&str; 4] = ["--coordinators=1", "--nodes=1", "--threads=1", "--memory=4096"];
const REPO: &str = "owner/tiny";
/// An engine that is never started, since its models get no replicas.
const VLLM: &str = "[[engines]]\nname = \"vllm\"\ndialect = \"completions\"\ncommand = [\"false\", \"{model}\", \"{port}\"]\n";

/// Starts a cluster with the tiny GGUF model and a weights directory of its own, whose nodes use this hub.
pub(crate) fn start(hub: &StandInHub, options: &[&str]) -> Result<TestCluster> {
    let dir = tempfile::tempdir()?;
    let model = write_tiny_model(dir.path())?;
    let home = dir.path().join("hf").display().to_string();
    let variables = [("HF_ENDPOINT", hub.endpoint.as_str()), ("HF_TOKEN", TOKEN), ("HF_HOME", &home)];
    TestCluster::start_in(dir, &[options, &["--model", &model]].concat(), &variables)
}

pub(crate) fn client(cluster: &TestCluster) -> Result<Client> {
    Ok(Client::new(
        &Env::real().with_tls(cluster.certificate()?),
        &cluster.endpoints()?,
        ClientOptions::default(),
    )?)
}

/// Repeats a request until the model is ready, and returns the answer.
fn post(cluster: &TestCluster, route: &str, body: &Value) -> Result<Value> {
    let api = cluster.process("coordinator-1")?.api.context("no HTTP API")?;
    let send = || post_json(&api, &format!("/v1/{route}"), &body.to_string());
    let waited = cluster.wait_for("the model", |_| send().is_ok_and(|(code, _)| code != 404 && code != 503));
    let (code, answer) = send()?;
    ensure!(waited.is_ok() && code == 200, "{code} {answer}\n{}", cluster.status()?["nodes"]);
    Ok(serde_json::from_str(&answer)?)
}

fn complete(cluster: &TestCluster, model: &str) -> Result<Value> {
    let request = json!({ "model": model, "prompt": "a b c", "max_tokens": 24, "seed": 7 });
    Ok(post(cluster, "completions", &request)?["choices"][0]["text"].clone())
}

/// `model` has BERT's vocabulary.
fn check_token_ids(cluster: &TestCluster, model: &str) -> Result<()> {
    let embed = |input: Value| {
        let request = json!({ "model": model, "input": input, "truncate_prompt_tokens": 3 });
        post(cluster, "embeddings", &request).map(|answer| answer["data"].clone())
    };
    assert_eq!(embed(json!([101, 7592, 2088, 102]))?, embed(json!("hello"))?, "truncation keeps [SEP]");

    let refusal = embed(json!([791, 5021, 374])).err().context("foreign ids were accepted")?.to_string();
    assert!(refusal.starts_with("400") && refusal.contains("([CLS] and [SEP])"), "{refusal}");

    Ok(())
}

#[test]
fn the_default_model_an_embedding_model_and_a_reranker_are_served_from_hugging_face() -> Result<()> {
    const EMBEDDER: &str = "sentence-transformers/all-MiniLM-L6-v2";
    const RERANKER: &str = "cross-encoder/ms-marco-MiniLM-L6-v2";
    const QUESTION: &str = "What is the capital of France?";
    let cluster = TestCluster::start_exactly(new_data_dir()?, &SMALL, &[])?;
    let answer = stdout_of(cluster.run(&["chat", "--temperature=0", "--max-tokens=16", QUESTION])?)?;
    assert!(answer.contains("Paris"), "{answer}");
    assert_eq!(cluster.status()?["models"][0]["version"], "2");
    for model in [EMBEDDER, RERANKER] {
        stdout_of(cluster.run(&["model", "add", model])?)?;
    }

    let texts = ["Bananas are yellow.", "Paris is the capital of France.", "Lyon is a city in France."];
    let long = "word ".repeat(1000);
    let request =
        json!({ "model": EMBEDDER, "input": [QUESTION, texts[0], texts[1], long], "truncate": true });
    let vectors = post(&cluster, "embeddings", &request)?["data"].clone();
    let vector = |index: usize| serde_json::from_value::<Vec<f32>>(vectors[index]["embedding"].clone());
    let cosine = |index| anyhow::Ok(vector(0)?.iter().zip(vector(index)?).map(|(a, b)| a * b).sum::<f32>());
    assert!(cosine(1)? < 0.2 && cosine(2)? > 0.8, "{} {}", cosine(1)?, cosine(2)?);
    assert_eq!(vector(3)?.len(), 384);
    check_token_ids(&cluster, EMBEDDER)?;

    let ranked =
        post(&cluster, "rerank", &json!({ "model": RERANKER, "query": QUESTION, "documents": texts }))?;
    let results = &ranked["results"];
    assert_eq!([0, 1, 2].map(|rank| results[rank]["index"].clone()), [1, 2, 0], "{ranked}");
    assert!(results[0]["relevance_score"].as_f64() > Some(0.9), "{ranked}");
    Ok(())
}

/// Returns a family's files. Each file of weights has one tensor, and a hash of its own.
pub(crate) fn repository(family: &Family) -> Vec<(String, HubFile)> {
    let weights = family.weight_files.iter().map(|(path, size)| {
        const HEADER: u64 = 256;
        let tensor = json!({ "dtype": "U8", "shape": [size - HEADER], "data_offsets": [0, size - HEADER] });
        let mut start = safetensors_header(&json!({ path: tensor }));
        start.resize(HEADER as usize, b' ');
        start[..8].copy_from_slice(&(HEADER - 8).to_le_bytes());
        (path.clone(), HubFile { size: *size, ..start.into() })
    });

    family
        .small_files
        .iter()
        .map(|(path, content)| (path.clone(), content.clone().into()))
        .chain(weights)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_popular_family_is_added_for_vllm_without_reading_its_weights() -> Result<()> {
    let hub = StandInHub::start()?;
    let folder = tempfile::tempdir()?;
    let engine = folder.path().join("vllm.toml");
    fs::write(&engine, VLLM)?;
    let cluster = start(&hub, &[&SMALL[..], &["--engine", engine.to_str().context("a path")?]].concat())?;
    for family in families() {
        hub.publish(family.repo, repository(&family));
        hub.state().gated.extend(family.is_gated.then(|| family.repo.to_owned()));

        let added = cluster.run(&["model", "add", family.repo, "--replicas=0"])?;
        assert!(
            stderr_of(&added).contains("the engine vllm will run it"),
            "{}: {}",
            family.name,
            stderr_of(&added)
        );

        stdout_of(added).context(family.name)?;
    }
    assert!(hub.state().downloads.iter().all(|(_, range)| range.end <= 256), "more than headers was read");

    let served = client(&cluster)?.status().await?.models.into_iter();
    let served: Vec<ModelSpec> = served
        .map(|described| model_from_wire(described.model, described.details))
        .collect::<Result<_, _>>()?;
    for Family { name, repo, weight_bytes, layers, context, kv_bytes, .. } in families() {
        let spec = served.iter().find(|spec| spec.id.as_str() == repo).context(name)?;
        let profile = spec.effective_profile();
        assert_eq!(
            (spec.requires.engine(), spec.layers, spec.context),
            (Some("vllm"), layers, context),
            "{name}"
        );
        assert_eq!(profile.weights, Bytes(weight_bytes), "{name}");

        let ratio = profile.kv.sequence(context.into()).0 as f64 / kv_bytes as f64;
        assert!((0.75..=1.25).contains(&ratio), "{name}: the KV estimate is {ratio} times the true size");
    }
    let holders = Command::new("grep")
        .args(["--recursive", "--files-with-matches", TOKEN])
        .arg(cluster.data_dir())
        .output()?;
    assert_eq!(String::from_utf8_lossy(&holders.stdout), "", "the token was stored or logged");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn any_client_has_a_model_described_with_the_longest_context_that_fits() -> Result<()> {
    let hub = StandInHub::start()?;
    let family =
        families().into_iter().find(|family| family.repo.contains("gpt-oss")).context("no gpt-oss")?;
    hub.publish(family.repo, repository(&family));
    let cluster = start(&hub, &["--coordinators=1", "--nodes=1", "--memory=200"])?;
    check_refusal(&cluster.run(&["model", "add", family.repo])?, 1, &["gpt_oss", "vLLM", "--engine vllm"])?;
    check_refusal(&cluster.run(&["model", "add", "owner/none"])?, 1, &["no such repository"])?;

    let mut long = tiny_repository();
    let config = String::from_utf8_lossy(&long["config.json"]).replace("16384", "1000000");
    long.insert("config.json".to_owned(), config.into_bytes());
    hub.publish("owner/long", long);
    let request =
        DescribeModelRequest { model: Some(Model::Name("owner/long".to_owned())), ..Default::default() };
    let client = client(&cluster)?;
    let notes = "instead of 1000000, the longest that fits";
    let described = Box::pin(client.describe_model(request)).await?;
    let spec = described.model.context("no model")?;
    // A token takes 4 KiB in the KV cache.
    assert!((40_000..51_200).contains(&spec.context) && described.notes.concat().contains(notes), "{spec:?}");
    client
        .add_version(AddModelRequest { model: Some(spec), details: described.details, ..Default::default() })
        .await?;
    complete(&cluster, "owner/long").map(drop)
}

#[test]
fn each_form_of_a_name_is_added_rolled_out_and_requested() -> Result<()> {
    let hub = StandInHub::start()?;
    hub.publish(REPO, tiny_repository());
    let files = [("tiny-Q4_K_M.gguf", byte_model::gguf_file()), ("tiny-Q8_0.gguf", b"another file".to_vec())];
    hub.publish("owner/tiny-GGUF", files.map(|(path, content)| (path.to_owned(), content)));
    let cluster = start(&hub, &SMALL)?;
    let succeed = |arguments: &[&str]| stdout_of(cluster.run(arguments)?);

    succeed(&["model", "add", "owner/tiny-GGUF:Q4_K_M"])?;
    assert_eq!(complete(&cluster, "owner/tiny-GGUF:Q4_K_M")?, complete(&cluster, "tiny")?);
    check_refusal(&cluster.run(&["model", "add", "owner/tiny-GGUF:Q2_K"])?, 1, &["tiny-Q4_K_M, tiny-Q8_0"])?;
    check_refusal(
        &cluster.run(&["model", "add", "owner/tiny-GGUF", "--quantize=q4_k"])?,
        1,
        &["omit --quantize"],
    )?;

    assert!(succeed(&["model", "add", "owner/tiny@v1"])?.contains("-q8_0 is added"));
    let answer = complete(&cluster, REPO)?;
    assert_eq!(complete(&cluster, "owner/tiny@v1")?, answer);
    assert!(succeed(&["model", "rollout", REPO, "--quantize=none"])?.contains("-none is serving"));
    complete(&cluster, REPO)?;
    let url = "https://huggingface.co/owner/tiny/tree/main";
    succeed(&["model", "add", url, "--name=by-url"])?;
    assert_eq!(complete(&cluster, "by-url")?, answer);

    // The branch may stand for another commit by now.
    hub.state().requests.clear();
    succeed(&["model", "add", REPO, "--name=by-url", "--context=64", "--replicas=0"])?;
    let requests = hub.state().requests.clone();
    assert_eq!(requests, [""; 0], "the node has the files of the deployed commit");

    Ok(())
}

/// Reads a sampled stream. With `kills`, a node is killed in its middle.
async fn read_stream(cluster: &TestCluster, kills: bool) -> Result<Answer> {
    let sampling = Sampling { temperature: Some(1.0), max_tokens: Some(1000), ..Default::default() };
    let prompt = Some(Prompt::Text("a b c".to_owned()));
    let sampling = Some(sampling);
    let request =
        GenerateRequest { model: REPO.to_owned(), prompt, sampling, seed: Some(7), ..Default::default() };

    let held = HeldStreams::after(cluster, 8)?;
    let mut killed = None;
    let (answer, replayed) = Answer::read(&client(cluster)?, request, |answer, _| {
        if answer.token_count() >= 8 {
            killed = killed.take().or_else(|| kills.then(|| cluster.kill("node-2")));
            held.release();
        }
    })
    .await?;
    ensure!(killed.transpose()?.is_some() == (replayed > 0), "the kill has missed the stream");

    Ok(answer)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_split_model_gives_the_same_stream_through_a_kill_and_no_node_fetches_a_whole_file() -> Result<()> {
    let hub = StandInHub::start()?;
    hub.publish(REPO, tiny_repository());
    let mut answers = Vec::new();

    // The model takes 66 MiB, nearly all for its KV cache.
    for (nodes, memory, kills) in [("--nodes=1", "--memory=200", false), ("--nodes=2", "--memory=50", true)] {
        hub.state().downloads.clear();
        let cluster = start(&hub, &["--coordinators=1", "--threads=1", "--allow-faults", nodes, memory])?;
        stdout_of(cluster.run(&["model", "add", REPO])?)?;
        complete(&cluster, REPO)?;
        answers.push(read_stream(&cluster, kills).await?);
    }

    assert_eq!(answers[0], answers[1]);

    let downloads = hub.state().downloads.clone();
    let tensors: Vec<_> = downloads.iter().filter(|(_, range)| range.end > 10_000).collect();
    assert!(
        tensors.len() == TINY_LAYERS + 1 && tensors.iter().all(|(_, range)| range.start > 0),
        "{tensors:?}"
    );

    Ok(())
}

#[test]
fn a_local_folder_is_not_served_after_it_has_changed() -> Result<()> {
    let cluster = TestCluster::start_tiny(&SMALL)?;
    let parent = tempfile::tempdir()?;
    let folder = parent.path().join("tuned-1.5");
    fs::create_dir(&folder)?;
    tiny_repository().into_iter().try_for_each(|(path, content)| fs::write(folder.join(path), content))?;
    stdout_of(cluster.run(&["model", "add", folder.to_str().context("a path")?])?)?;
    complete(&cluster, "tuned-1.5")?;

    // The file keeps its size and still loads, so only its hash reveals the change.
    let mut weights = fs::read(folder.join("model-2.safetensors"))?;
    let lowest_byte = weights.len() - 4;
    weights[lowest_byte] ^= 1;
    fs::write(folder.join("model-2.safetensors"), weights)?;
    cluster.restart("node-1")?;

    let has_failed = |status: Value| status["nodes"].to_string().contains("model-2.safetensors has changed");
    cluster.wait_for("the replica to fail", |cluster| cluster.status().is_ok_and(has_failed))
}
