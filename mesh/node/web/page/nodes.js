// The cluster's problems, the table of nodes with the affected ones first, and the tables of tenants and of prefix breaks.

import { nodeLabels } from "./names.js";
import { $, bytes, count, fit, isPhone, percent, put, sum, time } from "./parts.js";

const NAMES_LISTED_MAX = 3;
const PHONE_NAME_CHARS = 18;

/** Whether an agent has not sent its counters. */
export const isSilent = (node) => node.memory_bytes === undefined;

/** Whether a node of any role has failed, or does not respond. Only those that are no agents have a `role`. */
export function isDown(node, problems) {
  const isUnreachable = problems.some(({ cause, nodes }) => cause === "node_unreachable" && nodes.includes(node.name));
  return node.state !== "alive" || (node.role ? isUnreachable : isSilent(node));
}

/** A node's worst problem in a few words, and its rank: the lower, the worse. */
function troubleOf(node, problems) {
  if (node.state !== "alive") return { trouble: node.state, rank: node.state === "failed" ? 0 : 1 };
  if (isDown(node, problems)) return { trouble: "not responding", rank: 1 };
  const worst = problems.find(({ nodes }) => nodes.includes(node.name));
  if (!worst) return { trouble: "", rank: 4 };
  return { trouble: worst.cause.replaceAll("_", " "), rank: worst.severity === "problem" ? 2 : 3 };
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

/** Cells of [text, class, the percentage of a bar]. The first three fit on a phone. */
function cellsOf(node) {
  const used = (part, whole) => (whole ? [`${percent(part, whole)} % of ${bytes(whole)}`, "used", percent(part, whole)] : ["–"]);
  const tokens = sum(Object.values(node.prompt_tokens ?? {}));
  const facts = [[node.label, "name"], [node.trouble || "alive", node.trouble ? "dot wrong" : "dot"]];
  const version = [node.version ?? "–"];
  if (node.role) return [...facts, [""], [""], [""], [node.role, "name"], [""], [""], [""], version];
  return [
    ...facts,
    [tokens ? `${percent(tokens - node.prompt_tokens.computed, tokens)} %` : "–", "n"],
    used(node.held_bytes, node.memory_bytes),
    used(node.disk?.used_bytes, node.disk?.size_bytes),
    [enginesOf(node), "name"],
    [node.queue_tokens == null ? "–" : count(node.open_requests), "n"],
    [node.queue_tokens == null ? "–" : count(node.queue_tokens), "n"],
    [isSilent(node) ? "–" : time(node.saved_prefill_s), "n"],
    version,
  ];
}

function labelled(nodes) {
  const names = nodes.map(({ name }) => name);
  const labels = isPhone() ? nodeLabels(names, PHONE_NAME_CHARS) : names;
  return nodes.map((node, n) => ({ ...node, label: labels[n] }));
}

export function drawNodes({ nodes, others, problems }) {
  const all = labelled([...nodes, ...others]).map((node) => ({ ...node, ...troubleOf(node, problems) }));
  all.sort((one, other) => one.rank - other.rank);
  fit($("members").tBodies[0], all.length, "tr").forEach((line, y) => {
    const cells = cellsOf(all[y]);
    line.title = all[y].name;
    fit(line, cells.length, "td").forEach((cell, x) => {
      const [text, className, part = 0] = cells[x];
      put(cell, text, className);
      cell.style.setProperty("--part", `${Math.min(part, 100)}%`);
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
    fit(line, cells.length, "td").forEach((cell, x) => put(cell, cells[x], x ? "n" : "name"));
  });
}

/** Hidden while no router has found one. */
export function drawBreaks({ breaks }) {
  const classes = ["name", "", "name", "n", "n", "name"];
  $("broken").hidden = !breaks.length;
  fit($("breaks").tBodies[0], breaks.length, "tr").forEach((line, y) => {
    const { model, cause, clients, requests, lost_tokens, advice } = breaks[y];
    const cells = [model, cause, clients.join(", ") || "–", count(requests), count(lost_tokens), advice];
    fit(line, cells.length, "td").forEach((cell, x) => put(cell, cells[x], classes[x]));
  });
}
