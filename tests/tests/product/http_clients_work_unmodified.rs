//! Standard clients work with the HTTP interface of a coordinator: those of OpenAI and of Anthropic for Python, and OpenAI's for Node; also
//! through the proxy LiteLLM. The scripts send the requests; this test checks the responses.

use std::process::{Command, Output};

use anyhow::{Context, Result, ensure};
use helixflow_env::Env;
use helixflow_env::net::pick_free_ports;
use helixflow_gguf_reference::byte_model;
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::{TestProcess, stdout_of};
use helixflow_tests::shared_cluster::SharedCluster;
use helixflow_tests::{http, python, workspace_root};
use serde_json::{Value, json};

const MODEL: &str = "smollm2-135m-instruct";
/// The coordinator's address in the manual's example.
const DOCUMENTED_ADDRESS: &str = "127.0.0.1:8000";
const ANSWER: &str = "The sky is a beautiful shade of blue. It's a";

static CLUSTER: SharedCluster = SharedCluster::new("http-clients", &["--coordinators", "1", "--nodes", "1"]);

/// The address of the HTTP interface.
fn api() -> Result<String> {
    CLUSTER.get()?.process("coordinator-1")?.api.context("the coordinator has no HTTP interface")
}

/// Runs the clients with these options and returns all responses as one JSON object.
fn run_clients(options: &[&str]) -> Result<Value> {
    ask(MODEL, options)
}

fn ask(model: &str, options: &[&str]) -> Result<Value> {
    let script = workspace_root().join("tests/scripts/http_clients.py");
    responses(&Command::new(python()?).arg(script).args([&api()?, model]).args(options).output()?)
}

fn responses(output: &Output) -> Result<Value> {
    ensure!(output.status.success(), "the clients failed: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).context("reading the responses of the clients")
}

/// Runs OpenAI's client for Node against this address and returns all responses as one JSON object.
fn ask_from_node(address: &str, key: &str, model: &str, more: &str) -> Result<Value> {
    const MISSING: &str = "install Node 20 or later with npm, then run `make test-tools`";

    let packages = workspace_root().join("target/tools/node");
    ensure!(packages.join("node_modules").is_dir(), "OpenAI's client for Node is missing: {MISSING}");

    let script = workspace_root().join("tests/scripts/http_clients.mjs");
    let mut node = Command::new("node");
    node.arg(script).args([address, model, more]).env("OPENAI_API_KEY", key).current_dir(packages);
    responses(&node.output().with_context(|| format!("starting Node: {MISSING}"))?)
}

/// The address of the metrics of a cluster's coordinator.
fn metrics(cluster: &TestCluster) -> Result<String> {
    cluster.process("coordinator-1")?.http.context("the coordinator has no metrics")
}

/// Returns one text for each part of a list.
fn texts<'a>(list: &'a Value, path: &str) -> Vec<&'a str> {
    let list = list.as_array().map(Vec::as_slice).unwrap_or_default();
    list.iter().filter_map(|part| part.pointer(path)?.as_str()).collect()
}

fn check_models(results: &Value) {
    // Another test adds a model at the same time.
    let models = results["models"]["data"].as_array();
    let listed = models.and_then(|models| models.iter().find(|model| model["id"] == MODEL));
    assert_eq!(listed, Some(&results["model"]));
}

