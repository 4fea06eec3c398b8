// @ts-check
// The view of the deployments, with the actions of `helixflow model`.

import { get, post } from "./api.js";
import { ask } from "./dialog.js";
import { element } from "./dom.js";
import { askToAdd, askToRollOut } from "./model-form.js";
import { actions, alarm, button, command, table } from "./widgets.js";

/**
 * @typedef {object} Model A deployment. Texts that do not apply are empty.
 * @property {string} name
 * @property {string} model
 * @property {string} image
 * @property {string} base
 * @property {string} version
 * @property {string} previous_version
 * @property {number} replicas
 * @property {number} ready_replicas
 * @property {boolean} is_autoscaled
 * @property {string | null} rollout The phase of its rollout.
 * @property {string} obstacle
 * @property {string} halt_reason
 * @property {string} rollback_reason
 * @property {string} regression
 *
 * @typedef {object} Replica A node's report on a replica.
 * @property {string} model
 * @property {string} phase
 * @property {string} detail
 * @property {string | null} last_error
 * @property {number} failed_attempts
 *
 * @typedef {{ models: Model[], reports: Map<string, Replica[]> }} ModelsView
 */

/** The most different states of replicas that a row lists. */
const MAX_STATES = 3;

/** @param {Replica} replica */
function describe({ phase, detail, last_error: error, failed_attempts: attempts }) {
  if (!error) return [phase, detail].filter(Boolean).join(": ");

  return `${phase === "failed" ? "failed" : "restarting"} (failed attempts: ${attempts}): ${error}`;
}

/** @param {Model} model */
function usualState(model) {
  if (model.base) return `adapter of ${model.base}`;
  if (model.ready_replicas > 0) return "ready";

  return model.replicas === 0 ? "stopped" : "starting";
}

/**
 * Says what the replicas that are not ready are doing, once for those that do the same.
 * @param {Model} model
 * @param {Replica[]} replicas
 */
function progress(model, replicas) {
  const waiting = replicas.filter((replica) => replica.phase !== "ready");
  const states = new Map(waiting.map((replica) => [describe(replica), replica.last_error !== null || replica.phase === "failed"]));

  const notes = [
    model.rollout && `Rollout: ${model.rollout}`,
    ...[...states].slice(0, MAX_STATES).map(([text, isFailure]) => (isFailure ? alarm(text) : text)),
    model.obstacle && (states.size === 0 || model.halt_reason) && alarm(model.obstacle),
    model.rollback_reason && alarm(`Rolled back: ${model.rollback_reason}`),
    model.regression && alarm(`Regression: ${model.regression}`),
  ].filter(Boolean);

  return notes.length > 0 ? notes.map((note) => element("p", { class: "progress" }, note)) : usualState(model);
}

/** @param {Model} model */
function heading({ name, model, image, version }) {
  const facts = [model !== name && model, image, `version ${version}`].filter(Boolean);
  return [name, element("p", { class: "soft" }, facts.join(" · "))];
}

/** @param {Model} model */
function readiness(model) {
  if (model.base) return "–";

  return `${model.ready_replicas} of ${model.replicas}${model.is_autoscaled ? ", autoscaled" : ""}`;
}

/** @param {Model} model */
function buttons({ name, base, previous_version: previous, halt_reason: haltReason }) {
  const logs = element("a", { href: `#logs?${new URLSearchParams({ name })}` }, "Logs");
  const ofWholeModel = [logs, button("Scale", "scale", name), button("Roll out", "rollOut", name), button("Restart", "restart", name)];

  return actions(
    name,
    ...(base ? [] : ofWholeModel),
    haltReason !== "" && button("Resume", "resume", name),
    previous !== "" && button("Roll back", "rollBack", name),
    button("Remove", "remove", name),
  );
}

/** @param {Model} model */
function askToScale({ name, replicas: present, is_autoscaled: isAutoscaled }) {
  ask({
    title: `Scale ${name}`,
    text: isAutoscaled && "A fixed number turns autoscaling off.",
    fields: [{ name: "replicas", label: "Replicas", type: "number", min: 0, required: "", value: present }],
    submit: "Scale",
    command: ({ replicas = "N" }) => command(["model", "scale", name, replicas]),
    run: ({ replicas }) => post("/console/models/scale", { name, replicas }).then(() => `${name} is scaled to ${replicas}.`),
  });
}

/** @param {Model} model */
function askToRestart({ name }) {
  ask({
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
    async run({ replica, cache, limit }) {
      const replicas = replica ? [replica] : [];
      await post("/console/models/restart", { name, replicas, clear_cache: Boolean(cache), max_unavailable: limit });
      return `${name} is being restarted.`;
    },
  });
}

/** @param {Model} model */
function askToResume({ name, halt_reason: haltReason }) {
  ask({
    title: `Resume ${name}`,
    text: `The rollout replaces further replicas, although ${haltReason}`,
    submit: "Resume",
    isDangerous: true,
    command: () => command(["model", "resume", name]),
    run: () => post("/console/models/resume", { name }).then(() => `The rollout of ${name} goes on.`),
  });
}

/** @param {Model} model */
function askToRollBack({ name, previous_version: previous }) {
  ask({
    title: `Roll back ${name}`,
    text: `A rollout returns to version ${previous}.`,
    submit: "Roll back",
    command: () => command(["model", "rollback", name]),
    run: () => post("/console/models/rollback", { name }).then(() => `${name} is being rolled back.`),
  });
}

/** @param {Model} model */
function askToRemove({ name }) {
  ask({
    title: `Remove ${name}`,
    text: "Its replicas stop, and its requests are refused. The weights stay on the nodes' disks.",
    submit: "Remove",
    isDangerous: true,
    command: () => command(["model", "remove", name]),
    run: () => post("/console/models/remove", { name }).then(() => `${name} is removed.`),
  });
}

/**
 * Returns the action of a row's button, which gets the row's name.
 * @param {(model: Model) => void} action
 * @returns {(name: string, view: ModelsView) => void}
 */
function onRow(action) {
  return (name, view) => {
    const model = view.models.find((listed) => listed.name === name);
    if (model) action(model);
  };
}

export const models = {
  title: "Models",

  /**
   * @param {{ signal: AbortSignal }} visit
   * @returns {Promise<ModelsView>}
   */
  async load({ signal }) {
    const [listed, status] = await Promise.all([get("/console/models", signal), get("/console/status", signal)]);

    /** @type {{ replicas: Replica[] }[]} */
    const nodes = status.nodes;
    const replicas = nodes.flatMap((node) => node.replicas);
    return { models: listed.models, reports: Map.groupBy(replicas, (replica) => replica.model) };
  },

  /** @param {ModelsView} view */
  render({ models: all, reports }) {
    /** @type {[string, (model: Model) => unknown, string?][]} */
    const columns = [
      ["Name", heading, "name"],
      ["Ready", readiness, "short"],
      ["State", (model) => progress(model, reports.get(model.name) ?? [])],
      ["Actions", buttons, "short"],
    ];

    const hint = element("p", { class: "soft" }, "Downloads and starts appear here as they happen. Deployment files have more settings.");
    return [
      element("div", { class: "intro" }, hint, button("Add a model", "add", "", "primary")),
      table(columns, all, "No model is served yet."),
    ];
  },

  actions: {
    add: askToAdd,
    rollOut: onRow(askToRollOut),
    scale: onRow(askToScale),
    restart: onRow(askToRestart),
    resume: onRow(askToResume),
    rollBack: onRow(askToRollBack),
    remove: onRow(askToRemove),
  },
};
