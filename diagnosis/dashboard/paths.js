// Draws the paths between the cards of the overview, and the traffic along them.

import { byId, count, h, show } from "./dom.js";

/**
 * Measures all paths before it draws any, so that the browser lays out the page only once.
 * @param {HTMLElement} parent @param {import("./items.js").Traffic} traffic
 */
export function drawPaths(parent, { packets, rates }) {
  for (const label of parent.querySelectorAll(".packets")) {
    const id = idOf(label.parentElement);
    const unit = id.startsWith("Service/") ? "packet" : "request";
    const total = packets[id] ? count(packets[id], unit) : "";
    label.textContent = rates[id] > 0 ? `${count(rates[id], unit)}/s` : total;
  }
  const measured = [...parent.querySelectorAll(".group")].map((group) => ({ group, edges: edgesOf(group, rates) }));
  for (const { group, edges } of measured) {
    const svg = /** @type {SVGElement} */ (group.lastElementChild);
    show(svg, edges, (/** @type {object} */ edge) => h("path", edge));
  }
}

/** @param {Element | null} card */
const idOf = (card) => card?.firstElementChild?.getAttribute("data-id") ?? "";

/** @param {Element} group @param {Record<string, number>} rates */
function edgesOf(group, rates) {
  const edges = [];
  for (const from of group.querySelectorAll("div")) {
    for (const id of from.dataset.targets?.split(" ") ?? []) {
      const to = byId(group, id)?.closest(".card");
      if (to instanceof HTMLElement) edges.push({ d: curve(from, to), class: rates[idOf(from)] > 0 && "busy" });
    }
  }
  return edges;
}

/** @param {HTMLElement} from @param {HTMLElement} to */
function curve(from, to) {
  const [y1, end] = [from, to].map((card) => card.offsetTop + card.offsetHeight / 2);
  // Offsets are rounded, which would bend a level path.
  const y2 = Math.abs(end - y1) < 2 ? y1 : end;
  const x1 = from.offsetLeft + from.offsetWidth;
  const x2 = to.offsetLeft - 8;
  const arrow = `${x2} ${y2}h6m-4 -4l4 4l-4 4`;
  // In a narrow window the cards are stacked, and paths run beside them.
  if (x2 < x1) return `M${from.offsetLeft} ${y1 + 14}C-8 ${y1 + 14} -8 ${y2} ${arrow}`;
  return `M${x1} ${y1}C${(x1 + x2) / 2} ${y1} ${(x1 + x2) / 2} ${y2} ${arrow}`;
}
