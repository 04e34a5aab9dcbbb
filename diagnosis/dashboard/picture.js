// The overview: routes, Services and workloads with the paths between them, and nodes.

import { drawCard, drawLegend, limit } from "./cards.js";
import { alertLine, byId, eachFrame, go, h, isTrouble, rank, route, show } from "./dom.js";
import { containsText, describeMatches, searchText } from "./filter.js";
import { COLUMN, alone, categorize, join, worst } from "./groups.js";
import { followPicture } from "./items.js";
import { drawPaths } from "./paths.js";
import { may } from "./rights.js";
import { Spotlight } from "./spotlight.js";

/**
 * @typedef {import("./items.js").Item} Item
 * @typedef {import("./cards.js").Card} Card
 * @typedef {import("./groups.js").Group} Group
 */

/** Keeps a large cluster fast. Trouble comes first, and the filter finds the rest. */
const MAX_CARDS = 100;

/** @param {HTMLElement} parent @param {import("./views.js").Page} page */
export async function showPicture(parent, { namespace, filter, signal }) {
  const unreadable = await findUnreadableTotals(namespace);
  if (signal.aborted) return;

  const error = alertLine();
  const totals = h("div.totals");
  const paths = h("div.paths");
  const pathsNote = h("p.note");
  const nodes = h("div.nodes.cards");
  const nodesNote = h("p.note");
  const machines = h("section", { hidden: true }, h("h2.label", {}, "Nodes"), nodes, nodesNote);
  const heading = h("div.heading", {}, h("h1", {}, "Overview"), drawLegend());
  parent.append(heading, error, totals, paths, pathsNote, machines);
  const showTrouble = addSection(paths, "trouble", !namespace);
  const showWarnings = addSection(paths, "warnings", !namespace);
  const showOthers = addSection(paths, "others", !namespace);

  let hasPicture = false;
  const render = eachFrame(() => {
    if (!hasPicture) return;
    const model = join(picture);
    const categories = categorize(model);
    for (const title of unreadable) delete categories[title];
    const only = Object.keys(categories).find((title) => title === route().only);
    const sums = Object.entries(categories).map(([title, items]) => sumUp(title, items, title === only));
    show(totals, sums, drawTotal);

    // The object of a step in slow motion is shown in spite of the filter and the limit.
    spotlight.locate(picture);
    const wanted = searchText(filter);
    /** @param {Card} card */
    const isPointedTo = (card) => [card, ...card.pods].some(({ id }) => spotlight.ids.includes(id));
    /** @param {Card} card */
    const isWanted = (card) => matches(card, wanted) || isPointedTo(card);

    const all = only ? categories[only].map(alone) : [...model.nodes.filter(isTrouble).map(alone), ...model.groups];
    const groups = all.filter((group) => group.cards.some(isWanted)).sort((a, b) => rank(b) - rank(a));
    const shown = groups.filter((group, at) => at < MAX_CARDS || group.cards.some(isPointedTo));
    showTrouble("Needs attention", shown.filter((group) => group.state === "Failed"));
    showWarnings("Warnings", shown.filter((group) => group.state === "Warning"));
    showOthers(only ?? "Services and workloads", shown.filter((group) => !isTrouble(group)));
    pathsNote.textContent = describeHidden(groups.length, all.length, "group");

    const foundNodes = only ? [] : model.nodes.filter(isWanted);
    show(nodes, limit(foundNodes, MAX_CARDS), (/** @type {Card} */ node) => drawCard(node, false));
    machines.hidden = Boolean(only) || !model.nodes.length;
    nodesNote.textContent = describeHidden(foundNodes.length, model.nodes.length, "node");

    highlight(parent);
    drawTraffic();
    spotlight.draw();
  });
  const drawTraffic = () => drawPaths(paths, picture.traffic);
  const onChange = () => {
    hasPicture = true;
    render();
  };
  const spotlight = new Spotlight(parent, signal, render);
  const picture = followPicture(namespace, { signal, line: error, onChange, onTraffic: drawTraffic });

  const resized = new ResizeObserver(() => {
    drawTraffic();
    spotlight.draw();
  });
  resized.observe(paths);
  signal.addEventListener("abort", () => resized.disconnect());
  addEventListener("hashchange", render, { signal });
  filter.addEventListener("input", render, { signal });
}

