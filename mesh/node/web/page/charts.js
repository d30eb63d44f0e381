// The charts of the last hour. A point covers the span_s that ended age_s ago; where nothing happened there is a gap.

import { $, bytes, fit, latency, path, percent, put, sum, time } from "./parts.js";

const SPANS_S = [120, 300, 600, 1200, 1800, 3600];
const CACHED = ["engine", "memory", "disk", "peer"];
const tokensOf = (point) => sum(Object.values(point.prompt_tokens));

/** The next round number, in steps of 1, 2 and 5 of `base` ** n. */
function ceiling(value, base) {
  const unit = base ** Math.floor(Math.log(value) / Math.log(base));
  return unit * [1, 2, 5, 10, 20, 50, 100, 200, 500, base].find((step) => step * unit >= value);
}

/** Rows of points that follow each other and have a value. */
function runs(points, has) {
  const found = [];
  points.forEach((point, n) => {
    const before = points[n - 1];
    if (!has(point)) return;
    if (before && has(before) && before.age_s - point.age_s < point.span_s + 2) found.at(-1).push(point);
    else found.push([point]);
  });
  return found;
}

/** `series`: [{name, value(point), below(point)}]; with `below`, the area between both is filled. */
function drawChart(id, points, { series, has, top, label, legend }) {
  const figure = $(id);
  const oldest = points.length ? points[0].age_s : 0;
  const span = SPANS_S.find((one) => one >= oldest) ?? SPANS_S.at(-1);
  const at = (age, value) => `${Math.max(0, 100 - (100 * age) / span).toFixed(2)},${(100 - (100 * value) / top).toFixed(2)}`;
  const line = (run, value) => [
    at(run[0].age_s + run[0].span_s, value(run[0])),
    ...run.map((point) => at(point.age_s + point.span_s / 2, value(point))),
    at(run.at(-1).age_s, value(run.at(-1))),
  ];
  const shapes = series.flatMap(({ name, value, below }) =>
    runs(points, has).map((run) => {
      if (!below) return path(`M${line(run, value).join("L")}`, `line ${name}`);
      return path(`M${[...line(run, value), ...line(run, below).reverse()].join("L")}Z`, `area ${name}`);
    }),
  );
  figure.querySelector("svg").replaceChildren(path("M0,0H100M0,50H100M0,100H100", "grid"), ...shapes);
  fit(figure.querySelector(".y"), 3, "span").forEach((one, n) => put(one, n < 2 ? label(top / (n + 1)) : "0"));
  const ticks = [`${time(span).replace(".0", "")} ago`, shapes.length ? "" : "nothing yet", "now"];
  fit(figure.querySelector(".x"), 3, "span").forEach((one, n) => put(one, ticks[n]));
  fit(figure.querySelector(".legend"), legend.length, "span").forEach((one, n) => put(one, legend[n][1], legend[n][0]));
}

/** The line of all sources together shows 0 % where there were requests, but no hits. */
function drawCached({ history: points, savings: { period, tokens } }) {
  const share = (sources) => (point) => (100 * sum(sources.map((one) => point.prompt_tokens[one]))) / tokensOf(point);
  const areas = CACHED.map((name, n) => ({ name, value: share(CACHED.slice(0, n + 1)), below: share(CACHED.slice(0, n)) }));
  const all = sum(Object.values(tokens));
  const text = (name) => `${name} ${all ? `${percent(tokens[name], all)} %` : "–"}`;
  put($("cached").querySelector("small"), period);
  drawChart("cached", points, {
    series: [...areas, { name: "all", value: share(CACHED) }],
    has: tokensOf,
    top: 100,
    label: (value) => `${value} %`,
    legend: CACHED.map((name) => [name, text(name)]),
  });
}

function drawTtft({ history: points, history_ttft_s: overall, others }) {
  const timed = points.filter((point) => point.ttft_s.p50 !== null);
  const text = (name) => `${name} ${overall[name] === null ? "–" : `≈ ${latency(overall[name])}`}`;
  $("ttft").hidden = !timed.length && !others.some((node) => node.role === "router");
  drawChart("ttft", points, {
    series: ["p90", "p50"].map((name) => ({ name, value: (point) => point.ttft_s[name] })),
    has: (point) => point.ttft_s.p50 !== null,
    top: ceiling(Math.max(0.1, ...timed.map((point) => point.ttft_s.p90)), 10),
    label: latency,
    legend: [...["p50", "p90"].map((name) => [name, text(name)]), ["faint", "in this time"]],
  });
}

function drawTraffic({ history: points }) {
  const rate = (point) => point.bytes_per_s;
  drawChart("traffic", points, {
    series: [{ name: "bytes", value: rate, below: () => 0 }, { name: "bytes", value: rate }],
    has: () => true,
    top: ceiling(Math.max(2048, ...points.map(rate)), 1024),
    label: (value) => `${bytes(value).replace(".0", "")}/s`,
    legend: [["bytes", `${bytes(sum(points.map((point) => point.bytes_per_s * point.span_s)))} in this time`]],
  });
}

export function drawCharts(shown) {
  drawCached(shown);
  drawTtft(shown);
  drawTraffic(shown);
}
