// Draws the table of a list: it filters and sorts the rows, and says how many there are.

import { clocks, plain } from "./ages.js";
import { UNITS, compare, count, eachFrame, h, show } from "./dom.js";
import { containsText, describeMatches, searchText } from "./filter.js";
import { USAGE } from "./rows.js";

/**
 * A source has the data of one namespace, or of all. Usage stays out of the rows, so that a new value redraws none.
 * @typedef {import("./api.js").Kind} Kind
 * @typedef {import("./items.js").Verdict} Verdict
 * @typedef {Record<string, string>} Cells
 * @typedef {{
 *   id: string, uid: string, version: number, trouble: number, cells: Cells, states: Cells, verdict?: Verdict,
 * }} Row
 * @typedef {{rows: Map<string, Row>, verdicts: Map<string, Verdict>, usage: Map<string, Cells>}} Source
 * @typedef {(row: Row, title: string) => string} TextOf
 */

const MAX_ROWS = 300;
/** A cell with more characters may wrap, so that it pushes no column out of view. */
const WRAPPING_LENGTH = 16;
/** A cell with more characters gets a line of its own in a narrow list. */
const LONG_LENGTH = 40;
/** The chosen order of each kind. @type {Map<string, {title: string, sign: number}>} */
const orders = new Map();

export class Table {
  #head = h("tr");
  #body = h("tbody");
  #kind;
  #filter;
  /** @type {Source[]} */
  #sources = [];

  /** @type {string[]} */
  titles = [];
  element = h("div.table.list", { hidden: true }, h("table", {}, h("thead", {}, this.#head), this.#body));
  note = h("p.note");
  /** Draws the table before the next frame. Call it after each change of a source. */
  render = eachFrame(() => this.#draw());

  /** @param {Kind} kind @param {HTMLInputElement | undefined} filter @param {AbortSignal} signal */
  constructor(kind, filter, signal) {
    this.#kind = kind;
    this.#filter = filter;
    filter?.addEventListener("input", this.render, { signal });
  }

  addSource() {
    /** @type {Source} */
    const source = { rows: new Map(), verdicts: new Map(), usage: new Map() };
    this.#sources.push(source);
    return source;
  }

  /** The table stays hidden until it has titles. @param {string[]} titles */
  setTitles(titles) {
    this.titles = titles;
    this.element.hidden = false;
    show(this.#head, titles, (/** @type {string} */ title) => {
      const onclick = () => this.#sortBy(title);
      return h("th", {}, h("button.link.label", { value: title, onclick }, title));
    });
    this.render();
  }

  /** Clicks go through ascending, descending and the first order. @param {string} title */
  #sortBy(title) {
    const order = orders.get(this.#kind.id);
    if (order?.title !== title) orders.set(this.#kind.id, { title, sign: 1 });
    else if (order.sign > 0) order.sign = -1;
    else orders.delete(this.#kind.id);
    this.render();
  }

  #draw() {
    const { titles } = this;
    if (!titles.length) return;
    const all = this.#sources.flatMap(({ rows, verdicts }) =>
      [...rows.values()].map((row) => ({ ...row, titles, verdict: verdicts.get(row.id) })),
    );
    const usage = new Map(this.#sources.flatMap((source) => [...source.usage]));
    /** @type {TextOf} */
    const textOf = ({ id, cells }, title) => usage.get(id)?.[title] ?? plain(cells[title] ?? "");

    const wanted = searchText(this.#filter);
    /** @param {Row} row */
    const matches = (row) => containsText([row.verdict?.message, ...titles.map((title) => textOf(row, title))], wanted);
    const found = wanted ? all.filter(matches) : all;
    const shown = found.toSorted(orderOf(this.#kind, textOf)).slice(0, MAX_ROWS);
    show(this.#body, shown, drawRow);

    const usageTitles = this.#kind.id === "Pod" ? titles.filter((title) => title in USAGE) : [];
    for (const title of usageTitles) {
      const column = titles.indexOf(title);
      shown.forEach((row, at) => (this.#body.rows[at].cells[column].textContent = textOf(row, title)));
    }

    const order = orders.get(this.#kind.id);
    const direction = order && order.sign > 0 ? "ascending" : "descending";
    for (const cell of this.#head.cells) cell.ariaSort = cell.textContent === order?.title ? direction : null;
    const total = wanted ? describeMatches(found.length, all.length, "object") : count(all.length, "object");
    this.note.textContent = found.length > MAX_ROWS ? `${total}; the first ${MAX_ROWS} are shown` : total;
  }
}

/**
 * The chosen order, or else trouble and new events first.
 * @param {Kind} kind @param {TextOf} textOf @returns {(a: Row, b: Row) => number}
 */
function orderOf(kind, textOf) {
  const { title = "", sign = 0 } = orders.get(kind.id) ?? {};
  if (sign) return (a, b) => sign * compareCells(textOf(a, title), textOf(b, title)) || compare(a.id, b.id);
  return kind.kind === "Event"
    ? (a, b) => b.version - a.version
    : (a, b) => +!a.verdict - +!b.verdict || b.trouble - a.trouble || compare(a.id, b.id);
}

/** Compares ages such as `5m30s` and sizes such as `2Gi` by their amount. @param {string} a @param {string} b */
function compareCells(a, b) {
  const [first, second] = [a, b].map((text) => {
    const terms = /^(\d+[a-z]+)+$/i.test(text) && [...text.matchAll(/(\d+)(\D+)/g)];
    return terms ? terms.reduce((sum, [, number, unit]) => sum + Number(number) * UNITS[unit], 0) : NaN;
  });
  return first - second || compare(a, b);
}

/** @param {Row & {titles: string[]}} row */
function drawRow({ id, cells, states, verdict, titles: [first, ...others] }) {
  const drawn = others.map((title) => {
    const text = (cells[title] ?? "").replace(/^<(none|unset)>$/, "");
    const content = title === "Node" && text ? h("button.link", { "data-id": `Node//${text}` }, text) : clocks(text);
    const cell = h("td", { "data-state": states[title] || null, "data-title": title }, content);
    const { length } = plain(text);
    cell.classList.toggle("wraps", length > WRAPPING_LENGTH);
    cell.classList.toggle("long", length > LONG_LENGTH);
    return cell;
  });
  const cause = verdict && h("p.cause", { "data-state": verdict.state, title: verdict.message }, verdict.message);
  const name = h("td", {}, h("button.link", { "data-id": id }, cells[first]), cause);
  name.classList.toggle("wraps", cells[first].length > WRAPPING_LENGTH);
  return h("tr", {}, name, drawn);
}
