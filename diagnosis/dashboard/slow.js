// Slow motion of a lab: a dock below the view, which pauses parts and shows their steps.

import { follow, json, lines, send } from "./api.js";
import { alertLine, attempt, button, go, h, route, show } from "./dom.js";
import { rightsChanges } from "./rights.js";
import { pointTo } from "./spotlight.js";

/**
 * The types of diagnosis/src/slow/mod.rs.
 * @typedef {Record<"actor" | "action" | "rule" | "file" | "function", string> & {
 *   number: number, saw: string[], diff: string[], finished: boolean, error?: string,
 *   object?: {kind: string, namespace: string, name: string},
 * }} Step
 * @typedef {{paused: string[], taken: Step[], next: Step[], waiting: number}} Progress
 */

const PATH = "/skiff/slow";
const PARTS = ["controllers", "scheduler", "agents"];
/** @type {Record<string, string>} */
const SIGNS = { "+": "Done", "-": "Failed" };
const DIFF_LINES = 5;

/**
 * Follows slow motion if the cluster is a lab. A user who may steer the lab gets the controls in `dock`, and their
 * switch after `anchor`. Any other user gets a notice while the lab is paused.
 * @param {HTMLElement} dock @param {Element} anchor
 */
export function offerSlowMotion(dock, anchor) {
  const toggle = h("button.slow", { value: "slow", hidden: true, onclick: () => (dock.hidden = !dock.hidden) });
  anchor.after(toggle);
  const lost = alertLine();
  const notice = h("p.slow-notice", { role: "status" });
  const controls = createControls(lost);
  let wasPaused = false;

  /** @param {{steerable: boolean, progress: Progress}} report */
  function draw({ steerable, progress }) {
    const isPaused = progress.paused.length > 0;
    const content = steerable ? controls.element : notice;
    if (content.parentNode !== dock) dock.replaceChildren(content);
    toggle.hidden = !steerable;
    toggle.textContent = isPaused ? "Slow motion: paused" : "Slow motion";
    notice.textContent = isPaused
      ? `The lab is paused (${progress.paused.join(", ")}). Your changes take effect when it continues.`
      : "";
    if (!steerable) dock.hidden = !isPaused;
    else if (isPaused && !wasPaused) dock.hidden = false;
    wasPaused = isPaused;
    controls.update(progress);
  }

  let following = new AbortController();
  function followLab() {
    following.abort();
    following = new AbortController();
    follow(following.signal, lost, async (signal) => {
      const { lab } = await json(PATH, { signal });
      if (!lab) return following.abort();
      for await (const report of lines(`${PATH}?watch=true`, { signal })) draw(report);
    });
  }
  followLab();
  rightsChanges.addEventListener("change", followLab);
}

