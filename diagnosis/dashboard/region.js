// A part of the page whose content follows the address: the view, the panel, or the cluster's name.

import { alertLine, h } from "./dom.js";

/** @typedef {(content: HTMLElement, signal: AbortSignal) => unknown} Fill */

const FIRST_RETRY_MILLIS = 1000;
const LAST_RETRY_MILLIS = 10_000;

export class Region {
  /** Identifies the present content. @type {string | undefined} */
  key;
  #element;
  #controller = new AbortController();

  /** @param {HTMLElement} element */
  constructor(element) {
    this.#element = element;
  }

  /**
   * Fills the region anew if `key` has changed. The signal ends the requests of the old content.
   * @param {string} key @param {Fill} fill
   */
  mount(key, fill) {
    if (key === this.key) return;
    this.key = key;
    this.#controller.abort();
    this.#controller = new AbortController();
    fillUntilDone(this.#element, fill, this.#controller.signal);
  }
}

/**
 * Shows the error of a failed attempt, and tries again. For example, a kind may be installed later.
 * @param {HTMLElement} element @param {Fill} fill @param {AbortSignal} signal
 */
async function fillUntilDone(element, fill, signal) {
  const line = alertLine();
  let content = h("div.content");
  element.replaceChildren(line, content);
  for (let pause = FIRST_RETRY_MILLIS; ; pause = Math.min(2 * pause, LAST_RETRY_MILLIS)) {
    const attempt = new AbortController();
    try {
      await fill(content, AbortSignal.any([signal, attempt.signal]));
      line.textContent = "";
      return;
    } catch (error) {
      line.textContent = error instanceof Error ? error.message : String(error);
    }
    // A hidden tab gets no frames, so it makes no attempts.
    await new Promise((resolve) => setTimeout(() => requestAnimationFrame(resolve), pause));
    if (signal.aborted) return;
    attempt.abort();
    content = h("div.content");
    line.nextSibling?.replaceWith(content);
  }
}
