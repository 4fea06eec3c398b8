//! A model gets a chat as its client meant it, and the client gets only the calls that the model has ended and may make. That holds in
//! every API, and whoever renders the chat.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

mod apis;
mod repairs;

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::http;
use helixflow_tests::program::stdout_of;
use serde_json::{Value, json};

use self::apis::Api;
use crate::engines_serve_what_nodes_cannot::write_model;

/// The node renders the chats of this model.
const BY_NODE: &str = "rendered";
/// This model has the same template, but no tokenizer. So its engine renders the chats, as with Kimi K2.
const BY_ENGINE: &str = "unknown";
/// This model has no template either, like DeepSeek V4.
const WITHOUT_TEMPLATE: &str = "bare";

/// The calls are those of Kimi K2, the levels those of GLM-5.3, and the rules for messages those of the strictest templates.
const TEMPLATE: &str = "[effort {{ reasoning_effort if reasoning_effort in ['no_think', 'low', 'high'] else 'max' }}]\
    [tools{% for tool in tools or [] %} {{ tool.function.name }}{% endfor %}]\
    {% for m in messages %}{% set last = loop.previtem or {} %}\
    {% if m.role == 'system' and not loop.first %}{{ raise_exception('one system message') }}{% endif %}\
    {% if m.role == last.role and m.role != 'tool' %}{{ raise_exception('turns') }}{% endif %}\
    {% if m.role == 'tool' and last.role != 'tool' and not last.tool_calls %}{{ raise_exception('no call') }}{% endif %}\
    [{{ m.role }}{{ ' ' ~ m.tool_call_id if m.tool_call_id }}]{{ m.content }}\
    {% for call in m.tool_calls or [] %}<|tool_call_begin|>{{ call.id }}<|tool_call_argument_begin|>\
    {{ call.function.arguments | tojson(separators=(',', ':')) }}<|tool_call_end|>{% endfor %}{% endfor %}[assistant]";
/// A recipe with the settings that a template would show, for the model that has none.
const RECIPE: &str = r#"
engine = "vllm"
model_types = ["llama"]

[[chat]]
reasoning_efforts = ["low", "high", "max"]
reasoning_off = "no_think"
named_call_ids = true
"#;
/// Every chat that the node renders has this text, and the probes of an idle engine do not.
const TURN: &str = "[assistant]";
/// The control token with which the model begins its calls.
const CALLS_BEGIN: u32 = 259;

