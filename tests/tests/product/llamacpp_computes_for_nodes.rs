//! llama.cpp's server works as an attached engine, behind every protocol and alongside nodes with the built-in engine.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::{GenerateRequest, Sampling};
use helixflow_tests::cluster::{TestCluster, free_ports, new_data_dir};
use helixflow_tests::engine_failover::{Departure, STREAMS, chats_survive, measure_pauses, streams_survive};
use helixflow_tests::program::{TestProcess, run, stdout_of};
use helixflow_tests::stream::{Answer, survives_the_death_of_its_node};
use helixflow_tests::{binary, model_file, python, workspace_root};
use serde_json::Value;
use tempfile::TempDir;

const MODEL: &str = "smollm2-135m-instruct";
const TOKENS: u32 = 60;
const ANTHROPIC_CLIENT: &str = "import anthropic, sys
client = anthropic.Anthropic(base_url='http://' + sys.argv[1], api_key='none')
question = {'role': 'user', 'content': sys.argv[3]}
print(client.messages.create(model=sys.argv[2], max_tokens=30, messages=[question], extra_body={'temperature': 0}).content[0].text)";

/// Starts nodes that compute with llama.cpp.
fn start(nodes: &[&str]) -> Result<TestCluster> {
    start_with(nodes, "1024", "auto")
}

fn start_with(nodes: &[&str], context: &str, chat_renderer: &str) -> Result<TestCluster> {
    let data_dir = new_data_dir()?;
    let program = [python()?, workspace_root().join("tests/scripts/llama_server.py")];
    let program = program.map(|path| path.to_string_lossy().into_owned());
    let placeholders = ["{model}", "{port}", "{sequences}", "{kv_tokens}", "{threads}"].map(str::to_owned);
    let command = [&program[..], &placeholders[..]].concat();
    let engine = serde_json::json!({
        "name": "llama.cpp",
        "dialect": "llama-server",
        "command": command,
        "sequences": STREAMS,
        "chat_renderer": chat_renderer,
    });

    let file = data_dir.path().join("engine.toml");
    std::fs::write(&file, toml::to_string(&serde_json::json!({ "engines": [engine] }))?)?;
    let file = file.to_string_lossy().into_owned();
    let options = ["--coordinators", "1", "--threads", "1", "--engine", &file];

    // llama.cpp reads the GGUF version of the model.
    let gguf = model_file()?.to_string_lossy().into_owned();
    let model = ["--model", &gguf, "--context", context];
    TestCluster::start_in(data_dir, &[&options[..], &model[..], nodes, &["--allow-faults"]].concat(), &[])
}

fn client(cluster: &TestCluster) -> Result<Client> {
    Ok(Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?)
}

fn request(text: &str, seed: u64) -> GenerateRequest {
    let sampling = Sampling { temperature: Some(0.8), max_tokens: Some(TOKENS), ..Default::default() };
    GenerateRequest {
        model: MODEL.to_owned(),
        prompt: Some(Prompt::Text(text.to_owned())),
        sampling: Some(sampling),
        seed: Some(seed),
        ..Default::default()
    }
}

