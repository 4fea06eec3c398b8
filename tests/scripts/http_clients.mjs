// Asks one coordinator what Node programs ask with OpenAI's unmodified client, and writes what they got as one JSON object, with the same
// names as http_clients.py.
//
//     node http_clients.mjs HOST:PORT MODEL (METRICS | tools | responses)
//
// METRICS is the coordinator's HOST:PORT for metrics; with `tools`, the model is made to call some; `responses` uses the Responses API.
// The packages of node/package.json must be in the current folder. This script judges nothing: the Rust test that runs it does.

import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";

const OpenAI = createRequire(`${process.cwd()}/`)("openai");

const QUESTION = { role: "user", content: "What color is the sky?" };
const WEATHER = { type: "object", properties: { city: { enum: ["Oslo", "Rome"] } }, required: ["city"] };
/** Milliseconds that any one answer may take on a busy machine. */
const TIMEOUT = 60_000;

/** Returns all pieces of a stream. */
async function pieces(stream) {
  const read = [];
  for await (const piece of await stream) read.push(piece);
  return read;
}

/** Returns the error of a call that must fail, as the client understands it. */
async function failure(call) {
  try {
    await call;
  } catch (error) {
    return { class: error.constructor.name, status: error.status, code: error.code, param: error.param };
  }
  return {};
}

/** Stops reading after the first piece of a long answer, and returns once the coordinator has counted that. */
async function stopReading(stream, metrics) {
  for await (const _ of await stream) break;
  for (const until = Date.now() + TIMEOUT; Date.now() < until; await sleep(50)) {
    const text = await (await fetch(`http://${metrics}/metrics`)).text();
    if (text.includes('outcome="cancelled"')) return true;
  }
  return false;
}

async function ask(client, model, metrics) {
  const options = { model, messages: [QUESTION], temperature: 0, max_tokens: 12 };
  const chat = (more) => client.chat.completions.create({ ...options, ...more });
  const complete = (prompt, more) => client.completions.create({ model, prompt, temperature: 0, max_tokens: 6, ...more });
  const parts = [{ type: "text", text: "What color " }, { type: "text", text: "is the sky?" }];
  const named = await client.chat.completions.create(options, { headers: { "x-request-id": "mine" } });
  return {
    models: await client.models.list(),
    model: await client.models.retrieve(model),
    request_id: named._request_id,
    stopped_reading: await stopReading(chat({ stream: true, max_tokens: 8000, ignore_eos: true }), metrics),
    chat: await chat(),
    parts: await chat({ messages: [{ role: "user", content: parts }] }),
    stream: await pieces(chat({ stream: true, stream_options: { include_usage: true } })),
    choices: [await chat({ n: 2, temperature: 1, seed: 7 }), await chat({ n: 2, temperature: 1, seed: 7 })],
    logprobs: await chat({ logprobs: true, top_logprobs: 2 }),
    stop: await chat({ stop: ["blue", "sky"], max_tokens: 40 }),
    completions: await complete(["The capital of France is", "One, two, three,"], { logprobs: 1 }),
    echo: await pieces(complete("The capital of France is", { echo: true, stream: true })),
    unknown_model: await failure(chat({ model: "none" })),
    unknown_parameter: await failure(chat({ beam_width: 4 })),
    bad_parameter: await failure(chat({ temperature: -1 })),
  };
}

async function askForResponses(client, model) {
  const options = { model, input: QUESTION.content, temperature: 0, max_output_tokens: 12 };
  const tools = [{ type: "function", name: "weather", parameters: { ...WEATHER, additionalProperties: false } }];
  const stream = client.responses.stream({ ...options, tools, tool_choice: "required", parallel_tool_calls: false, max_output_tokens: 50 });
  const [call] = (await stream.finalResponse()).output;
  const input = [QUESTION, call, { type: "function_call_output", call_id: call.call_id, output: "rain" }];
  return {
    text: (await client.responses.create(options)).output_text,
    events: await pieces(client.responses.stream(options)),
    arguments: call.arguments,
    after: (await client.responses.create({ ...options, input })).output_text,
  };
}

async function askForCalls(client, model) {
  const question = { role: "user", content: "How is the weather?" };
  const tools = [{ type: "function", function: { name: "weather", parameters: WEATHER } }];
  const chat = (more) => client.chat.completions.create({ model, messages: [question], seed: 3, ...more });
  const called = await chat({ tools, tool_choice: "required", parallel_tool_calls: false });
  const message = called.choices[0].message;
  const result = { role: "tool", tool_call_id: message.tool_calls[0].id, content: "rain" };
  const schema = { type: "json_schema", json_schema: { name: "weather", schema: WEATHER } };
  return {
    called,
    stream: await pieces(chat({ tools, tool_choice: "required", parallel_tool_calls: false, stream: true })),
    after: await chat({ messages: [question, message, result], tools, max_tokens: 4 }),
    matching: await chat({ response_format: schema }),
  };
}

const [address, model, more] = process.argv.slice(2);
// The client insists on a key. It would repeat failed requests, which would hide the failure.
const client = new OpenAI({ baseURL: `http://${address}/v1`, apiKey: process.env.OPENAI_API_KEY ?? "none", maxRetries: 0, timeout: TIMEOUT });
const asker = { tools: askForCalls, responses: askForResponses }[more] ?? ask;
console.log(JSON.stringify(await asker(client, model, more)));
