// Live lists of any kind: reads the columns that the server gives to kubectl into the rows of a table.

import { markAge, since } from "./ages.js";
import { pathOf } from "./api.js";
import { alertLine, h, rank } from "./dom.js";
import { followPicture } from "./items.js";
import { describeLimit } from "./refusal.js";
import { may, namespacesFor, resourceOf } from "./rights.js";
import { USAGE, followRows, followUsage } from "./rows.js";
import { Table } from "./table.js";

/**
 * @typedef {import("./api.js").Kind} Kind
 * @typedef {import("./table.js").Row} Row
 * @typedef {{
 *   namespace: string, signal: AbortSignal, filter?: HTMLInputElement, query?: Record<string, string>, omit?: string[],
 * }} Options
 */

/** The columns of `-o wide` that are shown. */
const WIDE = /^(IP|Node|Images|Internal-IP)$/i;
const EVENT_TITLES = ["Object", "Reason", "Container", "Last Seen", "Count", "Type", "Message"];
const AGES = /^(Restarts|(Last|First) Seen|Last Schedule)$/;
/** The kinds that the overview never finds a problem with. */
const WITHOUT_VERDICTS = ["Event", "ConfigMap", "Secret"];

/** @param {HTMLElement} parent @param {Kind} kind @param {Options} options */
export async function showList(parent, kind, options) {
  const stem = kind.kind.slice(0, -1);
  const title = kind.plural.startsWith(stem.toLowerCase())
    ? stem + kind.plural.slice(stem.length)
    : kind.kind;
  parent.append(h("h1", {}, title));
  await showTable(parent, kind, options);
}

/**
 * Shows the objects of a namespace. With the namespace "", it shows all objects that the account may list.
 * @param {HTMLElement} parent @param {Kind} kind @param {Options} options
 */
export async function showTable(parent, kind, options) {
  const { namespace, signal, query, omit = [] } = options;
  const errors = h("div.errors");
  const limitNote = h("p.note");
  const table = new Table(kind, options.filter, signal);
  parent.append(errors, table.element, table.note, limitNote);

  const resource = resourceOf(kind);
  let scopes = [kind.namespaced ? namespace : ""];
  if (kind.namespaced && !namespace) {
    scopes = await namespacesFor("list", resource);
    if (!scopes.includes("")) limitNote.textContent = describeLimit(kind.plural, scopes);
  }

  for (const scope of scopes) {
    const path = `${pathOf(kind, scope)}?${new URLSearchParams(query)}`;
    const source = table.addSource();
    const hasUsage = !query && kind.id === "Pod" && (await may("list", "pods.metrics.k8s.io", scope));
    const mayHaveVerdicts = !query && kind.namespaced && !WITHOUT_VERDICTS.includes(kind.id);
    const mayWatch = await may("watch", resource, scope);
    const line = errors.appendChild(alertLine());

    /** @type {import("./rows.js").Column[]} */
    let columns = [];
    /** @param {import("./rows.js").ServerRow} row */
    const put = (row, old = source.rows) => {
      const { uid } = row.object.metadata;
      source.rows.set(uid, readRow(kind, readCells(columns, row, old.get(uid)?.cells), row, table.titles[0]));
      table.render();
    };
    followRows(path, { signal, line, mayWatch }, {
      put,
      replace(listedColumns, rows) {
        columns = listedColumns;
        const titles = titlesOf(kind, columns, { withNamespace: kind.namespaced && !namespace, hasUsage });
        table.setTitles(titles.filter((title) => !omit.includes(title)));
        const old = source.rows;
        source.rows = new Map();
        for (const row of rows) put(row, old);
      },
      remove(row) {
        source.rows.delete(row.object.metadata.uid);
        table.render();
      },
    });

    if (hasUsage) {
      followUsage(path, signal, (usage) => {
        source.usage = usage;
        table.render();
      });
    }
    // The overview's stream has the problems that no column shows. A list does without them if it fails.
    if (mayHaveVerdicts && (await may("watch", "pods", scope))) {
      const onChange = () => {
        source.verdicts = picture.verdicts;
        table.render();
      };
      const picture = followPicture(scope, { signal, line: alertLine(), onChange });
    }
  }
}

/** @param {Kind} kind */
const isEvent = (kind) => kind.kind === "Event" && ["", "events.k8s.io"].includes(kind.group);

/**
 * @param {Kind} kind @param {import("./rows.js").Column[]} columns
 * @param {{withNamespace: boolean, hasUsage: boolean}} extras
 */
function titlesOf(kind, columns, { withNamespace, hasUsage }) {
  const shown = columns.filter(({ name, priority }) => !priority || WIDE.test(name));
  const titles = isEvent(kind) ? [...EVENT_TITLES] : shown.map(({ name }) => name);
  if (withNamespace) titles.splice(isEvent(kind) ? 2 : 1, 0, "Namespace");
  if (hasUsage) titles.push(...Object.keys(USAGE));
  return [...new Set(titles)];
}

/** The cells of a row, with marks for ages. @param {any[]} columns @param {any} row @param {Row["cells"]} old */
export function readCells(columns, { cells, object }, old = {}) {
  const entries = columns.map(({ name, type }, index) => {
    const text = String(cells[index] ?? "");
    if (name === "Age" && type !== "date" && /^\d+[ydhms]/.test(text))
      return [name, since(object.metadata.creationTimestamp)];
    const isRunningJob = name === "Duration" && cells[1] === "Running";
    const isAge = type === "date" || AGES.test(name) || isRunningJob;
    return [name, isAge ? markAge(text, old[name]) : text];
  });
  return Object.fromEntries(entries);
}

/** @param {Kind} kind @param {Row["cells"]} cells @param {any} row @param {string} linked @returns {Row} */
function readRow(kind, cells, row, linked) {
  const { namespace = "", name, uid, resourceVersion } = row.object.metadata;
  cells.Namespace ??= namespace;
  // An event about a container has a subobject such as `spec.containers{web}`.
  if (isEvent(kind)) cells.Container = /\{(.*)\}/.exec(cells.Subobject)?.[1] ?? "";
  // An event leads to the object that it is about.
  const leadsToObject = isEvent(kind) && linked === "Object";
  const id = leadsToObject ? cells.Object.replace("/", `/${namespace}/`) : `${kind.id}/${namespace}/${name}`;
  const states = Object.fromEntries(Object.keys(cells).map((title) => [title, stateOf(title, cells) ?? ""]));
  const trouble = Math.max(0, ...Object.values(states).map((state) => rank({ state }) - 1));
  return { id, uid, version: Number(resourceVersion), trouble, cells, states };
}

/** The colour of one cell of a row. @param {string} title @param {Record<string, string>} cells */
export function stateOf(title, cells) {
  const text = cells[title];
  const [ready, wanted = cells.Desired] = cells.Ready?.split("/") ?? [];
  const isShort = Number(ready) < Number(wanted) && (cells.Status ?? "Running") === "Running";
  if (title === "Ready") return isShort || text === "False" ? "Warning" : null;
  if (!["Status", "Phase", "Type"].includes(title)) return null;
  if (
    /BackOff|Err|Fail|Invalid|NotReady|OOMKilled|Evicted|Lost|Unknown|Exceeded|CannotRun|ExitCode|OutOf/.test(
      text,
    )
  )
    return "Failed";
  if (/^(Running|Ready|Active|Bound|Completed?)$/.test(text)) return isShort ? "Warning" : "Done";
  if (/^(Pending|Warning)$|SchedulingDisabled/.test(text)) return "Warning";
  return /^(Terminating|ContainerCreating|PodInitializing|Init:)/.test(text) ? "Waiting" : null;
}
