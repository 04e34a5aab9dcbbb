// Shows what Save would overwrite: each field with the other person's value and the user's value.

import { count, h } from "./dom.js";
import { drawWarning } from "./form.js";

/**
 * As in cli/src/skiffctl/shared/overwrite.rs. A value is `null` if that side has removed the field.
 * @typedef {{field: string, ours: ?string, theirs: ?string}} Conflict
 * @typedef {{newUid: ?string, conflicts: Conflict[]}} Overwrites
 */

/** @param {Overwrites} overwrites */
export function drawOverwrites({ newUid, conflicts }) {
  const fields = conflicts.length === 1 ? conflicts[0].field : count(conflicts.length, "field");
  const event = newUid ? "deleted this object and created it again" : `changed ${fields}`;
  const warning = drawWarning(`Somebody else ${event} while you were editing. Nothing was saved.`);
  const titles = ["Field", "Their value", "Your value"].map((title) => h("th", { scope: "col" }, title));
  const table = h("table", {}, h("thead", {}, h("tr", {}, titles)), h("tbody", {}, conflicts.map(drawConflict)));
  return h("div.conflicts", { role: "alert" }, warning, conflicts.length > 0 && table);
}

/** @param {Conflict} conflict */
function drawConflict({ field, ours, theirs }) {
  // A long path wraps between its parts.
  const parts = field.split(/(?=[.[])/).flatMap((part) => [part, h("wbr")]);
  const name = h("th", { scope: "row" }, parts);
  return h("tr", {}, name, h("td", {}, drawValue(theirs, ours)), h("td", {}, drawValue(ours, theirs)));
}

/**
 * In a value with several lines, the lines that the `other` value lacks are marked.
 * @param {?string} value @param {?string} other
 */
function drawValue(value, other) {
  if (value === null) return h("i", {}, "removed");
  const lines = value.split("\n");
  if (lines.length === 1 || other === null) return h("pre", {}, value);
  const otherLines = new Set(other.split("\n"));
  const drawn = lines.map((line) => (otherLines.has(line) ? `${line}\n` : h("mark", {}, `${line}\n`)));
  return h("pre", {}, drawn);
}
