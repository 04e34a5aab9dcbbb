// Keeps the data of tables current: the server's rows by a watch, and the usage of pods by polling.

import { TABLE, follow, json, lines } from "./api.js";
import { alertLine, amount } from "./dom.js";

/**
 * @typedef {{name: string, type: string, priority: number}} Column
 * @typedef {{cells: unknown[], object: {metadata: any}}} ServerRow
 * @typedef {{
 *   replace: (columns: Column[], rows: ServerRow[]) => void, put: (row: ServerRow) => void,
 *   remove: (row: ServerRow) => void,
 * }} RowListener
 */

/** The columns of usage, with their units. */
export const USAGE = { CPU: "m", Memory: "Mi" };
/** The interval for what cannot be watched: usage, and a list that the account may not watch. */
const POLL_MILLIS = 60_000;

/**
 * Lists a collection once, and then watches it. A watch that ends continues where it stopped.
 * @param {string} path The path of the collection, with a query.
 * @param {{signal: AbortSignal, line: HTMLElement, mayWatch: boolean}} options @param {RowListener} listener
 */
export function followRows(path, { signal, line, mayWatch }, listener) {
  /** The revision that the listener has reached. It is empty if the collection must be listed. */
  let version = "";
  let columnNames = "";

  /** @param {AbortSignal} round */
  async function list(round) {
    const table = await json(path, { accept: TABLE, signal: round });
    listener.replace(table.columnDefinitions, table.rows ?? []);
    columnNames = namesOf(table.columnDefinitions);
    version = table.metadata.resourceVersion;
  }

  /** Returns whether a later watch can continue at `version`. @param {AbortSignal} round */
  async function watch(round) {
    const query = new URLSearchParams({ watch: "true", allowWatchBookmarks: "true", resourceVersion: version });
    for await (const { type, object } of lines(`${path}&${query}`, { accept: TABLE, signal: round })) {
      // The usual error is a 410: the server no longer has the changes since `version`.
      if (type === "ERROR") return false;
      // A CustomResourceDefinition can change its columns.
      if (object.columnDefinitions?.length && namesOf(object.columnDefinitions) !== columnNames) return false;
      for (const row of object.rows ?? []) {
        if (type === "DELETED") listener.remove(row);
        else listener.put(row);
        version = row.object.metadata.resourceVersion;
      }
      if (type === "BOOKMARK") version = object.metadata.resourceVersion;
    }
    return true;
  }

  /** @param {AbortSignal} round */
  async function listAndWatch(round) {
    if (!version) await list(round);
    const mayContinue = await watch(round).catch((error) => {
      if (error.code === 410) return false;
      // Any other refusal may also be about the revision, for example after a restore.
      if (error.code && !round.aborted) version = "";
      throw error;
    });
    if (!mayContinue) version = "";
  }

  if (mayWatch) follow(signal, line, listAndWatch);
  else follow(signal, line, list, POLL_MILLIS);
}

/** @param {Column[]} columns */
const namesOf = (columns) => columns.map((column) => column.name).join();

/**
 * Gives the listener the cells of `USAGE` by the id of each pod. A table does without them if this fails.
 * @param {string} podsPath @param {AbortSignal} signal
 * @param {(usage: Map<string, Record<string, string>>) => void} listener
 */
export function followUsage(podsPath, signal, listener) {
  const path = podsPath.replace("/api/v1", "/apis/metrics.k8s.io/v1beta1");
  /** @param {AbortSignal} round */
  const read = async (round) => {
    const { items } = await json(path, { signal: round }).catch(() => ({}));
    if (round.aborted) return;
    const usage = new Map();
    for (const { metadata, containers } of items ?? []) {
      const cells = Object.entries(USAGE).map(([title, unit]) => {
        let sum = 0;
        for (const container of containers) sum += amount(container.usage[title.toLowerCase()], unit);
        return [title, Math.ceil(sum) + unit];
      });
      usage.set(`Pod/${metadata.namespace}/${metadata.name}`, Object.fromEntries(cells));
    }
    listener(usage);
  };
  follow(signal, alertLine(), read, POLL_MILLIS);
}