fn write(parent: &Path, name: &str) -> Result<String> {
    let path = write_model(parent, name)?;
    let folder = Path::new(&path);
    fs::write(folder.join("chat_template.jinja"), TEMPLATE)?;
    fs::write(folder.join("tokenizer_config.json"), r#"{"eos_token": "</s>"}"#)?;

    if name == BY_NODE {
        let mut tokenizer: Value = fs::read_to_string(folder.join("tokenizer.json"))?.parse()?;
        tokenizer["added_tokens"] = json!([{
            "id": CALLS_BEGIN, "content": "<|tool_calls_section_begin|>", "special": true,
            "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
        }]);
        fs::write(folder.join("tokenizer.json"), tokenizer.to_string())?;
    }
    if name == WITHOUT_TEMPLATE {
        fs::remove_file(folder.join("chat_template.jinja"))?;
    }

    Ok(path)
}

fn start() -> Result<Fleet> {
    let mut setup = FleetSetup::new()?;
    setup.set_engines(&[json!({
        "name": "scripted",
        "dialect": "vllm",
        "command": setup.stand_in("stand_in_engine.py", &["1", "vllm"])?,
        "tool_call_parsers": { "llama": "own" },
    })])?;

    setup.model = write(setup.folder(), BY_NODE)?;
    let fleet = setup.start(&["--coordinators=1", "--nodes=1", "--gpus=3"])?;
    for name in [BY_ENGINE, WITHOUT_TEMPLATE] {
        fleet.cluster.add_model(&[&write(fleet.folder(), name)?])?;
    }

    fleet.order("script", &json!({ TURN: "Fine." }).to_string())?;
    fleet.order("parsed", r#"[["content", "Fine."]]"#)?;
    fleet.order("prompts", "")?;
    Ok(fleet)
}

/// Returns the last prompt of a model, in the notation of the table of repairs.
fn last_prompt(fleet: &Fleet, model: &str) -> Result<String> {
    if model != BY_NODE {
        return render_like_the_template(&fleet.read_note("last-chat")?);
    }

    let notes = fs::read_to_string(fleet.folder().join("prompts"))?;
    let (_, prompt): (String, String) = serde_json::from_str(notes.lines().last().context("a prompt")?)?;
    Ok(prompt
        .replace("<|tool_call_begin|>", "(")
        .replace("<|tool_call_argument_begin|>", " ")
        .replace("<|tool_call_end|>", ")"))
}

/// Writes what an engine has received, without any repair.
fn render_like_the_template(chat: &Value) -> Result<String> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();

    let effort = text(&chat["chat_template_kwargs"]["reasoning_effort"]);
    let tools = Vec::from_iter(list(&chat["tools"]).iter().map(|tool| text(&tool["function"]["name"])));
    let mut prompt = format!("[effort {effort}][tools {}]", tools.join(" "));

    for message in list(&chat["messages"]) {
        let header = format!("{} {}", text(&message["role"]), text(&message["tool_call_id"]));
        write!(prompt, "[{}]{}", header.trim_end(), text(&message["content"]))?;

        for call in list(&message["tool_calls"]) {
            write!(prompt, "({} {})", text(&call["id"]), text(&call["function"]["arguments"]))?;
        }
    }

    Ok(prompt + TURN)
}

async fn check_repairs(fleet: &Fleet, model: &str) -> Result<()> {
    let mut failures = Vec::new();

    for repair in repairs::all() {
        for api in Api::all_for(&repair.chat) {
            let answer = api.ask(fleet, model, &repair.chat).await;
            let prompt =
                answer.and_then(|_| last_prompt(fleet, model)).unwrap_or_else(|error| error.to_string());

            if !prompt.contains(repair.expected) {
                failures.push(format!("{}, in {api:?}: {prompt:?}", repair.name));
            }
        }
    }

    ensure!(failures.is_empty(), "the model {model} lacks these repairs:\n{}", failures.join("\n"));
    Ok(())
}

/// The model always begins a call of `write`.
async fn check_calls(fleet: &Fleet, model: &str) -> Result<()> {
    let call =
        |tool| format!(r#"<|tool_call_begin|>functions.{tool}:0<|tool_call_argument_begin|>{{"path":"a"}}"#);
    let whole = call("write");
    let cut = whole.trim_end_matches('}');

    // The engine's parser closes the arguments of a cut call.
    fleet.order("parsed", r#"[["name", "write"], ["arguments", "{\"path\":\"a\"}"]]"#)?;

    for (case, chat, answer, finish, is_run) in [
        ("a call that the model has ended", repairs::after_question(&[]), whole.as_str(), "stop", true),
        ("a cut call", repairs::after_question(&[]), cut, "length", false),
        ("a call with tool_choice none", repairs::without_calls(), &whole, "stop", false),
        ("a call that is not in allowed_tools", repairs::only_reading(), &whole, "stop", false),
    ] {
        // The first key is for a node that has corrected the first letter of the name.
        fleet.order("script", &json!({ "functions.r": call("read"), TURN: answer }).to_string())?;
        fleet.order("finish", finish)?;

        for api in Api::all_for(&chat) {
            let tools = api
                .ask(fleet, model, &chat)
                .await
                .with_context(|| format!("{case}, for {model} in {api:?}"))?;
            assert_eq!(tools.contains(&"write".to_owned()), is_run, "{case}, for {model} in {api:?}");
        }
    }

    Ok(())
}

/// With `tool_choice: none`, the node bans the token that begins calls, unless the engine refuses a logit bias.
async fn check_ban(fleet: &Fleet) -> Result<()> {
    Api::Messages.ask(fleet, BY_NODE, &repairs::without_calls()).await?;
    assert_eq!(fleet.read_note("last-request")?["logit_bias"], json!({ CALLS_BEGIN.to_string(): -100.0 }));

    let order = fleet.order("speculative", "")?;
    Api::Messages.ask(fleet, BY_NODE, &repairs::without_calls()).await?;

    Ok(fs::remove_file(order)?)
}

/// Returns the levels that Codex's catalog offers for a model.
fn offered_levels(fleet: &Fleet, model: &str) -> Result<String> {
    let catalog: Value = http::get(&fleet.api()?, "/v1/codex/models")?.1.parse()?;
    let entry = catalog["models"].as_array().into_iter().flatten().find(|entry| entry["slug"] == model);
    let levels =
        entry.and_then(|entry| entry["supported_reasoning_levels"].as_array()).context("the model")?;

    Ok(Vec::from_iter(levels.iter().filter_map(|level| level["effort"].as_str())).join(" "))
}

/// Nothing names the levels of this model, and its engine refuses some.
async fn check_unknown_levels(fleet: &Fleet) -> Result<()> {
    let order = fleet.order("efforts", "high max")?;

    for (effort, expected) in
        [("max", "[effort max]"), ("medium", "[effort high]"), ("medium", "[effort high]")]
    {
        Api::Responses.ask(fleet, WITHOUT_TEMPLATE, &repairs::with_effort(effort)).await?;
        assert!(last_prompt(fleet, WITHOUT_TEMPLATE)?.starts_with(expected), "{effort}");
    }

    let messages = json!([{ "role": "user", "content": "Count." }]);
    let count = json!({ "model": WITHOUT_TEMPLATE, "messages": messages, "reasoning_effort": "minimal" });
    assert_eq!(fleet.post("/tokenize", &count)?.0, 200);

    let refused = fs::read_to_string(fleet.folder().join("refused-efforts"))?;
    assert_eq!(refused, "medium\nminimal\n", "each word is refused only once");

    let is_offered = |_: &_| offered_levels(fleet, WITHOUT_TEMPLATE).is_ok_and(|levels| levels == "high max");
    fleet.cluster.wait_for("the levels that the engine has named", is_offered)?;

    Ok(fs::remove_file(order)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_repair_holds_in_every_api_whoever_renders_the_chat() -> Result<()> {
    let fleet = start()?;

    for model in [BY_NODE, BY_ENGINE] {
        check_repairs(&fleet, model).await?;
        assert_eq!(offered_levels(&fleet, model)?, "low high max", "{model}");
    }
    check_unknown_levels(&fleet).await?;

    // A recipe applies to the replica that runs already.
    let recipe = fleet.order("harbour.toml", RECIPE)?;
    stdout_of(fleet.cluster.run(&["recipe", "add", &recipe.to_string_lossy()])?)?;
    let is_offered =
        |_: &_| offered_levels(&fleet, WITHOUT_TEMPLATE).is_ok_and(|levels| levels == "low high max");
    fleet.cluster.wait_for("the levels of the recipe", is_offered)?;
    check_repairs(&fleet, WITHOUT_TEMPLATE).await?;
    assert_eq!(fleet.count_notes("worker-"), 3, "no engine has started again");

    let five_stops = json!({ "model": BY_ENGINE, "messages": [{ "role": "user", "content": "Hello." }], "stop": ["1", "2", "3", "4", "5"] });
    assert_eq!(fleet.post("/v1/chat/completions", &five_stops)?.0, 200);

    check_ban(&fleet).await?;
    for model in [BY_NODE, BY_ENGINE] {
        check_calls(&fleet, model).await?;
    }

    Ok(())
}
