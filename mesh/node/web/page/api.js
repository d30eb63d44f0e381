// Requests to the node that serves the page, and the form for its token.

import { $ } from "./parts.js";

const TIMEOUT_MS = 8000;
const TOKEN = /^\w{1,256}$/; // other text is no token, and the browser or the node may refuse it as a header

let node = "This node";

/** The JSON document at `path`. What is wrong is thrown as a sentence. */
export async function ask(path, body) {
  const token = sessionStorage.getItem("token") ?? "";
  const answer = await fetch(`api/v1/${path}`, {
    method: body ? "POST" : "GET",
    body: body && JSON.stringify(body),
    headers: TOKEN.test(token) ? { Authorization: `Bearer ${token}` } : {},
    signal: AbortSignal.timeout(TIMEOUT_MS),
  }).catch(() => {
    throw new Error(navigator.onLine ? `${node} is not responding: it may be down.` : "This browser is offline.");
  });
  const said = await answer.json().catch(() => ({ error: `Not a kvmesh response (status ${answer.status}).` }));
  $("token").hidden = answer.status !== 401;
  if (!said.error) return said;
  const refused = token ? "Wrong token for this cluster." : "This node requires a token.";
  throw new Error(answer.status === 401 ? refused : said.error);
}

/** The document that the page shows. */
export async function overview() {
  const shown = await ask("overview");
  node = shown.node;
  return shown;
}

$("token").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", $("secret").value.trim());
  location.reload();
});
