// @ts-check
// The form of `model add` and `model rollout`. It sends what the admin has filled in, and the coordinator decides what the model keeps.

import { explain, post } from "./api.js";
import { ask } from "./dialog.js";
import { element, say } from "./dom.js";
import { command, problems, table, whole } from "./widgets.js";

/**
 * @typedef {object} FormValues The fields that are filled in. The others pass through as options of the same names.
 * @property {string} [name]
 * @property {string} [model]
 * @property {string} [image]
 * @property {string} [downtime]
 * @property {string} [engine_args]
 *
 * @typedef {object} Estimate The memory of one replica on one kind of GPU.
 * @property {string} gpu
 * @property {number} gpus
 * @property {number} weight_bytes
 * @property {number} kv_bytes
 * @property {number} context
 * @property {number} conversations
 * @property {number} conversation_tokens
 * @property {boolean} is_measured
 *
 * @typedef {object} EditResult
 * @property {string} [pulling] Present, and alone, while a node pulls the image.
 * @property {string} version
 * @property {boolean} is_new_version
 * @property {string[]} changes The lines of a diff.
 * @property {string[]} dropped
 * @property {string[]} notes
 * @property {Estimate[]} estimates
 * @property {string[]} command The engine's command line.
 * @property {string[]} moves
 * @property {string[]} rollouts
 * @property {string[]} blocked
 *
 * @typedef {{ name: string, version: string, model: string, image: string, canary_percent: number | null }} ServedModel
 */

/** The pause before an edit is sent again. The node itself holds each call for a while. */
const PULL_POLL_MS = 1000;
/** The value of the field `image` that returns to the image in the nodes' configuration. */
const NO_IMAGE = "none";

const MODEL_HINT = "OWNER/NAME, perhaps with @REVISION";
const MODEL = { name: "model", label: "Model on Hugging Face", class: "wide" };
const IMAGE = { name: "image", label: "Engine image", hint: "Such as vllm/vllm-openai:v0.36.0", class: "wide" };
const ENGINE_OPTIONS = [
  { name: "engine", label: "Engine", hint: "Such as vllm" },
  { name: "gpus", label: "GPUs for each replica", hint: "Such as 4, or 0.25", inputmode: "decimal" },
  { name: "context", label: "Context in tokens", type: "number", min: 1 },
];
export const DOWNTIME = { name: "downtime", label: "Downtime", hint: "If no GPU is spare", options: { "": "Never", allowed: "Allowed this once" } };
const ARGUMENTS = { name: "engine_args", label: "Engine arguments", hint: "As in a shell; the nodes must allow their flags", class: "wide" };

/** @param {number} bytes */
const gib = (bytes) => `${(bytes / 2 ** 30).toFixed(1)} GiB`;

/**
 * Splits a line into words at spaces outside quotes.
 * @param {string} line
 */
