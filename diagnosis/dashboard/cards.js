// The cards of the overview, with a square for each pod and a row for each revision.

import { ROUTES, count, h, isTrouble, rank } from "./dom.js";

/**
 * An item of the picture, and a card as groups.js joins it.
 * @typedef {import("./items.js").Item & {isOld?: boolean}} Item
 * @typedef {Item & {pods: Item[], targets: string[], column?: number, cause?: string, isEcho?: boolean}} Card
 */

const MAX_PODS = 120;

/** Keeps a large cluster fast, and its trouble visible. @type {<T extends {state: string}>(items: T[], most: number) => T[]} */
export const limit = (items, most) =>
  items.length > most ? items.toSorted((a, b) => rank(b) - rank(a)).slice(0, most) : items;

/** Marks the pods of a workload that an earlier template made. @param {Card} card */
export function markOldPods({ revision, pods }) {
  // A DaemonSet does not name its revision, but its newest pod has it.
  const current = revision ?? pods.toSorted(newestFirst)[0]?.revision;
  for (const pod of pods) pod.isOld = Boolean(pod.revision) && pod.revision !== current;
}

/** @param {Item} a @param {Item} b */
const newestFirst = (a, b) => (b.created ?? 0) - (a.created ?? 0);

/** @param {Card} card @param {boolean} withNamespace */
export function drawCard(card, withNamespace) {
  const { id, kind, namespace, name, state, text, pods, targets } = card;
  const isNode = kind === "Node";
  const remark =
    kind === "Service" && state !== "Done" && !card.cause ? "no ready endpoints" : pods.find(isTrouble)?.text;
  const facts = new Set([text, isNode ? count(pods.length, "pod") : remark]);
  return h(
    "div.card",
    { "data-state": state, "data-targets": targets.join(" ") || null },
    h(
      "button.title",
      { "data-id": id, title: card.cause },
      h("b", {}, name),
      h("small", {}, withNamespace && namespace ? `${kind} in ${namespace}` : kind),
    ),
    h("p", {}, [...facts].filter(Boolean).join(" · ")),
    h("p.cause", {}, !card.isEcho && card.cause),
    ["Service", ...ROUTES].includes(kind) && h("p.packets"),
    isNode ? drawPods(pods) : drawRevisions(card),
  );
}

/** @param {Card} card */
function drawRevisions({ kind, pods }) {
  const order = pods.toSorted((a, b) => Number(a.isOld) - Number(b.isOld) || newestFirst(a, b));
  const isRolling = pods.some((pod) => pod.isOld);
  return [...new Set(order.map((pod) => pod.revision))].map((revision) => {
    const own = pods.filter((pod) => pod.revision === revision);
    const age = own[0].isOld ? "old" : "new";
    const images = new Set(own.flatMap((pod) => pod.images ?? []).map(shortImage));
    const label = isRolling && h("span.chip", {}, kind === "Deployment" ? `rev ${revision}` : age);
    return h(`div.revision.${age}`, {}, drawPods(own), h("small", {}, [...images].join(", ")), label);
  });
}

/** Drops the registry and most of a digest. @param {string} image */
const shortImage = (image) => image.replace(/.*\//, "").replace(/@\w+:(\w{7})\w*/, "@$1");

/** @param {Item[]} pods */
function drawPods(pods) {
  const more = pods.length > MAX_PODS && h("small", {}, `+${pods.length - MAX_PODS}`);
  return pods.length > 0 && h("div.pods", {}, limit(pods, MAX_PODS).map(drawPod), more);
}

/** Tab reaches the first pod of a row, and arrow keys the others. @param {Item} pod @param {number} index */
function drawPod({ id, name, state, text, node, images = [], isOld }, index) {
  const title = [
    `${name}: ${text}${node ? ` on ${node}` : ""}`,
    ...images,
    ...(isOld ? ["old revision"] : []),
  ].join(", ");
  return h(isOld ? "button.pod.old" : "button.pod", {
    "data-id": id,
    "data-state": state,
    title,
    "aria-label": title,
    tabindex: index ? -1 : 0,
  });
}

export function drawLegend() {
  const entries = [
    ["Done", "ready"],
    ["Waiting", "starting or stopping"],
    ["Warning", "warning"],
    ["Failed", "failed"],
    ["Done", "old revision", ".old"],
  ];
  const drawn = entries.map(([state, text, shape = ""]) =>
    h("small", {}, h(`span.swatch${shape}`, { "data-state": state }), text),
  );
  return h("div.legend", { role: "group", "aria-label": "Legend" }, drawn);
}
