// Lets slow motion point to the object of a step. The overview marks that object, and keeps it in view.

import { ownersOf } from "./groups.js";

const changes = new EventTarget();
let current = { step: 0, id: "" };

/** Points to the object with this id, or to nothing. @param {number} step @param {string} id */
export function pointTo(step, id) {
  if (step === current.step && id === current.id) return;
  current = { step, id };
  changes.dispatchEvent(new Event("change"));
}

/** The mark on one overview. */
export class Spotlight {
  /** The ids of the object and its owners. An owner stands in for an object that is not drawn. @type {string[]} */
  ids = [];
  #parent;
  #isFollowing = true;

  /** @param {HTMLElement} parent @param {AbortSignal} signal @param {() => void} onChange */
  constructor(parent, signal, onChange) {
    this.#parent = parent;
    const follow = () => {
      this.#isFollowing = true;
      onChange();
    };
    changes.addEventListener("change", follow, { signal });
    // After the user has reached for the view, it stays where it is until the next step.
    for (const type of ["wheel", "pointerdown", "keydown"])
      parent.parentElement?.addEventListener(type, () => (this.#isFollowing = false), { signal, passive: true });
  }

  /** Finds the owners. A deleted object keeps the owners that it had. @param {import("./items.js").Picture} picture */
  locate({ items }) {
    const item = items.get(current.id);
    if (item) this.ids = [item, ...ownersOf(item, items)].map(({ id }) => id);
    else if (this.ids[0] !== current.id) this.ids = current.id ? [current.id] : [];
  }

  /** Marks the object. A pod is also drawn on its node, which wins if both places do not fit into the view. */
  draw() {
    for (const old of this.#parent.querySelectorAll(".spotlight")) old.classList.remove("spotlight");
    const places = this.ids.map((id) => this.#parent.querySelectorAll(`[data-id="${CSS.escape(id)}"]`));
    for (const element of places.find((elements) => elements.length) ?? []) {
      const card = element.closest(".card");
      const marked = element.matches(".pod") ? element : card;
      marked?.classList.add("spotlight");
      if (this.#isFollowing) card?.scrollIntoView({ block: "nearest" });
    }
  }
}
