// The mesh: a live graph of the calls between workloads, and a table of its edges.

import { follow, json } from "./api.js";
import { alertLine, compare, count, h, show } from "./dom.js";
import { containsText, describeMatches, searchText } from "./filter.js";
import { DOWN, layOut } from "./layers.js";
import { may } from "./rights.js";

/**
 * The types of diagnosis/src/mesh/summary.rs.
 * @typedef {{kind: string, namespace: string, name: string}} Name
 * @typedef {{
 *   source: Name, destination: Name, sourceIdentities: string[], destinationIdentities: string[], security: string,
 *   idle: boolean, requestsPerSecond: number, successRate: ?number, p50Millis: ?number, p99Millis: ?number,
 *   refusals: number, totals: {openConnections: number},
 * }} Row
 * @typedef {{edges: Row[], workloads: Row[], routes?: Row[], warnings: string[], absence?: string}} Summary
 */

/** Trouble comes first, then the busiest; the filter finds the rest. */
const MAX_EDGES = 60;
/** From best to worst. */
const STATES = ["Idle", "Done", "Warning", "Failed"];
const LOCK = "M0 -6h8v6h-8zM2 -6v-2a2 2 0 0 1 4 0v2";
const COLUMNS = ["Source", "Destination", "Security", "Traffic", "Success", "Refused", "P50", "P99"];
const LEGEND = `The last 30 seconds. Solid with a lock: mutual TLS. Dashed: not all encrypted.
  Amber: failures or refusals. Red: over 5% fail. Grey: idle.`;

/** @param {Name} name */
const idOf = ({ kind, namespace, name }) => `${kind}/${namespace}/${name}`;
/** @param {Row} edge */
const endsOf = (edge) => [edge.source, edge.destination].map(idOf);
/** @param {number} number */
const short = (number) => +number.toFixed(number < 1 ? 2 : number < 10 ? 1 : 0);
/** @param {?number} millis */
const time = (millis) =>
  millis == null ? "–" : millis < 1000 ? `${short(millis)} ms` : `${short(millis / 1000)} s`;
/** @param {Row} row */
const failed = ({ successRate }) => Math.ceil((1 - (successRate ?? 1)) * 1000 - 1e-6) / 10;
/** @param {Row} edge */
const rank = (edge) => STATES.indexOf(stateOf(edge));

/** @type {(parent: Element, page: {namespace: string, filter: HTMLInputElement, signal: AbortSignal}) => void} */
export function showMesh(parent, { namespace, filter, signal }) {
  const [error, warnings, note, rows] = [alertLine(), alertLine(), h("p.note"), h("tbody")];
  const [lines, cards] = [h("svg", { "aria-hidden": "true" }), h("div")];
  const graph = h("div.graph", {}, lines, cards);
  const head = h("tr", {}, ...COLUMNS.map((title) => h("th.label", {}, title)));
  const [withIdle, idleText] = [h("input", { type: "checkbox", onchange: () => render() }), h("span")];
  const idle = h("label.idle", { hidden: true }, withIdle, idleText);
  const table = h("div.table.list.edges", {}, h("table", {}, h("thead", {}, head), rows));
  const content = h("div", { hidden: true }, graph, h("p.note", {}, LEGEND), h("h2.label", {}, "Edges"), table);
  parent.append(h("div.heading", {}, h("h1", {}, "Mesh"), idle), error, warnings, content, note);
  /** @type {Summary | undefined} */
  let summary;

  const render = () => {
    if (!summary) return;
    const wanted = searchText(filter);
    const unfiltered = joinUnsent(summary);
    const all = unfiltered.filter((edge) => containsText(endsOf(edge), wanted));
    const matching = all.filter((edge) => withIdle.checked || !edge.idle);
    const idleCount = all.filter((edge) => edge.idle).length;
    idle.hidden = !idleCount;
    idleText.textContent = ` Show ${count(idleCount, "idle edge")}`;
    const edges = matching
      .toSorted((a, b) => rank(b) - rank(a) || b.requestsPerSecond - a.requestsPerSecond)
      .slice(0, MAX_EDGES)
      .sort((a, b) => compare(endsOf(a).join(), endsOf(b).join()));
    const room = parent.clientWidth;
    const [right, down] = [undefined, DOWN].map((size) => layOut(edges.map(endsOf), room, size));
    const { boxes, paths, width, height } = right.width > Math.max(room + 1, down.width) ? down : right;
    graph.style.zoom = `${Math.min(1, Math.max(room / (width + 4), 0.6))}`;
    const served = new Map(summary.workloads.map((row) => [idOf(row.destination), row]));
    const nodes = boxes.map((box) => ({ ...box, state: stateOf(served.get(box.id)) }));
    const arrows = edges.map((edge, index) => ({ ...edge, ...paths[index] }));
    Object.assign(lines.style, { width: `${width}px`, height: `${height}px` });
    show(cards, nodes, (/** @type {typeof nodes[0]} */ node) => drawNode(node, namespace));
    show(lines, arrows, drawEdge);
    show(rows, edges, (/** @type {Row} */ edge) => drawRow(edge, namespace));
    content.hidden = !edges.length;
    warnings.textContent = summary.warnings.join("; ");
    const more = matching.length - edges.length;
    if (more) note.textContent = `${count(more, "more edge")}; use the filter to find them.`;
    else if (all.length < unfiltered.length)
      note.textContent = `${describeMatches(all.length, unfiltered.length, "edge")}.`;
    else note.textContent = edges.length ? "" : (summary.absence ?? "No traffic in the last 30 seconds.");
  };
  filter.addEventListener("input", render, { signal });
  for (const type of ["resize", "hashchange"]) addEventListener(type, render, { signal });
  follow(signal, error, async (/** @type {AbortSignal} */ signal) => {
    try {
      summary = await json(`/skiff/mesh/stats?${new URLSearchParams({ namespace })}`, { signal });
    } catch (error) {
      if (!(error instanceof Error && "code" in error && error.code === 404)) throw error;
      // The server advises `skiffctl mesh enable`, which changes a label of the Namespace.
      const mayEnable = await may("patch", "namespaces", namespace, namespace);
      const reason = mayEnable ? error.message : "the mesh is not running. Only an administrator can start it.";
      summary = { edges: [], workloads: [], warnings: [], absence: `No traffic: ${reason}` };
    }
    render();
  });
}