async fn answers_have_every_token_and_obey_the_request(cluster: &TestCluster) -> Result<()> {
    let client = client(cluster)?;
    let read = async |request| Ok::<_, anyhow::Error>(Answer::read(&client, request, |_, _| ()).await?.0);
    // Each of these characters has several tokens, of which llama.cpp sends the last one only.
    let emojis = read(request(&"🚀🎉".repeat(12), 1)).await?;
    let text = emojis.texts.get(&0).context("a text")?;
    let wide = text.chars().filter(|character| character.len_utf8() > 2).count();
    assert!(wide > 3 && emojis.token_count() > text.chars().count(), "{emojis:?}");

    let mut several = request("Once upon a time", 2);
    if let Some(sampling) = &mut several.sampling {
        sampling.n = Some(2);
        sampling.stop = vec![".".to_owned()];
    }
    let several = read(several).await?;
    assert_eq!(several.texts.len(), 2);
    assert!(several.texts.values().all(|text| !text.contains('.')), "{several:?}");
    assert_ne!(several.texts.get(&0), several.texts.get(&1));
    assert!(several.ends.values().any(|(_, stop)| stop == "."), "{several:?}");

    let chat = ["chat", "What is the capital of France? Answer in English.", "--model", MODEL];
    let answer = stdout_of(cluster.run(&chat)?)?;
    assert!(answer.contains("Paris"), "{answer}");
    let script = workspace_root().join("tests/scripts/open_inference_stream.py");
    let endpoint = cluster.endpoints()?.pop().context("a coordinator")?;
    let triton = Command::new(python()?).arg(script).args([&endpoint, MODEL, "20"]).output()?;
    assert!(triton.status.success() && triton.stdout.len() > 20, "{triton:?}");
    let script = workspace_root().join("tests/scripts/openai_stream.py");
    let api = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    let openai = Command::new(python()?).arg(script).args([&api, MODEL, "20"]).output()?;
    assert!(openai.status.success() && openai.stdout.len() > 20, "{openai:?}");
    let anthropic =
        stdout_of(Command::new(python()?).args(["-c", ANTHROPIC_CLIENT, &api, MODEL, chat[1]]).output()?)?;
    assert!(anthropic.contains("Paris"), "{anthropic}");
    Ok(())
}

/// A node that computes with the built-in engine. It ends with the test.
struct BuiltInNode {
    _process: TestProcess,
    _folder: TempDir,
}

impl BuiltInNode {
    /// Lets a node join that has the same models and no engine.
    fn add(cluster: &TestCluster) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let token = stdout_of(cluster.run(&["token", "create", "--role", "node"])?)?;
        let coordinator = cluster.endpoints()?.pop().context("a coordinator")?;
        let dir = folder.path().to_string_lossy().into_owned();
        let port = free_ports()?.to_string();
        let join =
            ["join", &coordinator, "--token", &token, "--region", "local", "--dir", &dir, "--port", &port];
        stdout_of(run(&join)?)?;

        let file = folder.path().join("node.toml");
        let mut config: toml::Table = std::fs::read_to_string(&file)?.parse()?;
        let models = cluster.data_dir().join("models").to_string_lossy().into_owned();
        config.insert("weights_dir".to_owned(), models.into());
        config.insert("threads".to_owned(), 1.into());
        std::fs::write(&file, config.to_string())?;

        let mut command = Command::new(binary()?);
        command.args(["node", "run", "--config"]).arg(file).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self { _process: TestProcess::start(&mut command)?, _folder: folder })
    }
}

fn numerics(status: &Value) -> BTreeSet<String> {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    let ready = nodes.map(|node| &node["replicas"][0]).filter(|replica| replica["phase"] == "ready");
    ready.filter_map(|replica| Some(replica["numerics_class"].as_str()?.to_owned())).collect()
}

async fn a_model_has_replicas_with_both_engines(cluster: &TestCluster) -> Result<BuiltInNode> {
    let node = BuiltInNode::add(cluster)?;
    stdout_of(cluster.run(&["model", "scale", MODEL, "3"])?)?;

    let is_mixed = |cluster: &TestCluster| cluster.status().is_ok_and(|status| numerics(&status).len() == 2);
    cluster.wait_for("replicas with both engines", is_mixed)?;

    let client = client(cluster)?;
    let mut replicas = BTreeSet::new();
    for seed in 0..100 {
        let reading = Answer::read(&client, request("One", seed), |_, replica| {
            replicas.insert(replica);
        });
        reading.await?;
        if replicas.contains(&3) && replicas.len() > 1 {
            return Ok(node);
        }
    }

    bail!("only the replicas {replicas:?} were asked")
}

