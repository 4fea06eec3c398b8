// The views of a person's own keys, usage and coding agents.

import { chatModels, get, post } from "./api.js";
import { ask } from "./dialog.js";
import { element } from "./dom.js";
import { overTime, starts, totalsTable } from "./totals.js";
import { actions, alarm, button, command, copyable, empty, limits, problems, section, table, time, whole } from "./widgets.js";

const USUAL_KEY_DAYS = 30;
const AGENT_NAMES = { claude: "Claude Code", codex: "Codex", opencode: "OpenCode" };

export const keys = {
  title: "My keys",
  pauseMs: 10_000,
  load: async ({ signal }) => (await get("/console/keys", signal)).keys,
  render: (all, { me }) => [
    element("div", { class: "intro" },
      element("p", { class: "soft" }, `Programs call the models with these keys. They count towards your limits in tenant ${me.tenant}.`),
      button("Create a key", "create", "", "primary")),
    table([
      ["Name", (key) => key.name],
      ["Id", (key) => element("code", {}, key.id)],
      ["Expires", (key) => (key.expires_unix_ms < Date.now() ? alarm("expired") : time(key.expires_unix_ms))],
      ["Actions", (key) => actions(key.name, button("Revoke", "revoke", key.id))],
    ], all, "You have no keys yet."),
  ],
  actions: {
    create: (_, __, me) => ask({
      title: "Create a key",
      fields: [
        { name: "name", label: "Name", hint: "Where you will use it, such as laptop", required: "", maxlength: 64 },
        { name: "days", label: "Valid for days", type: "number", min: 1, max: me.max_key_days, required: "", value: Math.min(USUAL_KEY_DAYS, me.max_key_days) },
      ],
      submit: "Create",
      run: async (values) => [element("p", {}, "Copy the key now. It is not shown again."), copyable("the key", (await post("/console/keys", values)).key)],
    }),
    revoke: (id, all) => ask({
      title: `Revoke ${all.find((key) => key.id === id).name}`,
      text: "Programs that use this key are refused from now on.",
      submit: "Revoke",
      isDangerous: true,
      run: () => post("/console/keys/revoke", { id }).then(() => "The key is revoked."),
    }),
  },
};

export const usage = {
  title: "My usage",
  load: ({ signal, query }) => Promise.all([`usage?since=${starts(query)[0]}`, "keys", "me"].map((path) => get(`/console/${path}`, signal))),
  render([sums, { keys: own }, me], { query }) {
    const keyName = ({ name: id }) => (id ? own.find((key) => key.id === id)?.name ?? `${id} (revoked)` : "Without a key, as in the chat");
    const used = me.limits.tokens_per_month === null ? "" : ` You have used ${whole(me.tokens_this_month)} this month.`;
    return [
      ...overTime("usage", sums, query),
      limits(me.limits) !== "" && element("p", {}, `Your limits: ${limits(me.limits)}.${used}`),
      sums.by_model && section("By model", totalsTable([["Model", (row) => row.name || "None named"]], sums.by_model)),
      sums.by_key && section("By key", totalsTable([["Key", keyName]], sums.by_key)),
    ];
  },
};

function agentSection({ program, file, settings, key_variable: keyVariable, ca_variable: caVariable, warning }, model, needsCa) {
  const name = AGENT_NAMES[program];
  const exports = `export ${keyVariable}=${keyVariable === "HELIXFLOW_API_KEY" ? "KEY" : "$HELIXFLOW_API_KEY"}\n`
    + (needsCa ? `export ${caVariable}="$PWD/authorities.pem"\n` : "");
  const options = { url: location.origin, authorities: needsCa ? "authorities.pem" : undefined, model };
  return element("section", { class: "card" },
    element("h3", {}, name),
    problems(warning ? [`${warning}.`] : []),
    copyable(`the command for ${name}`, command(["connect", program], options)),
    element("details", {},
      element("summary", {}, `Set up ${name} without helixflow`),
      element("p", {}, file ? `Put these settings into ${file}:` : "Set these variables:"),
      copyable(`the settings of ${name}`, file ? settings : settings + exports),
      file !== null && [element("p", {}, "And set:"), copyable(`the variables of ${name}`, exports)]));
}

export const agents = {
  title: "Coding agents",
  pauseMs: 60_000,
  async load({ signal, query }) {
    const models = await chatModels(signal);
    const model = models.find(({ id }) => id === query.get("model")) ?? models[0];
    const choice = model && new URLSearchParams({ url: location.origin, model: model.id, context: model.max_model_len ?? 0 });
    return { models, model: model?.id, ...(model && (await get(`/console/agents?${choice}`, signal))) };
  },
  render({ models, model, agents: all, authorities }) {
    if (!model) return [empty("No model is ready for you yet. Ask an admin to add one.")];
    const needsCa = location.protocol === "https:" && authorities !== "";
    const download = element("a", { href: `data:application/x-pem-file,${encodeURIComponent(authorities)}`, download: "authorities.pem" }, "authorities.pem");
    return [
      element("div", { class: "row narrow" },
        element("label", { for: "agent-model" }, "Model"),
        element("select", { id: "agent-model", "data-action": "choose" }, models.map(({ id }) => element("option", { selected: id === model && "" }, id)))),
      element("p", {}, element("a", { href: "#keys" }, "Create a key"), needsCa && [", download ", download, ","], " and put the key into your shell:"),
      copyable("the variable for the key", "export HELIXFLOW_API_KEY=KEY"),
      all.map((agent) => agentSection(agent, model, needsCa)),
    ];
  },
  actions: {
    choose(model) {
      location.hash = `agents?${new URLSearchParams({ model })}`;
    },
  },
};
