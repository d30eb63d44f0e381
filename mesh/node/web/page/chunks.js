// The table of what one node knows of each chunk of a prompt or a prefix.

import { ask } from "./api.js";
import { $, bytes, count, counted, fit, put, time } from "./parts.js";

let wanted; // the request whose response is to be shown

function cellsOf({ tier, bytes: size, age_s: age, maker, reads, saved_s: saved, pinned, kept, recipe }) {
  if (!tier) return ["", "", "", "", "", "not here"];
  const state = [tier, pinned && "pinned", kept && "retained", recipe].filter(Boolean).join(", ");
  const made = age === null ? "–" : `${time(age)} ago`;
  return [bytes(size), made, maker ?? "–", count(reads), saved ? time(saved) : "–", state];
}

/** The chunks of a row of the map at the node of this name. */
export async function showChunks({ name, full, source }, node) {
  const request = (wanted = { ...source, node });
  const { chunks, error } = await ask("overview/inspect", request).catch((error) => ({ chunks: [], error }));
  if (wanted !== request) return;
  const here = chunks.filter(({ tier }) => tier).length;
  const listed = `${chunks.length < full ? "the first " : ""}${counted(chunks.length, "chunk")}`;
  const said = error?.message ?? `it has ${count(here)} of ${listed}, as of ${new Date().toLocaleTimeString()}`;
  put($("inspected").querySelector("summary"), `${name} at ${node}: ${said}`, error ? "bad" : "");
  fit($("inspected").querySelector("tbody"), chunks.length, "tr").forEach((line, n) => {
    const cells = [count(n), ...cellsOf(chunks[n])];
    fit(line, cells.length, "td").forEach((cell, x) => put(cell, cells[x], x === 3 || x === 6 ? "" : "n"));
  });
  $("inspected").hidden = false;
}

export function hideChunks() {
  wanted = undefined;
  $("inspected").hidden = true;
}
