//! The checks that need only a client's key.

use helixflow_env::{Randomness, SeededRandom};
use serde_json::{Value, json};

use super::api::{Api, ReceivedAnswer, user};
use super::caller::Caller;
use super::{Miss, Outcome, failed, skipped};

const QUESTION: &str = "What is the capital of France?";
const TOOL: &str = "get_weather";
/// The temperature in the tool's result. No other message contains it.
const DEGREES: &str = "23";
/// Parts of the markers with which the families of models enclose reasoning and calls.
const REASONING_MARKERS: [&str; 6] = ["think>", "think▷", "THINK]", "<|channel", "thought>", "<|think"];
const CALL_MARKERS: [&str; 5] = ["tool_call", "TOOL_CALL", "<function", "invoke", "\"arguments\""];
/// The characters of a wrong answer that a failure quotes.
const QUOTED: usize = 120;
/// The length of the first turn for the prefix cache. Hybrid models cache in blocks of some thousand tokens.
const CACHED_TOKENS: u32 = 16_000;
/// The most turns for the prefix cache. One miss proves nothing, since routing moves a turn away from a busy replica.
const CACHE_TURNS: u32 = 4;
/// The sentences with which the tokenizer is measured.
const SAMPLE_SENTENCES: u64 = 8;

const CHECK_TEMPLATE: &str =
    "the chat template, the weights or their quantization may be wrong: try the model without `engine_args`";
const SET_REASONING_PARSER: &str =
    "set `reasoning_parser` in the deployment; `helixflow recipe list` shows those of the known families";
const SET_TOOL_PARSER: &str =
    "set `tool_call_parser` in the deployment; `helixflow recipe list` shows those of the known families";

fn quote(text: &str) -> String {
    let shown: String = text.trim().chars().take(QUOTED).collect();
    format!("{shown:?}{}", if shown.len() < text.trim().len() { "…" } else { "" })
}

fn names_paris(text: &str) -> bool {
    text.to_lowercase().contains("paris")
}

/// Fails for an answer that is all reasoning.
fn text_of(answer: &ReceivedAnswer) -> Result<&str, Miss> {
    match answer.text.trim() {
        "" if answer.is_cut => {
            Err(failed("it reached the limit of tokens before its answer began", CHECK_TEMPLATE))
        }
        "" if !answer.reasoning.is_empty() => Err(failed(
            format!("the whole answer was taken for reasoning: {}", quote(&answer.reasoning)),
            SET_REASONING_PARSER,
        )),
        text => Ok(text),
    }
}

pub(super) async fn chat(caller: &Caller, api: Api) -> Outcome {
    let answer = caller.ask(api, api.request(&[user(QUESTION)], caller.answer_tokens())).await?;
    match text_of(&answer)? {
        text if !names_paris(text) => {
            Err(failed(format!("it gave {} as the capital of France", quote(text)), CHECK_TEMPLATE))
        }
        text if answer.is_cut => Err(failed(
            format!("it does not stop after its answer: {}", quote(text)),
            "check `eos_token_id` in the model's generation_config.json, and its chat template",
        )),
        text => Ok(quote(text)),
    }
}

pub(super) async fn reasoning(caller: &Caller, api: Api) -> Outcome {
    let mut request = api.request(&[user("What is 17 plus 25?")], caller.answer_tokens());
    let (key, value) = api.reasoning();
    request[key] = value;

    let answer = caller.ask(api, request).await?;
    let text = text_of(&answer)?;
    if REASONING_MARKERS.iter().any(|marker| text.contains(marker)) {
        Err(failed(
            format!("its reasoning is in the text of the answer: {}", quote(text)),
            SET_REASONING_PARSER,
        ))
    } else if answer.reasoning.trim().is_empty() {
        Err(skipped("the model answers without reasoning"))
    } else if text.contains("42") {
        Ok(format!("{} characters of reasoning, apart from the answer", answer.reasoning.chars().count()))
    } else {
        Err(failed(format!("after its reasoning, it gave {} as 17 plus 25", quote(text)), CHECK_TEMPLATE))
    }
}

pub(super) async fn tool_loop(caller: &Caller, api: Api) -> Outcome {
    let schema =
        json!({ "type": "object", "properties": { "city": { "type": "string" } }, "required": ["city"] });
    let ask = async |messages: &[Value]| {
        let mut request = api.request(messages, caller.answer_tokens());
        request["tools"] = json!([api.tool(TOOL, "Returns the current weather in a city.", &schema)]);
        caller.ask(api, request).await
    };

    let mut messages = vec![user("What is the weather in Paris?")];
    let first = ask(&messages).await?;
    let Some(call) = &first.call else {
        let text = text_of(&first)?;
        return Err(match CALL_MARKERS.iter().any(|marker| text.contains(marker)) {
            true => failed(
                format!("its call was not recognised, and arrived as text: {}", quote(text)),
                SET_TOOL_PARSER,
            ),
            false => failed(
                format!("it wrote {} instead of calling the tool", quote(text)),
                "check that the model is trained for tools",
            ),
        });
    };

    let arguments: Value = serde_json::from_str(&call.arguments).unwrap_or_default();
    if call.name != TOOL || !arguments["city"].as_str().is_some_and(names_paris) {
        return Err(failed(
            format!("its call is broken: {} with {}", quote(&call.name), quote(&call.arguments)),
            SET_TOOL_PARSER,
        ));
    }

    messages.extend(api.tool_result(&first.reasoning, call, &format!("Sunny, {DEGREES} degrees Celsius")));
    let second = ask(&messages).await?;
    match text_of(&second)? {
        text if text.contains(DEGREES) => Ok(quote(text)),
        text => Err(failed(
            format!("it ignored the result of the tool, and wrote {}", quote(text)),
            "check how the chat template renders the role `tool`",
        )),
    }
}