/** @param {HTMLElement} lost The line for the errors of the stream. */
function createControls(lost) {
  /** @type {Progress} */
  let progress = { paused: [], taken: [], next: [], waiting: 0 };
  /** The number of the step that the user has chosen, or 0 for the newest step. */
  let chosen = 0;
  let isStepping = false;
  let foundNoAction = false;

  const error = alertLine();
  const status = h("span.note", { role: "status" });
  const list = h("div.slow-list");
  const details = h("div.slow-step", { tabindex: 0 });
  const step = button("button.primary", "Step", error, takeStep);
  const all = h("button.all", { onclick: () => setPaused(!progress.paused.length, []) });
  const boxes = PARTS.map((part) =>
    h("input", { type: "checkbox", onchange: () => setPaused(!progress.paused.includes(part), [part]) }),
  );
  const labels = PARTS.map((part, at) => h("label", {}, boxes[at], ` hold ${part}`));
  const bar = h("div.slow-bar", {}, step, all, labels, status);
  const element = h("div.slow-controls", {}, h("div.slow-queue", {}, bar, error, lost, list), details);

  /** @param {boolean} isPaused @param {string[]} parts */
  async function setPaused(isPaused, parts) {
    await attempt(error, () => send("POST", `${PATH}/${isPaused ? "pause" : "resume"}`, parts));
    if (error.textContent) draw();
  }

  async function takeStep() {
    chosen = 0;
    isStepping = true;
    draw();
    try {
      foundNoAction = !(await send("POST", `${PATH}/step`, null));
    } finally {
      isStepping = false;
      draw();
    }
  }

  /** @param {number} number */
  function choose(number) {
    chosen = number;
    draw();
    selected()?.focus();
  }

  const selected = () => [...list.querySelectorAll("button")].find((row) => row.ariaCurrent);

  function describeQueue() {
    const newest = progress.taken.at(-1);
    if (!progress.paused.length) return "";
    if (isStepping) return newest && !newest.finished ? `Step ${newest.number} is running…` : "Taking a step…";
    return foundNoAction ? "No action is waiting" : `${progress.waiting} waiting`;
  }

  /** @param {{number: number, text: string, isCurrent: boolean}} row */
  function drawRow({ number, text, isCurrent }) {
    if (!number) return h("p.note", {}, `waits: ${text}`);
    return h("button", { "aria-current": isCurrent && "step", onclick: () => choose(number) }, `${number}. ${text}`);
  }

  function draw() {
    const { paused, taken, next } = progress;
    const current = taken.find((one) => one.number === chosen) ?? taken.at(-1);
    boxes.forEach((box, at) => (box.checked = paused.includes(PARTS[at])));
    step.toggleAttribute("disabled", !paused.length);
    all.textContent = paused.length ? "Resume" : "Pause all";
    status.textContent = describeQueue();

    // The position tells waiting actions with the same text apart.
    const rows = [...taken, ...next].map((one, position) => {
      return { position, number: one.number, text: sentence(one), isCurrent: one === current };
    });
    show(list, rows, drawRow);
    show(details, [{ step: current, shownNamespace: route().namespace }], describe);
    if (!chosen) list.scrollTop = (selected()?.offsetTop ?? 0) - list.clientHeight / 2;

    const object = paused.length ? current?.object : undefined;
    pointTo(current?.number ?? 0, object ? `${object.kind}/${object.namespace}/${object.name}` : "");
  }

  /** @param {Progress} newer */
  function update(newer) {
    if (newer.paused.join() !== progress.paused.join()) {
      error.textContent = "";
      chosen = 0;
    }
    foundNoAction = false;
    progress = newer;
    draw();
  }

  addEventListener("hashchange", draw);
  return { element, update };
}

/** @param {Step} step */
const sentence = ({ actor, action }) => `${actor} ${action}`;

/** @param {{step?: Step, shownNamespace?: string}} subject */
function describe({ step, shownNamespace }) {
  if (!step) return h("p.note", {}, "Pause the lab and change something. Each step lets one action through.");
  const namespace = step.object?.namespace;
  const isElsewhere = Boolean(namespace && shownNamespace) && namespace !== shownNamespace;
  const way = isElsewhere && h("button.link", { onclick: () => go({ namespace }) }, `Show namespace ${namespace}`);
  const saw = step.saw.map((line) => h("p", {}, line));
  const diff = step.diff.map((line) => h("div", { "data-state": SIGNS[line[0]] }, line));
  /** @param {string} label @param {unknown[]} content */
  const row = (label, ...content) => [h("span.note", {}, label), h("div", {}, ...content)];
  return h(
    "section",
    {},
    h("b", {}, `${step.number}. ${sentence(step)} `, way),
    row("saw", fold(saw, 2)),
    row("rule", step.rule),
    row("code", h("code", {}, `${step.file}, fn ${step.function}`)),
    step.error
      ? row("failed", step.error)
      : row("diff", step.finished ? h("pre", {}, fold(diff, DIFF_LINES)) : "Not ended yet."),
  );
}

/** Hides the lines after the first `most` behind a summary. @param {Element[]} all @param {number} most */
function fold(all, most) {
  if (all.length <= most + 1) return all;
  const rest = h("details", {}, h("summary", {}, `${all.length - most} more`), all.slice(most));
  return [...all.slice(0, most), rest];
}
