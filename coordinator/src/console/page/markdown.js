// Renders the Markdown that models write. It only builds elements, so HTML in an answer stays text, and an image is a link that
// loads nothing.

import { element } from "./dom.js";

/** Deeper quotes and lists stay text. */
const MAX_DEPTH = 8;

const FENCE = /^( *)(`{3,}|~{3,})[^`]*$/;
const HEADING = /^ {0,3}#{1,6} +(.*)/;
const RULE = /^ {0,3}([-*_])(?: ?\1){2,} *$/;
const QUOTE = /^ {0,3}> ?/;
const ITEM = /^( *)(?:[-*+]|(\d{1,9})[.)]) +/;
const TABLE_RULE = /^(?=.*\|)(?=.*-)[ |:-]+$/;

// The bounds keep a text full of unmatched marks from taking quadratic time.
const INLINE = new RegExp(
  [
    /\\(?<escaped>[!-/:-@[-`{-~])/,
    /(?<ticks>`{1,3})(?<code>[^`].{0,1000}?)\k<ticks>/,
    /!?\[(?<label>[^\]\n]{1,500})\]\((?<address>(?:https?:\/\/|mailto:)[^\s)]{1,2000})\)/,
    /\*\*(?<strong>[^\s].{0,1000}?)(?<!\s)\*\*(?!\*)/,
    /~~(?<del>[^\s].{0,1000}?)~~/,
    /(?<![\w*])(?<mark>[*_])(?<em>[^\s*_].{0,1000}?)(?<!\s)\k<mark>(?!\w)/,
  ].map(({ source }) => source).join("|"),
  "g",
);

function inline(text, depth = 0) {
  const nodes = [];
  let end = 0;
  for (const { 0: whole, index, groups } of depth < MAX_DEPTH ? text.matchAll(INLINE) : []) {
    nodes.push(text.slice(end, index), span(groups, depth + 1));
    end = index + whole.length;
  }
  return [...nodes, text.slice(end)].filter((node) => node !== "");
}

function span(groups, depth) {
  if (groups.escaped) return groups.escaped;
  if (groups.code) return element("code", {}, groups.code);
  if (groups.address) return element("a", { href: groups.address, target: "_blank", rel: "noopener noreferrer" }, groups.label);
  const name = ["strong", "del", "em"].find((name) => groups[name]);
  return element(name, {}, inline(groups[name], depth));
}

/** The lines of a text, which blocks take from the front. */
class Lines {
  constructor(lines) {
    this.rest = lines.toReversed();
  }

  peek(ahead = 0) {
    return this.rest[this.rest.length - 1 - ahead];
  }

  take() {
    return this.rest.pop();
  }

  takeWhile(belongs) {
    const taken = [];
    while (this.rest.length > 0 && belongs(this.peek())) taken.push(this.take());
    return taken;
  }
}

const indentOf = (line) => line.length - line.trimStart().length;
const dedent = (line, width) => line.slice(Math.min(width, indentOf(line)));
const isTable = (lines) => lines.peek().includes("|") && TABLE_RULE.test(lines.peek(1) ?? "");

function codeBlock(lines) {
  const [, indent, fence] = lines.take().match(FENCE);
  const code = lines.takeWhile((line) => !line.trim().startsWith(fence) || /[^`~]/.test(line.trim()));
  lines.take();
  return element("pre", {}, element("code", {}, code.map((line) => dedent(line, indent.length)).join("\n")));
}

function list(lines, depth) {
  const [, indent, start] = lines.peek().match(ITEM);
  const items = [];
  for (let item; (item = lines.peek()?.match(ITEM)) && Boolean(item[2]) === Boolean(start); ) {
    const first = lines.take().slice(item[0].length);
    const rest = lines.takeWhile((line) => !line.trim() || indentOf(line) > indent.length + 1);
    items.push(element("li", {}, blocks([first, ...rest.map((line) => dedent(line, item[0].length))], depth + 1)));
  }
  return element(start ? "ol" : "ul", { start }, items);
}

function table(lines) {
  const cells = (line) => line.trim().replace(/^\||\|$/g, "").split(/(?<!\\)\|/);
  const row = (name, line) => element("tr", {}, cells(line).map((cell) => element(name, {}, inline(cell.trim()))));
  const head = row("th", lines.take());
  lines.take();
  const body = lines.takeWhile((line) => line.includes("|")).map((line) => row("td", line));
  return element("table", {}, element("thead", {}, head), element("tbody", {}, body));
}

function block(lines, depth) {
  const first = lines.peek();
  if (FENCE.test(first)) return codeBlock(lines);
  // The name of the speaker is an h3.
  if (HEADING.test(first)) return element("h4", {}, inline(lines.take().match(HEADING)[1]));
  if (RULE.test(first)) return lines.take() && element("hr");
  if (QUOTE.test(first) && depth < MAX_DEPTH) {
    const quoted = lines.takeWhile((line) => QUOTE.test(line)).map((line) => line.replace(QUOTE, ""));
    return element("blockquote", {}, blocks(quoted, depth + 1));
  }
  if (ITEM.test(first) && depth < MAX_DEPTH) return list(lines, depth);
  if (isTable(lines)) return table(lines);
  const isPlain = (line) => line.trim() && !isTable(lines) && ![FENCE, HEADING, RULE, QUOTE, ITEM].some((start) => start.test(line));
  return element("p", { dir: "auto" }, inline([lines.take(), ...lines.takeWhile(isPlain)].join("\n")));
}

function blocks(texts, depth) {
  const lines = new Lines(texts);
  const made = [];
  while (lines.takeWhile((line) => !line.trim()) && lines.peek() !== undefined) made.push(block(lines, depth));
  return made;
}

/** Returns the elements of a text, which may end in the middle of a block. */
export const markdown = (text) => blocks(text.split(/\r?\n/), 0);
