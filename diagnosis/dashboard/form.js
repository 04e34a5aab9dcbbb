// The form that the YAML tab and Apply YAML share: a code field whose text is kept as a draft, its
// messages and its buttons.

import { codeField, replaceText } from "./code.js";
import { alertLine, button, h } from "./dom.js";
import { describeDraft, drafts, keep } from "./drafts.js";

/** A field whose text is kept as a draft until it equals `original`. */
export class YamlForm {
  error = alertLine();
  status = h("small", { role: "status" });
  results = h("div.results", { tabindex: -1 });
  actions = h("div.actions");
  original = "";

  /** @param {HTMLElement} parent @param {string} id @param {AbortSignal} signal */
  constructor(parent, id, signal) {
    this.id = id;
    this.signal = signal;
    this.field = codeField(signal);
    this.input = this.field.input;
    this.input.addEventListener("input", () => {
      this.set(this.original);
      // The messages were about another text.
      this.clearMessages();
    });
    this.input.addEventListener("keydown", (event) => {
      if (!(event.ctrlKey || event.metaKey) || !["Enter", "s"].includes(event.key)) return;
      event.preventDefault();
      this.actions.querySelector(".primary")?.dispatchEvent(new MouseEvent("click"));
    });
    parent.append(this.field.element, this.error, this.results, this.actions);
    const draft = drafts.get(id);
    if (draft) this.set(draft.original, draft.text);
  }

  get isEdited() {
    return this.input.value !== this.original;
  }

  /** Shows `text` as an edit of `original`. @param {string} original */
  set(original, text = this.input.value) {
    // An answer may arrive when a later form has changed the draft.
    if (this.signal.aborted && drafts.get(this.id)?.text !== this.input.value) return;
    this.original = original;
    replaceText(this.input, text);
    keep(this.id, { original, text: this.input.value });
    this.field.paint();
    if (this.isEdited) this.status.textContent = describeDraft(this.id);
  }

  clearMessages() {
    this.error.textContent = "";
    this.results.replaceChildren();
    this.status.textContent = describeDraft(this.id);
  }

  /**
   * A button whose work replaces the last messages.
   * @param {string} selector @param {string} label @param {() => unknown} work
   */
  button(selector, label, work) {
    return button(selector, label, this.error, () => {
      this.clearMessages();
      return work();
    });
  }

  /** Replaces the text. If that discards an edit, asks first. @param {string} text */
  reset(text) {
    if (this.isEdited && !confirm("Discard your changes?")) return;
    this.set(text, text);
    this.clearMessages();
  }

  /**
   * Runs `work` with the text, which cannot be edited meanwhile. So the answer is about the text in view.
   * @template T @param {(text: string) => Promise<T>} work
   */
  async submit(work) {
    if (this.input.readOnly) throw new Error("The last request has not finished yet.");
    this.input.readOnly = true;
    try {
      return await work(this.input.value);
    } finally {
      this.input.readOnly = false;
    }
  }
}

/** @param {string} text */
export const drawWarning = (text) => h("p", { "data-state": "Warning" }, text);
