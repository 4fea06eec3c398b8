// Signing in: with the link of `helixflow console`, or at the identity provider.

import { SESSION, explain, get, post } from "./api.js";
import { element, say } from "./dom.js";
import { button } from "./widgets.js";

/** The sign-in that this tab has begun at the provider. */
const BEGUN = "helixflow-sign-in";
const ANONYMOUS = { isAnonymous: true };

function readProof() {
  const query = new URLSearchParams(location.search);
  const link = new URLSearchParams(location.hash.slice(1)).get("link");
  if (!link && !query.has("state")) return undefined;
  const begun = JSON.parse(sessionStorage.getItem(BEGUN));
  sessionStorage.removeItem(BEGUN);
  // Neither secret may stay in the history.
  history.replaceState(null, "", "/");
  if (link) return { link };
  if (begun?.state !== query.get("state")) throw new Error("it was not begun in this tab");
  if (!query.has("code")) throw new Error(`the provider says ${query.get("error_description") ?? query.get("error")}`);
  return { code: query.get("code"), verifier: begun.verifier };
}

/** Exchanges the link or the code in the address for a session. Returns a text if that fails. */
export async function completeSignIn() {
  try {
    const proof = readProof();
    if (proof) localStorage.setItem(SESSION, (await post("/console/sign-in", proof, ANONYMOUS)).session);
  } catch (error) {
    return `You are not signed in: ${explain(error)}.`;
  }
}

export const signIn = {
  title: "Sign in",
  pauseMs: 60_000,
  load: ({ signal }) => get("/console/options", signal, ANONYMOUS),
  render: ({ has_provider: hasProvider }) => [
    element("section", { class: "card narrow" },
      hasProvider && element("p", {}, button("Sign in with your organization", "provider", "", "primary")),
      element("p", {}, hasProvider ? "Or open the link that an admin prints with this command:" : "Open the link that an admin prints with this command:"),
      element("pre", {}, "helixflow console"),
      element("p", { class: "soft" }, "With an API key, you can ", element("a", { href: "#chat" }, "chat"), " without signing in.")),
  ],
  actions: {
    async provider() {
      try {
        const { url, ...begun } = await post("/console/provider", {}, ANONYMOUS);
        sessionStorage.setItem(BEGUN, JSON.stringify(begun));
        location.assign(url);
      } catch (error) {
        say("notice", `You are not signed in: ${explain(error)}.`);
      }
    },
  },
};
