// The summary of an object of any kind: the server's columns, its parts, conditions and data.

import { clocks, since } from "./ages.js";
import { TABLE, json, kindId } from "./api.js";
import { alertLine, attempt, count, h, link, show } from "./dom.js";
import { readCells, stateOf } from "./list.js";
import { partsOf } from "./parts.js";
import { may } from "./rights.js";
import { restartable } from "./tasks.js";
import { followList } from "./watch.js";

/** @import {Subject} from "./details.js" */

/**
 * A value is plain text, a `tree` of any JSON data, or a text with the way to draw it.
 * @typedef {string | number | null | undefined | {tree: unknown} | {
 *   text: string, kind?: string, namespace?: string, state?: ?string, form?: "chip" | "block" | "secret",
 * }} Value
 * @typedef {[label: string, ...values: Value[]]} Row
 * @typedef {[title: string, rows: Row[]]} Section
 */

/** Columns that other rows tell better. */
const OMITTED = ["Name", "Age", "Created At", "Containers", "Images", "Data"];
/** Columns that name an object, with its kind. @type {Record<string, string>} */
const LINKED = { Node: "Node", Volume: "PersistentVolume", StorageClass: "StorageClass" };
/** Conditions that mean trouble when they are true. */
const NEGATIVE =
  /Pressure|Unavailable|Fail|Error|Disruption(?!Allowed)|Limited|Suspended|Conflicted|Degraded|Stalled|Denied/;
/** It repeats the manifest, with a Secret's values. */
const LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration";

/**
 * @param {HTMLElement} parent
 * @param {Subject} subject
 */
export async function showSummary(parent, subject) {
  const { kind, namespace, path } = subject;
  const error = alertLine();
  const warnings = h("div.sections");
  const sections = h("div.sections.summary");
  parent.append(error, warnings, sections);

  /** @type {Record<string, string>} */
  let cells = {};
  /** @param {AbortSignal} signal */
  const readColumns = async (signal) => {
    const table = await json(path, { accept: TABLE, signal }).catch((/** @type {any} */ failure) => {
      // The panel itself says that the object was deleted.
      if (failure.code !== 404) throw failure;
    });
    if (table) cells = readCells(table.columnDefinitions ?? [], table.rows[0], cells);
  };
  const render = () => {
    const { object } = subject;
    /** @type {Section[]} */
    const all = [
      ["", columnsOf(cells)],
      ...partsOf(kind.id, object),
      ["Conditions", conditionsOf(object)],
      ["Metadata", metadataOf(object)],
    ];
    show(sections, all, (/** @type {Section} */ section) => drawSection(section, namespace));
  };
  const read = restartable(subject.signal);
  subject.watch((object) => {
    read(object.metadata.resourceVersion, async (signal) => {
      await attempt(error, () => readColumns(signal));
      render();
    });
  });
  await showLastWarning(warnings, subject);
}

/**
 * Shows the object's newest Event if it is a warning, and if the account may read Events.
 * @param {HTMLElement} parent
 * @param {Subject} subject
 */
async function showLastWarning(parent, subject) {
  const namespace = subject.namespace || "default";
  if (!(await may("list", "events", namespace))) return;

  /** @type {any} */
  let newest;
  const render = () => {
    const { object, isGone } = subject;
    const isWarning = newest?.type === "Warning" && newest.involvedObject.uid === object.metadata.uid;
    show(parent, isWarning && !isGone && !hasRecovered(object, newest) ? [newest] : [], drawWarning);
  };
  /** @param {any[]} events */
  const onEvents = (events) => {
    newest = events.toSorted((a, b) => a.metadata.resourceVersion - b.metadata.resourceVersion).at(-1);
    render();
  };
  const list = restartable(subject.signal);
  subject.watch((object) => {
    const path = `/api/v1/namespaces/${namespace}/events`;
    const query = { fieldSelector: `involvedObject.uid=${object.metadata.uid}` };
    list(query, (signal) => followList(path, query, { signal, line: alertLine() }, onEvents));
    render();
  });
}

/**
 * Whether the object became ready after the Event.
 * @param {any} object
 * @param {any} event
 */
function hasRecovered(object, event) {
  const conditions = [object.status?.conditions].flat();
  const ready = conditions.find((one) => one?.type === "Ready" && one.status === "True");
  return Date.parse(ready?.lastTransitionTime) > Date.parse(timeOf(event));
}

/** @param {any} event */
const timeOf = (event) => event.series?.lastObservedTime ?? event.lastTimestamp ?? event.metadata.creationTimestamp;

/** @param {Record<string, string>} cells @returns {Row[]} */
function columnsOf(cells) {
  return Object.entries(cells)
    .filter(([name, text]) => !OMITTED.includes(name) && !/^(<none>|<unset>|)$/.test(text))
    .map(([name, text]) => [name, { text, kind: LINKED[name], state: stateOf(name, cells) }]);
}