function words(line) {
  const quoted = line.match(/(?:[^\s'"]+|'[^']*'|"[^"]*")+/g) ?? [];
  return quoted.map((word) => word.replace(/'([^']*)'|"([^"]*)"/g, "$1$2"));
}

/**
 * Returns the body of the request for a form.
 * @param {FormValues} values
 */
function toEdit({ model = "", engine_args: line = "", image, downtime, ...options }) {
  return {
    ...options,
    // The query of a pasted URL may contain a token.
    model: model.split("?")[0],
    image: image === NO_IMAGE ? "" : image,
    allow_downtime: Boolean(downtime),
    engine_args: words(line),
  };
}

/**
 * Returns the command that makes the same edit.
 * @param {string} verb
 * @param {FormValues} values
 */
function toCommand(verb, values) {
  const { model, name, image, allow_downtime: allowsDowntime, engine_args: engineArguments, ...options } = toEdit(values);

  // A served model's name stands for the files that it has.
  const keepsFiles = verb === "rollout" && model === "";
  const subject = keepsFiles ? name : model || "OWNER/NAME";

  const flags = [];
  if (image === "") flags.push("--no-image");
  if (allowsDowntime) flags.push("--allow-downtime");

  const named = { name: keepsFiles ? undefined : name, image: image || undefined, ...options };
  return command(["model", verb, subject, ...flags], named, engineArguments);
}

/**
 * Sends an edit, and repeats it while a node pulls its image.
 * @param {string} verb
 * @param {object} body
 * @returns {Promise<EditResult>}
 */
async function send(verb, body) {
  const dialog = document.querySelector("dialog");

  for (;;) {
    /** @type {EditResult} */
    const result = await post(`/console/models/${verb}`, body).catch((error) => {
      // A refusal begins with the key of a deployment file, which the form does not have.
      throw new Error(explain(error).replace(/^deployments\.\S+: /, ""));
    });
    if (!result.pulling) return result;

    if (!dialog?.open) throw new Error(`${result.pulling}, and nothing has changed`);
    say("announcement", result.pulling);
    dialog.querySelector(".preview")?.replaceChildren(element("p", {}, `${result.pulling} …`));
    await new Promise((resolve) => setTimeout(resolve, PULL_POLL_MS));
  }
}

/** @param {Estimate[]} estimates */
function estimateTable(estimates) {
  /** @type {[string, (estimate: Estimate) => string, string?][]} */
  const columns = [
    ["Each replica on", (estimate) => (estimate.gpus > 0 ? `${estimate.gpus} × ${estimate.gpu}` : "any node")],
    ["Weights", (estimate) => gib(estimate.weight_bytes), "number"],
    ["KV cache", (estimate) => gib(estimate.kv_bytes), "number"],
    ["Context", (estimate) => whole(estimate.context), "number"],
    ["Conversations", (estimate) => `${estimate.conversations} × ${whole(estimate.conversation_tokens)} tokens`, "number"],
    ["Source", (estimate) => (estimate.is_measured ? "measured" : "estimate")],
  ];
  return table(columns, estimates, "");
}

/** @param {EditResult} result */
function dryRun({ changes, dropped, estimates, notes, command: start, moves, rollouts, blocked }) {
  const drops = dropped.map((setting) => `It drops ${setting}`);
  const steps = moves.map((move) => `The cluster will ${move}`);
  const lines = [...drops, ...notes, ...rollouts, ...steps];

  return [
    element("h3", {}, "Result of the dry run"),
    changes.length > 0 && element("pre", {}, changes.join("\n")),
    estimates.length > 0 && estimateTable(estimates),
    problems(blocked),
    lines.length > 0 ? element("ul", {}, lines.map((text) => element("li", {}, text))) : element("p", {}, "No replica moves."),
    start.length > 0 && element("details", {}, element("summary", {}, "The engine's command"), element("pre", {}, start.join(" "))),
  ];
}

/** Opens the form for a new model. */
export function askToAdd() {
  ask({
    title: "Add a model",
    text: "The cluster chooses what you leave empty.",
    fields: [
      { ...MODEL, hint: MODEL_HINT, required: "" },
      { name: "name", label: "Name in requests" },
      { name: "replicas", label: "Replicas", type: "number", min: 0, value: 1 },
      ...ENGINE_OPTIONS,
      IMAGE,
      ARGUMENTS,
    ],
    submit: "Add",
    command: (values) => toCommand("add", values),
    preview: async (values) => dryRun(await send("add", { ...toEdit(values), dry_run: true })),
    run: async (values) => `Version ${(await send("add", toEdit(values))).version} is added.`,
  });
}

/**
 * Opens the form for another version of a model. It is refused if a colleague rolls one out first, since the dry run would be outdated.
 * @param {ServedModel} served
 */
export function askToRollOut({ name, version, model, image, canary_percent: canaryPercent }) {
  /** @param {FormValues} values */
  const toRollout = (values) => ({ ...toEdit(values), name, version });

  ask({
    title: `Roll out ${name}`,
    text: "The new version inherits what you leave empty, and is rolled back if it fails.",
    fields: [
      { ...MODEL, hint: `${MODEL_HINT}. It is ${model} now.` },
      image ? { ...IMAGE, hint: `It is ${image} now. With “${NO_IMAGE}”, each node runs its own.` } : IMAGE,
      { name: "traffic", label: "Percent of the requests", hint: "Below 100, it stays a canary", type: "number", min: 1, max: 100, required: "", value: canaryPercent ?? 100 },
      DOWNTIME,
      ...ENGINE_OPTIONS,
      ARGUMENTS,
    ],
    submit: "Roll out",
    command: (values) => toCommand("rollout", { ...values, name }),
    preview: async (values) => dryRun(await send("rollout", { ...toRollout(values), dry_run: true })),
    async run(values) {
      const result = await send("rollout", toRollout(values));
      return result.is_new_version ? `Version ${result.version} is being rolled out.` : `Version ${result.version} stays, with these settings.`;
    },
  });
}