pub(super) async fn structured_output(caller: &Caller) -> Outcome {
    // The question does not name the keys, so only a grammar can bring them about.
    let properties =
        json!({ "city_name": { "enum": ["Paris", "Rome"] }, "is_capital": { "type": "boolean" } });
    let schema = json!({ "type": "object", "properties": properties, "required": ["city_name", "is_capital"], "additionalProperties": false });
    let mut request =
        Api::ChatCompletions.request(&[user(&format!("{QUESTION} Answer in JSON."))], caller.answer_tokens());
    request["response_format"] =
        json!({ "type": "json_schema", "json_schema": { "name": "city", "strict": true, "schema": schema } });

    let answer = caller.ask(Api::ChatCompletions, request).await?;
    let text = text_of(&answer)?;
    let next_step = "try the model without speculative decoding, and check its `reasoning_parser`";
    let value: Value = serde_json::from_str(text).unwrap_or_default();
    if matches!(value["city_name"].as_str(), Some("Paris" | "Rome")) && value["is_capital"].is_boolean() {
        return Ok(value.to_string());
    }

    Err(failed(format!("the answer does not match its schema: {}", quote(text)), next_step))
}

/// Returns sentences that say nothing about the questions.
fn sentences(seed: u64, count: u64) -> String {
    const PARTS: [[&str; 4]; 3] = [
        ["The river ", "The wind ", "The road ", "The cloud "],
        ["passes ", "reaches ", "leaves ", "crosses "],
        ["the hill. ", "the field. ", "the town. ", "the forest. "],
    ];

    let random = SeededRandom::new(seed);
    (0..count).flat_map(|_| PARTS.map(|words| words[random.next_u64() as usize % words.len()])).collect()
}

/// Returns a text of about this many tokens. The chat template makes the first sample look longer, so two are compared.
pub(super) async fn filler(caller: &Caller, seed: u64, tokens: u32) -> Result<String, Miss> {
    let count = async |sentences: &str| {
        let request = Api::ChatCompletions.request(&[user(&format!("Notes: {sentences}"))], 1);
        caller.ask(Api::ChatCompletions, request).await.map(|answer| answer.prompt_tokens)
    };

    let samples = SAMPLE_SENTENCES.max(u64::from(tokens) / 200).min(200);
    let template = count("").await?;
    let sample = count(&sentences(1, samples)).await?;
    let count =
        u64::from(tokens).saturating_sub(template) * samples / sample.saturating_sub(template).max(samples);
    Ok(sentences(caller.salt ^ seed, count))
}

pub(super) async fn prefix_cache(caller: &Caller) -> Outcome {
    let notes = filler(caller, 1, CACHED_TOKENS.min(caller.context / 2)).await?;
    let mut messages = vec![user(&format!("Notes: {notes}"))];

    // The cache key is a hint for routing, since a small context makes the turns too short to be recognized.
    let turn = |messages: &[Value]| {
        let mut request = Api::ChatCompletions.request(messages, 1);
        request["prompt_cache_key"] = json!(format!("model-test-{}", caller.salt));
        caller.ask(Api::ChatCompletions, request)
    };

    let first = turn(&messages).await?;
    let tokens = first.prompt_tokens;
    let mut most_cached = 0;
    for number in 2..=CACHE_TURNS {
        messages.extend([json!({ "role": "assistant", "content": "Noted." }), user("Go on.")]);
        let cached = turn(&messages).await?.cached_tokens.min(tokens);
        if cached * 2 >= tokens {
            return Ok(format!("{cached} of the first turn's {tokens} tokens were cached in turn {number}"));
        }
        most_cached = most_cached.max(cached);
    }

    Err(failed(
        format!(
            "at most {most_cached} of the first turn's {tokens} tokens were cached in turns 2 to {CACHE_TURNS}"
        ),
        "remove any argument that turns the engine's prefix cache off; `helixflow explain` gives the reason of a miss",
    ))
}

pub(super) async fn long_context(caller: &Caller) -> Outcome {
    // A small model that has found a longer number often writes only its first token.
    let code = 100 + caller.salt % 900;
    let answer_tokens = caller.answer_tokens().min(caller.context / 16);

    // The margin is for the question, and for the error of the estimate.
    let notes =
        filler(caller, 2, (caller.context - answer_tokens).saturating_sub(caller.context / 20 + 100)).await?;
    let text = format!(
        "The code of the door is {code}. {notes}\n\nWhat is the code of the door? Answer with the number only."
    );

    let answer =
        caller.ask(Api::ChatCompletions, Api::ChatCompletions.request(&[user(&text)], answer_tokens)).await?;
    let place = format!("the start of {} tokens", answer.prompt_tokens);
    if [&answer.text, &answer.reasoning].iter().any(|text| text.contains(&code.to_string())) {
        return Ok(format!("it recalled a number from {place}"));
    }

    let next_step = "find the length that works with --context, and set it as the deployment's `context`; a quantized KV cache or RoPE scaling may be the cause";
    Err(failed(
        format!("it wrote {} instead of the number {code} from {place}", quote(&answer.text)),
        next_step,
    ))
}
