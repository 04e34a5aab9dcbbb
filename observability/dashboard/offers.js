// Keeps a set of tabs or buttons in line with the object's state and the account's permissions.

import { restartable } from "./tasks.js";

/**
 * A tab or button. It is offered only if all promises of `needs` give true.
 * @typedef {{label: string, needs?: () => Promise<boolean>[]}} Offer
 */

/**
 * Calls `listener` with the offers that the account may use, now and after each change of the object.
 * @template {Offer} T
 * @param {import("./details.js").Subject} subject
 * @param {() => T[]} candidates Lists the offers that fit the object's present state.
 * @param {(offers: T[]) => void} listener
 */
export function followOffers(subject, candidates, listener) {
  const check = restartable(subject.signal);
  subject.watch((object) => {
    const offers = candidates();
    check([offers, object.metadata.resourceVersion], async (signal) => {
      const allowed = await Promise.all(offers.map(isAllowed));
      if (!signal.aborted) listener(offers.filter((_, index) => allowed[index]));
    });
  });
}

/** @param {Offer} offer */
async function isAllowed({ needs = () => [] }) {
  // If the permissions cannot be read, offer it. The server still refuses what is not allowed.
  const answers = await Promise.all(needs()).catch(() => []);
  return answers.every(Boolean);
}
