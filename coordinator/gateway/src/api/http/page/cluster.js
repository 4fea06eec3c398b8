// Keeps the view of the cluster current while the page is visible, and says how old it is when the coordinator does not answer.

import { Refusal, call, explain, next } from "./api.js";
import { become, element, say } from "./dom.js";
import { alarms, overview, remember } from "./overview.js";

const PAUSE_MS = 2000;
const TIMEOUT_MS = 5000;

const place = document.getElementById("overview");
let updated;

const pause = () => new Promise((resolve) => setTimeout(resolve, PAUSE_MS));

function show(status) {
  updated = new Date();
  remember(status);
  become(place, element("div", { id: "overview" }, ...overview(status)));
  say("name", status.cluster);
  say("announcement", alarms(status));
  say("freshness", "");
  document.body.classList.remove("old");
}

/** Shows why there is no view, or that it is old. */
async function fail(error) {
  if (error instanceof Refusal && [401, 403].includes(error.status)) {
    place.replaceChildren();
    updated = undefined;
    say("name", "");
    say("freshness", "Only operators see the cluster. Clients can chat with its models.");
    return next("new-key");
  }
  const since = updated && `This is the cluster at ${updated.toLocaleTimeString()}. No news since then`;
  document.body.classList.add("old");
  say("freshness", `${since ?? "The cluster is not known yet"}: ${explain(error)}.`);
  return pause();
}

for (;;) {
  while (document.hidden) await next("visibilitychange");
  try {
    const answer = await call("/v1/status", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    show(await answer.json());
    await pause();
  } catch (error) {
    await fail(error);
  }
}
