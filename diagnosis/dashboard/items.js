// Follows /skiff/picture: the items of the overview, the causes of their problems, and their traffic.

import { follow, lines } from "./api.js";

/**
 * An item of diagnosis/src/picture.rs, with the parts of its id.
 * @typedef {{
 *   id: string, kind: string, namespace: string, name: string, state: string, text?: string, owner?: string,
 *   node?: string, targets?: string[], images?: string[], revision?: string, created?: number,
 * }} Item
 * @typedef {{state: string, message: string}} Verdict
 * @typedef {{packets: Record<string, number>, rates: Record<string, number>}} Traffic
 * @typedef {{items: Map<string, Item>, verdicts: Map<string, Verdict>, traffic: Traffic}} Picture
 */

/** A new stream needs a moment to find the causes again. The old causes stay for this long. */
const VERDICT_MILLIS = 5000;

/**
 * Returns a picture that stays current. It calls `onTraffic` if only the traffic has changed, and else `onChange`.
 * @param {string} namespace
 * @param {{signal: AbortSignal, line: HTMLElement, onChange: () => void, onTraffic?: () => void}} options
 */
export function followPicture(namespace, { signal, line, onChange, onTraffic }) {
  /** @type {Picture} */
  const picture = { items: new Map(), verdicts: new Map(), traffic: { packets: {}, rates: {} } };
  const path = `/skiff/picture?${new URLSearchParams({ namespace })}`;

  follow(signal, line, async (round) => {
    /** The verdicts that this stream has sent. @type {Picture["verdicts"]} */
    const verdicts = new Map();
    const dropOldVerdicts = () => {
      picture.verdicts = verdicts;
      onChange();
    };
    /** @type {Traffic["packets"] | undefined} */
    let lastPackets;
    let timer;
    try {
      for await (const update of lines(path, { signal: round })) {
        // The old picture stays until a new stream has its first line.
        if (!timer) {
          picture.items.clear();
          picture.traffic = { packets: {}, rates: {} };
          timer = setTimeout(dropOldVerdicts, VERDICT_MILLIS);
        }
        if (update.packets) {
          picture.traffic = measure(lastPackets, update.packets, update.seconds);
          lastPackets = update.packets;
          onTraffic?.();
        }
        if (update.items) {
          applyChanges(picture.items, update.items, readItem);
          onChange();
        }
        if (update.verdicts) {
          applyChanges(verdicts, update.verdicts, (_, verdict) => verdict);
          dropOldVerdicts();
        }
      }
    } finally {
      clearTimeout(timer);
    }
  });
  return picture;
}

/** @template T @param {Map<string, T>} known @param {object} changes @param {(id: string, sent: any) => T} read */
function applyChanges(known, changes, read) {
  for (const [id, sent] of Object.entries(changes)) {
    if (sent) known.set(id, read(id, sent));
    else known.delete(id);
  }
}

/** @param {string} id @param {{state: string}} sent @returns {Item} */
export function readItem(id, sent) {
  const [kind, namespace, name] = id.split("/");
  return { id, kind, namespace, name, ...sent };
}

/**
 * The server sends counts only while they change. So `before` was still true at its previous poll, `seconds` ago.
 * @param {Traffic["packets"] | undefined} before @param {Traffic["packets"]} packets @param {number} seconds
 * @returns {Traffic}
 */
function measure(before, packets, seconds) {
  if (!before || !seconds) return { packets, rates: {} };
  const rates = Object.entries(packets).map(([id, total]) => [id, Math.ceil((total - (before[id] ?? 0)) / seconds)]);
  return { packets, rates: Object.fromEntries(rates) };
}
