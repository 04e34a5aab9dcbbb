// Translates keys, pasted text and the mouse wheel into the sequences that an xterm sends.

/**
 * The settings that the program in the terminal has chosen.
 * @typedef {{
 *   applicationCursor?: boolean, bracketedPaste?: boolean, alternateScreen?: boolean, reportsMouse?: boolean,
 * }} Modes
 * @typedef {Pick<KeyboardEventInit, "code" | "shiftKey" | "altKey" | "ctrlKey" | "metaKey"> & {key: string}} Key
 */

const ESCAPE = "\x1b";
const IS_APPLE = /Mac|iPhone|iPad/.test(navigator.userAgent);

/** @type {Record<string, string>} */
const CONTROL_KEYS = { Enter: "\r", Backspace: "\x7f", Tab: "\t", Escape: ESCAPE };
/** @type {Record<string, string>} */
const CURSOR_KEYS = { ArrowUp: "A", ArrowDown: "B", ArrowRight: "C", ArrowLeft: "D", Home: "H", End: "F" };
/** @type {Record<string, string>} */
const FIRST_FUNCTION_KEYS = { F1: "P", F2: "Q", F3: "R", F4: "S" };
/** @type {Record<string, number>} */
const NUMBERED_KEYS = {
  Insert: 2,
  Delete: 3,
  PageUp: 5,
  PageDown: 6,
  F5: 15,
  F6: 17,
  F7: 18,
  F8: 19,
  F9: 20,
  F10: 21,
  F11: 23,
  F12: 24,
};
/**
 * With Ctrl, these keys act like other keys. Ctrl with +, - and 0 is left to the browser's zoom.
 * @type {Record<string, string>}
 */
const CTRL_ALIASES = { " ": "@", 2: "@", 3: "[", 4: "\\", 5: "]", 6: "^", 7: "_", "/": "_", 8: "?" };

/**
 * Returns the sequence for a key, or "" if the browser should handle the key. The browser turns
 * ordinary keys, dead keys and AltGr into text.
 * @param {Key} event @param {Modes} modes
 */
export function encodeKey(event, modes) {
  const { key, shiftKey, altKey, ctrlKey, metaKey } = event;
  if (metaKey) return "";

  const modifiers = (shiftKey ? 1 : 0) + (altKey ? 2 : 0) + (ctrlKey ? 4 : 0);
  const letter = CURSOR_KEYS[key] ?? FIRST_FUNCTION_KEYS[key];
  if (letter && modifiers) return `${ESCAPE}[1;${modifiers + 1}${letter}`;
  if (key in CURSOR_KEYS && !modes.applicationCursor) return `${ESCAPE}[${letter}`;
  if (letter) return `${ESCAPE}O${letter}`;

  const number = NUMBERED_KEYS[key];
  if (number) return modifiers ? `${ESCAPE}[${number};${modifiers + 1}~` : `${ESCAPE}[${number}~`;

  const prefix = altKey ? ESCAPE : "";
  if (key === "Backspace" && ctrlKey) return `${prefix}\b`;
  if (key in CONTROL_KEYS) return prefix + CONTROL_KEYS[key];

  // Windows reports AltGr as Ctrl and Alt. On Apple's keyboards, Alt types characters.
  const typesCharacter = altKey && (ctrlKey || IS_APPLE);
  if (typesCharacter || [...key].length !== 1) return "";
  if (ctrlKey) return controlCharacter(latinKey(event));
  return altKey ? ESCAPE + key : "";
}

/**
 * Returns the key in upper case. For a letter of another alphabet, it returns the Latin letter on the same key.
 * @param {Key} event
 */
export function latinKey({ key, code = "" }) {
  const isOtherLetter = /^\p{Letter}$/u.test(key) && !/[a-z]/i.test(key);
  return isOtherLetter && code.startsWith("Key") ? code.slice("Key".length) : key.toUpperCase();
}

/** @param {string} key */
function controlCharacter(key) {
  const character = CTRL_ALIASES[key] ?? key;
  if (!/^[?-_]$/.test(character)) return "";
  return String.fromCharCode(character.charCodeAt(0) ^ 0x40);
}

/** @param {string} text @param {Modes} modes */
export function encodePaste(text, modes) {
  const lines = text.replace(/\r?\n/g, "\r");
  // A control character in the text could end the bracketed paste, so that the rest would run as commands.
  const harmless = lines.replace(/[^\P{Control}\t\r]/gu, "");
  return modes.bracketedPaste ? `${ESCAPE}[200~${harmless}${ESCAPE}[201~` : harmless;
}

/**
 * Returns the sequence for one step of the mouse wheel above a cell. A program that does not use the mouse
 * gets three cursor keys instead.
 * @param {"up" | "down"} direction @param {{column: number, row: number}} cell @param {Modes} modes
 */
export function encodeWheel(direction, { column, row }, modes) {
  if (modes.reportsMouse) return `${ESCAPE}[<${direction === "up" ? 64 : 65};${column + 1};${row + 1}M`;
  const key = direction === "up" ? "ArrowUp" : "ArrowDown";
  return encodeKey({ key }, modes).repeat(3);
}
