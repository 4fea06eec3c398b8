//! Real vLLM runs on the CPU as an attached engine, with models that HelixFlow downloads from the Hugging Face Hub.
//!
//! `make verify-vllm` installs vLLM and names it in the environment.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_model::TokenId;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{
    ChatDelta, ChatMessage, ChatRenderer, ChatRequest, GenerateRequest, Sampling, TokenizeRequest,
};
use helixflow_tests::cluster::{TestCluster, write_tiny_model};
use helixflow_tests::engine_failover::{Departure, STREAMS, chats_survive, streams_survive};
use helixflow_tests::program::stdout_of;
use helixflow_tests::stream::survives_the_death_of_its_node;
use helixflow_tests::stream_hold::HeldStreams;
use helixflow_tests::{default_model, http, workspace_root};
use helixflow_text::{EncodeOptions, Tokenizer};
use serde_json::{Value, json};

use crate::a_real_model_calls_tools::{MODEL as TOOL_MODEL, can_download, check_tool_loops, weather_calls};
use crate::adapters_are_served_as_models::write_adapter;
use crate::conversations_stay_with_their_caches::predictions_agree_with_the_engine;
use crate::engines_serve_what_nodes_cannot::questions;
use crate::sampling_parameters_take_effect::{check_sampling, check_scores_are_close};
use crate::stored_responses_belong_to_their_tenant::call;

pub(crate) const REPOSITORY: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";
const VISION_MODEL: &str = "HuggingFaceTB/SmolVLM-256M-Instruct";
const SPEECH_MODEL: &str = "openai/whisper-tiny";
const RERANKER: &str = "cross-encoder/ms-marco-MiniLM-L6-v2";
/// Repeated, it fills several blocks of the prefix cache.
pub(crate) const LONG_TEXT: &str = "The tide is low. ";
/// PNG files of 4 x 4 pixels in one colour.
const RED: &str =
    "iVBORw0KGgoAAAANSUhEUgAAAAQAAAAECAIAAAAmkwkpAAAAEElEQVR4nGP4z8AARwzEcQCukw/x0F8jngAAAABJRU5ErkJggg==";
const BLUE: &str =
    "iVBORw0KGgoAAAANSUhEUgAAAAQAAAAECAIAAAAmkwkpAAAAEElEQVR4nGNgYPiPhIjiAACOsw/xs6MvMwAAAABJRU5ErkJggg==";

pub(crate) fn path(variable: &str) -> Result<PathBuf> {
    Ok(std::env::var_os(variable)
        .with_context(|| format!("{variable} is not set: use make verify-vllm"))?
        .into())
}

/// Starts a cluster whose engine has these further keys.
fn start(nodes: &str, models: &[&str], keys: &str) -> Result<TestCluster> {
    start_with(nodes, models, |file| file + keys)
}

pub(crate) fn start_with(
    nodes: &str,
    models: &[&str],
    edit: impl FnOnce(String) -> String,
) -> Result<TestCluster> {
    start_fleet(&["--nodes", nodes], models, edit)
}

fn start_fleet(fleet: &[&str], models: &[&str], edit: impl FnOnce(String) -> String) -> Result<TestCluster> {
    let python = path("HELIXFLOW_TEST_VLLM")?;
    let data_dir = tempfile::tempdir()?;
    let file = data_dir.path().join("engine.toml");
    let example = std::fs::read_to_string(workspace_root().join("cluster-configs/engines/vllm-cpu.toml"))?;
    std::fs::write(&file, edit(example.replace("/opt/vllm/bin/python", &python.to_string_lossy())))?;

    let file = file.to_string_lossy().into_owned();
    let options = [
        "--coordinators=1",
        "--gpus=4",
        "--threads=1",
        "--context=1024",
        "--engine",
        &file,
        "--model",
        models[0],
    ];
    let cluster = TestCluster::start_in(data_dir, &[&options, fleet, &["--allow-faults"]].concat(), &[])?;
    models[1..].iter().try_for_each(|model| cluster.add_model(&[model]))?;
    Ok(cluster)
}

pub(crate) fn run_script(name: &str, arguments: &[&str]) -> Result<String> {
    let script = workspace_root().join("tests/scripts").join(name);
    stdout_of(Command::new(path("HELIXFLOW_TEST_VLLM")?).arg(script).args(arguments).output()?)
}