/** The totals that would say "0 of 0" only because the server leaves out their kind. @param {string} namespace */
async function findUnreadableTotals(namespace) {
  const hasNodes = await may("watch", "nodes");
  const hasServices = await may("watch", "services", namespace);
  const hasEndpoints = await may("watch", "endpointslices.discovery.k8s.io", namespace);
  return [...(hasNodes ? [] : ["Nodes"]), ...(hasServices && hasEndpoints ? [] : ["Services"])];
}

/** @param {Card} card @param {string} wanted */
function matches(card, wanted) {
  const texts = [card, ...card.pods].flatMap((item) => [item.id, item.text, item.images]);
  return containsText([...texts, card.cause], wanted);
}

/** @param {number} found @param {number} all @param {string} noun */
function describeHidden(found, all, noun) {
  if (found > MAX_CARDS) return `${found - MAX_CARDS} more; use the filter to find them.`;
  if (found < all) return `${describeMatches(found, all, noun)}.`;
  return found ? "" : "Nothing to show.";
}

/**
 * Adds a section, and returns the function that fills it with groups.
 * @param {HTMLElement} parent @param {string} name @param {boolean} withNamespace
 * @returns {(title: string, groups: Group[]) => void}
 */
function addSection(parent, name, withNamespace) {
  const heading = h("h2.label");
  const linked = h("div.linked");
  const singles = h("div.cards");
  // Single cards are dense, so more trouble fits on the first screen.
  const parts = name === "others" ? [linked, singles] : [singles, linked];
  const section = h(`section.${name}`, { hidden: true }, heading, parts);
  parent.append(section);
  return (title, groups) => {
    const connected = groups.filter(({ cards }) => cards.length > 1);
    const unconnected = groups.filter(({ cards }) => cards.length === 1);
    const hasRoutes = connected.some(({ cards }) => cards.some((card) => card.column === COLUMN.routes));
    section.hidden = !groups.length;
    heading.textContent = title;
    linked.classList.toggle("routed", hasRoutes);
    show(linked, connected, (/** @type {Group} */ group) => drawGroup(group, withNamespace));
    show(singles, unconnected, (/** @type {Group} */ group) => drawCard(group.cards[0], withNamespace));
  };
}

/** Marks the open object, and its pods on their nodes. @param {HTMLElement} parent */
function highlight(parent) {
  const { open = "" } = route();
  const own = byId(parent, open);
  const pods = own?.matches(".title") ? own.parentElement?.querySelectorAll(".pod") : undefined;
  const ids = new Set([open, ...[...(pods ?? [])].map((pod) => pod.getAttribute("data-id"))]);
  for (const element of parent.querySelectorAll("[data-id]"))
    element.classList.toggle("open", ids.has(element.getAttribute("data-id")));
}

/** @param {string} title @param {Item[]} items @param {boolean} isChosen */
function sumUp(title, items, isChosen) {
  const good = items.filter((item) => !rank(item)).length;
  return { title, all: items.length, good, state: worst(items), isChosen };
}

/**
 * A click shows only the objects that the total counts; a second one shows all again.
 * @param {ReturnType<typeof sumUp>} total
 */
function drawTotal({ title, all, good, state, isChosen }) {
  const onclick = () => go({ only: isChosen ? "" : title });
  return h(
    "button.total",
    { value: title, "data-state": state, "aria-pressed": String(isChosen), onclick },
    h("span.label", {}, title),
    h("p", {}, h("b", {}, good), ` of ${all}`, h("span", {}, " healthy")),
    h("progress", { max: all || 1, value: good, "aria-hidden": "true" }),
  );
}

/** @param {Group} group @param {boolean} withNamespace */
function drawGroup({ cards }, withNamespace) {
  /** Cards along a path share a cause, and only the last one tells it. @param {Card} card */
  const isEcho = ({ cause, targets }) => cards.some((next) => next.cause === cause && targets.includes(next.id));
  const columns = Object.values(COLUMN).map((column) => {
    const own = cards.filter((card) => card.column === column);
    const drawn = limit(own, MAX_CARDS).map((card) => drawCard({ ...card, isEcho: isEcho(card) }, withNamespace));
    return h("div.column", {}, drawn);
  });
  return h("section.group", {}, columns, h("svg", { "aria-hidden": "true" }));
}
