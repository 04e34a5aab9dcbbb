// The overview: routes, Services and workloads with the paths between them, and nodes.

import { follow, lines } from "./api.js";
import { drawCard, drawLegend, limit, markOldPods } from "./cards.js";
import {
  ROUTES,
  STATES,
  alertLine,
  byId,
  compare,
  count,
  eachFrame,
  go,
  h,
  isTrouble,
  rank,
  route,
  show,
} from "./dom.js";
import { TRACEABLE } from "./trace.js";

const COLUMNS = { ...Object.fromEntries(ROUTES.map((kind) => [kind, 0])), Service: 1 };
const WORKLOADS = 2;
/** Keeps a large cluster fast. Trouble comes first, and the filter finds the rest. */
const MAX_CARDS = 100;
/** A stream sends packet counts every few seconds. After this much silence, it may have lost its master. */
const SILENCE_MILLIS = 10_000;

const byName = (a, b) => compare(a.id, b.id);
const worst = (items) => STATES[items.reduce((most, item) => Math.max(most, rank(item)), 0)];
const worstFirst = (items) => items.toSorted((a, b) => rank(b) - rank(a));

/** The items of the overview while its stream is open. */
let live;
let lastLineAt = 0;

/**
 * A value that is another one after each write of an object; nothing if no open overview has it.
 * @type {(id: string) => unknown}
 */
export const versionOf = (id) => (Date.now() - lastLineAt < SILENCE_MILLIS ? live?.get(id) : undefined);

export function showPicture(parent, { namespace, filter, signal }) {
  const [error, totals, paths, nodes] = [alertLine(), h("div.totals"), h("div.paths"), h("div.nodes.cards")];
  const [pathsNote, nodesNote] = [h("p.note"), h("p.note")];
  const machines = h("section", {}, h("h2.label", {}, "Nodes"), nodes, nodesNote);
  parent.append(
    h("div.heading", {}, h("h1", {}, "Overview"), drawLegend()),
    error,
    totals,
    paths,
    pathsNote,
    machines,
  );
  const [showTrouble, showWarnings, showOthers] = ["trouble", "warnings", "others"].map((name) =>
    addSection(paths, name, !namespace),
  );
  const [items, verdicts] = [new Map(), new Map()];
  let traffic = { packets: {}, rates: {} };

  const drawEdges = () => connect(paths, traffic);
  const render = eachFrame(() => {
    const model = join(items, verdicts);
    const word = filter.value.toLowerCase();
    const matches = (item) =>
      [item.id, item.text, item.cause, item.images].join(" ").toLowerCase().includes(word) ||
      item.pods?.some(matches);
    const categories = categorize(model);
    const only = Object.keys(categories).find((title) => title === route().only);
    const alone = (card) => ({ state: card.state, cards: [{ pods: [card], ...card, targets: [] }] });
    const all = only
      ? categories[only].map(alone)
      : [...model.nodes.filter(isTrouble).map(alone), ...model.groups];
    const groups = worstFirst(all.filter((group) => group.cards.some(matches)));
    const shown = groups.slice(0, MAX_CARDS);
    const found = only ? [] : model.nodes.filter(matches);
    show(
      totals,
      Object.entries(categories).map(([title, all]) => total(title, all, title === only)),
      drawTotal,
    );
    showTrouble(
      "Needs attention",
      shown.filter((group) => group.state === "Failed"),
    );
    showWarnings(
      "Warnings",
      shown.filter((group) => group.state === "Warning"),
    );
    showOthers(
      only ?? "Services and workloads",
      shown.filter((group) => !isTrouble(group)),
    );
    show(nodes, limit(found, MAX_CARDS), (node) => drawCard(node, false));
    machines.hidden = !found.length;
    pathsNote.textContent = note(groups.length);
    nodesNote.textContent = note(found.length);
    highlight(parent);
    drawEdges();
  });
  const resized = new ResizeObserver(drawEdges);
  resized.observe(paths);
  signal.addEventListener("abort", () => resized.disconnect());
  addEventListener("hashchange", render, { signal });
  filter.addEventListener("input", render, { signal });

  const read = async (signal) => {
    let isFirst = true;
    for await (const update of lines(`/skiff/picture?${new URLSearchParams({ namespace })}`, { signal })) {
      lastLineAt = Date.now();
      if (update.packets) {
        const before = JSON.stringify(traffic.rates);
        traffic = measure(traffic, update.packets);
        if (before !== JSON.stringify(traffic.rates)) drawEdges();
        continue;
      }
      // The old picture stays until a new stream has its first line.
      if (isFirst) for (const known of [items, verdicts]) known.clear();
      isFirst = false;
      live = items;
      for (const [id, verdict] of Object.entries(update.verdicts ?? {})) {
        if (verdict) verdicts.set(id, verdict);
        else verdicts.delete(id);
      }
      for (const [id, item] of Object.entries(update.items ?? {})) {
        const [kind, namespace, name] = id.split("/");
        if (item) items.set(id, { id, kind, namespace, name, ...item });
        else items.delete(id);
      }
      render();
    }
  };
  follow(signal, error, (signal) => read(signal).finally(() => live === items && (live = undefined)));
}