pub(crate) fn post(cluster: &TestCluster, path: &str, request: &Value) -> Result<Value> {
    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    Ok(serde_json::from_str(&http::post_json(&address, path, &request.to_string())?.1)?)
}

/// Only a tenant's own earlier request fills the cache for it. Of three requests, two reach the same replica.
pub(crate) fn tenants_share_no_cached_tokens(cluster: &TestCluster, mut request: Value) -> Result<()> {
    request["max_tokens"] = json!(1);
    let cached = |key: &str| {
        let answer = call(cluster, "coordinator-1", key, "POST /v1/chat/completions", &request)?;
        answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().with_context(|| answer.to_string())
    };

    let key = |tenant: &str| stdout_of(cluster.run(&["key", "create", tenant])?);
    let first = key("first")?;
    let own = [cached(&first)?, cached(&first)?, cached(&first)?];

    // Each has a chance to reach the replica that has the prompt.
    let others =
        ["a", "b", "c", "d"].map(|tenant| cached(&key(tenant)?)).into_iter().collect::<Result<Vec<_>>>()?;
    ensure!(
        own[0] == 0 && own[1] + own[2] > 0 && others == [0; 4],
        "cached tokens: {own:?} of the first tenant, {others:?} of the others"
    );

    Ok(())
}

pub(crate) fn question(text: &str) -> Value {
    json!({ "model": REPOSITORY, "messages": [{ "role": "user", "content": text }], "temperature": 0 })
}

