// The panel for one object: its actions and tabs.

import { showActions } from "./actions.js";
import { findKind, follow, json, pathOf } from "./api.js";
import { address, alertLine, go, h } from "./dom.js";
import { drafts } from "./drafts.js";
import { showApply, showYaml } from "./editor.js";
import { showTable } from "./list.js";
import { versionOf } from "./picture.js";
import { showLogs, showShell, showUsage } from "./pod.js";
import { showSummary } from "./summary.js";
import { TRACEABLE, showTrace } from "./trace.js";
import { ROLLED_OUT, selectorOf, showAllLogs, showRevisions } from "./workload.js";

/**
 * The open object. `watch` calls its listener now and after each change of `object`.
 * @typedef {{
 *   id: string, kind: import("./api.js").Kind, namespace: string, name: string, path: string, signal: AbortSignal,
 *   object: any, watch: (listener: (object: any) => void) => void, refresh: () => Promise<unknown>,
 * }} Subject
 * @typedef {(parent: HTMLElement, subject: Subject) => unknown} Tab
 */

/**
 * The object is polled, because a watch would hold one more of the browser's six connections.
 * While the overview follows it, it is read only after a change.
 */
const REFRESH_MILLIS = 1000;

/** @param {HTMLElement} parent @param {string} id @param {string} wanted @param {AbortSignal} signal */
export async function showDetails(parent, id, wanted, signal) {
  const [absence, body] = [alertLine(), h("div.tab")];
  const subject = await open(id, absence, signal).catch((error) => {
    // The edit of an object that is gone can create it again.
    if (!drafts.has(id) || signal.aborted) throw error;
    showApply(parent, id, signal);
    throw new Error(`${error.message}. Your unsaved edit is below.`);
  });
  const { kind, namespace, name } = subject;
  const tabs = tabsOf(subject);
  const first = drafts.has(subject.id) ? "YAML" : Object.keys(tabs)[0];
  const current = Object.hasOwn(tabs, wanted) ? wanted : first;
  const buttons = Object.keys(tabs).map((tab) =>
    h("button", { value: tab, "aria-current": tab === current, onclick: () => go({ tab }) }, tab),
  );
  parent.append(
    h("span.label", {}, namespace ? `${kind.kind} in ${namespace}` : kind.kind),
    h("h1", {}, name),
    absence,
  );
  showActions(parent, subject);
  parent.append(h("div.tabs", {}, buttons), body);
  if (wanted) buttons.find((button) => button.value === current)?.focus();
  await tabs[current](body, subject);
}

/** Reads an object and keeps it current. @param {string} id @param {HTMLElement} absence @param {AbortSignal} signal */
async function open(id, absence, signal) {
  const [kindId, given, name] = id.split("/");
  // Without a name, the path would be that of the whole collection.
  if (!name || /^\.+$/.test(name)) throw new Error("The address names no object.");
  const kind = await findKind(kindId);
  const namespace = kind.namespaced ? given : "";
  const path = pathOf(kind, namespace, name);
  const changes = new EventTarget();
  const read = async () => {
    const object = await json(path, { signal }).catch((error) => {
      // A new address opens the panel anew, and then it offers to apply the draft.
      if (error.code === 404 && drafts.has(subject.id))
        location.replace(address({ open: subject.id, tab: "Apply" }));
      throw error;
    });
    if (object.metadata.resourceVersion === subject.object.metadata.resourceVersion) return;
    subject.object = object;
    changes.dispatchEvent(new Event("change"));
  };
  /** @type {Subject} */
  const subject = {
    ...{ id: `${kind.id}/${namespace}/${name}`, kind, namespace, name, path, signal },
    object: await json(path, { signal }),
    refresh: () => Promise.allSettled([read()]),
    watch(listener) {
      changes.addEventListener("change", () => listener(subject.object));
      listener(subject.object);
    },
  };
  /** @type {unknown} */
  let known;
  const poll = async () => {
    const version = versionOf(subject.id);
    if (version && version === known) return;
    await read();
    known = version;
  };
  follow(signal, absence, poll, REFRESH_MILLIS);
  return subject;
}

/** @param {Subject} subject @returns {Record<string, Tab>} */
function tabsOf({ kind: { id }, object }) {
  return {
    ...(TRACEABLE.includes(id) && { Trace: showTrace }),
    Summary: showSummary,
    ...(ROLLED_OUT.includes(id) && { Revisions: showRevisions }),
    ...(TRACEABLE.includes(id) && selectorOf(object) && { Pods: showPods, Logs: showAllLogs }),
    ...(id === "CronJob" && { Logs: showAllLogs }),
    ...(id === "Pod" && { Logs: showLogs, Shell: showShell, Usage: showUsage }),
    ...(id === "Node" && { Usage: showUsage, Pods: showPods }),
    YAML: showYaml,
    Events: showEvents,
  };
}

/** @param {HTMLElement} parent @param {Subject} subject */
async function showEvents(parent, { kind, namespace, name, signal }) {
  const query = { fieldSelector: `involvedObject.kind=${kind.kind},involvedObject.name=${name}` };
  showTable(parent, await findKind("Event"), { namespace, signal, query, omit: ["Object"] });
}

/** @param {HTMLElement} parent @param {Subject} subject */
async function showPods(parent, { kind, namespace, name, object, signal }) {
  const isNode = kind.id === "Node";
  const query = { fieldSelector: isNode ? `spec.nodeName=${name}` : "", labelSelector: selectorOf(object) };
  showTable(parent, await findKind("Pod"), { namespace, signal, query, omit: isNode ? ["Node"] : [] });
}
