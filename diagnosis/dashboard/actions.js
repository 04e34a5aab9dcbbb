// The buttons that change or open an object.

import { hasSkiffctl, json, perform, send } from "./api.js";
import { deletionQuestion, scaleQuestion } from "./deletion.js";
import { alertLine, button, count, go, h, show, titleOf } from "./dom.js";
import { drain, drainProgress } from "./drain.js";
import { followOffers } from "./offers.js";
import { undo } from "./revisions.js";
import { may, resourceOf } from "./rights.js";
import { restartable } from "./tasks.js";
import { followList } from "./watch.js";
import { ROLLED_OUT, revisionKindOf, selectorOf } from "./workload.js";

/**
 * @import {Subject} from "./details.js"
 * @import {Message, Outcome, Work} from "./messages.js"
 * @typedef {import("./offers.js").Offer & {work: Work, followCause?: (message: Message) => void}} Action
 */

/** The API stores the number of replicas as a signed integer of 32 bits. */
const MAX_REPLICAS = 2 ** 31 - 1;

/**
 * @param {HTMLElement} parent
 * @param {Subject} subject
 */
export function showActions(parent, subject) {
  const { kind, report } = subject;
  const buttons = h("div.buttons");
  parent.append(h("div.actions", {}, kind.scalable && scaleForm(subject), buttons), report.error, report.outcome);
  if (kind.id === "Node") parent.append(drainProgress(subject));

  /** @param {Action} action */
  const draw = ({ label, work, followCause }) =>
    button(label === "Delete" ? "button.danger" : "button", label, report.error, () => report.run(work, followCause));
  followOffers(
    subject,
    () => (subject.isGone ? [] : actionsOf(subject)),
    (actions) => show(buttons, actions, draw),
  );
}

/**
 * The actions that fit the object's state, whatever the account may do. A button outlives changes of
 * the object, so its work must read `subject.object` when it runs.
 * @param {Subject} subject
 */
function actionsOf(subject) {
  const { kind, namespace, name, path } = subject;
  const spec = subject.object.spec ?? {};
  const mayPatch = () => may("patch", resourceOf(kind), namespace, name);

  /** @type {Action[]} */
  const actions = [];
  /** @type {(label: string, work: Work, needs: Action["needs"]) => void} */
  const add = (label, work, needs) => actions.push({ label, work, needs });
  /** @type {(field: string, on: string, off: string) => void} */
  const addSwitch = (field, on, off) => {
    const work = async () => {
      await send("PATCH", path, { spec: { [field]: !spec[field] } });
    };
    add(spec[field] ? off : on, work, () => [mayPatch()]);
  };

  if (ROLLED_OUT.includes(kind.id) && !spec.paused) {
    add("Restart", () => restart(subject), () => [mayPatch()]);
    const needs = () => [mayPatch(), may("list", `${revisionKindOf(kind).plural}.apps`, namespace)];
    if (hasSkiffctl) add("Undo", () => undo(subject, 0), needs);
  }
  if (kind.id === "Deployment") addSwitch("paused", "Pause", "Resume");
  if (kind.id === "CronJob") {
    add("Run now", () => runNow(subject), () => [may("create", "jobs.batch", namespace)]);
    addSwitch("suspend", "Suspend", "Resume");
  }
  if (kind.id === "Node") {
    addSwitch("unschedulable", "Cordon", "Uncordon");
    add("Drain", () => drain(subject), () => [mayPatch(), may("list", "pods"), may("create", "pods/eviction")]);
  }
  if (kind.id === "Service" && spec.selector && hasSkiffctl) {
    const needs = () => [may("list", "pods", namespace), may("create", "pods/portforward", namespace)];
    const followCause = (/** @type {Message} */ message) => keepWhileSamePodsAreReady(message, subject);
    for (const { port } of tcpPortsOf(subject.object))
      actions.push({ label: `Open port ${port}`, work: () => openPort(subject, port), needs, followCause });
  }
  add("Delete", () => remove(subject), () => [may("delete", resourceOf(kind), namespace, name)]);
  return actions;
}

