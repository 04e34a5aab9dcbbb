// Requests to the API server, through `skiffctl dashboard` or another local proxy.
//
// Callers do not handle a lost connection. A read waits until the master answers again, and a write fails with a
// plain sentence. Meanwhile link.js shows the banner.

import { causeOf } from "./banner.js";
import { RECONNECTED, sleep } from "./dom.js";
import * as link from "./link.js";
import { explainRefusal } from "./refusal.js";
import { ConnectionError } from "./streams.js";

export { hasSkiffctl } from "./proxy.js";

/**
 * @typedef {{
 *   id: string, kind: string, group: string, apiVersion: string, plural: string, namespaced: boolean, scalable: boolean,
 * }} Kind
 * @typedef {{
 *   method?: string, body?: BodyInit, type?: string, accept?: string, signal?: AbortSignal, isRead?: boolean,
 * }} Options `isRead` marks a request that may be repeated although its method is not GET.
 */

export const TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io";
const DISCOVERY = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const JSON_OR_ANY = "application/json, */*";

const PAUSE_MILLIS = 2000;
/** The pause after a failure. In `follow`, it doubles with each failure in a row. */
const RETRY_MILLIS = 500;
const MAX_RETRY_MILLIS = 4000;
const REFUSED_RETRY_MILLIS = 10_000;
/** How often a read may fail while the master's heartbeats still arrive. */
const MAX_UNEXPLAINED_FAILURES = 10;
/** How often `follow` checks whether an attempt has succeeded, while it shows an error. */
const RECOVERY_MILLIS = 500;

/** Only the caller of a write sees this text, because a read is repeated. */
const UNANSWERED = "The master's answer did not arrive. Check whether the change was made.";

/** The master has refused a request that it cannot serve without a quorum. */
class NoQuorumError extends ConnectionError {}

/** The server's answer to a request that has failed. */
export class ApiError extends Error {
  /** @param {number} code @param {any} status A `Status` object. */
  constructor(code, status) {
    super(code === 403 ? explainRefusal(status) : status.message || `The server answered with the code ${code}.`);
    this.code = code;
    /** @type {string | undefined} */
    this.reason = status.details?.causes?.[0]?.reason;
  }
}

let skew = 0;
export const serverTime = () => Date.now() + skew;

/**
 * Sends a request, and throws the server's message if it fails.
 * @param {string} path @param {Options} [options]
 */
export function request(path, options = {}) {
  const { method = "GET", isRead = method === "GET", signal } = options;
  const attempt = () => fetchWhole(path, options);
  return link.whileConnected(() => (isRead ? read(attempt, signal) : write(attempt)));
}

/** @param {string} path @param {Options} [options] @returns {Promise<any>} */
export async function json(path, options) {
  const response = await request(path, options);
  return response.json();
}

/**
 * Writes `value`, with PATCH as a merge patch.
 * @param {string} method @param {string} path @param {unknown} [value] @param {Options} [options]
 */
export function send(method, path, value, options) {
  const type = method === "PATCH" ? "application/merge-patch+json" : "application/json";
  return json(path, { ...options, method, type, body: JSON.stringify(value) });
}

/**
 * Asks for an `Action` of cli/src/skiffctl/additions/dashboard/actions.rs. This needs `hasSkiffctl`.
 * @param {unknown} action @param {Options} [options]
 */
export const perform = (action, options) => send("POST", "/skiffctl", action, options);

/** Throws while the banner is shown. An action that begins with a read must not wait and then surprise the user. */
export function checkWritable() {
  const problem = link.currentProblem();
  if (problem) throw new ConnectionError(`${causeOf(problem)} Nothing was changed.`);
}

/**
 * Yields the text of a GET request's response as it arrives.
 * @param {string} path @param {{accept?: string, signal?: AbortSignal}} [options]
 */
export async function* chunks(path, { accept = JSON_OR_ANY, signal } = {}) {
  const finished = new AbortController();
  const either = anyOf(finished.signal, signal);
  const attempt = async () => {
    const { code, body } = await link.openStream(path, accept, either);
    if (code >= 400) throw errorOf(code, await new Response(body).text());
    return body;
  };
  try {
    const body = await link.whileConnected(() => read(attempt, either));
    const reader = body.getReader();
    const decoder = new TextDecoder();
    for (let next = await reader.read(); !next.done; next = await reader.read()) {
      yield decoder.decode(next.value, { stream: true });
    }
  } finally {
    // The caller may have left its loop early.
    finished.abort();
  }
}

