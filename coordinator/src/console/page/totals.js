// Usage totals over a period: the choice of the period, the figures, the chart and the tables.

import { bars } from "./charts.js";
import { element } from "./dom.js";
import { compact, empty, figure, percent, problems, table, whole } from "./widgets.js";

const PERIODS = { 1: "24 hours", 7: "7 days", 30: "30 days" };
const HOUR_MS = 3_600_000;
const DAY = new Intl.DateTimeFormat(undefined, { month: "short", day: "numeric" });
const HOUR = new Intl.DateTimeFormat(undefined, { weekday: "short", hour: "numeric" });

const daysOf = (query) => (Object.hasOwn(PERIODS, query.get("days")) ? Number(query.get("days")) : 7);

/** Returns the beginning of each bar: hours for one day, and else days in the browser's time zone. */
export function starts(query) {
  const [days, now] = [daysOf(query), new Date()];
  if (days === 1) return Array.from({ length: 24 }, (_, index) => (Math.floor(now.getTime() / HOUR_MS) - 23 + index) * HOUR_MS);
  return Array.from({ length: days }, (_, index) => new Date(now.getFullYear(), now.getMonth(), now.getDate() - days + 1 + index).getTime());
}

const COLUMNS = [
  ["Requests", ({ totals }) => whole(totals?.requests ?? 0), "number"],
  ["Failed", ({ totals }) => whole(totals?.failed ?? 0), "number"],
  ["Prompt tokens", ({ totals }) => whole(totals?.prompt_tokens ?? 0), "number"],
  ["Cached", ({ totals }) => `${whole(totals?.cached_tokens ?? 0)} (${percent(totals?.cached_tokens, totals?.prompt_tokens)})`, "number"],
  ["Generated", ({ totals }) => whole(totals?.generated_tokens ?? 0), "number"],
];

/** A table of rows with `totals`, between other columns. */
export const totalsTable = (before, rows, after = []) => table([...before, ...COLUMNS, ...after], rows, "No requests in this period.");

/** Returns the choice of the period, with its figures and its chart. */
export function overTime(view, { hours, warnings, is_counting: isCounting }, query) {
  const link = ([days, text]) => element("a", { href: `#${view}?days=${days}`, "aria-current": Number(days) === daysOf(query) && "true" }, text);
  const head = [element("p", { class: "periods" }, Object.entries(PERIODS).map(link)), problems(warnings.map((text) => `Requests may be missing: ${text}.`))];
  if (isCounting) return [...head, empty("The coordinator is reading the usage records …")];
  const [all, format] = [starts(query), daysOf(query) === 1 ? HOUR : DAY];
  const columns = all.map((start) => ({ label: format.format(start), values: [0, 0, 0] }));
  for (const [hour, totals] of hours) {
    const { values } = columns[Math.max(0, all.findLastIndex((start) => start <= hour))];
    [totals.prompt_tokens - totals.cached_tokens, totals.generated_tokens, totals.cached_tokens].forEach((value, index) => (values[index] += Math.max(0, value)));
  }
  const sum = (key) => hours.reduce((total, [, totals]) => total + totals[key], 0);
  return [
    ...head,
    element("dl", { class: "figures" },
      figure("Requests", compact(sum("requests"))), figure("Prompt tokens", compact(sum("prompt_tokens"))),
      figure("Cached", percent(sum("cached_tokens"), sum("prompt_tokens"))), figure("Generated", compact(sum("generated_tokens")))),
    hours.length > 0 && bars("Tokens", ["computed prompt", "generated", "cached prompt"], columns),
  ];
}