fn check_chats(results: &Value) {
    let chat = &results["chat"];
    assert_eq!(chat["choices"][0]["message"]["content"], ANSWER);
    assert_eq!(chat["choices"][0]["finish_reason"], "length");
    assert_eq!(results["parts"]["choices"], chat["choices"]);
    let [prompt, answer] = ["prompt_tokens", "completion_tokens"].map(|count| chat["usage"][count].as_u64());
    assert!(prompt > answer && answer == Some(12), "{}", chat["usage"]);

    let stream = &results["stream"];
    assert_eq!(texts(stream, "/choices/0/delta/content").concat(), ANSWER);
    assert_eq!(texts(stream, "/choices/0/finish_reason"), ["length"]);
    let usage = stream.as_array().and_then(|pieces| pieces.last()?.get("usage"));
    assert_eq!(usage.map(|usage| &usage["total_tokens"]), Some(&chat["usage"]["total_tokens"]));

    let [first, second] = [0, 1].map(|index| &results["choices"][index]["choices"]);
    assert_eq!(first, second, "the same seed gives the same answers");
    assert_ne!(first[0]["message"], first[1]["message"]);
    let token = &results["logprobs"]["choices"][0]["logprobs"]["content"][1];
    assert_eq!((&token["token"], &token["bytes"]), (&json!(" sky"), &json!(b" sky")));
    assert_eq!(token["top_logprobs"].as_array().map(Vec::len), Some(2));
    assert_eq!(results["stop"]["choices"][0]["message"]["content"], "The ");
    assert_eq!(results["stop"]["choices"][0]["finish_reason"], "stop");
}

fn check_completions(results: &Value) {
    let choices = &results["completions"]["choices"];
    assert_eq!((&choices[0]["index"], &choices[1]["index"]), (&json!(0), &json!(1)));

    let texts = texts(choices, "/text");
    assert!(texts[0].contains("Paris") && texts[1].contains("four"), "each prompt has its answer: {texts:?}");

    let logprobs = &choices[0]["logprobs"];
    assert_eq!((&logprobs["tokens"][0], &logprobs["text_offset"][1]), (&json!(" Paris"), &json!(6)));

    let echo = self::texts(&results["echo"], "/choices/0/text").concat();
    assert!(echo.starts_with("The capital of France is Paris"), "{echo:?}");
}

fn check_responses(results: &Value) {
    assert_eq!(results["text"], ANSWER);
    assert_eq!(texts(&results["events"], "/delta").concat(), ANSWER);
    assert_eq!(texts(&results["events"], "/response/incomplete_details/reason"), ["max_output_tokens"]);
    assert!(city(&results["arguments"]).is_some(), "{results}");
    assert!(results["after"].as_str().is_some_and(|text| !text.is_empty()), "{results}");
}

fn check_errors(results: &Value) {
    for (request, class, code, param) in [
        ("unknown_model", "NotFoundError", "UNKNOWN_MODEL", Value::Null),
        ("unknown_parameter", "BadRequestError", "INVALID_PARAMETER", json!("beam_width")),
        ("bad_parameter", "BadRequestError", "INVALID_PARAMETER", json!("temperature")),
        ("embeddings", "BadRequestError", "INVALID_PARAMETER", json!("model")),
    ] {
        let error = &results[request];
        assert_eq!((&error["class"], &error["code"], &error["param"]), (&json!(class), &json!(code), &param));
    }
}

fn check_messages(results: &Value) {
    assert_eq!(results["message"]["content"][0]["text"], ANSWER);
    assert_eq!(results["message"]["stop_reason"], "max_tokens");
    assert_eq!(results["stopped"]["stop_reason"], "stop_sequence");
    assert_eq!(results["stopped"]["stop_sequence"], "sky");
    assert_eq!(texts(&results["texts"], "").concat(), ANSWER);

    for member in ["content", "stop_reason", "role"] {
        assert_eq!(results["streamed"][member], results["message"][member]);
    }

    assert_eq!(results["unknown_model"]["class"], "NotFoundError");
}

/// Returns the first Python program of the manual with the given address.
fn documented_program(address: &str) -> Result<String> {
    let page = include_str!("../../../docs/start/local.md");
    let (_, program) = page.split_once("```python\n").context("the manual has no Python program")?;
    let (program, _) = program.split_once("```").context("the manual's program has no end")?;
    ensure!(
        program.contains(DOCUMENTED_ADDRESS),
        "the manual's program does not connect to {DOCUMENTED_ADDRESS}"
    );

    Ok(program.replace(DOCUMENTED_ADDRESS, address))
}

#[test]
fn the_python_program_of_the_manual_works() -> Result<()> {
    let output = Command::new(python()?).arg("-c").arg(documented_program(&api()?)?).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() && text.contains("blue"), "it printed {text:?} and {errors}");
    Ok(())
}

