// The views of the whole cluster and of its nodes.

import { Refusal, get, post } from "./api.js";
import { ask } from "./dialog.js";
import { element, say } from "./dom.js";
import { alarms, overview, remember } from "./overview.js";
import { actions, alarm, button, command, empty, sentence, table } from "./widgets.js";

const DUTIES = { "no-new-shards": "cordoned", drain: "draining" };

export const cluster = {
  title: "Overview",
  async load({ me, signal }) {
    try {
      return await get(me ? "/console/status" : "/v1/status", signal);
    } catch (error) {
      if (error instanceof Refusal && [401, 403].includes(error.status)) return undefined;
      throw error;
    }
  },
  render(status) {
    if (!status) return [empty("Only admins see the cluster. ", element("a", { href: "#sign-in" }, "Sign in"), ", or enter a read-only key in the chat.")];
    remember(status);
    say("name", status.cluster);
    say("announcement", alarms(status));
    return overview(status);
  },
};

function state(node, waits) {
  const duty = node.operator_duty === "drain" && node.replicas.length === 0 ? "drained" : DUTIES[node.operator_duty];
  const health = node.health === "live" && !duty ? "live" : alarm([node.health !== "live" && node.health, duty].filter(Boolean).join(", "));

  const reasons = waits.filter((wait) => wait.node === node.id);
  return [health, ...reasons.map((wait) => element("p", { class: "progress" }, sentence(wait.message)))];
}

const change = (verb, title, text, done) => (id) => ask({
  title: `${title} node-${id}`,
  text,
  submit: title,
  command: () => command(["node", verb, `node-${id}`]),
  run: () => post(`/console/nodes/${verb}`, { node: Number(id) }).then(() => `node-${id} ${done}.`),
});

export const nodes = {
  title: "Nodes",
  load: ({ signal }) => get("/console/status", signal),
  render: (status) => [
    table([
      ["Node", (node) => `node-${node.id}`],
      ["Host", (node) => node.host ?? "–"],
      ["Region", (node) => [node.region, node.zone].filter(Boolean).join(" / ")],
      ["State", (node) => state(node, status.waits)],
      ["GPUs", ({ boards }) => (boards.length > 0 ? `${boards.length} × ${boards[0].name}` : "none")],
      ["Models", (node) => [...new Set(node.replicas.map((replica) => replica.model))].join(", ") || "none"],
      ["Actions", (node) => actions(`node-${node.id}`,
        node.operator_duty !== "drain" && button("Drain", "drain", node.id), node.operator_duty in DUTIES && button("Uncordon", "uncordon", node.id))],
    ], status.nodes, "The cluster has no nodes. The command helixflow token create --command prints a line that adds one."),
  ],
  actions: {
    drain: change("drain", "Drain", "Its replicas move to other nodes, each once its successor is ready. A replica that fits nowhere else stays.", "is draining"),
    uncordon: change("uncordon", "Uncordon", "The node takes replicas again.", "takes replicas again"),
  },
};
