// Turns a status, as /v1/status gives it, into elements: totals, problems, regions with their nodes and GPUs, and models.

import { element } from "./dom.js";
import { sentence } from "./widgets.js";

/** Reports arrive at least once a second. The load in older ones may no longer be true. */
const OLD_MS = 5000;
/** So many temperatures of a GPU are drawn: those of the last three minutes. */
const TREND = 90;
/** So many nodes of a region are shown, those that need attention first. */
const MOST_NODES = 100;
/** So many GPUs of a region get a card with details. In a larger region, only those that need attention do. */
const MOST_CARDS = 6;
const SEVERITY = { cool: 0, warm: 1, hot: 2, critical: 3 };

const trends = new Map();
let alarming = new Map();

const round = (value, digits = 0) => value.toFixed(digits);
const sum = (list, of) => list.reduce((total, one) => total + of(one), 0);
const severity = (gpu) => SEVERITY[gpu.band] ?? SEVERITY.hot;
const isLive = (node) => node.health === "live";
const gpusOf = (nodes) => nodes.flatMap((node) => node.boards.map((gpu) => ({ node, gpu })));
const idOf = ({ node, gpu }) => `node-${node.id} ${gpu.id}`;
const replicasOn = ({ node, gpu }) => node.replicas.filter((replica) => replica.boards.includes(gpu.id));
const needsAttention = (gpu) => severity(gpu) > 1 || gpu.duty !== "full";
const limitOf = (gpu) =>
  gpu.limits.slowdown_celsius ?? (gpu.headroom_celsius === null ? undefined : gpu.forecast_celsius + gpu.headroom_celsius);
const plural = (count, word) => `${count} ${word}${count === 1 ? "" : "s"}`;

/** Adds the temperatures of a status to the trends. */
export function remember(status) {
  const shown = gpusOf(status.nodes);
  const ids = new Set(shown.map(idOf));
  for (const id of trends.keys()) if (!ids.has(id)) trends.delete(id);
  for (const one of shown) {
    const trend = trends.get(idOf(one)) ?? [];
    if (one.gpu.temperature_celsius !== null) trend.push(one.gpu.temperature_celsius);
    trends.set(idOf(one), trend.slice(-TREND));
  }
}

/** Says which GPUs have become hot or critical, or are so no more. */
export function alarms(status) {
  const now = new Map(gpusOf(status.nodes).filter(({ gpu }) => severity(gpu) > 1).map((one) => [idOf(one), one.gpu.band]));
  const news = [...now].filter(([id, band]) => alarming.get(id) !== band).map(([id, band]) => `${id} is ${band}`);
  const ended = [...alarming.keys()].filter((id) => !now.has(id)).map((id) => `${id} is no longer hot`);
  alarming = now;
  return [...news, ...ended].join(", ");
}

function load(replicas) {
  const busy = replicas.filter((replica) => replica.active + replica.queued > 0);
  return {
    active: sum(replicas, (replica) => replica.active),
    queued: sum(replicas, (replica) => replica.queued),
    speed: sum(busy, (replica) => replica.tokens_per_second),
  };
}

const loadOf = (nodes) =>
  load(nodes.filter((node) => isLive(node) && node.told_age_ms !== null && node.told_age_ms <= OLD_MS).flatMap((node) => node.replicas));

const figure = (name, value, alarm) => element("div", { class: alarm && "alarm" }, element("dt", {}, name), element("dd", {}, value));

function totals(status) {
  const { active, queued, speed } = loadOf(status.nodes);
  const live = status.nodes.filter(isLive).length;
  const gpus = gpusOf(status.nodes);
  const hot = gpus.filter(({ gpu }) => severity(gpu) > 1).length;
  return element("dl", { class: "figures" },
    figure("Nodes live", `${live} of ${status.nodes.length}`, live < status.nodes.length),
    figure("GPUs in use", `${gpus.filter((one) => replicasOn(one).length > 0).length} of ${gpus.length}`),
    figure("GPUs hot", `${hot} of ${gpus.length}`, hot > 0),
    figure("Active", `${active}`),
    figure("Queued", `${queued}`, queued > 0),
    figure("Tokens/s", round(speed, 1)),
    status.power.filter((power) => power.budget_watts !== null).map(powerFigure));
}

