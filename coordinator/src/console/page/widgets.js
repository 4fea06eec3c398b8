// The parts that views share: tables, buttons, formats and command lines.

import { element, say } from "./dom.js";

const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const WHOLE = new Intl.NumberFormat("en");
const TIME = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "short" });

export const compact = (number) => COMPACT.format(number);
export const whole = (number) => WHOLE.format(number);
export const time = (unixMs) => TIME.format(unixMs);
export const percent = (part, all) => (all > 0 ? `${Math.round((100 * part) / all)} %` : "–");
export const empty = (...text) => element("p", { class: "empty" }, ...text);
export const alarm = (text) => element("strong", { class: "alarm" }, text);
export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const figure = (name, value) => element("div", {}, element("dt", {}, name), element("dd", {}, value));
export const section = (name, ...content) => element("section", {}, element("h3", {}, name), ...content);
export const problems = (texts) => texts.length > 0 && element("ul", { class: "problems" }, texts.map((text) => element("li", {}, text)));

/** A button that calls one of the view's actions. */
export const button = (text, action, id, kind) => element("button", { type: "button", class: kind, "data-action": action, "data-id": id }, text);

/** The buttons of a row, each of which tells a screen reader its row's name. */
export function actions(name, ...controls) {
  const present = controls.filter(Boolean);
  present.forEach((control) => control.setAttribute("aria-label", `${control.textContent} ${name}`));
  return element("div", { class: "actions" }, present);
}

/** A table whose first column names its rows. A column is its title, a function of a row, and perhaps a class. */
export function table(columns, rows, ifEmpty) {
  if (rows.length === 0) return empty(ifEmpty);
  const cell = (row) => ([name, of, kind], index) =>
    element(index === 0 ? "th" : "td", { scope: index === 0 && "row", class: kind, "data-label": name }, of(row));
  return element("table", { class: "list" },
    element("thead", {}, element("tr", {}, columns.map(([name, , kind]) => element("th", { scope: "col", class: kind }, name)))),
    element("tbody", {}, rows.map((row) => element("tr", {}, columns.map(cell(row))))));
}

/** Quotes a word for a shell, unless it needs none. */
export const word = (text) => (/^[\w/.+=:@%-]+$/.test(text) ? `${text}` : `'${`${text}`.replaceAll("'", "'\\''")}'`);

/**
 * Returns a command line. Options without a value are left out.
 * @param {unknown[]} words
 * @param {Record<string, unknown>} options
 * @param {string[]} last The words after `--`.
 */
export function command(words, options = {}, last = []) {
  const given = Object.entries(options).filter(([, value]) => value !== undefined).flatMap(([name, value]) => [`--${name}`, value]);
  return ["helixflow", ...words, ...given, ...(last.length > 0 ? ["--", ...last] : [])].map(word).join(" ");
}

/** Text for a terminal or a file. The click is handled below, for all such blocks. */
export const copyable = (name, text) =>
  element("div", { class: "copyable" }, element("pre", {}, text), element("button", { type: "button", "aria-label": `Copy ${name}` }, "Copy"));

document.addEventListener("click", async ({ target }) => {
  if (!(target instanceof Element) || !target.matches(".copyable > button")) return;
  const block = target.previousElementSibling;
  getSelection().selectAllChildren(block);
  // Pages without TLS have no clipboard.
  const isCopied = await navigator.clipboard?.writeText(block.textContent).then(() => true, () => false);
  target.textContent = isCopied ? "Copied" : "Selected";
  say("announcement", target.textContent);
});

/** Describes a quota; empty if it limits nothing. */
export function limits(quota) {
  const named = { requests_per_minute: "requests a minute", tokens_per_minute: "tokens a minute", concurrent_requests: "at once", tokens_per_month: "tokens a month" };
  return Object.entries(named).filter(([key]) => (quota?.[key] ?? null) !== null).map(([key, name]) => `${whole(quota[key])} ${quota[key] === 1 ? name.replace("s ", " ") : name}`).join(", ");
}
