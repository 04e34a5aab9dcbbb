// Joins the items of the overview: pods into cards, and connected cards into groups. It draws nothing.

import { markOldPods } from "./cards.js";
import { ROUTES, STATES, compare, rank } from "./dom.js";
import { readItem } from "./items.js";
import { TRACEABLE } from "./trace.js";

/**
 * @typedef {import("./items.js").Item} Item
 * @typedef {import("./cards.js").Card} Card
 * @typedef {{id: string, state: string, cards: Card[]}} Group
 * @typedef {{pods: Item[], nodes: Card[], groups: Group[]}} Model
 */

/** The columns of a group, from left to right. */
export const COLUMN = { routes: 0, services: 1, workloads: 2 };
/** This limit ends circles of owners. */
const MAX_OWNERS = 3;

/** @param {{state: string}[]} items */
export const worst = (items) => STATES[items.reduce((most, item) => Math.max(most, rank(item)), 0)];

/** @param {import("./items.js").Picture} picture @returns {Model} */
export function join({ items, verdicts }) {
  /** @type {Map<string, Card>} */
  const cards = new Map();
  /** @type {Item[]} */
  const pods = [];
  /** @param {Item} item */
  const cardOf = (item) => {
    const top = ownersOf(item, items).at(-1) ?? item;
    const card = cards.get(top.id) ?? { ...top, column: columnOf(top), pods: [], targets: [] };
    cards.set(top.id, card);
    return card;
  };

  for (const item of [...items.values()].sort(byId)) {
    const owner = items.get(item.owner ?? "");
    if (item.kind === "EndpointSlice" && !owner) continue;
    const card = cardOf(item);
    if (item.kind === "Pod") {
      const pod = { ...item, revision: item.revision ?? owner?.revision };
      const node = items.get(`Node//${item.node}`);
      card.pods.push(pod);
      if (node && cardOf(node) !== card) cardOf(node).pods.push(pod);
      pods.push(pod);
    }
    if (item.kind === "EndpointSlice" && rank(item) < rank(card)) card.state = item.state;
    for (const id of item.targets ?? []) {
      const targetItem = items.get(id);
      const target = targetItem && cardOf(targetItem);
      if (target && target.kind !== "Node" && !card.targets.includes(target.id)) card.targets.push(target.id);
      if (!target && card.column === COLUMN.routes) card.state = "Failed";
    }
  }

  // Policies, claims and the like have a card only while they cause trouble.
  for (const [id, { state }] of verdicts) {
    const item = readItem(id, { state });
    if (!cards.has(id) && !TRACEABLE.includes(item.kind)) cards.set(id, { ...item, pods: [], targets: [] });
  }

  const nodes = [...cards.values()].filter((card) => card.kind === "Node");
  const others = [...cards.values()].filter((card) => card.kind !== "Node");
  for (const card of others) {
    const verdict = verdicts.get(card.id);
    if (card.state === "Waiting" && worst(card.pods) === "Failed") card.state = "Failed";
    if (verdict) Object.assign(card, { state: worst([card, verdict]), cause: verdict.message });
    markOldPods(card);
  }
  return { pods, nodes: nodes.sort(byId), groups: groupConnected(others) };
}

/** The owners of an item, up to the owner whose card shows it. @param {Item} item @param {Map<string, Item>} items */
export function ownersOf(item, items) {
  const owners = [];
  let current = item;
  while (owners.length < MAX_OWNERS && columnOf(current) === COLUMN.workloads) {
    const owner = items.get(current.owner ?? "");
    if (!owner) break;
    owners.push(owner);
    current = owner;
  }
  return owners;
}

/** The objects that each total counts. @param {Model} model @returns {Record<string, Item[]>} */
export function categorize({ nodes, pods, groups }) {
  const cards = groups.flatMap((group) => group.cards).sort(byId);
  /** @param {number} column */
  const cardsIn = (column) => cards.filter((card) => card.column === column);
  const routes = cardsIn(COLUMN.routes);
  return {
    Nodes: nodes,
    Workloads: cardsIn(COLUMN.workloads),
    Pods: pods,
    Services: cardsIn(COLUMN.services),
    ...(routes.length > 0 && { Routes: routes }),
  };
}

/** Makes a group that has only one card, without its paths. @param {Item} item @returns {Group} */
export const alone = (item) => ({ id: item.id, state: item.state, cards: [{ pods: [item], ...item, targets: [] }] });

/** @param {{id: string}} a @param {{id: string}} b */
const byId = (a, b) => compare(a.id, b.id);

/** @param {Item} item */
function columnOf({ kind }) {
  if (ROUTES.includes(kind)) return COLUMN.routes;
  return kind === "Service" ? COLUMN.services : COLUMN.workloads;
}

/** @param {Card[]} cards @returns {Group[]} */
function groupConnected(cards) {
  const groups = new Map(cards.map((card) => [card.id, [card]]));
  for (const card of cards) {
    for (const target of card.targets) {
      const own = groups.get(card.id);
      const other = groups.get(target);
      if (!own || !other || own === other) continue;
      own.push(...other);
      for (const moved of other) groups.set(moved.id, own);
    }
  }
  return [...new Set(groups.values())]
    .map((cards) => ({ id: `${cards[0].namespace}/${cards[0].name}`, state: worst(cards), cards }))
    .sort((a, b) => b.cards.length - a.cards.length || byId(a, b));
}
