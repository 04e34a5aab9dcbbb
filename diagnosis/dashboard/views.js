// Shows the view that the address names. If the account may not see it, a sentence says what the account can see.

import { findKind } from "./api.js";
import { go, h } from "./dom.js";
import { showList } from "./list.js";
import { showMesh } from "./mesh.js";
import { showPicture } from "./picture.js";
import { maySeeRaft, showRaft } from "./raft.js";
import { describeLimit } from "./refusal.js";
import { may, namespacesFor, resourceOf } from "./rights.js";

/** @typedef {{namespace: string, filter: HTMLInputElement, signal: AbortSignal}} Page */

/** The menu of namespaces has the others. */
const MAX_BUTTONS = 5;

/** @param {HTMLElement} parent @param {string} view @param {Page} page */
export async function showView(parent, view, page) {
  const { namespace, signal } = page;
  if (view === "raft") {
    if (await maySeeRaft()) return showRaft(parent, { signal });
    return showLimit(parent, "Your account may not see the masters.", []);
  }

  // The Overview and the mesh are made of pods.
  const kind = ["", "mesh"].includes(view) ? undefined : await findKind(view);
  const resource = kind ? resourceOf(kind) : "pods";
  const isNamespaced = kind?.namespaced ?? true;
  if (!(await may("list", resource, isNamespaced ? namespace : ""))) {
    const namespaces = isNamespaced ? await namespacesFor("list", resource) : [];
    return showLimit(parent, describeLimit(kind?.plural ?? "pods", namespaces), namespaces);
  }

  if (signal.aborted) return;
  if (kind) await showList(parent, kind, page);
  else if (view === "mesh") showMesh(parent, page);
  else await showPicture(parent, page);
}

/** @param {HTMLElement} parent @param {string} sentence @param {string[]} namespaces */
function showLimit(parent, sentence, namespaces) {
  const ways = namespaces.slice(0, MAX_BUTTONS).map((namespace) => {
    const onclick = () => go({ namespace });
    return h("button", { value: namespace, onclick }, `Show namespace ${namespace}`);
  });
  parent.append(h("div.limit", { role: "status" }, h("p", {}, sentence), ways));
}