/**
 * A call that the client's end answers has a Service or route as its destination. This adds it to
 * the edge of that one's namesake or only workload.
 * @param {Summary} summary
 */
function joinUnsent({ edges, routes = [] }) {
  const sent = edges.filter((it) => it.security !== "unsent");
  const joined = new Map(sent.map((edge) => [`${endsOf(edge)}`, edge]));
  const known = [...edges.map((it) => it.source), ...sent.map((it) => it.destination)];
  for (const edge of edges.filter((it) => !sent.includes(it))) {
    const to = edge.destination;
    const behind = routes.filter((it) => idOf(it.source) === idOf(to) && it.security !== "unsent");
    const namesake = known.find((it) => it.name === to.name && it.namespace === to.namespace);
    const own = { ...edge, security: "–", destination: namesake ?? (behind.length === 1 ? behind[0].destination : to) };
    const other = joined.get(`${endsOf(own)}`);
    const sum = { ...(other ?? own) };
    if (other && !own.idle) {
      const passed = (/** @type {Row} */ it) => it.requestsPerSecond * (it.successRate ?? 0);
      sum.requestsPerSecond += own.requestsPerSecond;
      sum.successRate = sum.requestsPerSecond ? (passed(own) + passed(other)) / sum.requestsPerSecond : null;
      sum.refusals += own.refusals;
      sum.idle = false;
    }
    joined.set(`${endsOf(own)}`, sum);
  }
  return [...joined.values()];
}

/** @param {Row} [row] */
function stateOf(row) {
  if (!row || row.idle) return "Idle";
  if (failed(row) > 5) return "Failed";
  return failed(row) || row.refusals ? "Warning" : "Done";
}

/** @param {Row} row */
function traffic({ idle, successRate, requestsPerSecond, totals }) {
  if (successRate != null) return `${short(requestsPerSecond)}/s`;
  if (totals.openConnections) return `${totals.openConnections} TCP`;
  return idle ? "idle" : "TCP";
}

/** @type {(node: {id: string, state: string}, asked: string) => Element} */
function drawNode({ id, state, ...box }, asked) {
  const [kind, namespace, name] = id.split("/");
  const place = [kind, namespace !== asked && namespace].filter(Boolean).join(" in ") || "not a pod";
  const attributes = { "data-id": kind ? id : null, title: `${name}: ${place}` };
  const title = h(kind ? "button.title" : "div.title", attributes, h("b", {}, name), h("small", {}, place));
  const card = h("div.card", { "data-state": state }, title);
  for (const [side, pixels] of Object.entries(box)) card.style.setProperty(side, `${pixels}px`);
  return card;
}

/** @param {Row & {d: string, head: string, at: number[], isDown: boolean}} edge */
function drawEdge(edge) {
  const { d, head, at, isDown, security, refusals, requestsPerSecond } = edge;
  const text = ["plain", "mixed"].includes(security) ? `${security} ${traffic(edge)}` : traffic(edge);
  const trouble = failed(edge) ? `${failed(edge)}% fail` : refusals ? `${refusals} refused` : "";
  const isLocked = security === "mTLS";
  const [[x, y], transform] = [at, isDown && "matrix(0 1 1 0 0 0)"];
  return h(
    "g",
    { "data-state": stateOf(edge), "data-security": security },
    h("path.line", { d, transform, "stroke-width": 1.3 + Math.log10(1 + requestsPerSecond) * 0.7 }),
    h("path.head", { d: head, transform }),
    isLocked && h("path", { d: LOCK, transform: `translate(${x - 7 - text.length * 3.4} ${y - 7})` }),
    h("text", { x: x + (isLocked ? 7 : 0), y: y - 7 }, text),
    h("text.trouble", { x, y: y + 16 }, trouble),
  );
}

/** @type {(edge: Row, asked: string) => Element} */
function drawRow(edge, asked) {
  /** @type {(name: Name, identities: string[]) => Element} */
  const end = ({ name, namespace }, identities) =>
    h("td", { title: identities.join("\n") }, ["", asked].includes(namespace) ? name : `${name}.${namespace}`);
  const success = edge.successRate == null ? "–" : `${+(100 - failed(edge)).toFixed(1)}%`;
  const cells = [edge.security, traffic(edge), success, edge.refusals, time(edge.p50Millis), time(edge.p99Millis)];
  return h(
    "tr",
    { "data-state": stateOf(edge) !== "Done" && stateOf(edge) },
    end(edge.source, edge.sourceIdentities),
    end(edge.destination, edge.destinationIdentities),
    cells.map((cell, at) => h("td", { "data-title": COLUMNS[at + 2] }, cell)),
  );
}
