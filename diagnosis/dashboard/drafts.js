// Unsaved texts of the editor, by the id of their object.
//
// They outlive navigation and reloads in the tab's session storage. Browsers may write that to
// disk, so a text with a Secret stays in memory. Leaving the page asks first.

import { guard } from "./leaving.js";

/** @typedef {{text: string, original: string}} Draft */

/** The id of the text in Apply YAML. */
export const NEW = "new";
const SECRET = /kind["']?\s*:\s*["']?Secret/;

/** @type {Map<string, Draft>} */
export const drafts = new Map(JSON.parse(sessionStorage.drafts ?? "[]"));
let isStorageFull = false;

/** Keeps a text while it differs from its original. @param {string} id @param {Draft} draft */
export function keep(id, draft) {
  if (draft.text === draft.original) drafts.delete(id);
  else drafts.set(id, draft);
  const storable = [...drafts].filter(([, one]) => !hasSecret(one));
  try {
    sessionStorage.drafts = JSON.stringify(storable);
    isStorageFull = false;
  } catch {
    isStorageFull = true;
  }
  dispatchEvent(new Event("drafts"));
}

/** Says how long the draft `id` lasts, or returns "" if there is no such draft. @param {string} id */
export function describeDraft(id) {
  const draft = drafts.get(id);
  if (!draft) return "";
  if (hasSecret(draft)) return "Unsaved; lost if you reload the page, because a Secret is not stored.";
  if (isStorageFull) return "Unsaved; lost if you reload the page, because the browser's storage is full.";
  return "Unsaved; kept while this tab is open.";
}

/** @param {Draft} draft */
function hasSecret({ text, original }) {
  return SECRET.test(text) || SECRET.test(original);
}

// Drafts last as long as the page, so the signal never aborts.
guard(new AbortController().signal, {
  question: () => (drafts.size ? "Discard your unsaved edits?" : ""),
  survivesNavigation: true,
});
