// The form that finds a prompt. Its row in the map follows the cluster, and so does the sentence below the form.

import { ask } from "./api.js";
import { hideChunks, showChunks } from "./chunks.js";
import { showPrompt } from "./map.js";
import { $, count, counted, fit, put } from "./parts.js";

const NO_ENGINE =
  'No engine has reported its model. Start vLLM or SGLang with kvmesh, or paste JSON with "space" and "token_ids".';

let prompt; // the latest search: {asked, row, holders}. A response to an earlier one is dropped

/** What a prompt may be for. */
export async function offerModels() {
  const { models } = await ask("models");
  fit($("model"), models.length, "option").forEach((option, n) => put(option, models[n]));
  $("model").hidden = !models.length;
}

/** What the box says: token ids, a request to an engine, its answer to /tokenize, or a text. */
function parse(text) {
  const model = $("model").value;
  if (/^[\s\d,[\]]*$/.test(text)) return { model, token_ids: text.match(/\d+/g)?.map(Number) };
  if (!text.trimStart().startsWith("{")) return { model, prompt: text };
  const { tokens, ...asked } = JSON.parse(text);
  return { model, ...(tokens ? { token_ids: tokens } : asked) };
}

function sentence({ node, chunks, found, local, engine, by_chunk }) {
  const here = engine ? `${engine} at ${node} would load` : `A get at ${node} would return`;
  const who = local === null ? "A node with an empty cache could fetch" : here;
  const said = `${who} ${count(found)} of ${counted(chunks, "chunk")}.`;
  if (found === chunks) return said;
  const { reason, node: last, differs } = by_chunk[found];
  const facts = Object.entries(differs).map(([name, value]) => `${name} is ${value} on peers`);
  if (last) facts.unshift(last);
  return `${said} First miss: ${[reason.replaceAll("_", " "), ...facts].join(", ")}.`;
}

function say(search, text, className) {
  if (search !== prompt) return;
  put($("found"), text, className);
  $("found").hidden = $("clear").hidden = false;
}

/** Updates the row. Only if that has changed is the prompt explained anew, for which an engine may tokenize it. */
async function update(search) {
  const { holders } = await ask("overview/locate", search.row.source);
  const state = JSON.stringify(holders.map((holder) => JSON.stringify(holder)).sort());
  if (search !== prompt || state === search.holders) return;
  search.holders = state;
  showPrompt({ ...search.row, runs: new Map(holders.map((holder) => [holder.node, holder.run_chunks])) });
  const explained = await ask("explain", search.asked);
  say(search, sentence(explained));
  return explained;
}

export async function followPrompt() {
  const search = prompt;
  if (!search?.holders) return;
  await update(search).catch((error) => fail(search, error));
}

function fail(search, error) {
  search.holders &&= "unknown"; // so that the next refresh replaces this message
  say(search, error instanceof SyntaxError ? "Invalid or incomplete JSON." : error.message, "bad");
}

async function find(search) {
  if ($("model").hidden) await offerModels();
  search.asked = parse($("tokens").value);
  if ($("model").hidden && !search.asked.space) throw new Error(NO_ENGINE);
  const { chunks: full, keys } = await ask("overview/keys", search.asked);
  search.row = { name: "Your prompt", full, source: { keys } };
  const explained = await update(search);
  if (search === prompt && explained.local) await showChunks(search.row, explained.node);
}

function clear() {
  prompt = undefined;
  $("found").hidden = $("clear").hidden = true;
  hideChunks();
  showPrompt(undefined);
}

$("prompt").addEventListener("submit", (event) => {
  event.preventDefault();
  clear();
  const search = (prompt = {});
  find(search).catch((error) => fail(search, error));
});
$("prompt").addEventListener("reset", clear);
$("tokens").addEventListener("focus", () => offerModels().catch(() => {})); // the next refresh says who is silent
$("tokens").addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey) return;
  event.preventDefault();
  event.target.form.requestSubmit();
});
