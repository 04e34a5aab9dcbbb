// The containers of a pod: their states, their runs, and the menu that chooses one of them.

import { serverTime } from "./api.js";
import { count, h, show } from "./dom.js";

/**
 * @typedef {{name: string, role: "" | "init" | "sidecar" | "debug", spec: any, status: any}} Container
 *
 * One run of a container. `previous` is the value for the parameter of that name in a request for its log.
 * @typedef {{id: string, previous: boolean, isRunning: boolean}} Run
 */

const DEFAULT_CONTAINER = "kubectl.kubernetes.io/default-container";
/** The reasons for waiting that belong to a normal start. */
const STARTING = ["ContainerCreating", "PodInitializing"];
/** After running for this long, a container no longer counts as crashing. */
const STABLE_MILLIS = 10 * 60 * 1000;

/**
 * A menu of the pod's containers. It begins with the best container for the purpose.
 * @param {import("./details.js").Subject} subject
 * @param {"logs" | "shell"} purpose
 */
export function containerMenu(subject, purpose) {
  const menu = h("select", { "aria-label": "Container" });
  subject.watch((pod) => {
    const chosen = menu.value;
    const containers = containersOf(pod);
    const names = containers.map(({ name }) => name);
    // The options stay and only their texts change, so that an open menu stays open.
    show(menu, names, (/** @type {string} */ value) => h("option", { value }));
    containers.forEach((container, index) => {
      const label = labelOf(container);
      if (menu.options[index].textContent !== label) menu.options[index].textContent = label;
    });
    menu.value = names.includes(chosen) ? chosen : bestContainer(pod, purpose).name;
    // A new pod with the same name may lack the chosen container.
    if (chosen && chosen !== menu.value) menu.dispatchEvent(new Event("change", { bubbles: true }));
  });
  return menu;
}

/**
 * @param {any} pod
 * @returns {Container[]}
 */
export function containersOf({ spec, status }) {
  /** @type {(specs: any[] | undefined, statuses: any[] | undefined, role: Container["role"]) => Container[]} */
  const join = (specs, statuses, role) =>
    (specs ?? []).map((container) => ({
      name: container.name,
      role: role === "init" && container.restartPolicy === "Always" ? "sidecar" : role,
      spec: container,
      status: statuses?.find(({ name }) => name === container.name) ?? {},
    }));
  return [
    ...join(spec.containers, status?.containerStatuses, ""),
    ...join(spec.initContainers, status?.initContainerStatuses, "init"),
    ...join(spec.ephemeralContainers, status?.ephemeralContainerStatuses, "debug"),
  ];
}

/** @param {Container} container */
export const isRunning = ({ status }) => Boolean(status.state?.running);

/**
 * The container's newest run, if it has ever started. While it waits to restart, this is the run that ended.
 * @param {Container} container
 * @returns {Run | undefined}
 */
export function latestRun(container) {
  const { state, containerID } = container.status;
  if (!state?.running && !state?.terminated) return previousRun(container);
  return { id: containerID, previous: false, isRunning: isRunning(container) };
}

/**
 * The run before the container's last restart, if there is one.
 * @param {Container} container
 * @returns {Run | undefined}
 */
export function previousRun({ status }) {
  const id = status.lastState?.terminated?.containerID;
  return id ? { id, previous: true, isRunning: false } : undefined;
}

/**
 * @param {any} pod
 * @param {"logs" | "shell"} purpose
 */
function bestContainer(pod, purpose) {
  const containers = containersOf(pod);
  const annotated = containers.find(({ name }) => name === pod.metadata.annotations?.[DEFAULT_CONTAINER]);
  const usual = annotated ?? containers[0];
  /** @param {Container} container */
  const score = (container) => (purpose === "logs" ? troubleOf(container) : Number(isRunning(container)));
  return containers.reduce((best, other) => (score(other) > score(best) ? other : best), usual);
}

/**
 * How likely the container's log explains a problem of the pod. A healthy container has 0.
 * @param {Container} container
 */
function troubleOf({ role, status }) {
  if (role === "debug") return 0;
  const { running, waiting, terminated } = status.state ?? {};
  const hasCrashed = Boolean(status.lastState?.terminated);
  if (terminated) return terminated.exitCode === 0 ? 0 : 4;
  if (waiting) return hasCrashed || (waiting.reason && !STARTING.includes(waiting.reason)) ? 4 : 0;
  if (!running) return 0;
  // A crashing container runs for a moment between two crashes.
  if (hasCrashed && serverTime() - Date.parse(running.startedAt) < STABLE_MILLIS) return status.ready ? 1 : 3;
  return status.ready ? 0 : 2;
}

/** @param {Container} container */
function labelOf({ name, role, status }) {
  const { running, waiting, terminated } = status.state ?? {};
  const isUnready = running && !status.ready && ["", "sidecar"].includes(role);
  const restarts = status.restartCount > 0 && count(status.restartCount, "restart");
  const remarks = [role, waiting?.reason, terminated?.reason, isUnready && "not ready", restarts].filter(Boolean);
  return remarks.length ? `${name} (${remarks.join(", ")})` : name;
}
