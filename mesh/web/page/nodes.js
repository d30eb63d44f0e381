// The cluster's problems, the table of nodes with the affected ones first, and the tables of tenants and of prefix breaks.

import { $, bytes, count, fit, percent, put, sum, time } from "./parts.js";

export const isSilent = (node) => node.memory_bytes === undefined;
const NAMES_LISTED_MAX = 3;

/** A node's worst problem, in a few words. */
function problemOf(node, problems) {
  if (node.state !== "alive") return node.state;
  return problems.find(({ nodes }) => nodes.includes(node.name))?.cause.replaceAll("_", " ") ?? "";
}

/** Hidden while the cluster is healthy. */
export function drawProblems({ problems }) {
  $("warnings").hidden = !problems.length;
  fit($("warnings"), problems.length, "p").forEach((line, n) => {
    const { severity, nodes, evidence, remedy } = problems[n];
    const more = nodes.length > NAMES_LISTED_MAX ? ` and ${count(nodes.length - NAMES_LISTED_MAX)} more` : "";
    const [mark, finding, advice] = fit(line, 3, "span");
    put(mark, `${severity}: `, severity);
    put(finding, `${nodes.slice(0, NAMES_LISTED_MAX).join(", ")}${more}: ${evidence}. `);
    put(advice, `To do: ${remedy}.`, "faint");
    finding.title = nodes.join(", ");
  });
}

function enginesOf({ engines = [], models = [], cache_node }) {
  if (cache_node) return "cache node";
  const states = engines.map(({ state }) => state).filter((state) => state && state !== "up");
  const names = models.join(", ") || (engines.length ? "unknown model" : "–");
  return `${engines.length > 1 ? `${engines.length} × ` : ""}${names}${states.length ? ` (${states.join(", ")})` : ""}`;
}

/** Cells of [text, the percentage of a bar]. */
function cellsOf(node) {
  const used = (part, whole) => (whole ? [`${percent(part, whole)} % of ${bytes(whole)}`, percent(part, whole)] : ["–"]);
  const tokens = sum(Object.values(node.prompt_tokens ?? {}));
  const facts = [[node.name], [node.problem || "alive"], [node.version ?? "–"]];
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

export function drawNodes({ nodes, others, problems }) {
  const all = [...nodes, ...others].map((node) => ({ ...node, problem: problemOf(node, problems) }));
  all.sort((one, other) => !one.problem - !other.problem);
  fit($("members").tBodies[0], all.length, "tr").forEach((line, y) => {
    const cells = cellsOf(all[y]);
    fit(line, cells.length, "td").forEach((cell, x) => {
      const [text, part] = cells[x];
      const state = all[y].problem ? "dot wrong" : "dot";
      put(cell, text, x === 1 ? state : part !== undefined ? "used" : x > 5 ? "n" : "");
      cell.style.setProperty("--part", `${Math.min(part ?? 0, 100)}%`);
      cell.title = text;
    });
  });
}

/** Hidden while no engine has a tenant. */
export function drawTenants({ tenants }) {
  $("tenancy").hidden = tenants.every(({ tag }) => tag === "none" || tag === "unknown");
  fit($("tenants").tBodies[0], tenants.length, "tr").forEach((line, y) => {
    const { name, tag, quota, held_bytes, disk_bytes, evicted_chunks, prompt_tokens } = tenants[y];
    const tokens = sum(Object.values(prompt_tokens));
    const cells = [
      name || tag,
      quota === null ? "–" : `${+(100 * quota).toFixed(2)} %`,
      bytes(held_bytes),
      bytes(disk_bytes),
      count(evicted_chunks),
      count(tokens),
      tokens ? `${percent(tokens - (prompt_tokens.computed ?? 0), tokens)} %` : "–",
    ];
    fit(line, cells.length, "td").forEach((cell, x) => put(cell, cells[x], x ? "n" : ""));
  });
}

/** Hidden while no router has found one. */
export function drawBreaks({ breaks }) {
  $("broken").hidden = !breaks.length;
  fit($("breaks").tBodies[0], breaks.length, "tr").forEach((line, y) => {
    const { model, cause, clients, requests, lost_tokens, advice } = breaks[y];
    const cells = [model, cause, clients.join(", ") || "–", count(requests), count(lost_tokens), advice];
    fit(line, cells.length, "td").forEach((cell, x) => put(cell, cells[x], x === 3 || x === 4 ? "n" : ""));
  });
}
