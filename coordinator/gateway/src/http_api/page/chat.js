// A conversation with a model. It is kept in memory only: whoever reloads the page starts anew.

import { Refusal, call, explain, hasKey, useKey } from "./api.js";
import { element, say } from "./dom.js";

const [access, key, conversation, problem, question, model, text, send, restart] =
  ["access", "key", "conversation", "problem", "question", "model", "text", "send", "restart"].map((id) => document.getElementById(id));

const RETRY_MS = 5000;

let messages = [];
let running;
let retry;

/** Asks for an API key, or says where one can be entered: a key that is sent without encryption is lost. */
function askForKey(refusal) {
  access.hidden = location.protocol !== "https:";
  say("access-text", hasKey() ? refusal.message : "To chat, enter an API key.");
  if (access.hidden) {
    const address = `https://${location.host}/`;
    problem.replaceChildren("This cluster takes API keys only over TLS: open ", element("a", { href: address }, address));
  }
}

/** Fills the list of models, and tries again later if there is none. */
async function listModels() {
  clearTimeout(retry);
  try {
    const models = (await (await call("/v1/models")).json()).data.filter(({ task }) => (task ?? "generate") === "generate");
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

function show(role, name) {
  const words = element("p", { dir: "auto" });
  const shown = element("article", { class: role }, element("h3", {}, name), words);
  conversation.append(shown);
  shown.scrollIntoView({ block: "nearest" });
  return { shown, words };
}

/** Returns the data of each server-sent event. */
async function* events(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const parts = (rest + value).split("\n\n");
    rest = parts.pop();
    for (const part of parts) {
      const data = part.split("\n").filter((line) => line.startsWith("data:")).map((line) => line.slice(5).trimStart());
      if (data.length > 0 && data[0] !== "[DONE]") yield JSON.parse(data.join("\n"));
    }
  }
}

/** Writes the answer as it comes, and returns why it ended. */
async function receive(words, signal) {
  const answer = await call("/v1/chat/completions", {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    // The most likely answer, as `helixflow chat` gives it.
    body: JSON.stringify({ model: model.value, messages, temperature: 0, stream: true }),
    signal,
  });
  let reason;
  for await (const { error, choices } of events(answer.body)) {
    if (error) throw new Refusal(answer.status, error.message);
    const [choice] = choices;
    const isAtEnd = conversation.scrollHeight - conversation.scrollTop - conversation.clientHeight < 40;
    words.append(choice?.delta.content ?? "");
    if (isAtEnd) conversation.scrollTop = conversation.scrollHeight;
    reason = choice?.finish_reason ?? reason;
  }
  return reason;
}

async function ask() {
  const asked = text.value;
  const own = show("user", "You");
  const history = messages;
  history.push({ role: "user", content: asked });
  own.words.append(asked);
  const { shown, words } = show("assistant", model.value);
  text.value = "";
  say("problem", "");
  running = new AbortController();
  send.textContent = "Stop";
  // A screen reader waits for the whole answer.
  conversation.setAttribute("aria-busy", "true");
  try {
    const reason = await receive(words, running.signal);
    if (reason === "length") shown.append(element("small", {}, "The answer has reached its greatest length."));
  } catch (error) {
    if (running.signal.aborted) shown.append(element("small", {}, "Stopped."));
    else if (error instanceof Refusal && error.status === 401) askForKey(error);
    else say("problem", `No further answer: ${explain(error)}.`);
  }
  if (words.textContent) {
    history.push({ role: "assistant", content: words.textContent });
  } else if (history === messages) {
    // The question can be sent again.
    history.pop();
    own.shown.remove();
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
listModels();
