// Draws /api/v1/overview, every three seconds while somebody looks. What nodes say becomes text, never markup.

import { overview } from "./api.js";
import { drawCharts } from "./charts.js";
import { drawBars, drawFigures } from "./figures.js";
import { followPrompt, offerModels } from "./find.js";
import { drawMap } from "./map.js";
import { nodeLabels } from "./names.js";
import { drawBreaks, drawNodes, drawProblems, drawTenants } from "./nodes.js";
import { $, counted, put } from "./parts.js";

const REFRESH_MS = 3000;
const LABEL_CHARS = 14; // that fit above a column of the map

let drawnAt; // the time of the last refresh that has succeeded

function verdict({ problems }) {
  const counts = ["problem", "warning"].flatMap((kind) => {
    const number = problems.filter(({ severity }) => severity === kind).length;
    return number ? [counted(number, kind)] : [];
  });
  return counts.join(" and ") || "No problems";
}

function lacks({ view_gap, map_complete, nodes_total, namespaces_total }) {
  if (view_gap) return ", which may not see the whole cluster";
  if (!map_complete) return "; its cluster index is still incomplete";
  if (!nodes_total) return "; no agent has joined yet";
  return namespaces_total ? "" : "; no engine has stored a chunk yet";
}

function draw(shown) {
  const { node, nodes, problems } = shown;
  nodeLabels(nodes.map(({ name }) => name), LABEL_CHARS).forEach((label, n) => (nodes[n].label = label));
  document.title = `${node} – kvmesh`;
  document.querySelector("main").hidden = false;
  drawFigures(shown);
  drawProblems(shown);
  drawCharts(shown);
  drawNodes(shown);
  drawTenants(shown);
  drawBreaks(shown);
  drawMap(shown);
  drawBars(shown);
  put($("state"), `${verdict(shown)}, as seen by node ${node}${lacks(shown)}`, problems.length ? "dot wrong" : "dot");
}

async function refresh() {
  if (!document.hidden) {
    try {
      if (!drawnAt) await offerModels();
      draw(await overview());
      drawnAt = new Date().toLocaleTimeString();
      await followPrompt();
    } catch (error) {
      put($("state"), `${error.message}${drawnAt ? ` Showing data from ${drawnAt}.` : ""}`, "bad");
    }
  }
  setTimeout(refresh, REFRESH_MS);
}

refresh();
