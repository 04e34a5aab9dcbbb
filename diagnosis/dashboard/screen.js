// Draws the rows of a terminal on a grid. The emulator that produces the rows is part of `skiffctl dashboard`.

import { h } from "./dom.js";

/**
 * These types are defined in cli/src/skiffctl/additions/dashboard/terminal/.
 * @typedef {{columns: number, rows: number}} Size
 * @typedef {{text: string, columns: number, color?: string, background?: string, classes?: string[]}} Span
 * @typedef {{spans: Span[], wraps: boolean}} Row
 * @typedef {{row: number, column: number, columns: number}} Cursor
 * @typedef {{
 *   dropped: number, length: number, rows: [number, Row][], cursor: Cursor | null, modes: import("./keys.js").Modes,
 * }} Frame
 */

/** The ruler is this many cells wide, so that its rounded width still gives the exact width of a cell. */
const RULER_COLUMNS = 100;

/** The scrollback and the screen, as one list of rows. */
export class TerminalScreen {
  #rows = h("div.rows");
  #cursor = h("div.cursor", { hidden: true });
  #ruler = h("div.ruler");
  /** Whether new output scrolls the view. It does not while the user reads the scrollback. */
  #isFollowing = true;
  #lastScrollTop = 0;

  /** It takes the focus while text is selected, because a focused text field would end the selection. */
  element = h("div.screen", { tabindex: -1 }, this.#rows, this.#cursor, this.#ruler);

  constructor() {
    this.#ruler.style.width = `${RULER_COLUMNS}ch`;
    this.element.addEventListener("scroll", () => {
      const { scrollTop, scrollHeight, clientHeight } = this.element;
      if (scrollHeight - scrollTop - clientHeight < 2) this.#isFollowing = true;
      else if (scrollTop < this.#lastScrollTop) this.#isFollowing = false;
      this.#lastScrollTop = scrollTop;
    });
  }

  /** The size of one cell, in pixels. */
  get cell() {
    const { width, height } = this.#ruler.getBoundingClientRect();
    return { width: width / RULER_COLUMNS, height };
  }

  /** Returns the number of cells that fit, and aligns the screen's first row with the top edge. @returns {Size} */
  fit() {
    const { width, height } = this.cell;
    const columns = Math.floor(this.element.clientWidth / width);
    const rows = Math.floor(this.element.clientHeight / height);
    this.#rows.style.paddingBottom = `${this.element.clientHeight - rows * height}px`;
    if (this.#isFollowing) this.scrollToEnd();
    return { columns, rows };
  }

  /** @param {Frame} frame */
  draw({ dropped, length, rows, cursor }) {
    const scrollTop = this.element.scrollTop;
    const elements = [...this.#rows.children];
    for (const element of elements.splice(0, dropped)) element.remove();
    for (const element of elements.splice(length)) element.remove();
    for (const [index, row] of rows) {
      const element = elements[index] ?? this.#rows.appendChild(h("div"));
      drawRow(element, row);
    }

    this.#cursor.hidden = !cursor;
    if (cursor) {
      this.#cursor.style.top = `${cursor.row}lh`;
      this.#cursor.style.left = `${cursor.column}ch`;
      this.#cursor.style.width = `${cursor.columns}ch`;
    }
    if (this.#isFollowing) this.scrollToEnd();
    else if (dropped) this.element.scrollTop = scrollTop - dropped * this.cell.height;
  }

  /** Removes the empty rows at the end, so that the last text stays in view if the screen shrinks. */
  trimEnd() {
    while (this.#rows.lastElementChild?.childElementCount === 0) this.#rows.lastElementChild.remove();
  }

  /** Moves `element`, which is a sibling of the screen, to the cursor. @param {HTMLElement} element */
  placeAtCursor(element) {
    const { offsetTop, offsetLeft, scrollTop, clientHeight } = this.element;
    const top = Math.min(this.#cursor.offsetTop - scrollTop, clientHeight - this.cell.height);
    element.style.top = `${offsetTop + Math.max(top, 0)}px`;
    element.style.left = `${offsetLeft + this.#cursor.offsetLeft}px`;
  }

  scrollToEnd() {
    this.#isFollowing = true;
    this.element.scrollTop = this.element.scrollHeight;
    this.#lastScrollTop = this.element.scrollTop;
  }

  /** Returns the cell of the screen below the mouse pointer. @param {MouseEvent} event */
  cellAt({ clientX, clientY }) {
    const { left, top } = this.element.getBoundingClientRect();
    const column = Math.floor((clientX - left) / this.cell.width);
    const row = Math.floor((clientY - top) / this.cell.height);
    return { column: Math.max(column, 0), row: Math.max(row, 0) };
  }

  /** Returns the selected text. A line that was wrapped is one line. */
  selectedText() {
    const selection = getSelection();
    if (!selection || selection.isCollapsed) return "";
    const selected = selection.getRangeAt(0);
    let text = "";
    for (const row of this.#rows.children) {
      if (!selected.intersectsNode(row)) continue;
      const part = new Range();
      part.selectNodeContents(row);
      if (row.contains(selected.startContainer)) part.setStart(selected.startContainer, selected.startOffset);
      const isLast = row.contains(selected.endContainer);
      if (isLast) part.setEnd(selected.endContainer, selected.endOffset);
      text += part.toString();
      if (!isLast && !row.classList.contains("wraps")) text += "\n";
    }
    return text;
  }
}

/** @param {Element} element @param {Row} row */
function drawRow(element, { spans, wraps }) {
  element.classList.toggle("wraps", wraps);
  const old = [...element.children];
  for (const surplus of old.splice(spans.length)) surplus.remove();
  spans.forEach((span, index) => {
    const drawn = drawSpan(span);
    // An unchanged span keeps its element, and so its part of the selection.
    if (!old[index]) element.append(drawn);
    else if (!old[index].isEqualNode(drawn)) old[index].replaceWith(drawn);
  });
}

/** @param {Span} span */
function drawSpan({ text, columns, color = "", background = "", classes = [] }) {
  const element = h("span", {}, text);
  element.classList.add(...classes);
  element.style.width = `${columns}ch`;
  element.style.color = color;
  element.style.backgroundColor = background;
  return element;
}