/**
 * Yields the JSON lines of a GET request's response.
 * @param {string} path @param {{accept?: string, signal?: AbortSignal}} [options]
 * @returns {AsyncGenerator<any>}
 */
export async function* lines(path, options) {
  let rest = "";
  for await (const chunk of chunks(path, options)) {
    const parts = chunk.split("\n");
    parts[0] = rest + parts[0];
    rest = parts.pop() ?? "";
    for (const part of parts) {
      options?.signal?.throwIfAborted();
      if (part) yield JSON.parse(part);
    }
  }
}

/**
 * Repeats `work` until `signal` aborts, with a `pause` after each success. An error stays in `line` until an attempt
 * succeeds. A hidden tab does no work.
 * @param {AbortSignal} signal @param {Element} line @param {(signal: AbortSignal) => unknown} work
 */
export async function follow(signal, line, work, pause = PAUSE_MILLIS) {
  let retryMillis = RETRY_MILLIS;
  while (!signal.aborted) {
    const round = new AbortController();
    const either = AbortSignal.any([signal, round.signal]);
    const ended = new Promise((resolve) => either.addEventListener("abort", resolve));
    const endRound = () => round.abort();
    document.addEventListener("visibilitychange", endRound, { signal: either });
    if (!document.hidden) {
      const startedAt = performance.now();
      const error = await attemptOnce(either, line, work);
      if (!error || performance.now() - startedAt > MAX_RETRY_MILLIS) retryMillis = RETRY_MILLIS;

      let delay = pause;
      if (error instanceof ApiError && error.code === 403) {
        delay = REFUSED_RETRY_MILLIS;
      } else if (error) {
        delay = retryMillis;
        retryMillis = Math.min(2 * retryMillis, MAX_RETRY_MILLIS);
      }
      addEventListener(RECONNECTED, endRound, { signal: either });
      sleep(delay, either).then(endRound);
    }
    await ended;
  }
}

/** Opens a WebSocket for Kubernetes' channel protocol. @param {string} path */
export const socket = (path) => link.openSocket(path, "v4.channel.k8s.io");

/** @type {Kind[]} */
let known = [];
/** The read of the kinds that is under way. @type {Promise<Kind[]> | undefined} */
let discovering;

/** The kinds that the server can list, the preferred versions first. Only the first call asks the server. */
export async function allKinds() {
  if (known.length) return known;
  discovering ??= discover().finally(() => (discovering = undefined));
  return discovering;
}

/** Like `allKinds`, but always asks the server, which may have new custom resources. */
export async function discover() {
  const documents = await Promise.all(["/api", "/apis"].map((root) => json(root, { accept: DISCOVERY })));
  known = [];
  for (const { metadata, versions } of documents.flatMap((one) => one.items)) {
    const group = metadata?.name ?? "";
    for (const { version, resources = [] } of versions) {
      for (const { resource, responseKind, scope, verbs, subresources = [] } of resources) {
        if (!verbs?.includes("watch")) continue;
        const { kind } = responseKind;
        const isTaken = (known.find((other) => other.id === kind)?.group ?? group) !== group;
        known.push({
          id: isTaken ? `${kind}.${group}` : kind,
          kind,
          group,
          apiVersion: group ? `${group}/${version}` : version,
          plural: resource,
          namespaced: scope === "Namespaced",
          scalable: subresources.some((/** @type {{subresource: string}} */ one) => one.subresource === "scale"),
        });
      }
    }
  }
  return known;
}

/**
 * The id of a manifest's kind. Groups that the server only converts have that of their successor.
 * @param {string} apiVersion @param {string} kind
 */
export const kindId = (apiVersion, kind) =>
  known.find((one) => one.apiVersion === apiVersion && one.kind === kind)?.id ?? kind;

/** Finds a kind by its id. Events and traces write it in lower case. @param {string} id */
export async function findKind(id) {
  const matches = (/** @type {Kind} */ kind) => kind.id.toLowerCase() === id.toLowerCase();
  const kind = (await allKinds()).find(matches) ?? (await discover()).find(matches);
  if (!kind) throw new Error(`The server has no kind ${id}.`);
  return kind;
}

/**
 * The path of a collection, or with `name` of an object.
 * @param {Kind} kind @param {string} [namespace] @param {string} [name]
 */
