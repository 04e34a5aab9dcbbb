// Drains a node: cordons it and evicts its pods, as fast as their disruption budgets allow.
//
// A drain goes on when its panel closes. Uncordoning the node or leaving the page ends it. It reads the
// node and its pods before each attempt instead of watching them, because watches rest in a hidden tab.

import { json, send } from "./api.js";
import { alertLine, count, h } from "./dom.js";
import { guard } from "./leaving.js";
import { Message } from "./messages.js";
import { followList } from "./watch.js";

/** @import {Subject} from "./details.js" */

const RETRY_MILLIS = 2000;
const PODS = "/api/v1/pods";
/** The line for each node, by its name. @type {Map<string, HTMLElement>} */
const lines = new Map();

/**
 * The session storage has this key while a drain runs, so that the page can tell that a reload ended it.
 * @param {Subject} node
 */
const markOf = (node) => `drain/${node.name}`;

/** @param {any} node */
const isCordoned = (node) => Boolean(node.spec?.unschedulable);

/**
 * The line that reports on a node's drain.
 * @param {Subject} node
 */
export function drainProgress(node) {
  const known = lines.get(node.name);
  if (known) return known;
  const line = h("p.outcome", { role: "status" });
  lines.set(node.name, line);
  if (sessionStorage.getItem(markOf(node))) {
    sessionStorage.removeItem(markOf(node));
    const text = "The drain stopped when the page was reloaded. Press Drain to continue.";
    new Message(line, text).keepWhile(node, isCordoned);
  }
  return line;
}

/** @param {Subject} node */
export async function drain(node) {
  const { name, path } = node;
  const line = drainProgress(node);
  if (line.ariaBusy) return;
  const pods = await evictable(name);
  const losses = pods.flatMap(lossOf);
  const question = [`Cordon ${name} and evict ${count(pods.length, "pod")}?`, ...losses].join("\n");
  if (node.signal.aborted || !confirm(question)) return;
  await send("PATCH", path, { spec: { unschedulable: true } });

  const running = new AbortController();
  guard(running.signal, { question: () => `Stop the drain of ${name}?`, survivesNavigation: true });
  sessionStorage.setItem(markOf(node), "running");
  line.ariaBusy = "true";
  try {
    await evictAll(node, line, losses);
  } catch (/** @type {any} */ error) {
    new Message(line, `The drain failed: ${error.message}`).keepWhile(node, isCordoned);
  } finally {
    line.ariaBusy = null;
    sessionStorage.removeItem(markOf(node));
    running.abort();
  }
}

/**
 * @param {Subject} node
 * @param {HTMLElement} line
 * @param {string[]} acceptedLosses
 */
async function evictAll(node, line, acceptedLosses) {
  let present = await evictable(node.name);
  const unasked = present.flatMap(lossOf).find((loss) => !acceptedLosses.includes(loss));
  if (unasked) throw new Error(`a pod arrived meanwhile; drain again. ${unasked}`);

  // Later pods ignore the cordon, and would come back for ever.
  const uids = new Set(present.map((pod) => pod.metadata.uid));
  let left = present;
  while (left.length) {
    if (!isCordoned(await json(node.path))) {
      const message = new Message(line, `The drain stopped, because ${node.name} was uncordoned.`);
      message.keepWhile(node, (object) => !isCordoned(object));
      return;
    }
    const refusals = await Promise.all(left.map(evict));
    const refusal = refusals.find(Boolean) ?? "";
    new Message(line, `Draining: ${count(left.length, "pod")} left. Keep this page open. ${refusal}`);
    await new Promise((resolve) => setTimeout(resolve, RETRY_MILLIS));
    present = await evictable(node.name);
    left = present.filter((pod) => uids.has(pod.metadata.uid));
  }
  reportSuccess(node, line, present.length);
}

/**
 * Says that the node was drained, until it is uncordoned or its pods change.
 * @param {Subject} node
 * @param {HTMLElement} line
 * @param {number} latePods The number of pods that arrived during the drain.
 */
function reportSuccess(node, line, latePods) {
  const text = latePods
    ? `${node.name} was drained, but ${count(latePods, "pod")} arrived in spite of the cordon.`
    : `${node.name} was drained. Pods of DaemonSets and static pods stay.`;
  const message = new Message(line, text);
  message.keepWhile(node, isCordoned);
  const options = { signal: message.signal, line: alertLine() };
  followList(PODS, podsOn(node.name), options, (/** @type {any[]} */ pods) => {
    if (pods.filter(isEvictable).length !== latePods) message.end();
  });
}

/** @param {any} pod @returns {string | undefined} */
const controllerOf = (pod) =>
  pod.metadata.ownerReferences?.find((/** @type {any} */ one) => one.controller)?.kind;

/** @param {any} pod */
const isEvictable = (pod) =>
  controllerOf(pod) !== "DaemonSet" && !pod.metadata.annotations?.["kubernetes.io/config.mirror"];

/** @param {string} node */
const podsOn = (node) => ({ fieldSelector: `spec.nodeName=${node}` });

/** @param {string} node */
async function evictable(node) {
  /** @type {{items: any[]}} */
  const { items } = await json(`${PODS}?${new URLSearchParams(podsOn(node))}`);
  return items.filter(isEvictable);
}

/** Describes what an eviction destroys, if anything. @param {any} pod */
function lossOf(pod) {
  const title = `${pod.metadata.namespace}/${pod.metadata.name}`;
  if (["Succeeded", "Failed"].includes(pod.status.phase)) return [];
  if (!controllerOf(pod)) return [`${title} has no controller, so nothing replaces it.`];
  const hasData = pod.spec.volumes?.some((/** @type {any} */ volume) => volume.emptyDir);
  return hasData ? [`${title} loses the data of its emptyDir volumes.`] : [];
}

/**
 * Returns the reason if the eviction fails for now, because of a budget, a terminating namespace or a
 * master that does not answer.
 * @param {any} pod
 */
async function evict({ metadata: { namespace, name, uid, deletionTimestamp } }) {
  if (deletionTimestamp) return;
  const eviction = {
    apiVersion: "policy/v1",
    kind: "Eviction",
    metadata: { name },
    deleteOptions: { preconditions: { uid } },
  };
  try {
    await send("POST", `/api/v1/namespaces/${namespace}/pods/${name}/eviction`, eviction);
  } catch (/** @type {any} */ error) {
    const isUnanswered = !error.code || error.code > 500;
    if (isUnanswered || error.code === 429 || error.reason === "NamespaceTerminating")
      return `${namespace}/${name}: ${error.message}`;
    // The pod is gone, or another has its name.
    if (![404, 409].includes(error.code)) throw error;
  }
}
