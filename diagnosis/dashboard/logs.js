// Reads a container's log as it grows, and shows logs with a search and a button that saves them.

import { chunks, follow } from "./api.js";
import { alertLine, button, count, eachFrame, h, show } from "./dom.js";

const MAX_LINES = 2000;
/** A log that is scrolled this near to its end follows new lines. */
const END_PIXELS = 20;
// eslint-disable-next-line no-control-regex -- A colour begins with the escape character.
const COLOUR = /\x1b\[[\d;]*m/g;

/** @param {string} text */
export const withoutColours = (text) => text.replace(COLOUR, "");

/**
 * Reads a log, and calls `listener` with a function that returns the lines so far. Only the last
 * `maxCharacters` are kept. The log of a run that has ended is read once, because it cannot grow.
 * @param {string} path The path of the log, with its query.
 * @param {{signal: AbortSignal, line: Element, isRunning: boolean, maxCharacters: number}} options
 * @param {(lines: () => {number: number, text: string}[]) => void} listener
 */
export function followLog(path, { signal, line, isRunning, maxCharacters }, listener) {
  const complete = new AbortController();
  /** @param {AbortSignal} attempt */
  const read = async (attempt) => {
    let kept = "";
    let firstNumber = 0;
    const lines = () => {
      const texts = withoutColours(kept).match(/[^\n]*\n|[^\n]+/g) ?? [];
      return texts.map((text, index) => ({ number: firstNumber + index, text: text.replace("\n", "") }));
    };
    for await (const chunk of chunks(`${path}&follow=${isRunning}`, { signal: attempt })) {
      kept += chunk;
      const dropped = kept.slice(0, -maxCharacters);
      firstNumber += dropped.split("\n").length - 1;
      kept = kept.slice(-maxCharacters);
      listener(lines);
    }
    if (isRunning || attempt.aborted) return;
    line.textContent = "";
    complete.abort();
  };
  follow(AbortSignal.any([signal, complete.signal]), line, read);
}

/**
 * `whole` reads the file to save, and `frame` makes the element of a line.
 * @template {{text: string}} Line
 * @param {Element} parent @param {() => Promise<File>} whole @param {(line: Line) => Element} frame
 */
export function logView(parent, whole, frame = () => h("div")) {
  const [error, tally, log] = [alertLine(), h("small.tally"), h("pre.console.log", { tabindex: 0 })];
  const search = h("input", { type: "search", placeholder: "Search", "aria-label": "Search the log" });
  const save = button("button", "Save", error, async () => {
    const file = await whole();
    const href = URL.createObjectURL(file);
    h("a", { href, download: file.name }).click();
    setTimeout(URL.revokeObjectURL, 60_000, href);
  });
  parent.append(h("div.actions", {}, search, save, tally), error, log);
  const stayAtEnd = followEnd(log);
  /** @type {() => Line[]} */
  let read = () => [];
  const render = eachFrame(() => {
    const [word, all] = [search.value, read()];
    const pattern = new RegExp(`(${word.replace(/\W/g, "\\$&")})`, "i");
    const found = all.filter(({ text }) => pattern.test(text));
    const shown = found.slice(-MAX_LINES).map((line) => ({ ...line, word }));
    show(log, shown, (/** @type {Line} */ line) => {
      const [element, parts] = [frame(line), word ? line.text.split(pattern) : [line.text]];
      element.append(...parts.map((part, at) => (at % 2 ? h("mark", {}, part) : part)), "\n");
      return element;
    });
    stayAtEnd();
    const cut = found.length > MAX_LINES ? `; the last ${MAX_LINES} are shown` : "";
    tally.textContent = word && `${found.length} of ${count(all.length, "line")}${cut}`;
  });
  search.oninput = render;
  /** @param {typeof read} lines */
  const update = (lines) => {
    read = lines;
    render();
  };
  return { search, update };
}

/**
 * Returns a function that scrolls to the end of `log`, unless the user has scrolled up.
 * @param {HTMLElement} log
 */
function followEnd(log) {
  let isFollowing = true;
  let lastTop = 0;
  log.onscroll = () => {
    const isAtEnd = log.scrollTop + log.clientHeight >= log.scrollHeight - END_PIXELS;
    // The end also leaves the view when the window gets smaller. That is no wish of the user.
    if (isAtEnd || log.scrollTop < lastTop) isFollowing = isAtEnd;
    lastTop = log.scrollTop;
  };
  const stayAtEnd = () => {
    if (!isFollowing) return;
    log.scrollTop = log.scrollHeight;
    lastTop = log.scrollTop;
  };
  new ResizeObserver(stayAtEnd).observe(log);
  return stayAtEnd;
}
