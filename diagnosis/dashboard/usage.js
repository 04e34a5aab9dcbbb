// The Usage tab: the use of a pod's containers against their limits, or of a node against its size.

import { follow, json } from "./api.js";
import { containersOf, isRunning } from "./containers.js";
import { alertLine, amount, h, show } from "./dom.js";
import { restartable } from "./tasks.js";

/**
 * @import {Subject} from "./details.js"
 * @typedef {{cpu?: string, memory?: string}} Resources
 *
 * A container or node. `remark` says why it has no `usage`.
 * @typedef {{name: string, limits: Resources, usage?: Resources, remark: string}} Consumer
 */

const USAGE_MILLIS = 5000;

/**
 * @param {HTMLElement} parent
 * @param {Subject} subject
 */
export function showUsage(parent, subject) {
  const error = alertLine();
  const meters = h("div.usage");
  parent.append(error, meters);

  /** @type {any} */
  let metrics;
  const render = () => show(meters, consumersOf(subject, metrics), drawConsumer);
  const path = subject.path.replace("/api/v1", "/apis/metrics.k8s.io/v1beta1");
  /** @param {AbortSignal} signal */
  const measure = async (signal) => {
    try {
      metrics = await json(path, { signal });
    } catch (/** @type {any} */ failure) {
      if (signal.aborted) return;
      metrics = undefined;
      // The server has no measurement while nothing runs.
      if (failure.code !== 404) throw failure;
    } finally {
      render();
    }
  };

  const poll = restartable(subject.signal);
  subject.watch((object) => {
    poll([object.metadata.uid, subject.isGone], (signal) => {
      metrics = undefined;
      error.textContent = "";
      if (!subject.isGone) follow(signal, error, measure, USAGE_MILLIS);
    });
    render();
  });
}

/**
 * @param {Subject} subject
 * @param {any} metrics
 * @returns {Consumer[]}
 */
function consumersOf({ kind, name, object, isGone }, metrics) {
  if (kind.id === "Node")
    return [{ name, limits: object.status?.allocatable ?? {}, usage: metrics?.usage, remark: "not measured" }];

  return containersOf(object).map((container) => {
    const limits = container.spec.resources?.limits ?? {};
    if (isGone || !isRunning(container)) return { name: container.name, limits, remark: "not running" };
    const measured = metrics?.containers?.find((/** @type {any} */ one) => one.name === container.name);
    return { name: container.name, limits, usage: measured?.usage, remark: "not measured yet" };
  });
}

/** @param {Consumer} consumer */
function drawConsumer({ name, limits, usage, remark }) {
  const cpu = drawMeter("CPU", usage?.cpu, limits.cpu, "m");
  const memory = drawMeter("Memory", usage?.memory, limits.memory, "Mi");
  const heading = h("h2.label", {}, name, !usage && h("span.chip", {}, remark));
  return h("section", {}, heading, h("div.totals", {}, cpu, memory));
}

/**
 * @param {string} title
 * @param {string | undefined} used
 * @param {string | undefined} limit
 * @param {string} unit
 */
function drawMeter(title, used, limit, unit) {
  const value = used ? Math.ceil(amount(used, unit)) : 0;
  const max = limit ? Math.ceil(amount(limit, unit)) : 0;
  const text = h("p", {}, h("b", {}, used ? `${value}${unit}` : "–"), max ? ` of ${max}${unit}` : " no limit");
  return h("div.total", {}, h("span.label", {}, title), text, max > 0 && h("progress", { max, value }));
}
