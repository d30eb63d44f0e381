// The map: a column for each node, and a row for each namespace, each of its top prefixes, and a prompt that was found.

import { showChunks } from "./chunks.js";
import { shortNames } from "./names.js";
import { isSilent } from "./nodes.js";
import { $, count, counted, fit, isPhone, path, put, time } from "./parts.js";

const COLUMNS = 4; // before those of the nodes
const WIDE_PX = 44; // a column that has room for numbers
const STEPS = { ArrowLeft: [0, -1], ArrowRight: [0, 1], ArrowUp: [-1, 0], ArrowDown: [1, 0] };

const table = document.querySelector("#map table");

let shown; // the document
let prompt; // {name, full, source, runs: its chunks by node}
// {kind, name, title, facts, full: its chunks, held: those of each node, says: held in words, source: its chunks for
// the API}
let rows = [];
let described; // the cell that the line below the map is about

function promptRow({ runs, ...row }, nodes) {
  const says = (number) => `has ${count(number)} of ${counted(row.full, "chunk")} of your prompt`;
  const held = nodes.map((node) => runs.get(node.name) ?? 0);
  return { ...row, kind: "asked", title: row.name, facts: [count(row.full)], held, says };
}

function spaceRow({ name, model, fields, held, chunks: full }) {
  const title = `${name}: ${Object.entries({ model, ...fields }).map((field) => field.join(" ")).join(", ")}`;
  const says = (number) => `has ${count(number)} of the ${counted(full, "chunk")}, counting each copy, of ${title}`;
  return { kind: "space", name, title, facts: [count(full)], held, full, says };
}

function prefixRow({ key, label, chunks: full, gets, saved_prefill_s: saved, held }, space) {
  const name = label || key.slice(0, 12);
  const says = (number) => `has ${count(number)} of ${counted(full, "chunk")} of the prefix ${name} of ${space}`;
  const facts = [count(full), count(gets), time(saved)];
  return { kind: "prefix", name, title: `${label} ${key}`.trim(), facts, held, full, says, source: { prefix: key } };
}

/** The rows, each with a `label` that tells it from the others. */
function labelled(some) {
  const labels = shortNames(some.map(({ name }) => name), isPhone() ? 18 : 36);
  return some.map((row, n) => ({ ...row, label: labels[n] }));
}

function rowsOf({ nodes, namespaces }) {
  const spaces = labelled(namespaces.map(spaceRow));
  const prefixes = namespaces.map(({ name, prefixes }) => labelled(prefixes.map((prefix) => prefixRow(prefix, name))));
  const asked = prompt ? labelled([promptRow(prompt, nodes)]) : [];
  return [...asked, ...spaces.flatMap((space, n) => [space, ...prefixes[n]])];
}

function drawRow(line, { kind, label, title, facts, held, full }) {
  line.className = kind;
  if (!line.cells.length) line.append(document.createElement("th"));
  put(line.cells[0], label);
  line.cells[0].title = title;
  fit(line, COLUMNS - 1 + held.length, "td", 1).forEach((cell, n) => {
    if (n < COLUMNS - 1) return put(cell, facts[n] ?? "", "n");
    const number = held[n - COLUMNS + 1];
    put(cell, number ? count(number) : "", `c l${number < full ? Math.ceil((3 * number) / full) : 4}`);
    if (!cell.hasAttribute("tabindex")) cell.tabIndex = -1;
  });
}

/** The names of the nodes are level if all of them fit, and otherwise upright. */
function drawColumns(nodes) {
  const labels = fit($("nodes"), nodes.length, "th", COLUMNS).map((cell, n) => {
    const [label] = fit(cell, 1, "span");
    put(label, nodes[n].label);
    cell.title = `${nodes[n].name}: ${nodes[n].state}`;
    cell.className = isSilent(nodes[n]) ? "node bad" : "node";
    return label;
  });
  const { classList, style } = $("map");
  style.setProperty("--nodes", nodes.length);
  classList.toggle("few", $("arcs").offsetWidth >= WIDE_PX * nodes.length);
  classList.toggle("level", classList.contains("few"));
  if (labels.some((label) => label.scrollWidth > label.clientWidth)) classList.remove("level");
}

/** An arc for each pair of nodes, thicker for more bytes a second; the dot is where they arrive. */
function drawArcs(moves, nodes) {
  const svg = document.querySelector("#arcs svg");
  $("arcs").colSpan = Math.max(nodes, 1);
  svg.setAttribute("viewBox", `0 0 ${nodes} 1`);
  svg.setAttribute("height", moves.length ? 44 : 0);
  const draw = (d, width) => {
    const arc = path(d, "arc");
    arc.setAttribute("stroke-width", width);
    return arc;
  };
  svg.replaceChildren(
    ...moves.flatMap(({ source, target, bytes_per_s }) => {
      const [from, to] = [source + 0.5, target + 0.5];
      const top = 0.5 - (0.65 * Math.abs(from - to)) / nodes;
      const width = 0.75 + 2.5 * Math.sqrt(bytes_per_s / moves[0].bytes_per_s);
      return [draw(`M${from},.9 C${from},${top} ${to},${top} ${to},.9`, width), draw(`M${to},.9 h0`, 7)];
    }),
  );
}

export function drawMap(overview) {
  shown = overview;
  const { nodes, nodes_total, namespaces, namespaces_total, moves } = shown;
  rows = rowsOf(shown);
  fit(table.tBodies[0], rows.length, "tr").forEach((line, y) => drawRow(line, rows[y]));
  if (!table.querySelector("td.c[tabindex='0']")) table.querySelector("td.c")?.setAttribute("tabindex", "0");
  drawArcs(moves, nodes.length);
  drawColumns(nodes);
  describe(described);
  const more = [[nodes_total - nodes.length, "smaller node"], [namespaces_total - namespaces.length, "smaller namespace"]];
  const hidden = more.filter(([number]) => number).map(([number, noun]) => counted(number, noun));
  put($("hidden"), hidden.length ? `Not shown: ${hidden.join(" and ")}.` : "");
}

/** Sets or removes the row of a prompt. */
export function showPrompt(row) {
  prompt = row;
  drawMap(shown);
}

const rowOf = (cell) => rows[cell.parentElement.sectionRowIndex];
const nodeOf = (cell) => shown.nodes[cell.cellIndex - COLUMNS];

function describe(cell) {
  described = cell;
  if (!cell?.isConnected) return put($("cell"), "");
  const [node, row] = [nodeOf(cell), rowOf(cell)];
  const said = isSilent(node) ? `is not responding (${node.state})` : row.says(row.held[cell.cellIndex - COLUMNS]);
  put($("cell"), `${node.name} ${said}.`);
}

function open(cell) {
  if (cell.matches("td.c") && rowOf(cell).source) showChunks(rowOf(cell), nodeOf(cell).name);
}

table.addEventListener("click", ({ target }) => open(target));
table.addEventListener("keydown", (event) => {
  if (event.key === "Enter") open(event.target);
  const [down, right] = STEPS[event.key] ?? [];
  if (down === undefined || !event.target.matches("td.c")) return;
  event.preventDefault();
  const next = table.rows[event.target.parentElement.rowIndex + down]?.cells[event.target.cellIndex + right];
  if (next?.matches("td.c")) next.focus();
});
table.addEventListener("focusin", ({ target }) => {
  if (!target.matches("td.c")) return;
  for (const cell of table.querySelectorAll("td.c[tabindex='0']")) cell.tabIndex = -1;
  target.tabIndex = 0;
  describe(target);
});
table.addEventListener("pointerover", ({ target }) => target.matches("td.c") && describe(target));