function powerFigure({ scope, draw_watts, budget_watts, floor_watts, joules_per_token }) {
  const energy = joules_per_token === null ? "" : `, ${round(joules_per_token, 2)} J per token`;
  return figure(`Power of ${scope}${energy}`, `${draw_watts} of ${budget_watts} W`, floor_watts > budget_watts);
}

function leader(status) {
  const contact = status.quorum_age_ms === null ? "no contact with a majority yet"
    : status.quorum_age_ms < OLD_MS ? "in contact with a majority"
    : `last contact with a majority ${round(status.quorum_age_ms / 1000)} s ago`;
  const leads = status.leader === null ? "No leader is known" : `coordinator-${status.leader} leads`;
  return element("p", { class: "soft" }, `${leads}. This is the view of coordinator-${status.coordinator}, ${contact}.`);
}

function problem({ name, severity: level, since_unix_ms: since, cause, next_step: nextStep }) {
  const began = new Date(since).toLocaleString();
  return element("li", {}, [
    element("strong", {}, `${level}: `),
    cause,
    element("small", {}, `${name} since ${began}. Next step: ${nextStep}`),
  ]);
}

/** Lists the problems, then the shortfalls that no problem names, and then the work that waits. */
function problems(status) {
  const isNamed = (shortfall) => status.problems.some(({ cause }) => cause.includes(shortfall));
  const shortfalls = status.shortfalls.filter((shortfall) => !isNamed(shortfall));

  const items = [
    ...status.problems.map(problem),
    ...shortfalls.map((shortfall) => element("li", {}, `Not placed: ${shortfall}`)),
    ...status.waits.map((wait) => element("li", {}, sentence(wait.message))),
  ];
  return items.length > 0 && element("ul", { class: "problems" }, items);
}

/** Draws a GPU's trend from 20 °C to a little above its limit, which is a dashed line. */
function trend(one, limit) {
  const points = trends.get(idOf(one)) ?? [];
  const top = (limit ?? 90) + 5;
  const height = (celsius) => round(40 - (40 * Math.min(Math.max(celsius - 20, 0), top - 20)) / (top - 20), 1);
  const line = points.map((celsius, index) => `${index + TREND - points.length},${height(celsius)}`).join(" ");
  const edge = limit !== undefined && height(limit);
  return element("svg", { viewBox: `0 0 ${TREND - 1} 40`, preserveAspectRatio: "none", "aria-hidden": "true" },
    edge && element("line", { x1: 0, x2: TREND - 1, y1: edge, y2: edge }),
    element("polyline", { points: line }));
}

/** What is unusual about a GPU. */
function notes(gpu) {
  const list = (what, names) => names.length > 0 && `${what}${names.join(", ")}`;
  return [
    gpu.duty !== "full" && gpu.duty,
    list("clock limited: ", (gpu.reasons ?? []).filter((reason) => reason !== "idle")),
    list("sensor missing: ", gpu.missing),
    list("sensor frozen: ", gpu.frozen),
    ...gpu.faults.map(({ code, count }) => `${gpu.kind === "nvidia" ? "XID" : "fault"} ${code} ×${count}`),
    gpu.ecc?.uncorrected > 0 && `${gpu.ecc.uncorrected} uncorrected memory errors`,
    gpu.remapping?.failed && "memory row remapping failed",
    gpu.reading_age_ms > OLD_MS && `reading ${round(gpu.reading_age_ms / 1000)} s old`,
  ].filter(Boolean);
}

const limited = (value, limit, unit) =>
  value === null ? "–" : `${round(value)}${limit === null ? "" : ` of ${round(limit)}`} ${unit}`;

/** A GPU in its node's row: temperature, trend, and its models. */
function cell(one, index) {
  const { node, gpu } = one;
  const replicas = replicasOn(one);
  const models = [...new Set(replicas.map((replica) => replica.model))];
  const waiting = replicas.find((replica) => replica.phase !== "ready");
  const state = gpu.duty !== "full" ? gpu.duty : gpu.band !== "cool" ? gpu.band : waiting?.phase;
  const details = [
    `GPU ${index}: ${gpu.name}`,
    `${limited(gpu.core_clock_mhz, gpu.target_clock_mhz, "MHz")}, ${limited(gpu.power_watts, gpu.power_limit_watts, "W")}`,
    ...models,
    ...notes(gpu),
  ];
  const band = !isLive(node) ? node.health : gpu.duty !== "full" && severity(gpu) < 2 ? gpu.duty : gpu.band;
  return element("li", { class: models.length > 0 ? "cell" : "cell free", "data-band": band, title: details.join("\n") },
    element("p", {}, element("b", {}, gpu.temperature_celsius === null ? "–" : `${round(gpu.temperature_celsius)}°`), state ? ` ${state}` : ""),
    trend(one, limitOf(gpu)),
    element("p", { class: "soft" }, models.map((id) => id.split("/").pop()).join(", ") || "free"));
}

