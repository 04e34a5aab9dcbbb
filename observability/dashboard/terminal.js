// A small VT100: cursor movement, erasing and scrolling, for shells, top and vi.
// Left out: colours, wide characters and changes of size.

import { eachFrame, h } from "./dom.js";

const SCROLLBACK = 1000;
const KEYS = { Enter: "\r", Backspace: "\x7f", Tab: "\t", Escape: "\x1b", Delete: "\x1b[3~" };
const CURSOR_KEYS = { ArrowUp: "A", ArrowDown: "B", ArrowRight: "C", ArrowLeft: "D", Home: "H", End: "F" };
/** A control sequence, a window title, another escape sequence, or one character. */
const TOKEN = /\x1b\[([0-?]*)[ -/]*([@-~])|\x1b\][^\x07\x1b]*|\x1b[ -/]*[0-~]|[^]/gu;
const UNFINISHED = /\x1b(\[[ -?]{0,40}|\][^\x07\x1b]{0,200}|[ -/])?$/;

const clamp = (value, most) => Math.max(0, Math.min(value, most));

export class Terminal {
  x = 0;
  y = 0;
  saved = [0, 0];
  history = [];
  unfinished = "";
  cursorKeyPrefix = "\x1b[";

  /** Fills `parent`, and calls `send` with the user's input. */
  constructor(parent, send) {
    const sample = h("span", {}, "0".repeat(10));
    const input = h("textarea", { "aria-label": "Shell input", autocapitalize: "off", spellcheck: "false" });
    this.screen = h("pre", { onclick: () => getSelection().isCollapsed && input.focus() }, sample);
    parent.replaceChildren(this.screen, input);
    this.width = Math.max(20, Math.floor(this.screen.clientWidth / (sample.offsetWidth / 10)) - 3);
    this.height = Math.max(
      5,
      Math.floor(this.screen.clientHeight / parseFloat(getComputedStyle(parent).lineHeight)),
    );
    this.rows = Array.from({ length: this.height }, () => this.blank());
    [this.top, this.bottom] = [0, this.height - 1];
    input.oninput = (event) => {
      if (event.isComposing) return;
      send(input.value.replaceAll("\n", "\r"));
      input.value = "";
    };
    input.addEventListener("compositionend", input.oninput);
    input.onkeydown = (event) => {
      const text = this.sequenceOf(event);
      if (!text) return;
      event.preventDefault();
      send(text);
    };
    sample.remove();
    input.focus();
  }

  write(text) {
    const all = this.unfinished + text;
    this.unfinished = all.match(UNFINISHED)?.[0] ?? "";
    for (const [token, parameters, command] of all
      .slice(0, all.length - this.unfinished.length)
      .matchAll(TOKEN)) {
      if (command) this.control(command, parameters);
      else this.put(token);
    }
    this.history = this.history.slice(-SCROLLBACK);
    this.render();
  }

  sequenceOf({ key, ctrlKey, shiftKey, altKey }) {
    if (shiftKey && key === "Tab") return null;
    // Ctrl+V pastes.
    if (ctrlKey && !altKey && /^[a-uw-z]$/.test(key)) return String.fromCharCode(key.charCodeAt(0) & 0x1f);
    return CURSOR_KEYS[key] ? this.cursorKeyPrefix + CURSOR_KEYS[key] : KEYS[key];
  }

  put(token) {
    if (token === "\r") this.x = 0;
    else if (token === "\n" || token === "\x1bD") this.lineFeed();
    else if (token === "\b") this.move(this.x - 1, this.y);
    else if (token === "\t") this.move(this.x + 8 - (this.x % 8), this.y);
    else if (token === "\x1b7") this.saved = [this.x, this.y];
    else if (token === "\x1b8") this.move(...this.saved);
    else if (token === "\x1bM" && this.y === this.top) this.scroll(this.bottom, this.top);
    else if (token === "\x1bM") this.move(this.x, this.y - 1);
    else if (token >= " ") {
      if (this.x === this.width) {
        this.x = 0;
        this.lineFeed();
      }
      this.rows[this.y][this.x++] = token;
    }
  }

  control(command, parameters) {
    const [first, second] = parameters.split(";").map((text) => parseInt(text) || 0);
    const [steps, { x, y }] = [first || 1, this];
    if (command === "A") this.move(x, y - steps);
    else if (command === "B") this.move(x, y + steps);
    else if (command === "C") this.move(x + steps, y);
    else if (command === "D") this.move(x - steps, y);
    else if (command === "G") this.move(steps - 1, y);
    else if (command === "H" || command === "f") this.move((second || 1) - 1, steps - 1);
    else if (command === "J" || command === "K") this.erase(first, command === "J");
    else if (command === "r")
      [this.top, this.bottom] = [steps, second || this.height].map((row) => clamp(row - 1, this.height - 1));
    else if (parameters === "?1") this.cursorKeyPrefix = command === "h" ? "\x1bO" : "\x1b[";
  }

  /** Erases after the cursor (mode 0), before it (1) or both, in its line or on the screen. */
  erase(mode, screen) {
    this.rows[this.y].fill(" ", mode === 0 ? this.x : 0, mode === 1 ? this.x + 1 : this.width);
    if (!screen) return;
    for (const row of this.rows.slice(mode === 0 ? this.y + 1 : 0, mode === 1 ? this.y : this.height))
      row.fill(" ");
  }

  move(x, y) {
    [this.x, this.y] = [clamp(x, this.width - 1), clamp(y, this.height - 1)];
  }

  lineFeed() {
    if (this.y !== this.bottom) return this.move(this.x, this.y + 1);
    if (this.top === 0) this.history.push(this.rows[0].join("").trimEnd());
    this.scroll(this.top, this.bottom);
  }

  scroll(removed, added) {
    this.rows.splice(removed, 1);
    this.rows.splice(added, 0, this.blank());
  }

  blank() {
    return Array(this.width).fill(" ");
  }

  render = eachFrame(() => {
    const [lines, row] = [this.rows.map((row) => row.join("").trimEnd()), this.rows[this.y]];
    const before = [...this.history, ...lines.slice(0, this.y), row.slice(0, this.x).join("")];
    const after = [
      row
        .slice(this.x + 1)
        .join("")
        .trimEnd(),
      ...lines.slice(this.y + 1),
    ];
    this.screen.replaceChildren(
      before.join("\n"),
      h("span.cursor", {}, row[this.x] ?? " "),
      after.join("\n"),
    );
    this.screen.scrollTop = this.screen.scrollHeight;
  });
}