/// Two of the three nodes have the engine.
fn a_model_that_names_an_engine_runs_only_there(cluster: &TestCluster) -> Result<()> {
    // A file is cut into chunks, of which this engine needs all.
    let file = model_file()?.to_string_lossy().into_owned();
    let model = ["model", "add", &file, "--name", "other", "--context", "512", "--replicas", "3"];
    stdout_of(cluster.run(&[&model[..], &["--engine", "llama.cpp"]].concat())?)?;

    let placed = |status: &Value| {
        let models = status["models"].as_array().into_iter().flatten();
        let other =
            models.filter(|model| model["id"] == "other").flat_map(|model| model["replicas"].as_array());
        other.flatten().map(|replica| replica["nodes"][0].clone()).collect::<Vec<_>>()
    };

    cluster.wait_for("two replicas", |cluster| {
        cluster.status().is_ok_and(|status| placed(&status).len() == 2)
    })?;

    let is_ready = |node: &Value| {
        let replicas = node["replicas"].as_array().into_iter().flatten();
        replicas.filter(|replica| replica["model"] == "other").any(|replica| replica["phase"] == "ready")
    };
    cluster.wait_for("both of them to be ready", |cluster| {
        cluster.status().is_ok_and(|status| {
            status["nodes"].as_array().into_iter().flatten().filter(|node| is_ready(node)).count() == 2
        })
    })?;

    let plan = stdout_of(cluster.run(&["plan"])?)?;
    assert!(plan.contains("engine:llama.cpp"), "{plan}");

    let status = cluster.status()?;
    assert!(placed(&status).iter().all(|node| *node != 3), "{status}");

    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_llamacpp_serves_as_one_with_the_built_in_engine() -> Result<()> {
    let cluster = start(&["--nodes=2"])?;
    answers_have_every_token_and_obey_the_request(&cluster).await?;
    survives_the_death_of_its_node(&cluster, &client(&cluster)?, request("Once upon a time", 3)).await?;
    let _node = a_model_has_replicas_with_both_engines(&cluster).await?;
    a_model_that_names_an_engine_runs_only_there(&cluster)
}

#[test]
fn eight_sampled_streams_survive_a_killed_node() -> Result<()> {
    streams_survive(&start(&["--nodes=2"])?, MODEL, 24, Departure::Kill).map(drop)
}

#[test]
#[ignore = "takes minutes: make verify-failover"]
fn long_streams_chats_and_json_survive_kills_and_drains() -> Result<()> {
    let cluster = start_with(&["--nodes=2"], "1024", "engine")?;
    chats_survive(&cluster, MODEL)?;

    // The drain is last, since its replica need not return to the node.
    for departure in [Departure::Kill, Departure::Drain] {
        let continued = streams_survive(&cluster, MODEL, 200, departure)?;
        eprintln!("{departure:?}: {STREAMS} streams ended whole, {continued} of them on another replica");
    }

    Ok(())
}

#[test]
#[ignore = "a measurement: make bench-failover"]
fn the_pause_after_a_kill_is_measured() -> Result<()> {
    let [replay, prefill, prompt] =
        measure_pauses(&start_with(&["--nodes=2"], "2048", "auto")?, MODEL, 1000)?;
    eprintln!(
        "pause at token 1,000: {replay:.2?} by replay, {prefill:.2?} by prefill; a prompt of that length takes {prompt:.2?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_replicas_run_on_one_node() -> Result<()> {
    let cluster = start(&["--nodes=1", "--gpus=2", "--replicas=2"])?;
    let replicas = |status: Value| status["nodes"][0]["replicas"].as_array().cloned().unwrap_or_default();
    let ready = |cluster: &TestCluster| {
        let all = cluster.status().map(replicas).unwrap_or_default().into_iter();
        all.filter(|replica| replica["phase"] == "ready")
            .map(|replica| replica["boards"].to_string())
            .collect::<BTreeSet<_>>()
    };
    cluster.wait_for("replicas on two GPUs", |cluster| ready(cluster).len() == 2)?;
    assert!(numerics(&cluster.status()?).iter().all(|class| class.contains("llama.cpp")));

    let client = client(&cluster)?;
    let asked = std::cell::RefCell::new(BTreeSet::new());
    let ask = |seed| {
        Answer::read(&client, request("One", seed), |_, replica| {
            asked.borrow_mut().insert(replica);
        })
    };

    for round in 0..20 {
        tokio::try_join!(ask(2 * round), ask(2 * round + 1))?;
        if asked.borrow().len() == 2 {
            return Ok(());
        }
    }

    bail!("only the replica {:?} was asked", asked.borrow())
}