/** A node, with a cell for each of its GPUs. */
function row(node) {
  const setting = { "no-new-shards": "cordoned", drain: "draining" }[node.operator_duty];
  const state = isLive(node) ? setting : node.health;
  return element("li", { class: "node" },
    element("div", {},
      element("h4", {}, `node-${node.id}`, state && element("strong", { class: "alarm" }, ` ${state}`)),
      element("p", { class: "soft", title: node.host ?? undefined }, node.host ?? "")),
    node.boards.length > 0 ? element("ul", { class: "cells" }, gpusOf([node]).map(cell)) : element("p", { class: "soft" }, "no GPUs reported"));
}

/** The details of a GPU. */
function card(one) {
  const { node, gpu } = one;
  const band = isLive(node) ? gpu.band : node.health;
  const celsius = gpu.temperature_celsius;
  const limit = limitOf(gpu);
  const here = load(replicasOn(one));
  const unusual = notes(gpu);
  return element("li", { class: "gpu", "data-band": band },
    element("div", { class: "row" },
      element("h4", { title: `${gpu.name}, ${gpu.id}` }, `node-${node.id}`, element("span", {}, ` GPU ${node.boards.indexOf(gpu)}`)),
      element("strong", { class: "band" }, band)),
    element("p", { class: "heat" },
      element("b", {}, celsius === null ? "–" : round(celsius)),
      limit === undefined ? " °C" : ` of ${round(limit)} °C`),
    trend(one, limit),
    element("dl", {},
      figure("Clock", limited(gpu.core_clock_mhz, gpu.target_clock_mhz, "MHz")),
      figure("Power", limited(gpu.power_watts, gpu.power_limit_watts, "W")),
      figure("Requests", `${here.active} active, ${here.queued} queued`)),
    unusual.length > 0 && element("p", { class: "notes" }, unusual.join(" · ")));
}

function region(status, name) {
  const state = status.regions.find((one) => one.region === name)?.status ?? "healthy";
  const nodes = status.nodes.filter((node) => node.region === name);
  const coordinators = status.coordinators.filter((one) => one.region === name);
  const { active, queued, speed } = loadOf(nodes);
  const live = nodes.filter(isLive).length;
  const heat = ({ gpu }) => severity(gpu) * 1000 - (gpu.headroom_celsius ?? 500);
  const gpus = gpusOf(nodes).sort((one, other) => heat(other) - heat(one));
  const cards = gpus.filter(({ gpu }) => gpus.length <= MOST_CARDS || needsAttention(gpu)).slice(0, MOST_CARDS);
  const products = [...new Set(gpus.map(({ gpu }) => gpu.name))];
  const isFine = (node) => isLive(node) && !node.boards.some(needsAttention);
  const shown = nodes.toSorted((one, other) => Number(isFine(one)) - Number(isFine(other))).slice(0, MOST_NODES).sort((one, other) => one.id - other.id);
  const rest = nodes.length - shown.length;
  return element("section", { class: "region" },
    element("h3", {}, `Region ${name}`, state !== "healthy" && element("strong", { class: "alarm" }, ` ${state}`)),
    element("p", { class: "soft" }, [
      ...coordinators.map(({ id, role }) => `coordinator-${id} (${role})`),
      `${live} of ${plural(nodes.length, "node")} live`,
      ...products.map((product) => `${gpus.filter(({ gpu }) => gpu.name === product).length} × ${product}`),
      `${active} active, ${queued} queued`,
      `${round(speed, 1)} tokens/s`,
    ].join(" · ")),
    shown.length > 0 && element("ul", { class: "nodes" }, shown.map(row)),
    rest > 0 && element("p", { class: "soft" }, `${plural(rest, "more node")} not shown`),
    cards.length > 0 && element("ul", { class: "gpus" }, cards.map(card)));
}

