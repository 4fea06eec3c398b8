// @ts-check
// The view of the deployments, with the actions of `helixflow model`.

import { get, post } from "./api.js";
import { ask } from "./dialog.js";
import { element } from "./dom.js";
import { DOWNTIME, askToAdd, askToRollOut } from "./model-form.js";
import { actions, alarm, button, command, sentence, table } from "./widgets.js";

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
 * @property {number | null} canary_percent The share of the requests at which its rollout pauses.
 * @property {ServingVersion[]} serving_versions
 *
 * @typedef {{ version: string, model: string, image: string, ready_replicas: number, traffic_percent: number }} ServingVersion
 * @typedef {{ message: string, blocks_requests: boolean }} Condition
 * @typedef {{ id: number, generation: number, status: { phase: string, conditions: Condition[] } }} PlacedReplica
 * @typedef {{ kind: string, model: string, message: string }} Wait
 *
 * @typedef {object} Replica A node's report on a replica.
 * @property {number} id
 * @property {number} generation
 * @property {string} phase
 * @property {string} detail
 * @property {string | null} last_error
 * @property {number} failed_attempts
 *
 * @typedef {object} ModelsView
 * @property {Model[]} models
 * @property {Map<string, PlacedReplica[]>} placed The replicas of all versions, by the name of their model.
 * @property {Map<number, Replica[]>} reports The nodes' reports, by the id of their replica.
 * @property {Wait[]} waits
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
 * Returns the lines about a replica, each with whether it is a failure: the progress of its start, or else its conditions.
 * @param {PlacedReplica} replica
 * @param {ModelsView} view
 * @returns {[string, boolean][]}
 */
function replicaStates({ id, generation, status }, { reports }) {
  if (status.phase === "running" || status.phase === "unknown") {
    return status.conditions.map((condition) => [`replica-${id} ${condition.message}`, condition.blocks_requests]);
  }

  const shards = (reports.get(id) ?? []).filter((report) => report.generation === generation && report.phase !== "ready");
  return shards.map((report) => [describe(report), report.last_error !== null || report.phase === "failed"]);
}

/**
 * Names each version that serves, unless the model's own version is the only one.
 * @param {Model} model
 */
function servingVersions({ version: own, serving_versions: serving }) {
  if (serving.every(({ version }) => version === own)) return [];

  return serving.map(({ version, model, image, ready_replicas: ready, traffic_percent: percent }) => {
    const name = [`Version ${version}`, model, image].filter(Boolean).join(" · ");
    const share = version === own && percent < 100 ? `, and gets ${percent} % of the requests` : "";
    return `${name} serves with ${ready} ${ready === 1 ? "replica" : "replicas"}${share}`;
  });
}

/**
 * Says which versions serve, what the replicas that are not ready are doing, and which work waits.
 * @param {Model} model
 * @param {ModelsView} view
 */