/** @param {any} object @returns {Row[]} */
function conditionsOf({ status }) {
  const all = [status, status?.parents].flat().flatMap((one) => one?.conditions ?? []);
  return all
    .filter((one) => one?.type)
    .map(({ type, status, reason, message }) => {
      const isGood = status === (NEGATIVE.test(type) ? "False" : "True");
      const state = reason === "PodCompleted" ? null : isGood ? "Done" : "Warning";
      return [type, { text: reason ? `${status} · ${reason}` : status, state }, isGood ? null : message];
    });
}

/** @param {any} object @returns {Row[]} */
function metadataOf({ metadata }) {
  const { creationTimestamp, deletionTimestamp, ownerReferences = [], finalizers = [] } = metadata;
  /** @returns {Value[]} */
  const chips = (pairs = {}) =>
    Object.entries(pairs).map(([key, value]) =>
      key === LAST_APPLIED ? null : { text: `${key}=${value}`, form: "chip" },
    );
  return [
    ["Created", `${new Date(creationTimestamp).toLocaleString()} (${since(creationTimestamp)} ago)`],
    [
      "Deletion",
      deletionTimestamp && { text: `due ${new Date(deletionTimestamp).toLocaleString()}`, state: "Warning" },
    ],
    ...ownerReferences.map((/** @type {any} */ one) => [
      `Owner (${one.kind})`,
      { text: one.name, kind: kindId(one.apiVersion, one.kind) },
    ]),
    ["Labels", ...chips(metadata.labels)],
    ["Annotations", ...chips(metadata.annotations)],
    ["Finalizers", ...finalizers],
  ];
}

/** @param {any} event */
function drawWarning(event) {
  const title = `${event.reason}, ${since(timeOf(event))} ago`;
  return h("div.verdict", { "data-state": "Warning" }, h("b", {}, clocks(title)), h("p", {}, event.message));
}

/** @param {Section} section @param {string} namespace */
function drawSection([title, rows], namespace) {
  const entries = rows.flatMap(([label, ...values]) => {
    const drawn = values.map((value) => drawValue(value, namespace)).filter(Boolean);
    return drawn.length ? [h("dt", {}, label), h("dd", {}, drawn)] : [];
  });
  return h("section", { hidden: !entries.length }, title && h("h2.label", {}, title), h("dl", {}, entries));
}

/** @param {Value} value @param {string} own The namespace of the summary's object. */
function drawValue(value, own) {
  if (value == null || value === "") return null;
  if (typeof value !== "object") return h("p", {}, clocks(`${value}`));
  if ("tree" in value) return h("div.tree", {}, drawTree(value.tree));
  const { text, kind, namespace = own, state, form } = value;
  if (kind) return text && h("p", {}, link(kind, namespace, text));
  if (form === "secret") return drawSecret(text);
  return h(form === "block" ? "pre" : form ? "span.chip" : "p", { "data-state": state }, form ? text : clocks(text));
}

/**
 * Draws nested data as an outline. The items of a list of plain values stand side by side.
 * @param {unknown} value
 * @returns {Element}
 */
function drawTree(value) {
  if (!(value instanceof Object)) return h("span", {}, textOf(value));
  if (Object.keys(value).length === 0) return h("small", {}, "empty");
  if (!Array.isArray(value)) {
    const fields = Object.entries(value).map(([key, part]) => h("li", {}, h("span.name", {}, `${key}: `), drawTree(part)));
    return h("ul", {}, fields);
  }
  const isPlain = value.every((item) => !(item instanceof Object));
  if (isPlain) return h("span", {}, value.map((item) => h("span.chip", {}, textOf(item))));
  return h("ol", {}, value.map((item) => h("li", {}, drawTree(item))));
}

/** An empty text has a meaning, for example as the name of the core API group. @param {unknown} value */
const textOf = (value) => (value === "" ? '""' : String(value));

/** A value in base64, which enters the document only on request. @param {string} encoded */
function drawSecret(encoded) {
  const bytes = Uint8Array.from(atob(encoded ?? ""), (character) => character.charCodeAt(0));
  const decoded = new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes);
  const isBinary = decoded.includes("\ufffd") || bytes.includes(0);
  const remark = isBinary
    ? ", binary, shown in base64"
    : decoded.endsWith("\n")
      ? ", ends with a newline"
      : "";
  const [toggle, content] = [h("button.link", { value: "Show" }, "Show"), h("pre", { hidden: true })];
  toggle.onclick = () => {
    content.hidden = !content.hidden;
    content.textContent = content.hidden ? "" : isBinary ? encoded : decoded;
    toggle.textContent = content.hidden ? "Show" : "Hide";
  };
  return h("div", {}, toggle, h("small", {}, ` ${count(bytes.length, "byte")}${remark}`), content);
}
