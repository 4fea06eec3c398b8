// Calls the coordinator, with the visitor's API key if there is one. The key stays in this tab.

const KEY = "helixflow-api-key";

/** An answer other than success, or 0 as the status of none. */
export class Refusal extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

export const hasKey = () => sessionStorage.getItem(KEY) !== null;

/** Uses another API key from now on, and lets everybody who waits for one try again. */
export function useKey(key) {
  sessionStorage.setItem(KEY, key);
  document.dispatchEvent(new Event("new-key"));
}

/** Waits for an event of the document. */
export const next = (event) => new Promise((resolve) => document.addEventListener(event, resolve, { once: true }));

export async function call(path, { headers, ...options } = {}) {
  const key = sessionStorage.getItem(KEY);
  const all = { ...headers, ...(key && { Authorization: `Bearer ${key}` }) };
  const reply = await fetch(path, { ...options, headers: all }).catch((error) => {
    throw error.name === "TypeError" ? new Refusal(0, "the coordinator cannot be reached") : error;
  });
  if (reply.ok) return reply;
  const body = await reply.json().catch(() => undefined);
  throw new Refusal(reply.status, body?.error?.message ?? `${reply.status} ${reply.statusText}`);
}

/** What to tell a visitor about an error. */
export const explain = (error) => (error.name === "TimeoutError" ? "the coordinator answers too slowly" : error.message);
