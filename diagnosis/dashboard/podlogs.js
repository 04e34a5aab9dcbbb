// The Logs tab of a pod.

import { request } from "./api.js";
import { containerMenu, containersOf, latestRun, previousRun } from "./containers.js";
import { alertLine, h } from "./dom.js";
import { followLog, logView } from "./logs.js";
import { restartable } from "./tasks.js";

/** How much of a log is read. A search reads all of it. */
const EXTENTS = {
  tail: { query: "&tailLines=1000", maxCharacters: 200_000 },
  search: { query: "", maxCharacters: 20_000_000 },
};

/**
 * @param {HTMLElement} parent
 * @param {import("./details.js").Subject} subject
 */
export function showLogs(parent, subject) {
  const menu = containerMenu(subject, "logs");
  const previous = h("input", { type: "checkbox" });
  const previousLabel = h("label", {}, previous, " Before the last restart");
  const controls = h("div.actions", {}, menu, previousLabel);
  const note = h("p.run", { role: "status" });
  const error = alertLine();
  parent.append(controls, note, error);

  /** The log that is shown. @type {{id: string, path: string, fileName: string} | undefined} */
  let log;
  const { search, update } = logView(parent, async () => {
    if (!log) throw new Error("The container has no log yet.");
    const { path, fileName } = log;
    const response = await request(path);
    return new File([await response.blob()], fileName);
  });

  const read = restartable(subject.signal);
  const render = () => {
    const container = containersOf(subject.object).find(({ name }) => name === menu.value);
    if (!container) return;
    const before = previousRun(container);
    previousLabel.hidden = !before;
    if (!before) previous.checked = false;
    const run = previous.checked ? before : latestRun(container);
    note.textContent = subject.isGone ? "" : explainWaiting(container);

    // The text stays until another run is chosen, so the last lines of a deleted pod remain readable.
    if (run?.id !== log?.id) update(() => []);
    log = run && {
      id: run.id,
      path: `${subject.path}/log?container=${container.name}&previous=${run.previous}`,
      fileName: `${subject.namespace}_${subject.name}_${container.name}${previous.checked ? "_previous" : ""}.log`,
    };
    const { query, maxCharacters } = search.value ? EXTENTS.search : EXTENTS.tail;
    read([run, query, subject.isGone], (signal) => {
      error.textContent = "";
      if (!run || !log || subject.isGone) return;
      followLog(log.path + query, { signal, line: error, isRunning: run.isRunning, maxCharacters }, update);
    });
  };
  controls.addEventListener("change", render);
  search.addEventListener("input", render);
  subject.watch(render);
}

/**
 * Says why a container writes no log now, or returns "" if it is not waiting.
 * @param {import("./containers.js").Container} container
 */
function explainWaiting({ name, status }) {
  const { running, terminated, waiting } = status.state ?? {};
  if (running || terminated) return "";
  const last = status.lastState?.terminated;
  if (last) {
    const ending = `exit code ${last.exitCode}${last.reason ? ` (${last.reason})` : ""}`;
    return `Container ${name} is waiting to restart. This is the output of its last run, which ended with ${ending}.`;
  }
  const cause = [waiting?.reason, waiting?.message].filter(Boolean).join(": ");
  return `Container ${name} has not started, so it has no log. ${cause}`;
}
