// The overview: routes, Services and workloads with the paths between them, and nodes.

import { follow, lines } from "./api.js";
import { ROUTES, alertLine, byId, compare, count, eachFrame, h, route, show } from "./dom.js";

/** From best to worst. */
const STATES = ["Done", "Waiting", "Warning", "Failed"];
const COLUMNS = { ...Object.fromEntries(ROUTES.map((kind) => [kind, 0])), Service: 1 };
const WORKLOADS = 2;
/** Limits that keep a large cluster fast. Trouble comes first, and the filter finds the rest. */
const MAX_CARDS = 100;
const MAX_PODS = 120;

const rank = (item) => STATES.indexOf(item.state);
const byName = (a, b) => compare(a.id, b.id);
const worst = (items) => STATES[items.reduce((most, item) => Math.max(most, rank(item)), 0)];
const limit = (items, most) =>
  items.length > most ? items.toSorted((a, b) => rank(b) - rank(a)).slice(0, most) : items;

export function showPicture(parent, { namespace, filter, signal }) {
  const [error, totals, paths, nodes] = [alertLine(), h("div.totals"), h("div.paths"), h("div.nodes.cards")];
  const [linked, singles] = [h("div.linked"), h("div.cards")];
  paths.append(linked, singles);
  const [pathsNote, nodesNote] = [h("p.note"), h("p.note")];
  parent.append(h("h1", {}, "Overview"), error, totals);
  parent.append(
    h("h2.label", {}, "Services and workloads"),
    paths,
    pathsNote,
    h("h2.label", {}, "Nodes"),
    nodes,
    nodesNote,
  );
  const items = new Map();
  let traffic = { packets: {}, rates: {} };

  const drawEdges = () => connect(paths, traffic);
  const render = eachFrame(() => {
    const model = join(items);
    const word = filter.value.toLowerCase();
    const matches = (item) =>
      `${item.id} ${item.text}`.toLowerCase().includes(word) || item.pods?.some(matches);
    const groups = model.groups.filter((group) => group.cards.some(matches));
    const machines = model.nodes.filter(matches);
    paths.classList.toggle(
      "routed",
      groups.some((group) => group.cards.some((card) => card.column === 0 && card.targets.length)),
    );
    show(totals, summarize(items, model), drawTotal);
    const shown = Object.groupBy(limit(groups, MAX_CARDS), ({ cards }) =>
      cards.length > 1 ? "linked" : "single",
    );
    show(linked, shown.linked ?? [], (group) => drawGroup(group, !namespace));
    show(singles, shown.single ?? [], ({ cards }) => drawCard(cards[0], !namespace));
    show(nodes, limit(machines, MAX_CARDS), (node) => drawCard(node, false));
    pathsNote.textContent = note(groups.length);
    nodesNote.textContent = note(machines.length);
    highlight(parent);
    drawEdges();
  });
  const resized = new ResizeObserver(drawEdges);
  resized.observe(paths);
  signal.addEventListener("abort", () => resized.disconnect());
  addEventListener("hashchange", () => highlight(parent), { signal });
  filter.addEventListener("input", render, { signal });

  follow(signal, error, async (signal) => {
    items.clear();
    for await (const update of lines(`/skiff/picture?${new URLSearchParams({ namespace })}`, { signal })) {
      if (update.packets) {
        const before = JSON.stringify(traffic.rates);
        traffic = measure(traffic, update.packets);
        if (before !== JSON.stringify(traffic.rates)) drawEdges();
        continue;
      }
      for (const [id, item] of Object.entries(update.items)) {
        const [kind, namespace, name] = id.split("/");
        if (item) items.set(id, { id, kind, namespace, name, ...item });
        else items.delete(id);
      }
      render();
    }
  });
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
function join(items) {
  const cards = new Map();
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
    if (item.kind === "Pod")
      for (const holder of new Set([card, node && cardOf(node)])) holder?.pods.push(item);
    if (item.kind === "Pod" && card.state === "Waiting") card.state = worst([card, item]);
    if (item.kind === "EndpointSlice" && rank(item) < rank(card)) card.state = item.state;
    for (const id of item.targets ?? []) {
      const target = items.has(id) && cardOf(items.get(id));
      if (target && target.kind !== "Node" && !card.targets.includes(target.id)) card.targets.push(target.id);
      if (!target && card.column === 0) card.state = "Failed";
    }
  }
  const all = [...cards.values()];
  return {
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

function summarize(items, model) {
  const cards = model.groups.flatMap((group) => group.cards);
  const total = (title, all) => ({
    title,
    all: all.length,
    good: all.filter((one) => !rank(one)).length,
    state: worst(all),
  });
  return [
    total("Nodes", model.nodes),
    total(
      "Workloads",
      cards.filter((card) => card.column === WORKLOADS),
    ),
    total(
      "Pods",
      [...items.values()].filter((item) => item.kind === "Pod"),
    ),
    total(
      "Services",
      cards.filter((card) => card.kind === "Service"),
    ),
  ];
}

function drawTotal({ title, all, good, state }) {
  const bar = h("progress", { max: all || 1, value: good, "aria-hidden": "true" });
  return h(
    "div.total",
    { "data-state": state },
    h("span.label", {}, title),
    h("p", {}, h("b", {}, good), ` of ${all} healthy`),
    bar,
  );
}

function drawGroup({ cards }, withNamespace) {
  const column = (index) =>
    limit(
      cards.filter((card) => card.column === index),
      MAX_CARDS,
    );
  const draw = (index) =>
    h(
      "div.column",
      {},
      column(index).map((card) => drawCard(card, withNamespace)),
    );
  return h("section.group", {}, [0, 1, WORKLOADS].map(draw), h("svg", { "aria-hidden": "true" }));
}

function drawCard({ id, kind, namespace, name, state, text, pods, targets }, withNamespace) {
  const remark =
    kind === "Service" && state !== "Done" ? "no ready endpoints" : pods.find((pod) => rank(pod) > 1)?.text;
  const facts = new Set([text, kind === "Node" ? count(pods.length, "pod") : remark]);
  const more = pods.length > MAX_PODS && h("small", {}, `+${pods.length - MAX_PODS}`);
  return h(
    "div.card",
    { "data-state": state, "data-targets": targets.join(" ") || null },
    h(
      "button.title",
      { "data-id": id },
      h("b", {}, name),
      h("small", {}, withNamespace ? `${kind} in ${namespace}` : kind),
    ),
    h("p", {}, [...facts].filter(Boolean).join(" · ")),
    kind in COLUMNS && h("p.packets"),
    pods.length > 0 && h("div.pods", {}, limit(pods, MAX_PODS).map(drawPod), more),
  );
}

/** Tab reaches the first pod of a card, and arrow keys the others. */
function drawPod({ id, name, state, text, node }, index) {
  const title = `${name}: ${text}${node ? ` on ${node}` : ""}`;
  return h("button.pod", {
    "data-id": id,
    "data-state": state,
    title,
    "aria-label": title,
    tabindex: index ? -1 : 0,
  });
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
  const [y1, y2] = [from, to].map((card) => card.offsetTop + card.offsetHeight / 2);
  const [x1, x2] = [from.offsetLeft + from.offsetWidth, to.offsetLeft - 8];
  const arrow = `${x2} ${y2}h6m-4 -4l4 4l-4 4`;
  // In a narrow window the cards are stacked, and paths run beside them.
  if (x2 < x1) return `M${from.offsetLeft} ${y1 + 14}C-8 ${y1 + 14} -8 ${y2} ${arrow}`;
  return `M${x1} ${y1}C${(x1 + x2) / 2} ${y1} ${(x1 + x2) / 2} ${y2} ${arrow}`;
}
