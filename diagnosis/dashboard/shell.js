// The Shell tab. It connects a terminal to cli/src/skiffctl/additions/dashboard/terminal/, which runs the shell.

import { socket } from "./api.js";
import { containerMenu, containersOf, isRunning } from "./containers.js";
import { h } from "./dom.js";
import { guard } from "./leaving.js";
import { Terminal } from "./terminal.js";

/** The first byte of each message to `skiffctl`. */
const INPUT = 0;
const RESIZE = 1;
const DRAWN = 2;
/** A longer paste is split into several messages. */
const MAX_INPUT_BYTES = 64 * 1024;
const CONNECTION_LOST = "There is no connection to `skiffctl dashboard`. Is it still running?";

/** @param {HTMLElement} parent @param {import("./details.js").Subject} subject */
export function showShell(parent, subject) {
  const menu = containerMenu(subject, "shell");
  const ending = h("p", { role: "status" });
  const newShell = h("button", { value: "New shell", onclick: () => start() }, "New shell");
  const footer = h("div.shell-ending", {}, ending, newShell);
  parent.append(h("div.actions", {}, menu, h("small", {}, "Shift+Tab leaves the shell.")), footer);

  /** @type {Shell | undefined} */
  let shell;
  function start() {
    shell?.close();
    ending.textContent = "";
    footer.hidden = true;
    shell = new Shell(menu.value, (reason) => {
      footer.hidden = false;
      ending.textContent = reason;
    });
    footer.before(shell.terminal.element);
    shell.connect(subject);
  }

  const question = () => shell?.question() ?? "";
  menu.addEventListener("change", () => {
    if (shell && question() && !confirm(question())) menu.value = shell.container;
    else start();
  });
  /** @param {MouseEvent} event */
  const onClick = ({ target }) => {
    if (!(target instanceof Element && target.matches(".tabs [value=Shell]"))) return;
    if (shell?.hasEnded) start();
    else shell?.terminal.focus();
  };
  addEventListener("click", onClick, { signal: subject.signal });

  // The user may open the tab before the container has started.
  let wasRunning = true;
  subject.watch((pod) => {
    const runs = containersOf(pod).some((container) => container.name === menu.value && isRunning(container));
    if (runs && !wasRunning && shell?.hasEnded && !shell.hasInput) start();
    wasRunning = runs;
  });

  guard(subject.signal, { question, survivesNavigation: false });
  subject.signal.addEventListener("abort", () => shell?.close());
  if (!subject.signal.aborted) start();
}

/** One shell in one container. */
class Shell {
  terminal = new Terminal((text) => this.#type(text));
  hasInput = false;
  hasEnded = false;
  #resizes = new ResizeObserver(() => this.#resize());
  /** @type {WebSocket | undefined} */
  #socket;
  /** The messages that wait until the socket opens. @type {Uint8Array<ArrayBuffer>[]} */
  #waiting = [];
  /** The size that `skiffctl` knows, as JSON. */
  #size = "";
  #onEnd;

  /** @param {string} container @param {(reason: string) => void} onEnd */
  constructor(container, onEnd) {
    this.container = container;
    this.#onEnd = onEnd;
  }

  /** Starts the shell. The terminal must be in the page, so that it has a size. @param {{namespace: string, name: string}} pod */
  connect({ namespace, name }) {
    this.#size = JSON.stringify(this.terminal.fit());
    const query = new URLSearchParams({ namespace, pod: name, container: this.container, size: this.#size });
    const opened = socket(`/skiffctl/terminal?${query}`);
    opened.onopen = () => this.#waiting.splice(0).forEach((message) => opened.send(message));
    opened.onmessage = ({ data }) => this.#receive(JSON.parse(data));
    opened.onclose = () => this.#end(CONNECTION_LOST);
    this.#socket = opened;
    this.#resizes.observe(this.terminal.element);
    this.terminal.focus();
  }

  /** Returns the question to ask before the shell is closed, or "" if nothing would be lost. */
  question() {
    if (!this.hasInput || this.hasEnded) return "";
    return `End the shell in container ${this.container}? Its programs stop, and their unsaved work is lost.`;
  }

  /** Ends the shell, and removes its terminal. */
  close() {
    this.hasEnded = true;
    this.#socket?.close();
    this.#resizes.disconnect();
    this.terminal.element.remove();
  }

  /** @param {{frame: import("./screen.js").Frame} | {ending: string}} update */
  #receive(update) {
    if ("ending" in update) {
      this.#end(update.ending);
      return;
    }
    this.terminal.draw(update.frame);
    // `skiffctl` sends the next frame only after this message.
    requestAnimationFrame(() => this.#send(DRAWN));
  }

  /** @param {string} reason */
  #end(reason) {
    if (this.hasEnded) return;
    this.hasEnded = true;
    this.terminal.end();
    this.#onEnd(reason);
  }

  /** @param {string} text */
  #type(text) {
    this.hasInput = true;
    const bytes = new TextEncoder().encode(text);
    for (let start = 0; start < bytes.length; start += MAX_INPUT_BYTES)
      this.#send(INPUT, bytes.subarray(start, start + MAX_INPUT_BYTES));
  }

  #resize() {
    const fitting = this.terminal.fit();
    const size = JSON.stringify(fitting);
    // A hidden terminal has no size.
    if (!fitting.rows || size === this.#size) return;
    this.#size = size;
    this.#send(RESIZE, new TextEncoder().encode(size));
  }

  /** @param {number} kind @param {Uint8Array} content */
  #send(kind, content = new Uint8Array()) {
    const message = new Uint8Array(1 + content.length);
    message[0] = kind;
    message.set(content, 1);
    if (this.#socket?.readyState === WebSocket.OPEN) this.#socket.send(message);
    else if (!this.hasEnded) this.#waiting.push(message);
  }
}
