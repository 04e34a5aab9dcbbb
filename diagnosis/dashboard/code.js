// A text field with line numbers and colours for YAML and JSON.
//
// A transparent textarea does the editing. Only its visible lines are painted behind it.

import { eachFrame, h } from "./dom.js";

/** As in `--mono` of the style sheet. */
const LINE_PIXELS = 18;
const MAX_COLOURED_LENGTH = 500;
const LINE = /^([\s-]*\s|)((?:"[^"]*"|[\w./-]+):(?=\s|$)|)((?:"[^"]*"|'[^']*'|\S#|[^#])*)(.*)$/s;
const LITERAL = /^\s*(-?[\d.]+|true|false|null),?\s*$/;

/** @param {AbortSignal} signal */
export function codeField(signal) {
  const input = h("textarea.editor", {
    "aria-label": "YAML",
    spellcheck: "false",
    autocapitalize: "off",
    wrap: "off",
  });
  const painted = h("pre", { "aria-hidden": "true" });
  const paint = eachFrame(() => {
    const first = Math.max(0, Math.floor(input.scrollTop / LINE_PIXELS) - 1);
    const lines = input.value.split("\n", first + input.clientHeight / LINE_PIXELS + 3).slice(first);
    painted.replaceChildren(...lines.map((line, index) => drawLine(line, first + index + 1)));
    painted.style.translate = `${-input.scrollLeft}px ${first * LINE_PIXELS - input.scrollTop}px`;
  });
  input.addEventListener("input", paint);
  input.addEventListener("scroll", paint);
  const resized = new ResizeObserver(paint);
  resized.observe(input);
  signal.addEventListener("abort", () => resized.disconnect());
  return { element: h("div.code", {}, painted, input), input, paint };
}

/**
 * Replaces the text of a field, and keeps the selection and the scroll position.
 * @param {HTMLTextAreaElement} input @param {string} text
 */
export function replaceText(input, text) {
  const { value, selectionStart, selectionEnd, selectionDirection, scrollTop, scrollLeft } = input;
  if (value === text) return;
  const start = moveOffset(selectionStart, value, text);
  const end = moveOffset(selectionEnd, value, text);
  input.value = text;
  input.setSelectionRange(start, end, selectionDirection);
  input.scrollTo(scrollLeft, scrollTop);
}

/**
 * Finds the place in `after` that matches `offset` in `before`. This is the same column in the nearest
 * equal line, or in the line with the same number if no line is equal.
 * @param {number} offset @param {string} before @param {string} after
 */
function moveOffset(offset, before, after) {
  if (offset === 0) return 0;
  const linesUpToOffset = before.slice(0, offset).split("\n");
  const oldRow = linesUpToOffset.length - 1;
  const column = linesUpToOffset[oldRow].length;
  const oldLine = before.split("\n")[oldRow];

  const lines = after.split("\n");
  const equalRows = [...lines.keys()].filter((row) => lines[row] === oldLine);
  equalRows.sort((first, second) => Math.abs(first - oldRow) - Math.abs(second - oldRow));
  const newRow = equalRows[0] ?? Math.min(oldRow, lines.length - 1);
  const lineStart = lines.slice(0, newRow).reduce((length, line) => length + line.length + 1, 0);
  return lineStart + Math.min(column, lines[newRow].length);
}

/** @param {string} line @param {number} number */
function drawLine(line, number) {
  const parts = line.length <= MAX_COLOURED_LENGTH && line.match(LINE);
  if (!parts) return h("div", { "data-line": number }, line);
  const [, indent, key, value, comment] = parts;
  const shown = LITERAL.test(value) ? h("span.literal", {}, value) : value;
  return h(
    "div",
    { "data-line": number },
    indent,
    h("span.key", {}, key),
    shown,
    h("span.comment", {}, comment),
  );
}