export function pathOf(kind, namespace, name = "") {
  const parts = [...(kind.namespaced && namespace ? ["namespaces", namespace] : []), kind.plural, name];
  return `/${kind.group ? "apis" : "api"}/${kind.apiVersion}/${parts.filter(Boolean).map(encodeURIComponent).join("/")}`;
}

/**
 * Runs one attempt of `follow`, updates `line`, and returns the attempt's error.
 * @param {AbortSignal} signal @param {Element} line @param {(signal: AbortSignal) => unknown} work
 */
async function attemptOnce(signal, line, work) {
  // Work that reads a stream does not return. It has succeeded if it still runs when all requests have their answers.
  const checkRecovery = () => {
    if (link.isWaiting() || signal.aborted) return;
    line.textContent = "";
    clearInterval(recovery);
  };
  const recovery = line.textContent ? setInterval(checkRecovery, RECOVERY_MILLIS) : 0;
  try {
    await work(signal);
    if (!signal.aborted) line.textContent = "";
    return null;
  } catch (error) {
    if (signal.aborted) return null;
    const isShown = error instanceof Error && !(error instanceof ConnectionError);
    // A screen reader would repeat a text that is set again.
    if (isShown && line.textContent !== error.message) line.textContent = error.message;
    return error;
  } finally {
    clearInterval(recovery);
  }
}

/**
 * Repeats a read until the master has answered it.
 * @template T @param {() => Promise<T>} attempt @param {AbortSignal} [signal]
 */
async function read(attempt, signal) {
  await link.untilReachable(signal);
  let failures = 0;
  while (failures < MAX_UNEXPLAINED_FAILURES) {
    let needsQuorum;
    try {
      return await attempt();
    } catch (error) {
      if (!(error instanceof ConnectionError)) throw error;
      needsQuorum = error instanceof NoQuorumError;
    }
    await sleep(RETRY_MILLIS, signal);
    failures = link.currentProblem() ? 0 : failures + 1;
    await (needsQuorum ? link.untilFresh(signal) : link.untilReachable(signal));
  }
  throw new Error("The master is running, but this request keeps failing.");
}

/**
 * Tries a write at most once, because a write without an answer may have succeeded.
 * @param {() => Promise<Response>} attempt
 */
async function write(attempt) {
  checkWritable();
  return attempt();
}

/**
 * Sends one request and reads its whole response, so that a lost connection cannot surprise the caller later.
 * @param {string} path @param {Options} options
 */
async function fetchWhole(path, { method, body, type, accept = JSON_OR_ANY, signal }) {
  const headers = new Headers({ Accept: accept, ...link.authorization() });
  if (type) headers.set("Content-Type", type);
  let response;
  let content;
  try {
    response = await fetch(path, { method, body, headers, signal: anyOf(link.lostSignal(), signal) });
    measureSkew(response);
    content = await response.arrayBuffer();
  } catch {
    signal?.throwIfAborted();
    throw new ConnectionError(UNANSWERED);
  }
  if (response.ok) return new Response(content.byteLength ? content : null, response);

  if (response.status >= 500 && !link.isFromMaster(response)) throw new ConnectionError(UNANSWERED);
  throw errorOf(response.status, new TextDecoder().decode(content));
}

/** The error for a response with the status `code` and the body `text`. @param {number} code @param {string} text */
function errorOf(code, text) {
  // The banner says whether the account or the token is the reason.
  if (code === 401) return new ConnectionError("The request was not accepted. Nothing was changed.");
  let status;
  try {
    status = JSON.parse(text);
  } catch {
    // `skiffctl dashboard` and proxies answer with plain text.
  }
  const error = new ApiError(code, status?.kind === "Status" ? status : { message: text.trim() });
  // A master that has had no quorum since its start gives no reason.
  const lacksQuorum = error.reason === "NoQuorum" || (code === 503 && error.message.includes("quorum"));
  return lacksQuorum ? new NoQuorumError(UNANSWERED) : error;
}

/** @param {Response} response */
function measureSkew(response) {
  if (!link.isFromMaster(response)) return;
  const ahead = Date.parse(response.headers.get("Date") ?? "") - Date.now();
  // The header is rounded to seconds.
  if (Math.abs(ahead - skew) > 3000) skew = ahead;
}

/** @param {AbortSignal} first @param {AbortSignal} [second] */
function anyOf(first, second) {
  return second ? AbortSignal.any([first, second]) : first;
}
