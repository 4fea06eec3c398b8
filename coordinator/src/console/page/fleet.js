// The views of events, batches, tenants and people.

import { get, post } from "./api.js";
import { ask } from "./dialog.js";
import { element } from "./dom.js";
import { overTime, starts, totalsTable } from "./totals.js";
import { actions, alarm, button, command, limits, section, table, time, whole } from "./widgets.js";

export const events = {
  title: "Events",
  load: async ({ signal }) => (await get("/console/events", signal)).events,
  render: (all) => [
    table([
      ["Time", (event) => time(event.time_unix_ms), "short"],
      ["Event", (event) => (event.warning ? alarm(`Warning: ${event.reason}`) : event.reason), "short"],
      ["Model", (event) => event.model || "–", "short"],
      ["Message", (event) => event.message],
    ], all, "Nothing has happened yet."),
  ],
};

export const batches = {
  title: "Batches",
  pauseMs: 5000,
  load: async ({ signal }) => (await get("/console/batches", signal)).batches,
  render: (all) => [
    table([
      ["Batch", (batch) => [element("code", {}, batch.id), element("p", { class: "soft" }, time(batch.created_unix_ms))]],
      ["Tenant", (batch) => batch.tenant],
      ["Model", (batch) => batch.model || "–"],
      ["State", (batch) => [batch.status.replace("_", " "), batch.reason || batch.errors[0]].filter(Boolean).join(": ")],
      ["Done", (batch) => `${whole(batch.completed)} of ${whole(batch.total)}`, "number"],
      ["Failed", (batch) => whole(batch.failed), "number"],
      ["Actions", (batch) => (batch.has_ended ? "–" : actions(batch.id, button("Cancel", "cancel", batch.id)))],
    ], all, "There are no batches. The command helixflow batch run starts one."),
  ],
  actions: {
    cancel: (id) => ask({
      title: `Cancel ${id}`,
      text: "The batch stops, and keeps its results so far.",
      submit: "Cancel the batch",
      isDangerous: true,
      command: () => command(["batch", "cancel", id]),
      run: () => post("/console/batches/cancel", { id }).then(() => "The batch is cancelled."),
    }),
  },
};

const HOLDERS = { tenant: "all together", "each-user": "each person", "each-key": "each key" };
const LIMITS = {
  requests_per_minute: "Requests a minute",
  tokens_per_minute: "Tokens a minute",
  concurrent_requests: "Requests at once",
  tokens_per_month: "Tokens a month",
};
const quotaOf = (tenant, holder) => tenant.quotas?.[holder.replace("-", "_")];

const editQuota = (holder) => (name, all) => ask({
  title: `Limits of ${name}, for ${HOLDERS[holder]}`,
  text: holder === "each-key"
    ? "An empty field means no limit. People create their own keys, each with a fresh limit: to limit them, set the same for each user."
    : "An empty field means no limit.",
  fields: Object.entries(LIMITS).map(([key, label]) =>
    ({ name: key, label, type: "number", min: 0, value: quotaOf(all.find((one) => one.tenant === name), holder)?.[key] ?? undefined })),
  submit: "Save",
  command: (values) => command(["tenant", "quota", name],
    { for: holder, ...Object.fromEntries(Object.keys(LIMITS).map((key) => [key.replaceAll("_", "-"), values[key] ?? "none"])) }),
  run: (values) => post("/console/tenants/quota", { tenant: name, holder, ...values }).then(() => `The limits of ${name} are saved.`),
});

export const tenants = {
  title: "Tenants",
  pauseMs: 5000,
  load: async ({ signal }) => (await get("/console/tenants", signal)).tenants,
  render(all) {
    const used = (one, holder) => holder === "tenant" && (one.quotas?.tenant?.tokens_per_month ?? null) !== null && ` (${whole(one.tokens_this_month)} used)`;
    const column = ([holder, whom]) => [`Limits for ${whom}`, (one) => element("div", { class: "intro" },
      element("span", {}, limits(quotaOf(one, holder)) || "none", used(one, holder)),
      actions(`the limits of ${one.tenant} for ${whom}`, button("Edit", holder, one.tenant)))];
    return [table([
      ["Tenant", (one) => one.tenant],
      ["Regions", (one) => one.regions.join(", ") || "all"],
      ...Object.entries(HOLDERS).map(column),
    ], all, "There are no tenants. The first key or sign-in creates one.")];
  },
  actions: Object.fromEntries(Object.keys(HOLDERS).map((holder) => [holder, editQuota(holder)])),
};

/** Joins usage and access: somebody may have either without the other. */
function peopleRows({ by_person: used = [], people: known }) {
  const rows = new Map();
  for (const one of [...used, ...known]) {
    const id = JSON.stringify([one.name, one.tenant]);
    rows.set(id, { ...rows.get(id), ...one });
  }
  return [...rows.values()];
}

const count = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;
const access = (one) => (one.keys ? [one.role, count(one.sign_ins, "sign-in"), count(one.keys.length, "key")].filter(Boolean).join(" · ") : "");

export const people = {
  title: "People",
  pauseMs: 5000,
  load: ({ signal, query }) => get(`/console/people?since=${starts(query)[0]}`, signal),
  render: (data, { query }) => [
    ...overTime("people", data, query),
    section("By person", totalsTable([
      ["Person", (one) => [one.name || (one.tenant ? "No person named" : "Erased, or of another region"), element("p", { class: "soft" }, access(one))]],
      ["Tenant", (one) => one.tenant || "–"],
    ], peopleRows(data), [["Actions", (one) => (one.keys ? actions(one.name, button("Revoke", "revoke", one.name)) : "–"), "short"]])),
    data.by_model && section("By model", totalsTable([["Model", (row) => row.name || "None named"]], data.by_model)),
  ],
  actions: {
    revoke: (name) => ask({
      title: `Revoke ${name}`,
      text: "The person is signed out everywhere, and loses their keys and their unfinished batches. To keep them out, also remove them from their groups at the identity provider.",
      submit: "Revoke",
      isDangerous: true,
      command: () => command(["console", "revoke", name]),
      run: () => post("/console/people/revoke", { name }).then((report) => {
        const certificate = report.has_certificate ? " Their admin's certificate stays valid until `helixflow certificate revoke` ends it." : "";
        return `${name} is signed out, and has no keys any more.${certificate}`;
      }),
    }),
  },
};
