// The terminal of the Shell tab: the keyboard, the clipboard and the mouse around a screen.
//
// An invisible text field at the cursor receives the text, so that dead keys, input methods (IME) and the
// keyboards of phones work.

import { h } from "./dom.js";
import { encodeKey, encodePaste, encodeWheel, latinKey } from "./keys.js";
import { TerminalScreen } from "./screen.js";

const MODIFIER_KEYS = ["Shift", "Control", "Alt", "AltGraph", "Meta", "CapsLock"];
/** The key code of a key that an input method handles. */
const IME_KEY_CODE = 229;
const ROWS_PER_WHEEL_STEP = 3;
/**
 * Buttons for the keys that the keyboard of a phone lacks.
 * @type {Record<string, import("./keys.js").Key>}
 */
const TOUCH_KEYS = {
  Esc: { key: "Escape" },
  Tab: { key: "Tab" },
  "^C": { key: "c", ctrlKey: true },
  "^D": { key: "d", ctrlKey: true },
  "←": { key: "ArrowLeft" },
  "↓": { key: "ArrowDown" },
  "↑": { key: "ArrowUp" },
  "→": { key: "ArrowRight" },
};

export class Terminal {
  #screen = new TerminalScreen();
  #input = h("textarea", {
    "aria-label": "Shell input",
    autocapitalize: "off",
    autocomplete: "off",
    autocorrect: "off",
    spellcheck: "false",
  });
  /** @type {import("./keys.js").Modes} */
  #modes = {};
  /** The movement of the wheel that has not yet added up to a step, in rows. */
  #wheelRows = 0;
  #send;

  /** A selection may begin in its padding, so it takes the focus too. */
  element = h("div.console.terminal", { tabindex: -1 }, this.#screen.element, this.#input, this.#drawTouchKeys());

  /** @param {(text: string) => void} send is called with the user's input. */
  constructor(send) {
    this.#send = send;
    this.element.addEventListener("keydown", (event) => this.#onKey(event));
    this.element.addEventListener("copy", (event) => this.#onCopy(event));
    this.element.addEventListener("paste", (event) => this.#onPaste(event));
    this.element.addEventListener("wheel", (event) => this.#onWheel(event), { passive: false });
    this.element.addEventListener("click", () => this.#screen.selectedText() || this.focus());
    this.#listenForText();
    this.#offerPasteInMenu();
  }

  /** Returns the size that fits into the element. */
  fit() {
    return this.#screen.fit();
  }

  focus() {
    this.#input.focus({ preventScroll: true });
  }

  /** @param {import("./screen.js").Frame} frame */
  draw(frame) {
    this.#modes = frame.modes;
    this.#screen.draw(frame);
    this.#screen.placeAtCursor(this.#input);
  }

  /** Stops the input. The user can still scroll, select and copy. */
  end() {
    this.#modes = {};
    this.#input.readOnly = true;
    this.#screen.trimEnd();
    this.element.classList.add("ended");
  }

  /** @param {string} text */
  #type(text) {
    if (!text) return;
    this.#screen.scrollToEnd();
    this.#send(text);
  }

  /** @param {KeyboardEvent} event */
  #onKey(event) {
    // The page's shortcuts, such as Esc and /, do not apply in a terminal.
    event.stopPropagation();
    const { key, shiftKey, ctrlKey, altKey, metaKey } = event;
    if (MODIFIER_KEYS.includes(key) || (key === "Tab" && shiftKey)) return;

    const shortcut = (ctrlKey || metaKey) && !altKey ? latinKey(event) : "";
    if (["C", "INSERT"].includes(shortcut) && this.#screen.selectedText()) {
      event.preventDefault();
      document.execCommand("copy");
      // End the selection, so that the next Ctrl+C interrupts.
      getSelection()?.removeAllRanges();
      this.focus();
      return;
    }
    if (this.#input.readOnly) return;
    if (shiftKey && ["PageUp", "PageDown"].includes(key) && !this.#modes.alternateScreen) {
      event.preventDefault();
      const { element } = this.#screen;
      element.scrollBy(0, key === "PageUp" ? -element.clientHeight : element.clientHeight);
      return;
    }

    // After a selection, the screen has the focus. The browser delivers this key's text to the new focus.
    this.focus();
    const pastes = shortcut === "V" || (key === "Insert" && shiftKey);
    if (pastes || event.isComposing || event.keyCode === IME_KEY_CODE) return;
    const sequence = encodeKey(event, this.#modes);
    // Ctrl+Shift+C is meant to copy, so it neither interrupts nor opens the browser's developer tools.
    const meansCopy = shortcut === "C" && shiftKey;
    if (sequence) event.preventDefault();
    if (!meansCopy) this.#type(sequence);
  }

  #listenForText() {
    const input = this.#input;
    const sendText = () => {
      const text = input.value;
      input.value = "";
      // The clipboard of a phone's keyboard inserts its lines as text, without a paste event.
      const isPaste = /\n./s.test(text);
      this.#type(isPaste ? encodePaste(text, this.#modes) : text.replaceAll("\n", "\r"));
    };
    input.addEventListener("input", (event) => {
      if (!(event instanceof InputEvent && event.isComposing)) sendText();
    });
    input.addEventListener("compositionstart", () => input.classList.add("composing"));
    input.addEventListener("compositionend", () => {
      input.classList.remove("composing");
      sendText();
    });
    // Some keyboards of phones report Backspace only as an edit.
    input.addEventListener("beforeinput", ({ inputType }) => {
      if (inputType !== "deleteContentBackward" || input.value) return;
      this.#type(encodeKey({ key: "Backspace" }, this.#modes));
    });
  }

  /** The browser's menu offers Paste only above a text field, so a right click puts the field below the mouse. */
  #offerPasteInMenu() {
    this.element.addEventListener("mousedown", (event) => {
      if (event.button !== 2 || this.#screen.selectedText()) return;
      event.preventDefault();
      this.#input.classList.add("covering");
      this.focus();
    });
    const uncover = () => setTimeout(() => this.#input.classList.remove("covering"));
    this.element.addEventListener("contextmenu", uncover);
    this.element.addEventListener("mouseup", uncover);
  }

  /** @param {ClipboardEvent} event */
  #onCopy(event) {
    const text = this.#screen.selectedText();
    if (!text) return;
    event.preventDefault();
    event.clipboardData?.setData("text/plain", text);
  }

  /** @param {ClipboardEvent} event */
  #onPaste(event) {
    event.preventDefault();
    const text = event.clipboardData?.getData("text/plain");
    if (text) this.#type(encodePaste(text, this.#modes));
  }

  /** Passes the wheel to a full-screen program. Otherwise the browser scrolls. @param {WheelEvent} event */
  #onWheel(event) {
    if (event.ctrlKey || !(this.#modes.alternateScreen || this.#modes.reportsMouse)) return;
    event.preventDefault();
    const isInPixels = event.deltaMode === WheelEvent.DOM_DELTA_PIXEL;
    this.#wheelRows += isInPixels ? event.deltaY / this.#screen.cell.height : event.deltaY;
    const steps = Math.trunc(this.#wheelRows / ROWS_PER_WHEEL_STEP);
    this.#wheelRows -= steps * ROWS_PER_WHEEL_STEP;
    const step = encodeWheel(steps < 0 ? "up" : "down", this.#screen.cellAt(event), this.#modes);
    this.#type(step.repeat(Math.abs(steps)));
  }

  #drawTouchKeys() {
    const buttons = Object.entries(TOUCH_KEYS).map(([label, key]) => {
      const onclick = () => this.#type(encodeKey(key, this.#modes));
      return h("button", { value: label, tabindex: -1, onclick }, label);
    });
    // The text field keeps the focus, so that the phone's keyboard stays open.
    const onmousedown = (/** @type {Event} */ event) => event.preventDefault();
    return h("div.touch-keys", { onmousedown }, buttons);
  }
}
