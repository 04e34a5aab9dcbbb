// The YAML tab: shows the newest version of an object, and saves edits.
//
// The API server writes the YAML, and `skiffctl dashboard` parses and merges the edited text.

import { hasSkiffctl, perform, request } from "./api.js";
import { drawOverwrites } from "./conflicts.js";
import { saveDirectly } from "./direct.js";
import { alertLine, attempt, h } from "./dom.js";
import { YamlForm, drawWarning } from "./form.js";
import { may, resourceOf } from "./rights.js";

export { showApply } from "./apply.js";

/**
 * @import {Overwrites} from "./conflicts.js"
 * @import {Subject} from "./details.js"
 * @typedef {{text: string, changed: boolean, warnings: string[]}} Saved
 */

/** @param {HTMLElement} parent @param {Subject} subject */
export async function showYaml(parent, subject) {
  const { kind, namespace, name, signal } = subject;
  const maySave = await may(hasSkiffctl ? "patch" : "update", resourceOf(kind), namespace, name);
  if (signal.aborted) return;
  const tab = new YamlTab(parent, subject, maySave);
  const { form } = tab;
  if (kind.id !== "Secret" || form.isEdited) return tab.reveal();
  form.input.placeholder = "The Secret's content is hidden.";
  const reveal = async () => {
    await tab.reveal();
    form.input.focus();
  };
  form.actions.append(form.button("button.primary", "Show", reveal));
}

class YamlTab {
  /** The text of the newest version that has been read. */
  newest = "";
  /** Counts the reads and saves, so that a late answer does not replace a newer one. */
  turn = 0;
  readError = alertLine();
  notice = h("p.outdated", { "data-state": "Warning", "aria-live": "polite" });

  /** @param {HTMLElement} parent @param {Subject} subject @param {boolean} maySave */
  constructor(parent, subject, maySave) {
    this.subject = subject;
    this.maySave = maySave;
    this.form = new YamlForm(parent, subject.id, subject.signal);
    this.form.input.disabled = true;
    this.form.input.readOnly = !maySave;
    this.form.error.before(this.readError, this.notice);
    // An edit may be undone for a moment between two keys, so the text catches up only afterwards.
    this.form.input.addEventListener("blur", () => this.catchUp());
  }

  /** Shows the text and its buttons, and follows the object from now on. */
  async reveal() {
    const { form } = this;
    if (!form.isEdited) await this.read();
    form.input.disabled = false;
    form.input.placeholder = "";
    const save = this.maySave
      ? form.button("button.primary", "Save", () => this.save())
      : h("small", {}, "Your account can read this object, but not change it.");
    const reload = form.button("button", "Reload", () => this.reload());
    form.actions.replaceChildren(save, reload, form.status);
    this.subject.watch((object) => {
      const isKnown = this.newest.includes(`\n  resourceVersion: "${object?.metadata.resourceVersion}"\n`);
      if (object && !isKnown) attempt(this.readError, () => this.read());
    });
  }

  async read() {
    const { path, signal } = this.subject;
    this.turn += 1;
    const { turn } = this;
    const response = await request(path, { accept: "application/yaml", signal });
    const text = await response.text();
    if (turn !== this.turn) return;
    this.newest = withoutManagedFields(text);
    this.catchUp();
  }

  /** Shows the newest version. If that would discard an edit, says that the object has changed. */
  catchUp() {
    const { form, newest } = this;
    if (!newest) return;
    if (!form.isEdited) form.set(newest, newest);
    const consequence = hasSkiffctl
      ? "Save merges your edit, and asks before it overwrites anything."
      : "Copy your edit, and press Reload.";
    const notice = form.original === newest ? "" : `The object has changed since you began to edit. ${consequence}`;
    // A screen reader would repeat a text that is set again.
    if (this.notice.textContent !== notice) this.notice.textContent = notice;
  }

  async reload() {
    await this.read();
    if (this.newest) this.form.reset(this.newest);
    this.catchUp();
  }

  /** @param {Overwrites} [accepted] What the user has seen and agreed to overwrite. */
  async save(accepted) {
    const { form } = this;
    const { original } = form;
    /** @type {Saved | {overwrites: Overwrites}} */
    const answer = await form.submit((text) =>
      hasSkiffctl ? perform({ save: { original, text, accepted } }) : saveDirectly(this.subject.path, original, text),
    );
    if ("overwrites" in answer) return this.ask(answer.overwrites);

    this.turn += 1;
    this.newest = withoutManagedFields(answer.text);
    form.set(this.newest, this.newest);
    this.catchUp();
    form.results.append(...answer.warnings.map(drawWarning));
    form.status.textContent = answer.changed ? "Saved." : "Nothing changed.";
    // A controller may have changed the object again before the answer arrived.
    attempt(this.readError, () => this.read());
  }

  /** @param {Overwrites} overwrites */
  ask(overwrites) {
    const { form } = this;
    const accept = form.button("button.danger", "Save my changes anyway", () => {
      form.results.focus();
      return this.save(overwrites);
    });
    // The second click of a double click would answer the next question before the user has read it.
    const ignoreRepeatedClick = (/** @type {MouseEvent} */ event) => {
      if (event.detail > 1) event.stopImmediatePropagation();
    };
    accept.addEventListener("click", ignoreRepeatedClick, { capture: true });
    form.results.append(drawOverwrites(overwrites), accept);
    // In a long value, the first difference may be far from the top.
    for (const value of form.results.querySelectorAll("pre")) {
      value.scrollTop = value.querySelector("mark")?.offsetTop ?? 0;
    }
  }
}

/**
 * Removes `metadata.managedFields` from an object in the layout of Skiff's YAML writer. There, only the
 * object's own fields begin in the first column, and a list is indented as far as its key.
 * @param {string} text
 */
function withoutManagedFields(text) {
  const lines = text.split("\n");
  const start = lines.indexOf("  managedFields:", lines.indexOf("metadata:"));
  const metadataLines = lines.slice(lines.indexOf("metadata:") + 1, start);
  if (start < 0 || metadataLines.some((line) => /^\S/.test(line))) return text;
  const end = lines.findIndex((line, index) => index > start && !/^ {2}[ -]/.test(line));
  return lines.toSpliced(start, end - start).join("\n");
}
