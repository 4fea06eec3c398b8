// Calls the coordinator with the visitor's session, or else with their API key. A session is shared by the tabs of this origin; a key
// stays in one tab.

const KEY = "helixflow-api-key";
export const SESSION = "helixflow-session";
/** A dry run may read a large repository's headers. */
const ACTION_TIMEOUT_MS = 300_000;

/** An answer other than success, or 0 as the status of none. */
export class Refusal extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

export const hasKey = () => sessionStorage.getItem(KEY) !== null;
export const hasSession = () => localStorage.getItem(SESSION) !== null;
export const useKey = (key) => sessionStorage.setItem(KEY, key);

/** Waits for an event of the document. */
export const next = (event) => new Promise((resolve) => document.addEventListener(event, resolve, { once: true }));

/**
 * @param {string} path
 * @param {RequestInit & { isAnonymous?: boolean }} options
 */
export async function call(path, { headers, isAnonymous, ...options } = {}) {
  const secret = !isAnonymous && (localStorage.getItem(SESSION) ?? sessionStorage.getItem(KEY));
  const all = { ...headers, ...(secret && { Authorization: `Bearer ${secret}` }) };
  const reply = await fetch(path, { ...options, headers: all }).catch((error) => {
    throw error.name === "TypeError" ? new Refusal(0, "the coordinator cannot be reached") : error;
  });
  if (reply.ok) return reply;
  if (reply.status === 401 && secret && hasSession()) document.dispatchEvent(new Event("session-ended"));
  const body = await reply.json().catch(() => undefined);
  throw new Refusal(reply.status, body?.error?.message ?? `${reply.status} ${reply.statusText}`);
}

export const get = async (path, signal, options) => (await call(path, { signal, ...options })).json();

export async function post(path, value = {}, options = {}) {
  const request = { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(value) };
  // Under the page's own policy, Firefox would send the origin "null".
  return get(path, AbortSignal.timeout(ACTION_TIMEOUT_MS), { ...request, referrerPolicy: "strict-origin", ...options });
}

/** Returns the parts of a response body between separators. */
export async function* parts(body, separator) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const found = (rest + value).split(separator);
    rest = found.pop();
    yield* found;
  }
}

/** Returns the models that generate text, as far as the visitor may use them. */
export const chatModels = async (signal) => (await get("/v1/models", signal)).data.filter(({ task }) => (task ?? "generate") === "generate");

/** What to tell a visitor about an error. */
export const explain = (error) => (error.name === "TimeoutError" ? "the coordinator answers too slowly" : error.message);