#[test]
fn a_client_with_an_api_key_calls_with_tls() -> Result<()> {
    let cluster = CLUSTER.get()?;
    let key = stdout_of(cluster.run(&["key", "create", "acme"])?)?;
    let authorities = cluster.data_dir().join("authorities.pem");
    let trusted = stdout_of(cluster.run(&["certificate", "authorities"])?)?;
    Env::real().disk.write_durably(&authorities, trusted.as_bytes())?;

    let authorities = authorities.to_str().context("a path in UTF-8")?;
    let results = run_clients(&[key.trim(), authorities])?;
    assert_eq!(results["chat"]["usage"]["completion_tokens"], 1);
    assert_eq!(results["response"]["usage"]["output_tokens"], 1);
    assert_eq!(texts(&results["wrong_key"], "/class"), ["AuthenticationError"; 2]);
    assert_eq!(texts(&results["wrong_key"], "/code"), ["UNAUTHENTICATED"; 2]);

    let token = stdout_of(cluster.run(&["token", "issue", "acme", "--user", "ann"])?)?;
    let options = [token.trim(), authorities];
    assert_eq!(run_clients(&options)?["chat"]["usage"]["completion_tokens"], 1);

    stdout_of(cluster.run(&["token", "revoke", "--access", token.trim()])?)?;
    let refused = run_clients(&options).map_err(|error| format!("{error:#}"));
    assert!(refused.is_err_and(|error| error.contains("is not valid")), "a revoked token is accepted");

    Ok(())
}

/// A template of the kind that knows tools.
const TEMPLATE: &str = "{% for tool in tools %}{{ tool | tojson }}\n{% endfor %}{% for message in messages %}\
    {{ message.role }}: {{ message.content }}{% for call in message.tool_calls %}{{ call.function | tojson }}{% endfor %}\n\
    {% endfor %}assistant:";

/// Adds the model `caller`: the default one's template knows no tools. This one has random weights, and writes what it must.
fn add_caller(cluster: &TestCluster) -> Result<()> {
    let file = cluster.data_dir().join("caller.gguf");
    Env::real().disk.write_durably(&file, &byte_model::writer(TEMPLATE).to_bytes())?;
    stdout_of(cluster.run(&["model", "add", file.to_str().context("a path in UTF-8")?])?)?;

    let is_ready = |replica: &Value| replica["model"] == "caller" && replica["phase"] == "ready";
    cluster.wait_for("the model to be ready", |cluster| {
        let status = cluster.status().unwrap_or_default();
        status["nodes"][0]["replicas"].as_array().is_some_and(|replicas| replicas.iter().any(is_ready))
    })
}

/// Returns the city that the model wrote as JSON, if it is one of the two allowed ones.
fn city(arguments: &Value) -> Option<String> {
    let arguments: Value = serde_json::from_str(arguments.as_str()?).ok()?;
    arguments["city"].as_str().filter(|city| ["Oslo", "Rome"].contains(city)).map(str::to_owned)
}

fn check_calls(results: &Value) {
    let choice = &results["called"]["choices"][0];
    let call = &choice["message"]["tool_calls"][0]["function"];
    assert_eq!((&choice["finish_reason"], &call["name"]), (&json!("tool_calls"), &json!("weather")));

    let first = city(&call["arguments"]);
    assert!(first.is_some(), "{choice}");

    let streamed = texts(&results["stream"], "/choices/0/delta/tool_calls/0/function/arguments").concat();
    assert_eq!(city(&json!(streamed)), first, "the same seed gives the same call");
    assert_eq!(texts(&results["stream"], "/choices/0/finish_reason"), ["tool_calls"]);

    let matching = &results["matching"];
    assert!(city(&matching["choices"][0]["message"]["content"]).is_some(), "{matching}");
    assert_eq!(results["after"]["usage"]["completion_tokens"], 4);
}