/** @param {Subject} subject */
function scaleForm(subject) {
  const { kind, namespace, name, path, report } = subject;
  const input = h("input", { type: "number", min: 0, max: MAX_REPLICAS, required: "", "aria-label": "Replicas" });
  const form = h("form", { novalidate: "", hidden: "" }, input, h("button", {}, "Scale"));

  const offer = { label: "Scale", needs: () => [may("patch", `${resourceOf(kind)}/scale`, namespace, name)] };
  followOffers(
    subject,
    () => (subject.isGone ? [] : [offer]),
    (offers) => (form.hidden = offers.length === 0),
  );

  // The box follows the object, unless it holds a number that is not sent yet.
  let isEdited = false;
  input.oninput = () => (isEdited = true);
  const read = restartable(subject.signal);
  subject.watch((object) => {
    read(object.metadata.resourceVersion, async (signal) => {
      // A custom kind may have its number in any field.
      const scale = kind.group === "apps" ? object : await json(`${path}/scale`, { signal }).catch(() => object);
      const replicas = String(scale.spec?.replicas ?? 0);
      if (!signal.aborted && !isEdited && input.value !== replicas) input.value = replicas;
    });
  });

  /** @type {Work} */
  const scale = async () => {
    if (!input.validity.valid)
      throw new Error(`The number of replicas must be a whole number from 0 to ${MAX_REPLICAS}.`);
    const replicas = input.valueAsNumber;
    const question = scaleQuestion(subject, replicas);
    if (question && !confirm(question)) return;
    await send("PATCH", `${path}/scale`, { spec: { replicas } });
    isEdited = input.valueAsNumber !== replicas;
    return { content: `Scaled to ${count(replicas, "replica")}.` };
  };
  form.onsubmit = (event) => {
    event.preventDefault();
    report.run(scale);
  };
  return form;
}

/**
 * @param {Subject} subject
 * @returns {Promise<Outcome | void>}
 */
async function restart(subject) {
  if (!confirm(`Replace all pods of ${titleOf(subject)}?`)) return;
  const annotations = { "kubectl.kubernetes.io/restartedAt": new Date().toISOString() };
  await send("PATCH", subject.path, { spec: { template: { metadata: { annotations } } } });
  return { content: "Restarted as a new revision.", about: (object) => object.spec.template };
}

/**
 * Creates a Job from a CronJob, and opens it.
 * @param {Subject} subject
 */
async function runNow({ namespace, name, object, signal }) {
  const { metadata, spec } = object.spec.jobTemplate;
  const owner = { apiVersion: "batch/v1", kind: "CronJob", name, uid: object.metadata.uid, controller: true };
  const job = await send("POST", `/apis/batch/v1/namespaces/${namespace}/jobs`, {
    apiVersion: "batch/v1",
    kind: "Job",
    metadata: {
      generateName: `${name}-`,
      labels: metadata?.labels,
      annotations: { ...metadata?.annotations, "cronjob.kubernetes.io/instantiate": "manual" },
      ownerReferences: [owner],
    },
    spec,
  });
  if (!signal.aborted) go({ open: `Job/${namespace}/${job.metadata.name}`, tab: "" });
}

/**
 * @param {any} service
 * @returns {{port: number}[]}
 */
function tcpPortsOf(service) {
  const ports = service.spec.ports ?? [];
  return ports.filter((/** @type {any} */ port) => port.protocol === "TCP");
}

/**
 * @param {Subject} subject
 * @param {number} number
 * @returns {Promise<Outcome>}
 */
async function openPort({ namespace, name, object }, number) {
  /** @param {any} service */
  const findPort = (service) => tcpPortsOf(service).find(({ port }) => port === number);
  const { address: href } = await perform({ open: { namespace, name, port: findPort(object) } });

  const isWeb = href.startsWith("http");
  if (isWeb) open(href, "_blank", "noreferrer");
  const address = isWeb ? h("a.link", { href, target: "_blank", rel: "noreferrer" }, href) : href;
  return {
    content: h("span", {}, address, " is a port-forward to the ready pods, until the dashboard ends."),
    about: (service) => Boolean(service.spec.selector && findPort(service)),
  };
}

/**
 * Ends a message as soon as a pod of the Service becomes ready, or stops being ready.
 * @param {Message} message
 * @param {Subject} service
 */
function keepWhileSamePodsAreReady(message, { namespace, object }) {
  /** @param {{status?: {conditions?: {type: string, status: string}[]}}} pod */
  const isReady = (pod) => pod.status?.conditions?.some(({ type, status }) => type === "Ready" && status === "True");
  const query = { labelSelector: selectorOf(object) };
  /** @type {string | undefined} */
  let first;
  followList(`/api/v1/namespaces/${namespace}/pods`, query, { signal: message.signal, line: alertLine() }, (pods) => {
    const uids = pods.filter(isReady).map((pod) => pod.metadata.uid);
    const current = uids.sort().join();
    first ??= current;
    if (current !== first) message.end();
  });
}

/** @param {Subject} subject */
async function remove(subject) {
  const { path, object, signal } = subject;
  const question = await deletionQuestion(subject);
  if (signal.aborted || !confirm(question)) return;
  // The user's answer covers this object, and not a later one with the same name.
  const preconditions = { uid: object.metadata.uid };
  await send("DELETE", path, { propagationPolicy: "Background", preconditions });
  // A late answer must not close the panel of another object.
  if (!signal.aborted) go({ open: "", tab: "" });
}
