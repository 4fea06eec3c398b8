// Charts in SVG, and the view of the cluster's last hour.

import { get } from "./api.js";
import { element } from "./dom.js";
import { compact, problems } from "./widgets.js";

const [WIDTH, HEIGHT] = [600, 100];
const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;
const CLOCK = new Intl.DateTimeFormat(undefined, { timeStyle: "short" });

/** Returns the end of an axis: a round number at or above the highest value. */
function ceiling(highest) {
  if (!(highest > 0)) return 1;
  const unit = 10 ** Math.floor(Math.log10(highest));
  return unit * [1, 2, 4, 6, 8, 10].find((step) => step * unit >= highest * 0.999999);
}

function frame(title, legend, top, unit, ends, marks) {
  const grid = [0, HEIGHT / 2, HEIGHT].map((y) => element("line", { x1: 0, x2: WIDTH, y1: y, y2: y, class: "grid" }));
  return element("figure", { class: "card chart" },
    element("figcaption", {}, element("h3", {}, title),
      element("ul", { class: "legend" }, legend.map((text, index) => element("li", { class: `series-${index}` }, text)))),
    element("div", { class: "axis", "aria-hidden": "true" }, [top, top / 2, 0].map((value) => element("span", {}, `${compact(value)}${unit}`))),
    element("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" }, grid, marks),
    element("div", { class: "ends", "aria-hidden": "true" }, ends.map((text) => element("span", {}, text))));
}

/** Stacked bars. Each column has a `label` and a value for each of the names. */
export function bars(title, names, columns) {
  const top = ceiling(Math.max(...columns.map(({ values }) => values.reduce((sum, value) => sum + value))));
  const step = WIDTH / columns.length;
  const marks = columns.flatMap(({ label, values }, column) => {
    let y = HEIGHT;
    return values.map((value, index) => {
      const height = (HEIGHT * value) / top;
      y -= height;
      return element("rect", { class: `series-${index}`, x: (column + 0.12) * step, width: 0.76 * step, y, height },
        element("title", {}, `${label}: ${compact(value)} ${names[index]}`));
    });
  });
  return frame(title, names, top, "", [columns[0].label, columns.at(-1).label], marks);
}

/** Lines over the last hour. Each series is a function of a row that returns null for a gap. The legend has the latest values. */
function lines(title, unit, rows, now, series, least = 0) {
  const values = Object.values(series).map((of) => rows.map(of));
  const top = ceiling(Math.max(least, ...values.flat()));
  const marks = values.map((line, index) => {
    const steps = line.map((value, at) => {
      if (value === null) return "";
      const x = Math.max(0, (WIDTH * (rows[at].time_unix_ms - now + HOUR_MS)) / HOUR_MS);
      // The step of no length makes a lone value a dot.
      return `${(line[at - 1] ?? null) === null ? "M" : "L"}${x.toFixed(1)} ${(HEIGHT * (1 - value / top)).toFixed(1)}h0`;
    });
    return element("path", { class: `series-${index}`, d: steps.join("") });
  });
  const legend = Object.keys(series).map((name, index) => {
    const latest = values[index].findLast((value) => value !== null);
    return `${name}: ${latest === undefined ? "no data" : compact(latest) + unit}`;
  });
  return frame(title, legend, top, unit, [now - HOUR_MS, now - HOUR_MS / 2, now].map((ms) => CLOCK.format(ms)), marks);
}

function render({ minutes: known, samples, now_unix_ms: now, warnings }) {
  const byTime = new Map(known?.map((minute) => [minute.time_unix_ms, minute]));
  const starts = Array.from({ length: known ? 60 : 0 }, (_, index) => (Math.floor(now / MINUTE_MS) - 59 + index) * MINUTE_MS);
  const minutes = starts.map((start) => byTime.get(start) ?? { time_unix_ms: start });
  return [
    problems(warnings.map((text) => `Requests may be missing: ${text}.`)),
    !known && element("p", { class: "soft" }, "The coordinator is reading the usage records …"),
    element("div", { class: "charts" },
      lines("Tokens per minute", "", minutes, now, {
        prompt: ({ totals }) => totals?.prompt_tokens ?? 0,
        generated: ({ totals }) => totals?.generated_tokens ?? 0,
      }, 10),
      lines("Time to first token", " s", minutes, now, {
        median: (minute) => minute.first_token_p50_s ?? null,
        "95th percentile": (minute) => minute.first_token_p95_s ?? null,
      }),
      lines("Queues", "", samples, now, { active: (sample) => sample.active, queued: (sample) => sample.queued }, 2),
      lines("Cache hits", " %", minutes, now, {
        "prompt tokens from the cache": ({ totals }) => (totals?.prompt_tokens ? (100 * totals.cached_tokens) / totals.prompt_tokens : null),
      }, 100),
      lines("GPU temperature", " °C", samples, now, { mean: (sample) => sample.mean_celsius, hottest: (sample) => sample.hottest_celsius }, 100),
      lines("GPU power", " kW", samples, now, { "all GPUs": ({ watts }) => watts && watts / 1000 })),
    element("p", { class: "soft" }, "A request counts in the minute in which it began. Queues, temperature and power begin with the start of this coordinator."),
  ];
}

export const charts = { title: "Charts", pauseMs: 5000, load: ({ signal }) => get("/console/history", signal), render };
