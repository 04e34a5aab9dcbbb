// The filter in the page's header, which every view applies in the same way.

import { count } from "./dom.js";

/** The text to search for. It is empty if the filter is off. @param {HTMLInputElement} [filter] */
export const searchText = (filter) => filter?.value.trim().toLowerCase() ?? "";

/** @param {unknown[]} texts @param {string} wanted */
export const containsText = (texts, wanted) => texts.some((text) => String(text ?? "").toLowerCase().includes(wanted));

/** Says how much the filter hides. @param {number} found @param {number} all @param {string} noun */
export function describeMatches(found, all, noun) {
  const verb = all === 1 ? "matches" : "match";
  return `${found} of ${count(all, noun)} ${verb} the filter`;
}