/** Adds a section, and returns the function that fills it with groups. */
function addSection(parent, name, withNamespace) {
  const [heading, linked, singles] = [h("h2.label"), h("div.linked"), h("div.cards")];
  // Single cards are dense, so more trouble fits on the first screen.
  const section = h(
    `section.${name}`,
    { hidden: true },
    heading,
    name !== "others" ? [singles, linked] : [linked, singles],
  );
  parent.append(section);
  return (title, groups) => {
    const { many = [], one = [] } = Object.groupBy(groups, ({ cards }) =>
      cards.length > 1 ? "many" : "one",
    );
    section.hidden = !groups.length;
    heading.textContent = title;
    linked.classList.toggle(
      "routed",
      many.some(({ cards }) => cards.some((card) => card.column === 0)),
    );
    show(linked, many, (group) => drawGroup(group, withNamespace));
    show(singles, one, ({ cards }) => drawCard(cards[0], withNamespace));
  };
}

/** Marks the open object, and its pods on their nodes. */
function highlight(parent) {
  const { open } = route();
  const own = byId(parent, open);
  const pods = own?.matches(".title") ? own.parentNode.querySelectorAll(".pod") : [];
  const ids = new Set([open, ...[...pods].map((pod) => pod.dataset.id)]);
  for (const one of parent.querySelectorAll("[data-id]"))
    one.classList.toggle("open", ids.has(one.dataset.id));
}

function note(number) {
  if (number > MAX_CARDS) return `${number - MAX_CARDS} more; use the filter to find them.`;
  return number ? "" : "Nothing to show.";
}

/** Packets per second since the last counts. */
function measure(last, packets) {
  const at = performance.now();
  const rate = (id) => (last.at ? (packets[id] - (last.packets[id] ?? 0)) / ((at - last.at) / 1000) : 0);
  return {
    at,
    packets,
    rates: Object.fromEntries(Object.keys(packets).map((id) => [id, Math.ceil(rate(id))])),
  };
}

/** Puts pods into the cards of their workloads and nodes, and connected cards into groups. */
function join(items, verdicts) {
  const [cards, pods] = [new Map(), []];
  const cardOf = (item) => {
    // The limit ends circles of owners.
    for (let depth = 0; depth < 3 && !(item.kind in COLUMNS) && items.has(item.owner); depth++)
      item = items.get(item.owner);
    if (!cards.has(item.id))
      cards.set(item.id, { ...item, column: COLUMNS[item.kind] ?? WORKLOADS, pods: [], targets: [] });
    return cards.get(item.id);
  };
  for (const item of [...items.values()].sort(byName)) {
    if (item.kind === "EndpointSlice" && !items.has(item.owner)) continue;
    const card = cardOf(item);
    const node = items.get(`Node//${item.node}`);
    if (item.kind === "Pod") {
      const pod = { ...item, revision: item.revision ?? items.get(item.owner)?.revision };
      for (const holder of new Set([card, node && cardOf(node)])) holder?.pods.push(pod);
      pods.push(pod);
    }
    if (item.kind === "EndpointSlice" && rank(item) < rank(card)) card.state = item.state;
    for (const id of item.targets ?? []) {
      const target = items.has(id) && cardOf(items.get(id));
      if (target && target.kind !== "Node" && !card.targets.includes(target.id)) card.targets.push(target.id);
      if (!target && card.column === 0) card.state = "Failed";
    }
  }
  // Policies, claims and the like have a card only while they cause trouble.
  for (const [id, { state }] of verdicts) {
    const [kind, namespace, name] = id.split("/");
    if (!cards.has(id) && !TRACEABLE.includes(kind))
      cards.set(id, { id, kind, namespace, name, state, pods: [], targets: [] });
  }
  const all = [...cards.values()];
  for (const card of all.filter((card) => card.kind !== "Node")) {
    const verdict = verdicts.get(card.id);
    if (card.state === "Waiting" && worst(card.pods) === "Failed") card.state = "Failed";
    if (verdict) Object.assign(card, { state: worst([card, verdict]), cause: verdict.message });
    markOldPods(card);
  }
  return {
    pods,
    nodes: all.filter((card) => card.kind === "Node").sort(byName),
    groups: group(all.filter((card) => card.kind !== "Node")),
  };
}

