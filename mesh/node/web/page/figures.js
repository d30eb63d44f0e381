// The headline figures, the lines of savings below them, and the bars at the end of the page.

import { isDown } from "./nodes.js";
import { $, bytes, count, counted, fit, latency, percent, put, sum, time } from "./parts.js";

const MOVES_LISTED_MAX = 10;
const REASONS = {
  absent: "Not stored on any node.",
  evicted: "Evicted to free space, or deleted.",
  other_namespace: "Stored with another dtype, revision …",
  other_zone: "Stored only in another zone.",
  holder_gone: "The peer that held them is down or unreachable.",
  slower_than_computing: "Fetching would be slower than prefill.",
  deadline: "Not received before the deadline.",
  no_room: "The host memory cache was full of chunks in use.",
  damaged: "Corrupt: checksum mismatch.",
  late: "Stored after the engine's last lookup.",
  handover_failed: "A prefill engine did not deliver them.",
};
const SOURCES = {
  engine: "The engine's own prefix cache.",
  memory: "The local host memory cache.",
  disk: "The local disk cache.",
  peer: "Fetched from a peer.",
  computed: "Prefilled.",
};

const total = (counts) => sum(Object.values(counts));

function members({ nodes, nodes_total, others, problems }) {
  const down = [...nodes, ...others].filter((node) => isDown(node, problems)).length;
  return ["Nodes", count(nodes_total + others.length), down ? `${count(down)} not responding` : "all responding"];
}

/** By tokens, or by chunks if no engine reports its requests. */
function hitRate({ nodes, prompt_tokens, savings: { period, tokens } }) {
  if (!total(prompt_tokens)) {
    const found = sum(nodes.map((node) => node.local_chunks + node.fetched_chunks));
    const asked = found + sum(nodes.map((node) => node.missed_chunks));
    return ["Chunk hit rate", asked ? `${percent(found, asked)} %` : "–", `of ${counted(asked, "chunk")}`];
  }
  const all = total(tokens);
  const byKvmesh = tokens.memory + tokens.disk + tokens.peer;
  if (!all) return [`Hit rate, ${period}`, "–", "no requests"];
  return [`Hit rate, ${period}`, `${percent(tokens.engine + byKvmesh, all)} %`, `${percent(byKvmesh, all)} % from kvmesh`];
}

export function drawFigures(shown) {
  const { nodes, bytes_per_s: rate, routing, savings, ttft } = shown;
  const all = (field) => sum(nodes.map((node) => node[field]));
  const figures = [
    members(shown),
    ["Chunks cached", count(all("chunks")), bytes(all("bytes"))],
    ["Memory in use", `${percent(all("held_bytes"), all("memory_bytes"))} %`, `of ${bytes(all("memory_bytes"))}`],
    hitRate(shown),
    ["Prefill saved", time(all("saved_prefill_s")), "since the agents' start"],
    ["Transfer rate", rate === null ? "–" : `${bytes(rate)}/s`, "between nodes"],
  ];
  if (ttft) figures.push([`TTFT, ${ttft.period}`, `≈ ${latency(ttft.p50_s)}`, `median; p90 ≈ ${latency(ttft.p90_s)}`]);
  if (routing) {
    const [blind, wrong] = [routing.blind_share, routing.mispredicted_share].map((share) => percent(share, 1));
    figures.push(["Routed blind", `${blind} %`, `${wrong} % mispredicted`]);
  }
  put($("savings"), savings.summary);
  put($("forecast"), savings.forecast?.summary ?? "");
  $("forecast").hidden = !savings.forecast;
  fit($("figures"), figures.length, "div").forEach((group, n) => {
    if (!group.children.length) group.append(...["dt", "dd", "small"].map((tag) => document.createElement(tag)));
    [...group.children].forEach((element, part) => put(element, figures[n][part]));
  });
}

/** Rows of [name, number, its text, what it means], the largest first. */
function drawList(id, bars, otherwise) {
  fit($(id), Math.max(bars.length, 1), "li").forEach((line, n) => {
    const [name, figure, bar, meaning] = fit(line, bars.length ? 4 : 1, "span");
    put(name, bars.length ? bars[n][0] : otherwise, bars.length ? "" : "faint");
    if (!bar) return;
    put(figure, bars[n][2]);
    bar.style.width = `${(100 * bars[n][1]) / bars[0][1]}%`;
    put(meaning, bars[n][3] ?? "", "faint");
  });
}

export function drawBars({ nodes, prompt_tokens, missed_chunks, moves, bytes_per_s }) {
  const largest = (counts) => Object.entries(counts).filter(([, n]) => n).sort((one, other) => other[1] - one[1]);
  const source = ([name, number]) => [name, number, `${percent(number, total(prompt_tokens))} %`, SOURCES[name]];
  drawList("sources", largest(prompt_tokens).map(source), "No engine has reported a request.");
  const reason = ([name, number]) => [name.replaceAll("_", " "), number, count(number), REASONS[name]];
  drawList("misses", largest(missed_chunks).map(reason), "No cache misses.");
  const flows = moves.slice(0, MOVES_LISTED_MAX).map(({ source, target, bytes_per_s: rate }) => {
    return [`${nodes[source].label} → ${nodes[target].label}`, rate, `${bytes(rate)}/s`];
  });
  drawList("moved", flows, bytes_per_s === null ? "Measuring …" : "No transfers right now.");
}
