// Running ages. A text holds a mark with the start of each age, so the text itself never changes.

import { serverTime } from "./api.js";
import { UNITS, h } from "./dom.js";

const MARK = /\ue000(\d+)/g;
/** kubectl's format: the age in seconds below which these units apply. @type {[number, string][]} */
const FORMATS = [[120, "s"], [600, "ms"], [10800, "m"], [28800, "hm"], [172800, "h"], [691200, "dh"], [63072e3, "d"]];

/** @param {string | number} start */
export const since = (start) => `\ue000${new Date(start).getTime()}`;
/** Replaces marks by the present ages. @param {string} text */
export const plain = (text) => text.replace(MARK, (_, start) => ageOf(start));
/** Replaces marks by clocks. @param {string} text */
export const clocks = (text) =>
  text.split(MARK).map((part, at) => (at % 2 ? h("time", { "data-since": part }, ageOf(part)) : part));

/** Marks the rounded age in a cell. The start in `old` stays if it fits. @param {string} text */
export function markAge(text, old = "") {
  return text.replace(/(?:(\d+)([ydhm]))?(\d+)([ydhms])/, (_, large = 0, unit = "s", small, least) => {
    const start = serverTime() - 1000 * (large * UNITS[unit] + small * UNITS[least]);
    const known = Number(old.split(MARK)[1]);
    return since(known < start + 2000 && known > start - 2000 - 1000 * UNITS[least] ? known : start);
  });
}

/** @param {string} start */
function ageOf(start) {
  const seconds = Math.max(0, (serverTime() - Number(start)) / 1000);
  const [large, small] = FORMATS.find(([limit]) => seconds < limit)?.[1] ?? "yd";
  const rest = Math.floor((seconds % UNITS[large]) / UNITS[small]);
  return Math.floor(seconds / UNITS[large]) + large + (rest ? rest + small : "");
}

/** A hidden tab gets no frames, so the clocks rest. */
function tick() {
  const { type, anchorNode, focusNode } = getSelection() ?? {};
  for (const { dataset, firstChild: text } of document.querySelectorAll("time")) {
    const age = dataset.since && ageOf(dataset.since);
    const isSelected = type === "Range" && (text === anchorNode || text === focusNode);
    if (age && text && text.nodeValue !== age && !isSelected) text.nodeValue = age;
  }
  setTimeout(requestAnimationFrame, 1000 - (serverTime() % 1000), tick);
}
tick();
