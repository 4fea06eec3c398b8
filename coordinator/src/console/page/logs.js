// The view that follows the engine logs of a model.

import { call, explain, parts } from "./api.js";
import { element, say } from "./dom.js";
import { command, copyable, empty } from "./widgets.js";

/** The lines of each log that the page keeps. */
const MAX_LINES = 5000;
const RETRY_MS = 5000;
/** The colours and cursor movements of a terminal. */
// eslint-disable-next-line no-control-regex -- such a sequence begins with the escape character
const ESCAPES = /\x1b\[[0-9;?]*[A-Za-z]/g;

function append(block, lines) {
  const isAtEnd = block.scrollHeight - block.scrollTop - block.clientHeight < 40;
  // A progress bar overwrites its line.
  block.append(...lines.map((line) => `${line.trimEnd().split("\r").at(-1).replace(ESCAPES, "")}\n`));
  while (block.childNodes.length > MAX_LINES) block.firstChild.remove();
  if (isAtEnd) block.scrollTop = block.scrollHeight;
}

/** Each connection begins with the end of every log, so it replaces what the one before has shown. */
async function follow(name, list, signal) {
  const reply = await call(`/console/logs?${new URLSearchParams({ name })}`, { signal });
  const blocks = new Map();
  say("freshness", "");
  for await (const part of parts(reply.body, "\n")) {
    const { node, file, lines, warning } = JSON.parse(part);
    if (warning) say("freshness", `${node ? `node-${node}: ` : ""}${warning}.`);
    if (lines.length === 0) continue;
    const title = `node-${node} · ${file}`;
    if (blocks.size === 0) list.replaceChildren();
    if (!blocks.has(title)) {
      blocks.set(title, element("pre", { class: "log", tabindex: 0, role: "group", "aria-label": title }));
      list.append(element("h3", {}, title), blocks.get(title));
    }
    append(blocks.get(title), lines);
  }
}

export const logs = {
  title: "Engine logs",
  async run({ query, signal, place }) {
    const name = query.get("name") ?? "";
    const list = element("section", {}, empty("There is no log yet. An engine begins one when it starts; the built-in engine has none."));
    place.replaceChildren(copyable("the command", `${command(["logs", name])} --follow`), list);
    while (!signal.aborted) {
      await follow(name, list, signal).catch((error) => signal.aborted || say("freshness", `The logs are not followed: ${explain(error)}.`));
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  },
};
