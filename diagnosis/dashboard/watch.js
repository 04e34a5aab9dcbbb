// Follows objects as they change: lists them once, and then watches them.
//
// An account may be allowed to read objects but not to watch them. Only then are the objects read repeatedly.

import { ApiError, follow, json, lines, pathOf } from "./api.js";
import { sleep } from "./dom.js";

/** @typedef {{signal: AbortSignal, line: Element}} Context `line` shows the server's errors. */

/** The pause between the end of a watch and the next list. */
const RELIST_MILLIS = 500;
const POLL_MILLIS = 3000;

/**
 * Calls `listener` with all objects of the collection at `path`, at first and after each change.
 * @param {string} path
 * @param {Record<string, string | undefined>} query Selectors. Empty values are left out.
 * @param {Context} context
 * @param {(objects: any[]) => void} listener
 */
export function followList(path, query, { signal, line }, listener) {
  return follow(signal, line, (round) => listAndWatch(path, query, round, listener), RELIST_MILLIS);
}

/**
 * Calls `listener` with an object, at first and after each change. The object is null while it does not exist.
 * @param {import("./api.js").Kind} kind @param {string} namespace @param {string} name
 * @param {Context} context
 * @param {(object: any) => void} listener
 */
export function followObject(kind, namespace, name, { signal, line }, listener) {
  /** @type {string | undefined} */
  let reported;
  /** @param {any} object */
  const report = (object) => {
    const version = object ? `${object.metadata.uid} ${object.metadata.resourceVersion}` : "";
    if (version === reported) return;
    reported = version;
    listener(object);
  };
  // Some kinds allow names with characters that have a meaning in a selector.
  const query = { fieldSelector: `metadata.name=${name.replace(/[\\,=]/g, "\\$&")}` };

  /** @param {AbortSignal} round */
  const work = async (round) => {
    try {
      await listAndWatch(pathOf(kind, namespace), query, round, (objects) => report(objects[0] ?? null));
    } catch (error) {
      // The account may not list the kind, or the kind itself has been deleted.
      if (!hasCode(error, 403, 404)) throw error;
      // Each refusal makes the page read the account's rules again, so list again only if the object is missing.
      let object;
      do {
        object = await readObject(pathOf(kind, namespace, name), round);
        report(object);
        await sleep(POLL_MILLIS, round);
      } while (object && !round.aborted);
    }
  };
  return follow(signal, line, work, RELIST_MILLIS);
}

/**
 * Lists a collection and watches it. Returns when the collection must be listed again.
 * @param {string} path @param {Record<string, string | undefined>} query
 * @param {AbortSignal} signal @param {(objects: any[]) => void} listener
 */
async function listAndWatch(path, query, signal, listener) {
  const parameters = new URLSearchParams();
  for (const [name, value] of Object.entries(query)) {
    if (value) parameters.set(name, value);
  }
  const list = await json(`${path}?${parameters}`, { signal });
  signal.throwIfAborted();

  // The items of a list lack the two fields that name their type, but the objects of a watch have them.
  const typeFields = { apiVersion: list.apiVersion, kind: list.kind?.replace(/List$/, "") };
  /** @type {Map<string, any>} */
  const objects = new Map();
  for (const item of list.items ?? []) objects.set(keyOf(item), { ...typeFields, ...item });
  listener([...objects.values()]);

  parameters.set("watch", "true");
  parameters.set("resourceVersion", list.metadata.resourceVersion);
  try {
    for await (const { type, object } of lines(`${path}?${parameters}`, { signal })) {
      if (type === "ERROR") throw new ApiError(object.code, object);
      if (type === "BOOKMARK") continue;
      if (type === "DELETED") objects.delete(keyOf(object));
      else objects.set(keyOf(object), object);
      listener([...objects.values()]);
    }
  } catch (error) {
    // 410 means that the server no longer remembers the changes since the list.
    if (hasCode(error, 403, 405)) await sleep(POLL_MILLIS, signal);
    else if (!hasCode(error, 410)) throw error;
  }
}

/** Returns the object at `path`, or null if there is none. @param {string} path @param {AbortSignal} signal */
async function readObject(path, signal) {
  try {
    return await json(path, { signal });
  } catch (error) {
    if (hasCode(error, 404)) return null;
    throw error;
  }
}

/** @param {any} object */
const keyOf = ({ metadata }) => `${metadata.namespace ?? ""}/${metadata.name}`;

/** @param {unknown} error @param {number[]} codes */
const hasCode = (error, ...codes) => error instanceof ApiError && codes.includes(error.code);