/// Compares the tokens with those of the same model's GGUF file.
async fn texts_have_the_tokens_of_the_gguf_file(client: &Client, model: &str) -> Result<()> {
    let file = default_model::open()?;
    let tokenizer = Tokenizer::new(&default_model::vocabulary(file.metadata())?)?;
    for entry in std::fs::read_dir(workspace_root().join("tests/data/texts"))? {
        let text = std::fs::read_to_string(entry?.path())?;
        let expected = tokenizer.encode(&text, EncodeOptions::PLAIN_TEXT, &|_| true)?;
        let request = TokenizeRequest { model: model.to_owned(), text, ..Default::default() };
        let tokens = client.tokenize(request).await?.ids;
        assert!(tokens.into_iter().map(TokenId).eq(expected));
    }

    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs vLLM, of which five gigabytes are installed: make verify-vllm"]
async fn vllm_serves_a_repository_and_continues_sampled_answers() -> Result<()> {
    let cluster = start("2", &[REPOSITORY], "")?;
    let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
    let model = client.models().await?.pop_first().context("a model")?;
    texts_have_the_tokens_of_the_gguf_file(&client, &model).await?;
    let answer = stdout_of(cluster.run(&["chat", "What is the capital of France? Answer in English."])?)?;
    assert!(answer.contains("Paris"), "{answer}");
    check_sampling(&cluster)?;
    check_scores_are_close(&cluster)?;
    tenants_share_no_cached_tokens(&cluster, question(&LONG_TEXT.repeat(60)))?;

    let sampling = Sampling { temperature: Some(0.8), max_tokens: Some(60), ..Default::default() };
    let request = GenerateRequest {
        model,
        prompt: Some(Prompt::Text("Once upon a time".to_owned())),
        sampling: Some(sampling),
        seed: Some(1),
        ..Default::default()
    };
    survives_the_death_of_its_node(&cluster, &client, request).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs vLLM: make verify-vllm"]
async fn a_token_takes_as_many_bytes_of_the_kv_cache_as_estimated() -> Result<()> {
    let cluster = start("1", &[REPOSITORY], "")?;
    let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
    let model = client.status().await?.models.pop().context("a model")?;
    let sizing = model.details.and_then(|details| details.sizing).context("a sizing")?;
    let estimated = sizing.splits[0].kv.context("a cache")?.bytes_per_token;
    let pages =
        |cluster: &TestCluster| cluster.status().ok()?["nodes"][0]["replicas"][0]["kv_pages_total"].as_u64();
    cluster.wait_for("the size of the cache", |cluster| pages(cluster) > Some(0))?;

    // The engine has 1 GiB for its cache, in blocks of 128 tokens. A page has 64.
    let tokens = pages(&cluster).context("pages")? * 64;
    println!("{estimated} bytes for a token are estimated, and vLLM holds {tokens} tokens in 1 GiB");
    assert_eq!(tokens, (1 << 30) / (estimated * 128) * 128);

    Ok(())
}

/// Returns the text and the replayed tokens of a sampled chat. With `kills`, its node is killed after ten tokens.
async fn story(cluster: &TestCluster, client: &Client, kills: bool) -> Result<(String, u32)> {
    let request = ChatRequest {
        model: REPOSITORY.to_owned(),
        messages: vec![ChatMessage { role: "user".to_owned(), content: "Tell me a long story.".to_owned() }],
        sampling: Some(Sampling {
            temperature: Some(0.8),
            min_tokens: Some(60),
            max_tokens: Some(60),
            ..Default::default()
        }),
        seed: Some(1),
        ..Default::default()
    };

    let mut held = kills.then(|| HeldStreams::after(cluster, 20)).transpose()?;
    let mut stream = client.chat(request).await?;
    let mut text = String::new();
    while let Some(event) = stream.next().await? {
        match event {
            Event::Start(start) => ensure!(start.renderer() == ChatRenderer::Engine),
            Event::Chunk(chunk) => {
                text.extend(chunk.deltas.iter().map(ChatDelta::text));
                held.take_if(|_| chunk.index >= 10).map(|held| held.kill_node()).transpose()?;
            }
            Event::ChoiceEnd(_) => {}
            Event::End(end) => return Ok((text, end.usage.unwrap_or_default().replayed_tokens)),
        }
    }

    anyhow::bail!("the stream has no end")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs vLLM, of which five gigabytes are installed: make verify-vllm"]
async fn vllm_renders_chats_itself_and_they_survive_the_death_of_their_node() -> Result<()> {
    let cluster = start("2", &[REPOSITORY], "chat_renderer = \"engine\"\n")?;
    let mut request = question("What is the capital of France? Answer in English.");
    let counted = post(&cluster, "/v1/messages/count_tokens", &request)?;
    request["max_tokens"] = json!(1020);
    request["logprobs"] = json!(true);
    request["stop"] = json!(".");
    let answer = post(&cluster, "/v1/chat/completions", &request)?;
    let choice = &answer["choices"][0];
    assert!(choice["message"]["content"].as_str().is_some_and(|text| text.ends_with("Paris")), "{answer}");
    assert_eq!(choice["logprobs"]["content"][0]["token"], "The", "{answer}");
    assert_eq!(counted["input_tokens"], answer["usage"]["prompt_tokens"], "{counted}");
    let overflow = post(&cluster, "/v1/chat/completions", &question(&LONG_TEXT.repeat(300)))?;
    assert_eq!(overflow["error"]["code"], "PROMPT_TOO_LONG", "{overflow}");
    tenants_share_no_cached_tokens(&cluster, question(&LONG_TEXT.repeat(60)))?;

    let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
    let (expected, _) = story(&cluster, &client, false).await?;
    let (text, replayed) = story(&cluster, &client, true).await?;
    assert!(text == expected && replayed > 10, "{replayed} tokens were replayed: {text:?} and {expected:?}");
    Ok(())
}

#[test]
#[ignore = "needs vLLM, of which five gigabytes are installed: make verify-vllm"]
fn vllm_keeps_sampled_streams_chats_and_json_through_kills_and_drains() -> Result<()> {
    let cluster = start("2", &[REPOSITORY], "chat_renderer = \"engine\"\n")?;
    chats_survive(&cluster, REPOSITORY)?;

    // The drain is last, since its replica need not return to the node.
    for departure in [Departure::Kill, Departure::Drain] {
        let continued = streams_survive(&cluster, REPOSITORY, 100, departure)?;
        eprintln!("{departure:?}: {STREAMS} streams ended whole, {continued} of them on another replica");
    }

    Ok(())
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn vllm_passes_the_model_test_with_granite() -> Result<()> {
    // On the CPU, a variable sizes vLLM's cache. It gets the 2 GiB that the model leaves of a simulated GPU.
    let cluster = start_fleet(&["--nodes=1", "--memory=23600"], &[TOOL_MODEL], |file| {
        file.replace("KVCACHE_SPACE = \"1\"", "KVCACHE_SPACE = \"2\"")
    })?;
    crate::a_team_proves_its_model::check_granite(&cluster, &["--disrupt=kill", "--yes"])
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn vllm_completes_tool_loops_and_keeps_calls_to_their_schemas() -> Result<()> {
    if !can_download(TOOL_MODEL)? {
        return Ok(());
    }

    let cluster = start("1", &[TOOL_MODEL], "")?;
    check_tool_loops(&cluster)?;

    let named = json!({ "type": "function", "function": { "name": "get_weather" } });
    assert_eq!(
        weather_calls(&cluster, "Oslo", &json!({ "type": "string" }), &named)?,
        [r#"{"city":"Oslo"}"#]
    );

    // The model does not cut a name short by itself.
    let short = json!({ "type": "string", "maxLength": 3 });
    for choice in ["auto", "required"] {
        let calls = weather_calls(&cluster, "Reykjavik", &short, &json!(choice))?;
        assert_eq!(calls, [r#"{"city":"Rey"}"#], "{choice}");
    }

    Ok(())
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn vllm_names_the_colour_of_a_picture_in_each_api() -> Result<()> {
    if !can_download(VISION_MODEL)? {
        return Ok(());
    }

    // By default, the model scales each picture up to 17 tiles.
    let one_tile = r#""--enforce-eager", "--mm-processor-kwargs", '{"size":{"longest_edge":512}}',"#;
    let cluster = start_with("1", &[VISION_MODEL], |file| file.replace(r#""--enforce-eager","#, one_tile))?;
    for (image, colour) in [(RED, "red"), (BLUE, "blue")] {
        let texts = ["/choices/0/message/content", "/content/0/text", "/output/0/content/0/text"];
        for ((path, mut request), text) in
            questions(VISION_MODEL, "What color is this image?", image).into_iter().zip(texts)
        {
            let limit = if path == "/v1/responses" { "max_output_tokens" } else { "max_tokens" };
            request[limit] = json!(16);
            request["temperature"] = json!(0);
            request["thinking_token_budget"] = json!(8);

            let answer = post(&cluster, path, &request)?;
            let text = answer.pointer(text).and_then(Value::as_str).unwrap_or_default();
            ensure!(text.to_lowercase().contains(colour), "{answer}");
        }
    }

    let [(_, request), ..] = questions(VISION_MODEL, &LONG_TEXT.repeat(60), RED);
    tenants_share_no_cached_tokens(&cluster, request)
}

#[test]
#[ignore = "needs vLLM, of which five gigabytes are installed: make verify-vllm"]
fn vllm_hears_speech_and_reranks() -> Result<()> {
    const SENTENCE: &str = "The weather is very nice today.";
    let folder = tempfile::tempdir()?;
    let speech = folder.path().join("speech.wav").to_string_lossy().into_owned();
    run_script("speak.py", &[SENTENCE, &speech])?;
    let keys = format!("models = {}\n", json!([SPEECH_MODEL, RERANKER]));
    let cluster = start("1", &[SPEECH_MODEL, RERANKER], &keys)?;

    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    let audio = std::fs::read(speech)?;
    let fields = [("model", SPEECH_MODEL.as_bytes()), ("file", &audio), ("response_format", b"text")];
    assert_eq!(http::post_form(&address, "/v1/audio/transcriptions", &fields)?.1.trim(), SENTENCE);
    let (status, _) =
        http::post_form(&address, "/v1/audio/transcriptions", &[fields[0], ("file", b"no audio")])?;
    assert_eq!(status, 400);

    let documents = ["Berlin is in Germany.", "Paris is the capital of France.", &LONG_TEXT.repeat(300)];
    let ranked = post(
        &cluster,
        "/v1/rerank",
        &json!({ "model": RERANKER, "query": "What is the capital of France?", "documents": documents }),
    )?;
    let score = |place: usize| {
        ranked["results"][place]["relevance_score"].as_f64().with_context(|| ranked.to_string())
    };
    assert!(ranked["results"][0]["index"] == 1 && score(0)? > 0.99 && score(1)? < 0.1, "{ranked}");
    let logs = std::fs::read_dir(cluster.data_dir().join("node-1"))?.flatten();
    assert_eq!(
        logs.filter(|file| file.file_name().to_string_lossy().starts_with("vllm-cpu-")).count(),
        2,
        "vLLM runs each model"
    );
    Ok(())
}

#[test]
#[ignore = "needs vLLM, of which five gigabytes are installed: make verify-vllm"]
fn vllm_has_the_cached_tokens_that_its_events_predict() -> Result<()> {
    // vLLM reserves one block, which leaves 3,072 tokens.
    let cluster = start_with("1", &[REPOSITORY], |file| {
        file.replace(
            r#""--enforce-eager","#,
            r#""--enforce-eager", "--block-size", "128", "--num-gpu-blocks-override", "25","#,
        )
    })?;

    println!(
        "cached, by the gateway and by vLLM: {:?} %",
        predictions_agree_with_the_engine(&cluster, REPOSITORY, 0)?
    );

    Ok(())
}

/// The CPU worker has the routes, but frees no memory.
#[test]
#[ignore = "needs vLLM, of which five gigabytes are installed: make verify-vllm"]
fn vllm_sleeps_and_wakes_with_the_same_answer() -> Result<()> {
    let cluster = start("1", &[REPOSITORY], "")?;
    let keys = json!({ "model": REPOSITORY, "engine": "vllm-cpu", "context": 1024, "sleep": true });
    let file = json!({ "deployments": { "m": keys } }).to_string();
    stdout_of(cluster.run_with_input(&["apply", "-f", "-", "--prune", "--wait"], &file)?)?;

    let request = json!({ "model": "m", "prompt": LONG_TEXT.repeat(60), "temperature": 0, "max_tokens": 12 });
    let before = post(&cluster, "/v1/completions", &request)?;
    assert_eq!(before["usage"]["completion_tokens"], 12, "{before}");

    for _ in 0..2 {
        stdout_of(cluster.run(&["model", "scale", "m", "0"])?)?;
        crate::idle_models_return_quickly::wait_for_sleepers(&cluster, 1)?;
        stdout_of(cluster.run_with_input(&["apply", "-f", "-", "--wait"], &file)?)?;
        assert_eq!(post(&cluster, "/v1/completions", &request)?["choices"], before["choices"]);
    }

    let log = stdout_of(cluster.run(&["logs", "m", "--tail=5000"])?)?;
    let calls: Vec<_> = log.lines().filter(|line| line.contains("HTTP/1.1")).collect();
    let after_sleep: Vec<_> = calls
        .windows(2)
        .filter(|pair| pair[0].contains("POST /sleep"))
        .map(|pair| pair[1].contains("POST /wake_up"))
        .collect();

    assert_eq!(
        (after_sleep, log.matches("Application startup complete").count()),
        (vec![true; 2], 1),
        "{log}"
    );

    Ok(())
}

#[test]
#[ignore = "needs vLLM, of which five gigabytes are installed: make verify-vllm"]
fn vllm_answers_with_the_current_weights_of_each_adapter() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let prompt = LONG_TEXT.repeat(60) + "\n\nOnce upon a time,";
    let write = |name: &str, seed| {
        write_adapter(&folder.path().join(name), 576, seed, &json!({ "base_model_name_or_path": REPOSITORY }))
    };

    let paths = [write("a", 1)?, write("b", 2)?, write("c", 3)?];
    let (cluster, direct) = std::thread::scope(|scope| {
        let direct = scope.spawn(|| {
            run_script("vllm_adapter_answers.py", &[REPOSITORY, &prompt, &paths[0], &paths[1], &paths[2]])
        });
        let cluster = start("1", &[&write_tiny_model(folder.path())?], "")?;
        cluster.add_model(&[REPOSITORY, "--engine=vllm-cpu", "--context=1024", "--max-lora-rank=8"])?;
        anyhow::Ok((cluster, direct.join().unwrap()?))
    })?;

    let direct: Vec<Value> =
        serde_json::from_str(direct.lines().find(|line| line.starts_with("[\"")).context("the answers")?)?;
    println!("the base and three adapters in vLLM itself: {direct:?}");
    assert!((1..4).all(|index| !direct[..index].contains(&direct[index])));

    let check = |model: &str, expected: &Value| {
        // The second request comes from the prefix cache.
        for is_cached in [false, true] {
            let answer = post(
                &cluster,
                "/v1/completions",
                &json!({ "model": model, "prompt": prompt, "temperature": 0, "max_tokens": 12 }),
            )?;
            let cached = answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64();
            ensure!(answer["choices"][0]["text"] == *expected && (cached > Some(0)) == is_cached, "{answer}");
        }

        Ok(())
    };

    check(REPOSITORY, &direct[0])?;
    for (name, seed) in [("a", 1), ("b", 2), ("a", 3)] {
        stdout_of(cluster.run(&[
            "model",
            "add",
            &write(name, seed)?,
            "--name",
            name,
            "--base",
            REPOSITORY,
        ])?)?;

        check(name, &direct[seed as usize])?;
    }

    Ok(())
}
