// Draws /api/v1/overview, every three seconds while somebody looks. What nodes say becomes text, never markup.

import { drawCharts } from "./charts.js";
import { drawBreaks, drawNodes, drawProblems, drawTenants, isSilent } from "./nodes.js";
import { $, bytes, count, fit, path, percent, put, time } from "./parts.js";

const REFRESH_MS = 3000;
const TIMEOUT_MS = 8000;
const COLUMNS = 4; // before those of the nodes
const WIDE_PX = 44; // a column that has room for numbers
const LABEL_CHARS = 14; // that fit above a column
const NAME_CHARS = innerWidth > 600 ? 36 : 18; // that fit into the first one
const REASONS = {
  absent: "Not stored on any node.",
  evicted: "Evicted to free space: add memory.",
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

const table = document.querySelector("#map table");
const chunks = (number) => `${count(number)} chunk${number === 1 ? "" : "s"}`;
const found = (node) => node.local_chunks + node.fetched_chunks;
const wanted = (node) => found(node) + node.missed_chunks;
const prompted = ({ prompt_tokens: tokens = {} }) => Object.values(tokens).reduce((total, one) => total + one, 0);

let shown; // the document
// Rows of the map: {kind, name, title, facts, full: its chunks, held: those of each node, says: held in words}.
let rows = [];
let prompt; // the row of a prompt that was asked for

/** The JSON document at `path`. What is wrong is thrown as a sentence. */
async function ask(path, body) {
  const token = sessionStorage.getItem("token");
  const answer = await fetch(path, {
    method: body ? "POST" : "GET",
    body: body && JSON.stringify(body),
    headers: token ? { Authorization: `Bearer ${token}` } : {},
    signal: AbortSignal.timeout(TIMEOUT_MS),
  }).catch(() => {
    const silent = `${shown?.node ?? "This node"} is not responding: it may be down.`;
    throw new Error(navigator.onLine ? silent : "This browser is offline.");
  });
  const said = await answer.json().catch(() => ({ error: `Not a kvmesh response (status ${answer.status}).` }));
  $("token").hidden = answer.status !== 401;
  if (!said.error) return said;
  const refused = token ? "Wrong token for this cluster." : "This node requires a token.";
  throw new Error(answer.status === 401 ? refused : said.error);
}

/** A name without its middle if it is too long. Names often differ at their end. */
function cut(name, length) {
  const end = Math.floor((length - 1) / 2);
  return name.length > length ? `${name.slice(0, length - 1 - end)}…${name.slice(-end)}` : name;
}

/** Short names of nodes, without what all of them begin or end with. */
function labels(names) {
  const ends = names.length > 1 ? [...names[0].matchAll(/\./g)].map(({ index }) => names[0].slice(index)) : [];
  const domain = ends.find((end) => names.every((name) => name.endsWith(end))) ?? "";
  const short = names.map((name) => name.slice(0, name.length - domain.length));
  let same = 0;
  while (short.length > 1 && short.every((name) => name[same] && name[same] === short[0][same])) same++;
  const start = short[0]?.slice(0, same).search(/[^-_.]*$/);
  const rest = (name) => (name.length > LABEL_CHARS && start > 0 ? `…${name.slice(start)}` : name);
  return short.map((name) => cut(rest(name), LABEL_CHARS));
}

function hitRate({ period, tokens }) {
  const all = prompted({ prompt_tokens: tokens });
  const byKvmesh = tokens.memory + tokens.disk + tokens.peer;
  if (!all) return [`Hit rate, ${period}`, "–", "no requests"];
  return [`Hit rate, ${period}`, `${percent(tokens.engine + byKvmesh, all)} %`, `${percent(byKvmesh, all)} % from kvmesh`];
}

function drawFigures({ nodes, nodes_total, moves, history, routing, savings }) {
  const sum = (value) => nodes.reduce((total, node) => total + (value(node) || 0), 0);
  const silent = nodes.filter(isSilent).length;
  const [held, memory, asked] = [sum((node) => node.held_bytes), sum((node) => node.memory_bytes), sum(wanted)];
  const rate = history.at(-1)?.bytes_per_s ?? moves.reduce((total, move) => total + move.bytes_per_s, 0);
  const figures = [
    ["Nodes", count(nodes_total), silent ? `${count(silent)} not responding` : "all responding"],
    ["Chunks cached", count(sum((node) => node.chunks)), bytes(sum((node) => node.bytes))],
    ["Memory in use", `${percent(held, memory)} %`, `of ${bytes(memory)}`],
    prompted(shown)
      ? hitRate(savings)
      : ["Chunk hit rate", asked ? `${percent(sum(found), asked)} %` : "–", `of ${chunks(asked)}`],
    ["Prefill saved", time(sum((node) => node.saved_prefill_s)), "since the agents' start"],
    ["Transfer rate", `${bytes(rate)}/s`, "between nodes"],
  ];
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

function rowsOf({ nodes, namespaces }) {
  const all = [];
  if (prompt) all.push({ ...prompt, held: nodes.map((node) => prompt.runs[node.name] ?? 0) });
  for (const { model, served_as, variant, fields, id, held, prefixes, chunks: full } of namespaces) {
    const name = `${served_as || model || id.slice(0, 12)}${variant && ` (${variant})`}`;
    const title = `${name}: ${Object.entries({ model, ...fields }).map((field) => field.join(" ")).join(", ")}`;
    const says = (number) => `has ${count(number)} of ${chunks(full)} of ${title}`;
    all.push({ kind: "space", name, title, facts: [count(full)], held, full, says });
    for (const prefix of prefixes) all.push(prefixRow(prefix, name));
  }
  return all;
}

function prefixRow({ key, label, chunks: full, gets, saved_prefill_s: saved, held }, model) {
  const name = label || key.slice(0, 12);
  const says = (number) => `has ${count(number)} of ${chunks(full)} of the prefix ${name} of ${model}`;
  const facts = [count(full), count(gets), time(saved)];
  return { kind: "prefix", name, title: label ? `${key}. Click for details` : key, facts, held, full, says, label };
}

function drawMap({ nodes, moves }) {
  $("map").style.setProperty("--nodes", nodes.length);
  fit($("nodes"), nodes.length, "th", COLUMNS).forEach((cell, n) => {
    if (!cell.firstChild) cell.append(document.createElement("span"));
    put(cell.firstChild, nodes[n].label);
    cell.title = `${nodes[n].name}: ${nodes[n].state}`;
    cell.className = isSilent(nodes[n]) ? "node bad" : "node";
  });
  fit(table.tBodies[0], rows.length, "tr").forEach((line, y) => {
    const { kind, name, title, facts, held, full, label } = rows[y];
    line.className = label ? `${kind} named` : kind;
    if (!line.cells.length) line.append(document.createElement("th"));
    put(line.cells[0], cut(name, NAME_CHARS));
    line.cells[0].title = title || name;
    fit(line, COLUMNS - 1 + nodes.length, "td", 1).forEach((cell, n) => {
      if (n < COLUMNS - 1) return put(cell, facts[n] ?? "", "n");
      const number = held[n - COLUMNS + 1];
      put(cell, number ? count(number) : "", `c l${Math.min(Math.ceil((4 * number) / full), 4)}`);
      if (!cell.hasAttribute("tabindex")) cell.tabIndex = -1;
    });
  });
  if (!table.querySelector("td.c[tabindex='0']")) table.querySelector("td.c")?.setAttribute("tabindex", "0");
  if (document.activeElement.matches("td.c")) describe(document.activeElement);
  drawArcs(moves, nodes.length);
  $("map").classList.toggle("few", $("arcs").offsetWidth >= WIDE_PX * nodes.length);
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

/** Rows of [name, number, its text, what it means], the largest first. */
function drawBars(id, bars, otherwise) {
  fit($(id), Math.max(bars.length, 1), "li").forEach((line, n) => {
    const [name, figure, bar, meaning] = fit(line, bars.length ? 4 : 1, "span");
    put(name, bars.length ? bars[n][0] : otherwise, bars.length ? "" : "faint");
    if (!bar) return;
    put(figure, bars[n][2]);
    bar.style.width = `${(100 * bars[n][1]) / bars[0][1]}%`;
    put(meaning, bars[n][3] ?? "", "faint");
  });
}

function draw() {
  const { nodes, nodes_total, namespaces, namespaces_total, missed_chunks, moves } = shown;
  labels(nodes.map(({ name }) => name)).forEach((label, n) => (nodes[n].label = label));
  rows = rowsOf(shown);
  drawFigures(shown);
  drawProblems(shown);
  drawCharts(shown);
  drawNodes(shown);
  drawTenants(shown);
  drawBreaks(shown);
  drawMap(shown);
  const largest = (counts) => Object.entries(counts).filter(([, n]) => n).sort((one, other) => other[1] - one[1]);
  const source = ([name, number]) => [name, number, `${percent(number, prompted(shown))} %`, SOURCES[name]];
  drawBars("sources", largest(shown.prompt_tokens).map(source), "No engine has reported a request.");
  const missed = largest(missed_chunks);
  const reasons = missed.map(([name, number]) => [name.replaceAll("_", " "), number, count(number), REASONS[name]]);
  drawBars("misses", reasons, "No cache misses.");
  const flows = moves.slice(0, 10).map(({ source, target, bytes_per_s: rate }) => {
    return [`${nodes[source].label} → ${nodes[target].label}`, rate, `${bytes(rate)}/s`];
  });
  drawBars("moved", flows, "No transfers right now.");
  const more = [nodes_total - nodes.length, namespaces_total - namespaces.length].map(count);
  put($("hidden"), `${more[0]} smaller nodes and ${more[1]} smaller namespaces are not shown.`);
  $("hidden").hidden = more.every((number) => number === "0");
}

/** What a prompt may be for. */
async function offer() {
  const { models } = await ask("api/v1/models");
  fit($("model"), models.length, "option").forEach((option, n) => put(option, models[n]));
  $("model").hidden = !models.length;
}

function describe(cell) {
  const place = cell.cellIndex - COLUMNS;
  const [node, row] = [shown.nodes[place], rows[cell.parentElement.sectionRowIndex]];
  const said = isSilent(node) ? `is not responding (${node.state})` : row.says(row.held[place], place);
  put($("cell"), `${node.name} ${said}.`);
}

function verdict({ problems }) {
  const counts = ["problem", "warning"].flatMap((kind) => {
    const number = problems.filter(({ severity }) => severity === kind).length;
    return number ? [`${count(number)} ${kind}${number === 1 ? "" : "s"}`] : [];
  });
  return counts.join(" and ") || "No problems";
}

function lacks({ view_gap, map_complete, nodes_total, namespaces_total }) {
  if (view_gap) return ", which may not see the whole cluster";
  if (!map_complete) return "; its cluster index is still incomplete";
  if (!nodes_total) return "; no agent has joined yet";
  return namespaces_total ? "" : "; no engine has stored a chunk yet";
}

async function refresh() {
  if (!document.hidden) {
    try {
      if (!shown) await offer();
      shown = { ...(await ask("api/v1/overview")), at: new Date().toLocaleTimeString() };
      document.title = `${shown.node} – kvmesh`;
      document.querySelector("main").hidden = false;
      draw();
      const state = shown.problems.length ? "dot wrong" : "dot";
      put($("state"), `${verdict(shown)}, as seen by node ${shown.node}${lacks(shown)}`, state);
    } catch (error) {
      put($("state"), `${error.message}${shown ? ` Showing data from ${shown.at}.` : ""}`, "bad");
    }
  }
  setTimeout(refresh, REFRESH_MS);
}

/** What the box says: token ids, a request to an engine, its answer to /tokenize, or a text. */
function parse(text) {
  const model = $("model").value;
  if (/^[\s\d,[\]]*$/.test(text)) return { model, token_ids: text.match(/\d+/g)?.map(Number) };
  if (!text.trimStart().startsWith("{")) return { model, prompt: text };
  const { tokens, ...asked } = JSON.parse(text);
  return { model, ...(tokens ? { token_ids: tokens } : asked) };
}

/** What this node knows of each chunk of a prompt, or of a label. */
async function inspect(name, asked) {
  const { node, chunks: all, totals } = await ask("api/v1/inspect", asked);
  const here = totals?.held ?? all.filter(({ tier }) => tier).length;
  const full = totals?.chunks ?? all.length;
  const listed = all.length < full ? `; ${count(all.length)} are listed` : "";
  put($("inspected").querySelector("summary"), `${name} at ${node}: it has ${count(here)} of ${chunks(full)}${listed}`);
  fit($("inspected").querySelector("tbody"), all.length, "tr").forEach((line, n) => {
    const { tier, bytes: size, age_s: age, maker, reads, saved_s: saved, pinned, kept, recipe } = all[n];
    const state = [tier, pinned && "pinned", kept && "retained", recipe].filter(Boolean).join(", ");
    const made = age === null ? "–" : `${time(age)} ago`;
    const facts = [bytes(size), made, maker ?? "–", count(reads ?? 0), saved ? time(saved) : "–", state];
    const cells = tier ? facts : ["", "", "", "", "", "not here"];
    fit(line, 1 + cells.length, "td").forEach((cell, place) => {
      put(cell, place ? cells[place - 1] : count(n), [3, 6].includes(place) ? "" : "n");
    });
  });
  $("inspected").hidden = false;
}

/** The chunks of the labelled prefix in whose row `element` is. */
async function inspectRow(element) {
  const { label } = rows[element.closest("tbody tr")?.sectionRowIndex] ?? {};
  if (!label) return;
  try {
    await inspect(label, { label });
  } catch (error) {
    put($("cell"), error.message);
  }
}

async function find() {
  const asked = parse($("tokens").value);
  const { chunks: full, holders } = await ask("api/v1/locate", asked);
  const runs = Object.fromEntries(holders.map((holder) => [holder.node, holder.run_chunks]));
  const says = (number) => `has ${count(number)} of ${chunks(full)} of your prompt`;
  prompt = { kind: "asked", name: "Your prompt", title: "", facts: [count(full)], full, runs, says };
  const { node, found, local, engine, by_chunk } = await ask("api/v1/explain", asked);
  const here = engine ? `${engine} at ${node} would load` : `A get at ${node} would return`;
  const who = local === null ? "A node with an empty cache could fetch" : here;
  const said = `${who} ${count(found)} of ${chunks(full)}.`;
  if (local) await inspect("Your prompt", asked);
  if (found === full) return said;
  const { reason, node: last, differs } = by_chunk[found];
  const facts = Object.entries(differs).map(([name, value]) => `${name} is ${value} on peers`);
  if (last) facts.unshift(last);
  return `${said} First miss: ${[reason.replaceAll("_", " "), ...facts].join(", ")}.`;
}

$("prompt").addEventListener("submit", async (event) => {
  event.preventDefault();
  $("inspected").hidden = true;
  try {
    put($("found"), await find());
  } catch (error) {
    put($("found"), error instanceof SyntaxError ? "Invalid or incomplete JSON." : error.message, "bad");
  }
  $("found").hidden = document.querySelector("[type=reset]").hidden = false;
  draw();
});
$("prompt").addEventListener("reset", () => {
  prompt = undefined;
  $("found").hidden = $("inspected").hidden = document.querySelector("[type=reset]").hidden = true;
  draw();
});
$("tokens").addEventListener("focus", () => offer().catch(() => {})); // who is silent is said by the next refresh
$("tokens").addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey) return;
  event.preventDefault();
  event.target.form.requestSubmit();
});
$("token").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", $("secret").value.trim());
  location.reload();
});

const STEPS = { ArrowLeft: [0, -1], ArrowRight: [0, 1], ArrowUp: [-1, 0], ArrowDown: [1, 0] };
table.addEventListener("click", ({ target }) => inspectRow(target));
table.addEventListener("keydown", (event) => {
  if (event.key === "Enter") inspectRow(event.target);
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

refresh();
