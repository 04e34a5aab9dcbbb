// Chooses the tabs of the details panel, and shows the current one.

import { findKind, hasSkiffctl } from "./api.js";
import { alertLine, attempt, go, h, show } from "./dom.js";
import { drafts } from "./drafts.js";
import { showYaml } from "./editor.js";
import { showTable } from "./list.js";
import { followOffers } from "./offers.js";
import { showLogs } from "./podlogs.js";
import { showRevisions } from "./revisions.js";
import { may, namespacesFor, resourceOf } from "./rights.js";
import { showShell } from "./shell.js";
import { showSummary } from "./summary.js";
import { restartable } from "./tasks.js";
import { TRACEABLE, showTrace } from "./trace.js";
import { showUsage } from "./usage.js";
import { ROLLED_OUT, revisionKindOf, selectorOf } from "./workload.js";
import { showAllLogs } from "./workloadlogs.js";

/**
 * @import {Subject} from "./details.js"
 * @typedef {import("./offers.js").Offer & {fill: (parent: HTMLElement, subject: Subject) => unknown}} Tab
 */

/**
 * @param {HTMLElement} parent
 * @param {Subject} subject
 * @param {string} wanted The tab that the address names, or "".
 */
export function showTabs(parent, subject, wanted) {
  const strip = h("div.tabs");
  const error = alertLine();
  const body = h("div.tab", {}, error);
  parent.append(strip, body);

  /** @type {Tab | undefined} */
  let current;
  /** @param {string} label */
  const drawButton = (label) => {
    const onclick = () => go({ tab: label });
    return h("button", { value: label, "aria-current": label === current?.label, onclick }, label);
  };
  /** @param {Tab[]} tabs */
  const update = (tabs) => {
    const isFirst = !current;
    const tab = current ?? chooseTab(tabs, wanted, subject);
    current = tab;
    // The current tab stays even if it is no longer offered, because it may hold the user's work.
    const labels = new Set([...tabs, tab].map(({ label }) => label));
    show(strip, [...labels], drawButton);
    if (!isFirst) return;
    if (wanted) [...strip.querySelectorAll("button")].find(({ value }) => value === tab.label)?.focus();
    attempt(error, () => tab.fill(body, subject));
  };
  followOffers(subject, () => tabsOf(subject), update);
}

/**
 * @param {Tab[]} tabs
 * @param {string} wanted
 * @param {Subject} subject
 */
function chooseTab(tabs, wanted, { id }) {
  /** @param {string} label */
  const find = (label) => tabs.find((tab) => tab.label === label);
  const unsaved = drafts.has(id) ? find("YAML") : undefined;
  return find(wanted) ?? unsaved ?? tabs[0];
}

/**
 * The tabs that fit the object, whatever the account may do.
 * @param {Subject} subject
 */
function tabsOf({ kind, namespace, name, object }) {
  /** @param {string} resource */
  const mayList = (resource) => may("list", resource, namespace);
  /** @param {string} resource */
  const mayFollow = (resource) => [mayList(resource), may("watch", resource, namespace)];
  const mayReadLogs = () => [mayList("pods"), may("get", "pods/log", namespace)];

  /** @type {Tab[]} */
  const tabs = [];
  /** @type {(label: string, fill: Tab["fill"], needs?: Tab["needs"]) => void} */
  const add = (label, fill, needs) => tabs.push({ label, fill, needs });

  const isTraceable = TRACEABLE.includes(kind.id);
  if (isTraceable) add("Trace", showTrace, () => [resourceOf(kind), "pods", "events"].flatMap(mayFollow));
  add("Summary", showSummary);
  if (ROLLED_OUT.includes(kind.id))
    add("Revisions", showRevisions, () => [mayList(`${revisionKindOf(kind).plural}.apps`)]);
  if (isTraceable && selectorOf(object)) {
    add("Pods", showSelectedPods, () => [mayList("pods")]);
    add("Logs", showAllLogs, mayReadLogs);
  }
  if (kind.id === "CronJob") add("Logs", showAllLogs, () => [mayList("jobs.batch"), ...mayReadLogs()]);
  if (kind.id === "Pod") {
    add("Logs", showLogs, () => [may("get", "pods/log", namespace, name)]);
    if (hasSkiffctl) add("Shell", showShell, () => [may("create", "pods/exec", namespace, name)]);
    add("Usage", showUsage, () => [may("get", "pods.metrics.k8s.io", namespace, name)]);
  }
  if (kind.id === "Node") {
    add("Usage", showUsage, () => [may("get", "nodes.metrics.k8s.io", "", name)]);
    add("Pods", showPodsOfNode, () => [mayListAnyPods()]);
  }
  add("YAML", showYaml);
  // The Events of an object without a namespace are in the namespace `default`.
  add("Events", showEvents, () => [may("list", "events", namespace || "default")]);
  return tabs;
}

async function mayListAnyPods() {
  const namespaces = await namespacesFor("list", "pods");
  return namespaces.length > 0;
}

/**
 * @param {HTMLElement} parent
 * @param {Subject} subject
 */
async function showEvents(parent, { kind, namespace, name, signal }) {
  const escapedName = name.replace(/[\\,=]/g, "\\$&");
  const query = { fieldSelector: `involvedObject.kind=${kind.kind},involvedObject.name=${escapedName}` };
  showTable(parent, await findKind("Event"), { namespace, signal, query, omit: ["Object", "Namespace"] });
}

/**
 * @param {HTMLElement} parent
 * @param {Subject} subject
 */
async function showPodsOfNode(parent, { name, signal }) {
  const query = { fieldSelector: `spec.nodeName=${name}` };
  showTable(parent, await findKind("Pod"), { namespace: "", signal, query, omit: ["Node"] });
}

/**
 * @param {HTMLElement} parent
 * @param {Subject} subject
 */
async function showSelectedPods(parent, subject) {
  const { kind, namespace } = subject;
  const podKind = await findKind("Pod");
  const list = restartable(subject.signal);
  subject.watch((object) => {
    const labelSelector = selectorOf(object);
    list(labelSelector, (signal) => {
      parent.replaceChildren();
      // An empty selector would list every pod of the namespace.
      if (labelSelector) showTable(parent, podKind, { namespace, signal, query: { labelSelector } });
      else parent.append(h("p.note", {}, `This ${kind.kind} has no selector, so it has no pods.`));
    });
  });
}
