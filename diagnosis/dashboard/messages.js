// Messages about an object, which disappear when they are no longer true.
//
// A message has its own watch of the object. That watch starts after the action, so the message is
// never judged by a state from before the action.

import { ApiError, checkWritable } from "./api.js";
import { RECONNECTED, alertLine, h } from "./dom.js";
import { followObject } from "./watch.js";

/**
 * @typedef {{kind: import("./api.js").Kind, namespace: string, name: string}} Target
 *
 * The result of an action. It is true as long as the part of the object that `about` picks stays the
 * same. By default, that part is the whole `spec`.
 * @typedef {{content: Node | string, about?: (object: any) => unknown}} Outcome
 * @typedef {() => Promise<Outcome | void>} Work
 */

/** The message that each line shows. @type {WeakMap<Element, Message>} */
const shown = new WeakMap();

export class Message {
  #ended = new AbortController();

  /**
   * Shows `content` in `line`, instead of the line's previous message.
   * @param {Element} line
   * @param {Node | string} content
   * @param {AbortSignal} [signal] Ends the message.
   */
  constructor(line, content, signal = new AbortController().signal) {
    clear(line);
    shown.set(line, this);
    /** Aborts when the message ends. */
    this.signal = AbortSignal.any([signal, this.#ended.signal]);
    if (this.signal.aborted) return;
    line.replaceChildren(content);
    this.signal.addEventListener("abort", () => line.replaceChildren());
  }

  end() {
    this.#ended.abort();
  }

  /**
   * Ends the message as soon as the object is gone, or `holds` is false for it.
   * @param {Target} target
   * @param {(object: any) => boolean} holds
   */
  keepWhile({ kind, namespace, name }, holds) {
    // The panel already shows the errors of reading this object.
    const options = { signal: this.signal, line: alertLine() };
    followObject(kind, namespace, name, options, (/** @type {any} */ object) => {
      if (!object || !holds(object)) this.end();
    });
  }

  /**
   * Ends the message as soon as the object is replaced, or the part that `about` picks changes.
   * @param {Target} target
   * @param {Outcome["about"]} about
   */
  keepWhileUnchanged(target, about = (object) => object.spec) {
    /** @type {string | undefined} */
    let first;
    this.keepWhile(target, (object) => {
      const current = JSON.stringify([object.metadata.uid, about(object)]);
      first ??= current;
      return current === first;
    });
  }
}

/** The lines of a panel that show the error or the outcome of the last action. */
export class ActionReport {
  error = alertLine();
  outcome = h("p.outcome", { role: "status" });

  /**
   * @param {Target} target
   * @param {AbortSignal} signal
   */
  constructor(target, signal) {
    this.target = target;
    this.signal = signal;
  }

  /**
   * Runs an action, and replaces the report of the previous action.
   * @param {Work} work
   * @param {(message: Message) => void} [followCause] Ends an error whose cause lies outside the object.
   */
  async run(work, followCause) {
    clear(this.error);
    clear(this.outcome);
    try {
      checkWritable();
      const outcome = await work();
      if (!outcome) return;
      new Message(this.outcome, outcome.content, this.signal).keepWhileUnchanged(this.target, outcome.about);
    } catch (/** @type {any} */ error) {
      const message = new Message(this.error, describeFailure(error), this.signal);
      message.keepWhileUnchanged(this.target);
      if (error instanceof ApiError) followCause?.(message);
      if (error.name === "ConnectionError")
        addEventListener(RECONNECTED, () => message.end(), { signal: message.signal });
    }
  }
}

/**
 * The cause of a server's error can end unseen, for example when a program begins to listen. So the text has a time.
 * @param {Error} error
 */
function describeFailure(error) {
  if (!(error instanceof ApiError)) return error.message;
  return `The attempt at ${new Date().toLocaleTimeString()} failed: ${error.message}`;
}

/** @param {Element} line */
function clear(line) {
  shown.get(line)?.end();
}