function group(cards) {
  const groups = new Map(cards.map((card) => [card.id, [card]]));
  for (const card of cards) {
    for (const target of card.targets) {
      const [own, other] = [groups.get(card.id), groups.get(target)];
      if (own === other) continue;
      own.push(...other);
      for (const moved of other) groups.set(moved.id, own);
    }
  }
  const describe = (cards) => ({ id: `${cards[0].namespace}/${cards[0].name}`, state: worst(cards), cards });
  return [...new Set(groups.values())]
    .map(describe)
    .sort((a, b) => b.cards.length - a.cards.length || byName(a, b));
}

function categorize({ nodes, pods, groups }) {
  const cards = groups.flatMap((group) => group.cards).sort(byName);
  const [routes, services, workloads] = [0, 1, WORKLOADS].map((column) =>
    cards.filter((card) => card.column === column),
  );
  return {
    Nodes: nodes,
    Workloads: workloads,
    Pods: pods,
    Services: services,
    ...(routes.length && { Routes: routes }),
  };
}

function total(title, all, isChosen) {
  return {
    title,
    all: all.length,
    good: all.filter((one) => !rank(one)).length,
    state: worst(all),
    isChosen,
  };
}

/** A click shows only the objects that the total counts; a second one shows all again. */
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

function drawGroup({ cards }, withNamespace) {
  // Cards along a path share a cause, and only the last one tells it.
  const isEcho = ({ cause, targets }) =>
    cards.some((next) => next.cause === cause && targets.includes(next.id));
  const column = (index) =>
    limit(
      cards.filter((card) => card.column === index),
      MAX_CARDS,
    );
  const draw = (index) =>
    h(
      "div.column",
      {},
      column(index).map((card) => drawCard({ ...card, isEcho: isEcho(card) }, withNamespace)),
    );
  return h("section.group", {}, [0, 1, WORKLOADS].map(draw), h("svg", { "aria-hidden": "true" }));
}

/** Draws the paths between cards. It measures all before it draws any, for a single layout. */
function connect(paths, { packets, rates }) {
  for (const label of paths.querySelectorAll(".packets")) {
    const { id } = label.parentNode.firstChild.dataset;
    const unit = id.startsWith("Service/") ? "packet" : "request";
    label.textContent =
      rates[id] > 0 ? `${count(rates[id], unit)}/s` : packets[id] ? count(packets[id], unit) : "";
  }
  const edgesOf = (group) =>
    [...group.querySelectorAll("[data-targets]")].flatMap((from) => {
      const ends = from.dataset.targets.split(" ").map((id) => byId(group, id)?.closest(".card"));
      return ends
        .filter(Boolean)
        .map((to) => ({ d: curve(from, to), class: rates[from.firstChild.dataset.id] > 0 && "busy" }));
    });
  const measured = [...paths.querySelectorAll(".group")].map((group) => [group.lastChild, edgesOf(group)]);
  for (const [svg, edges] of measured) show(svg, edges, (edge) => h("path", edge));
}

function curve(from, to) {
  const [y1, end] = [from, to].map((card) => card.offsetTop + card.offsetHeight / 2);
  // Offsets are rounded, which would bend a level path.
  const y2 = Math.abs(end - y1) < 2 ? y1 : end;
  const [x1, x2] = [from.offsetLeft + from.offsetWidth, to.offsetLeft - 8];
  const arrow = `${x2} ${y2}h6m-4 -4l4 4l-4 4`;
  // In a narrow window the cards are stacked, and paths run beside them.
  if (x2 < x1) return `M${from.offsetLeft} ${y1 + 14}C-8 ${y1 + 14} -8 ${y2} ${arrow}`;
  return `M${x1} ${y1}C${(x1 + x2) / 2} ${y1} ${(x1 + x2) / 2} ${y2} ${arrow}`;
}
