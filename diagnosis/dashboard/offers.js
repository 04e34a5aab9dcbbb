// Keeps a set of tabs or buttons in line with the object's state and the account's permissions.

import { rightsChanges } from "./rights.js";

/**
 * A tab or button. It is offered only if all promises of `needs` give true.
 * @typedef {{label: string, needs?: () => Promise<boolean>[]}} Offer
 */

/**
 * Calls `listener` with the offers that the account may use, now and after each change of the object or
 * of the permissions.
 * @template {Offer} T
 * @param {import("./details.js").Subject} subject
 * @param {() => T[]} candidates Lists the offers that fit the object's present state.
 * @param {(offers: T[]) => void} listener
 */
export function followOffers(subject, candidates, listener) {
  const { signal } = subject;
  /** @type {T[]} */
  let newest;
  const check = async () => {
    const offers = candidates();
    newest = offers;
    const allowed = await Promise.all(offers.map(isAllowed));
    if (offers === newest && !signal.aborted) listener(offers.filter((_, index) => allowed[index]));
  };
  subject.watch(check);
  rightsChanges.addEventListener("change", check, { signal });
}

/** @param {Offer} offer */
async function isAllowed({ needs = () => [] }) {
  const answers = await Promise.all(needs());
  return answers.every(Boolean);
}