function progress(model, view) {
  // Replicas that do the same get one line.
  const replicas = view.placed.get(model.name) ?? [];
  const states = new Map(replicas.flatMap((replica) => replicaStates(replica, view)));

  // The obstacle of a rollout says more than its wait.
  const isRepeated = (/** @type {Wait} */ wait) => model.obstacle !== "" && ["rollout", "rollback"].includes(wait.kind);
  const waits = view.waits.filter((wait) => wait.model === model.name && !isRepeated(wait));

  const notes = [
    model.rollout && `Rollout: ${model.rollout}`,
    ...servingVersions(model),
    ...[...states].slice(0, MAX_STATES).map(([text, isFailure]) => (isFailure ? alarm(text) : text)),
    ...waits.slice(0, MAX_STATES).map((wait) => sentence(wait.message)),
    model.obstacle && (states.size === 0 || model.rollout) && alarm(model.obstacle),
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

/**
 * @param {Model} model
 * @param {ModelsView} view
 */
function buttons({ name, base, previous_version: previous, halt_reason: haltReason }, { waits }) {
  const hasWaitingRestart = waits.some((wait) => wait.model === name && wait.kind === "restart");
  const logs = element("a", { href: `#logs?${new URLSearchParams({ name })}` }, "Logs");
  const ofWholeModel = [logs, button("Scale", "scale", name), button("Roll out", "rollOut", name), button("Restart", "restart", name)];

  return actions(
    name,
    ...(base ? [] : ofWholeModel),
    hasWaitingRestart && button("Cancel restart", "cancelRestart", name),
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

/**
 * @param {Model} model
 * @param {ModelsView} view
 */
function askToRestart({ name }, { placed }) {
  const replicas = (placed.get(name) ?? []).map(({ id }) => [`replica-${id}`, `replica-${id}`]);

  ask({
    title: `Restart ${name}`,
    text: "The replicas hand their conversations over, and start again in turn. Each is down for a whole start.",
    fields: [
      { name: "replica", label: "Replica", options: { "": "All", ...Object.fromEntries(replicas) } },
      { name: "cache", label: "Cache tiers", options: { "": "Keep", clear: "Clear" } },
      { name: "limit", label: "Down at a time", hint: "With 1, the only replica may stop too.", type: "number", min: 1 },
    ],
    submit: "Restart",
    isDangerous: true,
    command: ({ replica, cache, limit }) => command([
      "model", "restart", name,
      ...(replica ? [replica] : []),
      ...(cache ? ["--clear-cache"] : []),
      ...(limit ? ["--max-unavailable", limit] : []),
    ]),
    async run({ replica, cache, limit }) {
      const ids = replica ? [Number(replica.replace("replica-", ""))] : [];
      await post("/console/models/restart", { name, replicas: ids, clear_cache: Boolean(cache), max_unavailable: limit });
      return `The restart of ${name} is ordered. Its row shows how far it is.`;
    },
  });
}

/** @param {Model} model */
function askToCancelRestart({ name }) {
  ask({
    title: `Cancel the restart of ${name}`,
    text: "The replicas whose restarts have not begun keep running.",
    submit: "Cancel restart",
    command: () => command(["model", "restart", name, "--cancel"]),
    run: () => post("/console/models/restart", { name, cancel: true }).then(() => `The waiting restarts of ${name} are cancelled.`),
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
    fields: [DOWNTIME],
    submit: "Roll back",
    command: ({ downtime }) => command(["model", "rollback", name, ...(downtime ? ["--allow-downtime"] : [])]),
    async run({ downtime }) {
      await post("/console/models/rollback", { name, allow_downtime: Boolean(downtime) });
      return `The rollback of ${name} is ordered. Its row shows how far it is.`;
    },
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
 * @param {(model: Model, view: ModelsView) => void} action
 * @returns {(name: string, view: ModelsView) => void}
 */
function onRow(action) {
  return (name, view) => {
    const model = view.models.find((listed) => listed.name === name);
    if (model) action(model, view);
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
    const reports = Map.groupBy(nodes.flatMap((node) => node.replicas), (report) => report.id);

    /** @type {Map<string, PlacedReplica[]>} */
    const placed = new Map();
    for (const version of status.models) {
      placed.set(version.id, [...(placed.get(version.id) ?? []), ...version.replicas]);
    }

    return { models: listed.models, placed, reports, waits: status.waits };
  },

  /** @param {ModelsView} view */
  render(view) {
    /** @type {[string, (model: Model) => unknown, string?][]} */
    const columns = [
      ["Name", heading, "name"],
      ["Ready", readiness, "short"],
      ["State", (model) => progress(model, view)],
      ["Actions", (model) => buttons(model, view), "short"],
    ];

    const hint = element("p", { class: "soft" }, "Downloads and starts appear here as they happen. Deployment files have more settings.");
    return [
      element("div", { class: "intro" }, hint, button("Add a model", "add", "", "primary")),
      table(columns, view.models, "No model is served yet."),
    ];
  },

  actions: {
    add: askToAdd,
    rollOut: onRow(askToRollOut),
    scale: onRow(askToScale),
    restart: onRow(askToRestart),
    cancelRestart: onRow(askToCancelRestart),
    resume: onRow(askToResume),
    rollBack: onRow(askToRollBack),
    remove: onRow(askToRemove),
  },
};
