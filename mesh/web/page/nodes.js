// The table of nodes: those with a problem first.

import { $, bytes, count, fit, percent, put, sum, time } from "./parts.js";

export const isSilent = (node) => node.memory_bytes === undefined;
const down = (node) => (node.engines ?? []).filter(({ state }) => state === "down").length;

/** What is wrong with a node, in a word or two. */
export function problemOf(node) {
  if (node.state !== "alive") return node.state;
  if (!node.role && isSilent(node)) return "not responding";
  if (node.disk?.problem) return `disk ${node.disk.problem}`;
  return down(node) ? "engine down" : "";
}

function enginesOf({ engines = [], models = [] }) {
  const states = engines.map(({ state }) => state).filter((state) => state && state !== "up");
  const names = models.join(", ") || (engines.length ? "unknown model" : "–");
  return `${engines.length > 1 ? `${engines.length} × ` : ""}${names}${states.length ? ` (${states.join(", ")})` : ""}`;
}

/** Cells of [text, the percentage of a bar]. */
function cellsOf(node) {
  const used = (part, whole) => (whole ? [`${percent(part, whole)} % of ${bytes(whole)}`, percent(part, whole)] : ["–"]);
  const tokens = sum(Object.values(node.prompt_tokens ?? {}));
  const facts = [[node.name], [problemOf(node) || "alive"], [node.version ?? "–"]];
  if (node.role) return [...facts, [""], [""], [node.role], [""], [""], [""], [""]];
  return [
    ...facts,
    used(node.held_bytes, node.memory_bytes),
    used(node.disk?.used_bytes, node.disk?.size_bytes),
    [enginesOf(node)],
    [node.queue_tokens == null ? "–" : count(node.open_requests)],
    [node.queue_tokens == null ? "–" : count(node.queue_tokens)],
    [tokens ? `${percent(tokens - node.prompt_tokens.computed, tokens)} %` : "–"],
    [isSilent(node) ? "–" : time(node.saved_prefill_s)],
  ];
}

export function drawNodes({ nodes, others }) {
  const all = [...nodes, ...others].sort((one, other) => !problemOf(one) - !problemOf(other));
  fit($("members").tBodies[0], all.length, "tr").forEach((line, y) => {
    const cells = cellsOf(all[y]);
    fit(line, cells.length, "td").forEach((cell, x) => {
      const [text, part] = cells[x];
      const state = problemOf(all[y]) ? "dot wrong" : "dot";
      put(cell, text, x === 1 ? state : part !== undefined ? "used" : x > 5 ? "n" : "");
      cell.style.setProperty("--part", `${Math.min(part ?? 0, 100)}%`);
      cell.title = text;
    });
  });
}
