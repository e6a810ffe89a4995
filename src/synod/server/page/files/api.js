/* Requests to the replica. */
import { setClock } from "./format.js";
import { t } from "./language.js";

// Includes a proxy's path prefix. It leaves out a name and token in the page's URL, which `fetch` would reject.
const ROOT = location.origin + location.pathname;
/** The chroot to which the page's URL limits all tabs but Tree; empty for the whole cell. */
export const CHROOT = (new URLSearchParams(location.search).get("chroot") ?? "").replace(/^\/*/, "/").replace(/\/+$/, "");
export let readable = true; // as the latest response says
export let actions = 0; // how many actions were requested
const PATIENCE = 8000; // ms for an answer: a replica that hangs keeps the connection open
const last = new Map(); // the latest answer to each request, with its tag
export class Refused extends Error {} // the replica answers, and does not show this
export const fetched = async (name, query = "") => {
  if (CHROOT && name !== "tree") query += (query ? "&" : "?") + new URLSearchParams({ chroot: CHROOT });
  const url = ROOT + "page/" + name + query,
    before = last.get(url);
  const answer = await fetch(url, {
    headers: before ? { "If-None-Match": before.tag } : {},
    cache: "no-store",
    signal: AbortSignal.timeout(PATIENCE),
  });
  if (answer.headers.get("X-Time")) setClock(+answer.headers.get("X-Time"));
  readable = answer.headers.get("X-Readable") !== "false";
  if (answer.status === 304) return before.found;
  if (answer.status >= 400) {
    const said = (await answer.text()).slice(0, 500) || answer.statusText;
    throw new Refused(said.startsWith("{") ? JSON.parse(said).error : said);
  }
  const found = await answer.json();
  last.delete(url);
  last.set(url, { found, tag: answer.headers.get("ETag") }); // only now: another request may be under way
  if (last.size > 20) last.delete(last.keys().next().value);
  return found;
};

const ACTION_MS = 75_000; // longer than `synod dashboard` waits for an action, so that its explanation arrives first
export class OutcomeUnknown extends Error {} // the action may have taken effect

const parsed = (text) => {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
};

/** Request an action, and return its result. Throws `Refused` if nothing was changed, and else `OutcomeUnknown`. */
export const operate = async (action, body) => {
  let response, text;
  try {
    response = await fetch(ROOT + "operator/" + action, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ ...body, request_id: crypto.getRandomValues(new Uint32Array(4)).join("-") }),
      signal: AbortSignal.timeout(ACTION_MS),
    });
    text = await response.text();
  } catch {
    throw new OutcomeUnknown(t("No response arrived from the replica."));
  } finally {
    actions++;
  }
  const result = parsed(text);
  if (response.ok && result) return result;
  const isPlainText = response.headers.get("Content-Type")?.startsWith("text/plain"); // not a proxy's HTML page
  const reason = result?.error ?? (isPlainText ? text.slice(0, 500) : `HTTP ${response.status} ${response.statusText}`);
  const isRefused = (response.status >= 400 && response.status < 500) || result?.is_unsent;
  throw isRefused ? new Refused(reason) : new OutcomeUnknown(reason);
};