/** Where a shard runs: its node, and its GPUs if they are reported. */
function place(status, id, report) {
  const gpus = status.nodes.find((node) => node.id === id)?.boards ?? [];
  const indices = gpus.flatMap((gpu, index) => (report?.boards.includes(gpu.id) ? [index] : []));
  return indices.length > 0 ? `node-${id} GPU ${indices.join(",")}` : `node-${id}`;
}

/** Describes a replica by its status. While it starts, its nodes' reports have the progress. */
function replicaState({ phase, is_ready: isReady, conditions }, reports) {
  if (phase === "running" || phase === "unknown") {
    const messages = conditions.map((condition) => `it ${condition.message}`).join("; ");
    return [isReady ? "ready" : "not ready", messages].filter(Boolean).join(": ");
  }

  const waiting = reports.find((report) => report?.phase !== "ready");
  const detail = waiting?.last_error ? `${waiting.last_error} (failed attempts: ${waiting.failed_attempts})` : waiting?.detail;
  return [waiting?.phase ?? "placed", detail].filter(Boolean).join(": ");
}

function replica(status, placed) {
  const reports = placed.nodes.map((id) => status.nodes.find((node) => node.id === id)?.replicas
    .find((one) => one.id === placed.id && one.generation === placed.generation));
  const [first] = reports;
  const used = first?.kv_pages_total > 0 ? `${round(100 - (100 * first.kv_pages_free) / first.kv_pages_total)} %` : "–";
  const isGroup = reports.some((one) => one?.ranks > 1);
  const places = placed.nodes.map((id, shard) => `${isGroup ? `member ${shard}: ` : ""}${place(status, id, reports[shard])}`);
  const engine = first?.engine_version ? ` (engine ${first.engine_version})` : "";
  const cells = [places.join("; ") + engine, replicaState(placed.status, reports)];
  const numbers = [first?.active ?? "–", first?.queued ?? "–"];
  const extra = [first ? round(load([first]).speed, 1) : "–", used];
  return element("tr", {},
    element("th", { scope: "row" }, `${placed.id}`),
    cells.map((text) => element("td", {}, text)),
    numbers.map((text) => element("td", { class: "number" }, `${text}`)),
    extra.map((text) => element("td", { class: "number extra" }, text)));
}

function model(status, served) {
  const share = served.traffic_percent ?? 100;
  const facts = [
    `version ${served.version}`,
    `${plural(served.replicas_wanted, "replica")} wanted`,
    `context ${served.context}${served.context_is_estimate ? " (estimate)" : ""}`,
    share < 100 && `${share} % of the requests`,
    served.regions.length > 0 && `only in ${served.regions.join(", ")}`,
  ];
  const column = (text, kind) => element("th", { scope: "col", class: kind }, text);
  return element("section", { class: "model" },
    element("h4", {}, served.id),
    element("p", { class: "soft" }, facts.filter(Boolean).join(" · ")),
    served.replicas.length > 0 && element("table", {},
      element("thead", {}, element("tr", {}, column("Replica"), column("Placed on"), column("State"),
        column("Active", "number"), column("Queued", "number"),
        column("Tokens/s", "number extra"), column("Cache", "number extra"))),
      element("tbody", {}, served.replicas.map((placed) => replica(status, placed)))));
}

/** Returns the versions without those that are only kept for a rollback. A stopped model keeps its newest one. */
function versionsInUse(versions) {
  const isInUse = (version) => version.replicas_wanted > 0 || version.replicas.length > 0;
  const isNewest = (version) => versions.findLast((other) => other.id === version.id) === version;

  return versions.filter((version) => isInUse(version) || isNewest(version));
}

/** Returns the view of the whole cluster. */
export function overview(status) {
  const regions = new Set([...status.coordinators, ...status.nodes].map((one) => one.region));
  return [
    totals(status), leader(status), problems(status),
    ...[...regions].sort().map((name) => region(status, name)),
    element("section", {}, element("h3", {}, "Models"),
      status.models.length > 0 ? versionsInUse(status.models).map((version) => model(status, version)) : element("p", { class: "soft" }, "No model is served.")),
  ].filter(Boolean);
}
