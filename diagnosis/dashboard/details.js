// The panel for one object. It follows the object, also while the object is deleted and created again.

import { showActions } from "./actions.js";
import { findKind, pathOf } from "./api.js";
import { alertLine, h, show, titleOf } from "./dom.js";
import { drafts } from "./drafts.js";
import { showApply } from "./editor.js";
import { ActionReport } from "./messages.js";
import { showTabs } from "./tabs.js";
import { restartable } from "./tasks.js";
import { followObject } from "./watch.js";

/**
 * The open object. `watch` calls its listener now and after each change. While the object `isGone`,
 * `object` is its last state.
 * @typedef {{id: string, kind: import("./api.js").Kind, namespace: string, name: string, path: string}} Address
 * @typedef {Address & {
 *   signal: AbortSignal, object: any, isGone: boolean, report: ActionReport,
 *   watch: (listener: (object: any) => void) => void,
 * }} Subject
 */

/**
 * @param {HTMLElement} parent
 * @param {string} id
 * @param {string} tab
 * @param {AbortSignal} signal
 */
export async function showDetails(parent, id, tab, signal) {
  const address = await resolve(id);
  parent.append(new Panel(address, tab, signal).element);
}

/**
 * @param {string} id
 * @returns {Promise<Address>}
 */
async function resolve(id) {
  const [kindId, given, name] = id.split("/");
  // Without a name, the path would be that of the whole collection.
  if (!name || /^\.+$/.test(name)) throw new Error("The address names no object.");
  const kind = await findKind(kindId);
  const namespace = kind.namespaced ? given : "";
  return { id: `${kind.id}/${namespace}/${name}`, kind, namespace, name, path: pathOf(kind, namespace, name) };
}

class Panel {
  element = h("div.details");
  #error = alertLine();
  #notice = h("div.absence", { role: "status" });
  #changes = new EventTarget();
  /**
   * What the panel shows: only the object's name, the object, or the unsaved edit of a missing object.
   * @type {"name" | "object" | "draft"}
   */
  #content = "name";
  /** The object, or null while it does not exist. It is undefined until the first answer. @type {any} */
  #object;

  /**
   * @param {Address} address
   * @param {string} tab
   * @param {AbortSignal} signal
   */
  constructor(address, tab, signal) {
    this.address = address;
    this.tab = tab;
    this.fill = restartable(signal);
    addEventListener("drafts", () => this.#render(), { signal });
    this.#render();

    const { kind, namespace, name } = address;
    followObject(kind, namespace, name, { signal, line: this.#error }, (/** @type {any} */ object) => {
      this.#object = object;
      this.#changes.dispatchEvent(new Event("change"));
      this.#render();
    });
  }

  #render() {
    const hasDraft = drafts.has(this.address.id);
    // The panel never takes an editor away from the user. The notice has a button for that.
    if (this.#object && (this.#content === "name" || !hasDraft)) this.#content = "object";
    if (this.#object === null && this.#content === "name" && hasDraft) this.#content = "draft";

    this.fill(this.#content, (signal) => this.#drawContent(signal));
    this.element.classList.toggle("gone", this.#object === null);
    const notice = this.#describeAbsence(hasDraft);
    show(this.#notice, notice ? [notice] : [], (/** @type {Notice} */ one) => this.#drawNotice(one));
  }

  /** @param {AbortSignal} signal */
  #drawContent(signal) {
    const { id, kind, namespace, name } = this.address;
    if (this.#content === "draft") {
      this.element.replaceChildren(this.#error, this.#notice);
      showApply(this.element, id, signal);
      return;
    }
    const label = h("span.label", {}, namespace ? `${kind.kind} in ${namespace}` : kind.kind);
    this.element.replaceChildren(label, h("h1", {}, name), this.#error, this.#notice);
    if (this.#content === "name") return;
    const subject = this.#newSubject(signal);
    showActions(this.element, subject);
    showTabs(this.element, subject, this.tab);
  }

  /** @param {AbortSignal} signal */
  #newSubject(signal) {
    /** @type {Subject} */
    const subject = {
      ...this.address,
      signal,
      object: this.#object,
      isGone: false,
      report: new ActionReport(this.address, signal),
      watch: (listener) => {
        this.#changes.addEventListener("change", () => listener(subject.object), { signal });
        listener(subject.object);
      },
    };
    // This listener comes first, so all others see the new state.
    subject.watch(() => {
      subject.isGone = !this.#object;
      subject.object = this.#object ?? subject.object;
    });
    return subject;
  }

  /**
   * @typedef {{text: string, button?: {label: string, content: "object" | "draft"}}} Notice
   * @param {boolean} hasDraft
   * @returns {Notice | undefined}
   */
  #describeAbsence(hasDraft) {
    const title = titleOf(this.address);
    if (this.#object === undefined) return undefined;
    if (this.#content === "name") return { text: `${title} does not exist.` };
    if (this.#content === "draft") {
      if (this.#object) return { text: `${title} exists again.`, button: { label: "Show it", content: "object" } };
      return { text: `${title} does not exist.${hasDraft ? " Your unsaved edit is below." : ""}` };
    }
    if (this.#object) return this.#object.metadata.deletionTimestamp && { text: `${title} is being deleted.` };
    const text = `${title} was deleted.`;
    return hasDraft ? { text, button: { label: "Create it again from my edit", content: "draft" } } : { text };
  }

  /** @param {Notice} notice */
  #drawNotice({ text, button }) {
    if (!button) return h("p", {}, text);
    const onclick = () => {
      this.#content = button.content;
      this.#render();
    };
    return h("p", {}, `${text} `, h("button.link", { value: button.label, onclick }, button.label));
  }
}
