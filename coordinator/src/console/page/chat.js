// A conversation with a model. It is kept in memory only: whoever reloads the page starts anew.

import { Refusal, call, chatModels, explain, hasKey, parts, useKey } from "./api.js";
import { become, element, say } from "./dom.js";
import { markdown } from "./markdown.js";

const [view, access, conversation, problem, send, restart] =
  ["chat-view", "access", "conversation", "problem", "send", "restart"].map((id) => document.getElementById(id));
const key = /** @type {HTMLInputElement} */ (document.getElementById("key"));
const question = /** @type {HTMLFormElement} */ (document.getElementById("question"));
const model = /** @type {HTMLSelectElement} */ (document.getElementById("model"));
const text = /** @type {HTMLTextAreaElement} */ (document.getElementById("text"));

const RETRY_MS = 5000;
/** An answer is rendered again as a whole, so not for each token. */
const RENDER_MS = 50;

let messages = [];
let running;
let retry;

/** Asks for an API key, or says where one can be entered: a key that is sent without encryption is lost. */
function askForKey(refusal) {
  access.hidden = location.protocol !== "https:";
  say("access-text", hasKey() ? refusal.message : "To chat, sign in or enter an API key.");
  if (access.hidden) {
    const address = `https://${location.host}/`;
    problem.replaceChildren("This cluster takes API keys only over TLS: open ", element("a", { href: address }, address));
  }
}

/** Fills the list of models, and tries again later if there is none. */
async function listModels() {
  clearTimeout(retry);
  if (view.hidden) return;
  try {
    const models = await chatModels();
    const chosen = model.value;
    model.replaceChildren(...models.map(({ id }) => element("option", { selected: id === chosen }, id)));
    access.hidden = true;
    if (models.length > 0) {
      if (retry) say("problem", "");
      retry = undefined;
      return;
    }
    say("problem", "No model is ready.");
  } catch (error) {
    if (error instanceof Refusal && error.status === 401) return askForKey(error);
    say("problem", `The models are not known: ${explain(error)}.`);
  }
  retry = setTimeout(listModels, RETRY_MS);
}

function show(role, name, content) {
  const shown = element("article", { class: role }, element("h3", {}, name), content);
  conversation.append(shown);
  shown.scrollIntoView({ block: "nearest" });
  return shown;
}

/** An answer on the page: its reasoning, folded, and its text as Markdown. */
class Answer {
  text = "";
  #words = element("div");
  #reasoning;
  #timer;
  shown = show("assistant", model.value, this.#words);

  get isEmpty() {
    return !this.text && !this.#reasoning;
  }

  add({ content, reasoning_content: reasoning }) {
    if (reasoning) {
      if (!this.#reasoning) {
        this.#reasoning = element("div", { dir: "auto" });
        this.#words.before(element("details", {}, element("summary", {}, "Reasoning"), this.#reasoning));
      }
      this.#reasoning.append(reasoning);
    }
    this.text += content ?? "";
    this.#timer ??= setTimeout(() => this.render(), RENDER_MS);
  }

  render() {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    const isAtEnd = conversation.scrollHeight - conversation.scrollTop - conversation.clientHeight < 40;
    become(this.#words, element("div", {}, markdown(this.text)));
    if (isAtEnd) conversation.scrollTop = conversation.scrollHeight;
  }
}

/** Returns the data of each server-sent event. */
async function* events(body) {
  for await (const part of parts(body, "\n\n")) {
    const data = part.split("\n").filter((line) => line.startsWith("data:")).map((line) => line.slice(5).trimStart());
    if (data.length > 0 && data[0] !== "[DONE]") yield JSON.parse(data.join("\n"));
  }
}

/** Writes the answer as it comes, and returns why it ended. */
async function receive(answer, signal) {
  const reply = await call("/v1/chat/completions", {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    // The most likely answer, as `helixflow chat` gives it.
    body: JSON.stringify({ model: model.value, messages, temperature: 0, stream: true }),
    signal,
  });
  let reason;
  for await (const { error, choices } of events(reply.body)) {
    if (error) throw new Refusal(reply.status, error.message);
    const [choice] = choices;
    answer.add(choice?.delta ?? {});
    reason = choice?.finish_reason ?? reason;
  }
  return reason;
}

async function ask() {
  const asked = text.value;
  const own = show("user", "You", element("p", { dir: "auto" }, asked));
  const history = messages;
  history.push({ role: "user", content: asked });
  const answer = new Answer();
  const { shown } = answer;
  text.value = "";
  say("problem", "");
  running = new AbortController();
  send.textContent = "Stop";
  // A screen reader waits for the whole answer.
  conversation.setAttribute("aria-busy", "true");
  try {
    const reason = await receive(answer, running.signal);
    if (reason === "length") shown.append(element("small", {}, "The answer has reached its greatest length."));
  } catch (error) {
    if (running.signal.aborted) shown.append(element("small", {}, "Stopped."));
    else if (error instanceof Refusal && error.status === 401) askForKey(error);
    else say("problem", `No further answer: ${explain(error)}.`);
  }
  answer.render();
  if (!answer.isEmpty) {
    history.push({ role: "assistant", content: answer.text });
  } else if (history === messages) {
    // The question can be sent again.
    history.pop();
    own.remove();
    shown.remove();
    text.value ||= asked;
  }
  conversation.removeAttribute("aria-busy");
  send.textContent = "Send";
  running = undefined;
}

question.addEventListener("submit", (event) => {
  event.preventDefault();
  ask();
});
send.addEventListener("click", (event) => {
  if (!running) return;
  event.preventDefault();
  running.abort();
});
text.addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  if (!running) question.requestSubmit();
});
restart.addEventListener("click", () => {
  running?.abort();
  messages = [];
  conversation.replaceChildren();
  say("problem", "");
  text.focus();
});
access.addEventListener("submit", async (event) => {
  event.preventDefault();
  useKey(key.value);
  await listModels();
  if (access.hidden) text.focus();
});

document.addEventListener("visibilitychange", () => document.hidden || listModels());

export const chat = {
  title: "Chat",
  run({ signal }) {
    view.hidden = false;
    signal.addEventListener("abort", () => (view.hidden = true));
    listModels();
  },
};
