// The view of the deployments, with the actions of `helixflow model`.

import { explain, get, post } from "./api.js";
import { ask } from "./dialog.js";
import { element } from "./dom.js";
import { actions, alarm, button, command, problems, table, whole } from "./widgets.js";

const gib = (bytes) => `${(bytes / 2 ** 30).toFixed(1)} GiB`;

const OPTIONS = [
  { name: "engine", label: "Engine", hint: "Such as vllm" },
  { name: "gpus", label: "GPUs for each replica", hint: "Such as 4, or 0.25", inputmode: "decimal" },
  { name: "context", label: "Context in tokens", type: "number", min: 1 },
];
const ARGUMENTS = { name: "engine_args", label: "Engine arguments", hint: "As in a shell; the nodes must allow their flags", class: "wide" };
const source = (value) => ({ name: "model", label: "Model on Hugging Face", hint: "OWNER/NAME, perhaps with @REVISION", required: "", class: "wide", value });

/** Splits a line into words at spaces outside quotes. */
const words = (line = "") => (line.match(/(?:[^\s'"]+|'[^']*'|"[^"]*")+/g) ?? []).map((text) => text.replace(/'([^']*)'|"([^"]*)"/g, "$1$2"));

/** Completes a form. The query of a pasted URL may contain a token. */
function request({ model = "OWNER/NAME", ...values }) {
  const [address] = model.split("?");
  const name = values.name ?? address.replace(/^(https?:\/\/[^/]+|hf:\/)\//, "").split(/[@:]/)[0].split("/").slice(0, 2).join("/");
  return { ...values, name, model: address, engine_args: words(values.engine_args) };
}

function dryRun({ estimates, notes, command: start, moves, rollouts, blocked }) {
  const lines = [...notes, ...rollouts, ...moves.map((move) => `The cluster will ${move}`)];
  return [
    element("h3", {}, "Result of the dry run"),
    estimates.length > 0 && table([
      ["Each replica on", (one) => (one.gpus > 0 ? `${one.gpus} × ${one.gpu}` : "any node")],
      ["Weights", (one) => gib(one.weight_bytes), "number"],
      ["KV cache", (one) => gib(one.kv_bytes), "number"],
      ["Context", (one) => whole(one.context), "number"],
      ["Conversations", (one) => `${one.conversations} × ${whole(one.conversation_tokens)} tokens`, "number"],
    ], estimates),
    problems(blocked),
    lines.length > 0 ? element("ul", {}, lines.map((text) => element("li", {}, text))) : element("p", {}, "No replica moves."),
    start.length > 0 && element("details", {}, element("summary", {}, "The engine's command"), element("pre", {}, start.join(" "))),
  ];
}

function deploy(verb, fixed, form, done) {
  const send = (values, isDry) => post(`/console/models/${verb}`, { ...request({ ...values, ...fixed }), dry_run: isDry }).catch((error) => {
    // A refusal begins with the key of a deployment file, which the form does not have.
    throw new Error(explain(error).replace(/^deployments\.\S+: /, ""));
  });
  ask({
    ...form,
    command(values) {
      const { model, engine_args: last, ...options } = request({ ...values, ...fixed });
      return command(["model", verb, model], options, last);
    },
    preview: async (values) => dryRun(await send(values, true)),
    run: async (values) => done(await send(values, false)),
  });
}

/** Says what the replicas that are not ready are doing, once for those that do the same. */
function progress(model, reports) {
  const waiting = (reports.get(model.name) ?? []).filter((replica) => replica.phase !== "ready");
  const describe = ({ phase, detail, last_error: error, failed_attempts: attempts }) =>
    (error ? `${phase === "failed" ? "failed" : "restarting"} (failed attempts: ${attempts}): ${error}` : [phase, detail].filter(Boolean).join(": "));
  const hasFailed = (replica) => replica.last_error !== null || replica.phase === "failed";
  const distinct = new Map(waiting.map((replica) => [describe(replica), hasFailed(replica)]));
  const notes = [
    model.rollout && `Rollout: ${model.rollout}`,
    ...[...distinct].slice(0, 3).map(([text, isFailure]) => (isFailure ? alarm(text) : text)),
    model.obstacle && distinct.size === 0 && alarm(model.obstacle),
    model.rollback_reason && alarm(`Rolled back: ${model.rollback_reason}`),
    model.regression && alarm(`Regression: ${model.regression}`),
  ].filter(Boolean);
  const usual = model.base ? `adapter of ${model.base}` : model.ready_replicas > 0 ? "ready" : model.replicas === 0 ? "stopped" : "starting";
  return notes.length > 0 ? notes.map((note) => element("p", { class: "progress" }, note)) : usual;
}

function buttons({ name, base, previous_version: previous }) {
  const logs = element("a", { href: `#logs?${new URLSearchParams({ name })}` }, "Logs");
  const own = base ? [] : [logs, button("Scale", "scale", name), button("Roll out", "rollOut", name), button("Restart", "restart", name)];
  return actions(name, ...own, previous !== "" && button("Roll back", "rollBack", name), button("Remove", "remove", name));
}

const find = (name, { models: all }) => all.find((model) => model.name === name);

export const models = {
  title: "Models",
  async load({ signal }) {
    const [listed, status] = await Promise.all(["models", "status"].map((path) => get(`/console/${path}`, signal)));
    return { ...listed, reports: Map.groupBy(status.nodes.flatMap((node) => node.replicas), (replica) => replica.model) };
  },
  render: ({ models: all, reports }) => [
    element("div", { class: "intro" },
      element("p", { class: "soft" }, "Downloads and starts appear here as they happen. Deployment files have more settings."),
      button("Add a model", "add", "", "primary")),
    table([
      ["Name", (model) => [model.name, element("p", { class: "soft" }, [model.model !== model.name && model.model, `version ${model.version}`].filter(Boolean).join(" · "))], "name"],
      ["Ready", (model) => (model.base ? "–" : `${model.ready_replicas} of ${model.replicas}${model.is_autoscaled ? ", autoscaled" : ""}`), "short"],
      ["State", (model) => progress(model, reports)],
      ["Actions", buttons, "short"],
    ], all, "No model is served yet."),
  ],
  actions: {
    add: () => deploy("add", {}, {
      title: "Add a model",
      text: "The cluster chooses what you leave empty.",
      fields: [source(), { name: "name", label: "Name in requests" }, { name: "replicas", label: "Replicas", type: "number", min: 0, value: 1 }, ...OPTIONS, ARGUMENTS],
      submit: "Add",
    }, ({ version }) => `Version ${version} is added.`),
    rollOut: (name, data) => deploy("rollout", { name }, {
      title: `Roll out ${name}`,
      text: "The new version inherits what you leave empty, and is rolled back if it fails.",
      fields: [source(find(name, data).model), { name: "traffic", label: "Percent of the requests", hint: "Below 100, it stays a canary", type: "number", min: 1, max: 100, value: 100 }, ...OPTIONS, ARGUMENTS],
      submit: "Roll out",
    }, ({ version, is_new_version: isNew }) => (isNew ? `Version ${version} is being rolled out.` : `Version ${version} stays, with these settings.`)),
    scale: (name, data) => ask({
      title: `Scale ${name}`,
      text: find(name, data).is_autoscaled && "A fixed number turns autoscaling off.",
      fields: [{ name: "replicas", label: "Replicas", type: "number", min: 0, required: "", value: find(name, data).replicas }],
      submit: "Scale",
      command: ({ replicas = "N" }) => command(["model", "scale", name, replicas]),
      run: ({ replicas }) => post("/console/models/scale", { name, replicas }).then(() => `${name} is scaled to ${replicas}.`),
    }),
    restart: (name) => ask({
      title: `Restart ${name}`,
      text: "The replicas hand their conversations over, and start again in turn. Each is down for a whole start.",
      fields: [
        { name: "replica", label: "Replica", hint: "Its number; all if empty.", type: "number", min: 1 },
        { name: "cache", label: "Cache tiers", options: { "": "Keep", clear: "Clear" } },
        { name: "limit", label: "Down at a time", hint: "With 1, the only replica may stop too.", type: "number", min: 1 },
      ],
      submit: "Restart",
      isDangerous: true,
      command: ({ replica, cache, limit }) => command([
        "model", "restart", name,
        ...(replica ? [`replica-${replica}`] : []),
        ...(cache ? ["--clear-cache"] : []),
        ...(limit ? ["--max-unavailable", limit] : []),
      ]),
      run: async ({ replica, cache, limit }) => {
        const replicas = replica ? [replica] : [];
        await post("/console/models/restart", { name, replicas, clear_cache: Boolean(cache), max_unavailable: limit });
        return `${name} is being restarted.`;
      },
    }),
    rollBack: (name, data) => ask({
      title: `Roll back ${name}`,
      text: `A rollout returns to version ${find(name, data).previous_version}.`,
      submit: "Roll back",
      command: () => command(["model", "rollback", name]),
      run: () => post("/console/models/rollback", { name }).then(() => `${name} is being rolled back.`),
    }),
    remove: (name) => ask({
      title: `Remove ${name}`,
      text: "Its replicas stop, and its requests are refused. The weights stay on the nodes' disks.",
      submit: "Remove",
      isDangerous: true,
      command: () => command(["model", "remove", name]),
      run: () => post("/console/models/remove", { name }).then(() => `${name} is removed.`),
    }),
  },
};
