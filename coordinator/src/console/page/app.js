// The console's shell: finds out who visits, shows the view that the address names, and keeps it current while the page is visible.
//
// A view has a `title`. `load` fetches its data and `render` turns that into elements; or else `run` fills the page itself. An element
// with `data-action` calls that function of the view's `actions`, with its `data-id` and the data.

import { agents, keys, usage } from "./account.js";
import { SESSION, explain, get, hasKey, hasSession, next, post } from "./api.js";
import { charts } from "./charts.js";
import { chat } from "./chat.js";
import { cluster, nodes } from "./cluster.js";
import { become, element, say } from "./dom.js";
import { batches, events, people, tenants } from "./fleet.js";
import { logs } from "./logs.js";
import { models } from "./models.js";
import { completeSignIn, signIn } from "./sign-in.js";

const PAUSE_MS = 2000;
const TIMEOUT_MS = 10_000;
const ENDED = "helixflow-session-ended";

const ACCOUNT = { chat, keys, usage, agents };
const MENUS = {
  guest: { Cluster: { cluster }, You: { chat, "sign-in": signIn } },
  member: { You: ACCOUNT },
  admin: { Cluster: { cluster, charts, models, nodes, events, batches, tenants, people }, You: ACCOUNT },
};

const [place, title, signOut] = ["view", "title", "sign-out"].map((id) => document.getElementById(id));
let home;
let shown = { leaving: new AbortController() };

/** Waits until the data is due again, or has been changed. */
function pause(ms) {
  return new Promise((resolve) => {
    const done = () => {
      clearTimeout(timer);
      document.removeEventListener("changed", done);
      resolve();
    };
    const timer = setTimeout(done, ms);
    document.addEventListener("changed", done);
  });
}

async function keepCurrent(view, visit) {
  let updated;
  while (!visit.signal.aborted) {
    try {
      const data = await view.load({ ...visit, signal: AbortSignal.any([visit.signal, AbortSignal.timeout(TIMEOUT_MS)]) });
      if (visit.signal.aborted) return;
      [shown.data, updated] = [data, new Date()];
      become(place, element("div", { id: "view" }, ...view.render(data, visit)));
      say("freshness", "");
    } catch (error) {
      if (visit.signal.aborted) return;
      const since = updated ? `This is the state at ${updated.toLocaleTimeString()}. No news since then` : "This view cannot be shown";
      place.className = "old";
      place.removeAttribute("aria-busy");
      if (!updated) place.replaceChildren();
      say("freshness", `${since}: ${explain(error)}.`);
    }
    await pause(view.pauseMs ?? PAUSE_MS);
    while (document.hidden) await next("visibilitychange");
  }
}

function showMenu(menu, current) {
  const link = ([name, view]) => element("li", {}, element("a", { href: `#${name}`, "aria-current": name === current && "page" }, view.title));
  const groups = Object.entries(menu).map(([name, views]) => element("ul", { "aria-label": name }, Object.entries(views).map(link)));
  document.getElementById("views").replaceChildren(...groups);
}

function show() {
  const [wanted, query] = location.hash.slice(1).split("?");
  const menu = MENUS[me?.role ?? "guest"];
  const views = Object.assign(me?.role === "admin" ? { logs } : {}, ...Object.values(menu));
  const name = Object.hasOwn(views, wanted) ? wanted : home;
  const view = views[name];
  shown.leaving.abort();
  shown = { view, leaving: new AbortController() };
  showMenu(menu, name === "logs" ? "models" : name);
  say("title", view.title);
  say("freshness", "");
  document.title = `${view.title} · HelixFlow`;
  document.querySelector("dialog")?.close();
  become(place, element("div", { id: "view", "aria-busy": view.load && "true" }, view.load && element("p", { class: "soft" }, "Loading …")));
  const visit = { me, query: new URLSearchParams(query), signal: shown.leaving.signal, place };
  if (view.run) view.run(visit);
  else keepCurrent(view, visit);
}

function act(event) {
  const source = event.target.closest("[data-action]");
  // A list acts when it changes, and a button when it is clicked.
  if (!source || (source.tagName === "SELECT") !== (event.type === "change")) return;
  say("notice", "");
  shown.view.actions[source.dataset.action](source.dataset.id ?? source.value, shown.data, me);
}

function forgetSession() {
  localStorage.removeItem(SESSION);
  location.reload();
}

/** Returns the person who is signed in, and waits for a coordinator that does not answer. */
async function identify() {
  while (hasSession()) {
    try {
      return await get("/console/me", AbortSignal.timeout(TIMEOUT_MS));
    } catch (error) {
      say("freshness", `The console cannot be shown: ${explain(error)}.`);
      await pause(PAUSE_MS);
    }
  }
}

document.addEventListener("session-ended", () => {
  sessionStorage.setItem(ENDED, "Your sign-in has expired or was revoked.");
  forgetSession();
});
const problem = (await completeSignIn()) ?? sessionStorage.getItem(ENDED);
sessionStorage.removeItem(ENDED);
const me = await identify();
if (me) {
  home = me.role === "admin" ? "cluster" : "keys";
  say("name", me.cluster);
  say("person", `${me.name} · ${me.role} · ${me.tenant}`);
  signOut.hidden = false;
} else {
  const seesCluster = !problem && (await get("/v1/status", AbortSignal.timeout(TIMEOUT_MS)).then(() => true, () => false));
  home = seesCluster ? "cluster" : hasKey() && !problem ? "chat" : "sign-in";
  if (problem) history.replaceState(null, "", "#sign-in");
}
show();
say("notice", problem ?? "");

addEventListener("hashchange", () => {
  if (location.hash.startsWith("#link=")) return location.reload();
  say("notice", "");
  show();
  title.focus();
});
addEventListener("storage", ({ key }) => key === SESSION && location.reload());
place.addEventListener("click", act);
place.addEventListener("change", act);
document.getElementById("skip").addEventListener("click", () => title.focus());
signOut.addEventListener("click", () =>
  post("/console/sign-out").then(forgetSession, (error) => say("notice", `You are still signed in: ${explain(error)}.`)));