#[test]
fn models_call_tools_and_answer_in_the_form_of_a_schema() -> Result<()> {
    add_caller(CLUSTER.get()?)?;
    let results = ask("caller", &["tools"])?;
    check_calls(&results);
    check_calls(&ask_from_node(&api()?, "none", "caller", "tools")?);

    let message = &results["anthropic"];
    assert_eq!(
        (&message["stop_reason"], &message["content"][0]["type"]),
        (&json!("tool_use"), &json!("tool_use"))
    );
    assert!(city(&json!(message["content"][0]["input"].to_string())).is_some(), "{message}");

    // Without such a template, only a forced call works.
    let tool = json!({ "type": "function", "function": { "name": "clock", "parameters": { "additionalProperties": false } } });
    for (choice, code, expected) in
        [("auto", 400, "does not support tools"), ("required", 200, r#""name":"clock""#)]
    {
        let messages = [json!({ "role": "user", "content": "What time is it?" })];
        let request = json!({ "model": MODEL, "messages": messages, "tools": [tool], "tool_choice": choice, "max_tokens": 40 });
        let (status, answer) = http::post_json(&api()?, "/v1/chat/completions", &request.to_string())?;
        assert!(status == code && answer.contains(expected), "{choice}: {status} {answer}");
    }

    Ok(())
}

#[test]
fn malformed_requests_are_refused_at_once() -> Result<()> {
    let address = api()?;
    let chat = |messages: &str| format!(r#"{{"model": "{MODEL}", "messages": {messages}}}"#);
    let message = |content: &str| chat(&format!(r#"[{{"role": "user", "content": {content}}}]"#));
    for (body, code, named) in [
        ("{\"model\": \"m\", \"mess".to_owned(), 400, "not valid JSON"),
        (chat(&"[".repeat(50_000)), 400, "recursion limit"),
        ("[]".to_owned(), 400, "a JSON object"),
        (chat("{}"), 400, "messages: "),
        (chat("[]"), 400, "messages is empty"),
        (message("7"), 400, "messages[0].content: expected a string"),
        (message(r#"[{"type": "image_url", "image_url": {}}]"#), 400, "image_url"),
        (
            message(&format!("\"{}\\ud83d\"", "leaf ".repeat(9000))),
            400,
            "maximum context length is 8192 tokens",
        ),
        (message(&format!("\"{}\"", "x".repeat(9 << 20))), 413, "too large"),
    ] {
        let (status, answer) = http::post_json(&address, "/v1/chat/completions", &body)?;
        let about = &body[..body.len().min(60)];
        assert!(status == code && answer.contains(named), "{about}… was answered with {status} {answer}");
    }

    let (status, answer) = http::get(&address, "/v1/chat/completions")?;
    assert!(status == 404 && answer.contains("GET"), "{status} {answer}");

    Ok(())
}

#[test]
fn http_clients_work_unmodified() -> Result<()> {
    let results = run_clients(&[])?;
    let openai = &results["openai"];
    check_models(openai);
    assert_eq!(openai["request_id"], "mine");

    check_chats(openai);
    check_completions(openai);
    check_responses(&openai["responses"]);
    check_errors(openai);
    check_messages(&results["anthropic"]);
    Ok(())
}

#[test]
fn the_client_for_node_works_unmodified() -> Result<()> {
    let results = ask_from_node(&api()?, "none", MODEL, &metrics(CLUSTER.get()?)?)?;
    check_models(&results);
    assert_eq!(results["request_id"], "mine");

    check_chats(&results);
    check_completions(&results);
    check_responses(&ask_from_node(&api()?, "none", MODEL, "responses")?);
    assert_eq!(results["stopped_reading"], true, "the coordinator goes on for a client that has gone");

    for (request, class, code) in [
        ("unknown_model", "NotFoundError", "UNKNOWN_MODEL"),
        ("unknown_parameter", "BadRequestError", "INVALID_PARAMETER"),
        ("bad_parameter", "BadRequestError", "INVALID_PARAMETER"),
    ] {
        let error = &results[request];
        assert_eq!((&error["class"], &error["code"]), (&json!(class), &json!(code)));
    }

    Ok(())
}

/// Starts LiteLLM in front of a cluster, with this key, and returns its address.
fn start_litellm(cluster: &TestCluster, key: &str) -> Result<(TestProcess, String)> {
    let api = cluster.process("coordinator-1")?.api.context("the coordinator has no HTTP interface")?;
    let model = |name| {
        let target = json!({ "model": format!("openai/{name}"), "api_base": format!("http://{api}/v1"), "api_key": "none" });
        json!({ "model_name": name, "litellm_params": target })
    };

    // JSON is YAML.
    let config = json!({ "model_list": [model(MODEL), model("caller")] }).to_string();
    let file = cluster.data_dir().join("litellm.yaml");
    Env::real().disk.write_durably(&file, config.as_bytes())?;
    let address = *pick_free_ports(&Env::real(), 1)?.first().context("a free port")?;

    // It would fetch lists of prices and the like from the internet.
    let lists =
        ["MODEL_COST_MAP", "ANTHROPIC_BETA_HEADERS", "AUTOROUTER_PRESETS", "BLOG_POSTS", "POLICY_TEMPLATES"];
    let mut proxy = Command::new(workspace_root().join("target/tools/litellm/bin/litellm"));
    proxy
        .arg("--config")
        .arg(file)
        .args(["--host", "127.0.0.1", "--port", &address.port().to_string()])
        .current_dir(cluster.data_dir())
        .env("LITELLM_MASTER_KEY", key)
        .env("LITELLM_TELEMETRY_DISABLED", "true")
        .envs(lists.map(|list| (format!("LITELLM_LOCAL_{list}"), "True")));

    let process = TestProcess::start(&mut proxy).context("install it with `make litellm`")?;
    let address = address.to_string();
    cluster.wait_for("LiteLLM to answer", |_| {
        http::get(&address, "/health/liveliness").is_ok_and(|(status, _)| status == 200)
    })?;
    Ok((process, address))
}

#[test]
fn a_proxy_passes_everything_on() -> Result<()> {
    let cluster = TestCluster::start(&["--coordinators", "1", "--nodes", "1"])?;
    add_caller(&cluster)?;

    let key = format!("sk-{:016x}{:016x}", Env::real().random.next_u64(), Env::real().random.next_u64());
    let (_litellm, address) = start_litellm(&cluster, &key)?;
    let results = ask_from_node(&address, &key, MODEL, &metrics(&cluster)?)?;
    check_chats(&results);
    assert_eq!(results["stopped_reading"], true, "the coordinator goes on for a client that has gone");

    check_calls(&ask_from_node(&address, &key, "caller", "tools")?);
    Ok(())
}

#[test]
fn a_call_is_forced_among_a_hundred_described_tools() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("counter.gguf");

    // The prompt stays short, so that only the schema is large.
    let template = "{{ tools[0].function.name if tools }} {{ messages[0].content }}";
    Env::real().disk.write_durably(&file, &byte_model::writer(template).to_bytes())?;

    let file = file.to_str().context("a path in UTF-8")?;
    let cluster = TestCluster::start(&["--coordinators", "1", "--nodes", "1", "--model", file])?;
    let tool = |number: usize| {
        let field = json!({ "$ref": "#/$defs/Field", "description": "What this field means. ".repeat(600) });
        let definition = json!({ "const": number, "title": "Field", "format": "int32" });
        let parameters = json!({
            "properties": { "a": field }, "required": ["a"], "additionalProperties": false, "propertyNames": { "type": "string" },
            "$defs": { "Field": definition },
        });
        json!({ "type": "function", "function": { "name": number.to_string(), "parameters": parameters, "strict": true } })
    };

    let messages = [json!({ "role": "user", "content": "Hi" })];
    let tools = (0..100).map(tool).collect::<Value>();
    let request =
        json!({ "model": "counter", "messages": messages, "tools": tools, "tool_choice": "required" });

    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    let (_, answer) = http::post_json(&address, "/v1/chat/completions", &request.to_string())?;
    let call = &serde_json::from_str::<Value>(&answer)?["choices"][0]["message"]["tool_calls"][0]["function"];
    assert_eq!(
        call["arguments"],
        format!(r#"{{"a":{}}}"#, call["name"].as_str().unwrap_or_default()),
        "{answer}"
    );

    Ok(())
}
