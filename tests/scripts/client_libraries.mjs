// Calls a cluster with OpenAI's client for Node and with the Vercel AI SDK, each in its default way, and checks what they return.
//
//     node client_libraries.mjs HOST:PORT MODEL
//
// The model must be trained to call tools. The packages of client_packages/package.json must be in the current folder.

import assert from "node:assert/strict";
import { createRequire } from "node:module";

const [address, MODEL] = process.argv.slice(2);
const baseURL = `http://${address}/v1`;
Object.assign(process.env, { OPENAI_BASE_URL: baseURL, ANTHROPIC_BASE_URL: baseURL, OPENAI_API_KEY: "none", ANTHROPIC_API_KEY: "none" });

const require = createRequire(`${process.cwd()}/`);
const { Output, generateText, stepCountIs, streamText, tool } = require("ai");
const { z } = require("zod");

const QUESTION = "What color is the sky? Answer in one sentence.";
const Sky = z.object({ color: z.enum(["blue", "grey"]), clouds: z.number().int().min(0).max(8).describe("In oktas") });
const weather = tool({
  description: "Returns the current temperature in a city.",
  inputSchema: z.object({ city: z.string() }),
  execute: async ({ city }) => `It is 17 degrees in ${city}.`,
});

async function tryOpenAi() {
  const client = new (require("openai"))();
  assert.ok((await client.responses.create({ model: MODEL, instructions: "Be brief.", input: QUESTION })).output_text);
  const format = require("openai/helpers/zod").zodTextFormat(Sky, "sky");
  assert.ok((await client.responses.parse({ model: MODEL, input: QUESTION, text: { format } })).output_parsed.color);
}

async function tryProvider(provider) {
  assert.ok((await generateText({ model: provider(MODEL), prompt: QUESTION })).text);
  const schema = Sky.extend({ seen: z.record(z.enum(["sun", "moon"]), z.boolean()) });
  assert.ok((await generateText({ model: provider(MODEL), prompt: QUESTION, output: Output.object({ schema }) })).output.seen);
  const task = { model: provider(MODEL), prompt: "What is the temperature in Oslo?", tools: { weather }, stopWhen: stepCountIs(3) };
  assert.match((await generateText(task)).text, /17/);
  assert.match(await streamText(task).text, /17/);
}

const { openai } = require("@ai-sdk/openai");
const { createOpenAICompatible } = require("@ai-sdk/openai-compatible");
const compatible = createOpenAICompatible({ name: "helixflow", baseURL, supportsStructuredOutputs: true });
for (const [name, attempt] of Object.entries({
  openai: tryOpenAi,
  "@ai-sdk/openai": () => tryProvider(openai),
  "@ai-sdk/anthropic": () => tryProvider(require("@ai-sdk/anthropic").anthropic),
  "@ai-sdk/openai-compatible": () => tryProvider(compatible),
})) {
  try {
    await attempt();
    console.log(`ok     ${name}`);
  } catch (error) {
    console.log(`FAILED ${name}`, error);
    process.exitCode = 1;
  }
}
