// Builds elements and links. Strings become text nodes, never markup.

/**
 * @template {string} S
 * @typedef {S extends `${infer Tag}.${string}` ? Made<Tag>
 *   : S extends keyof HTMLElementTagNameMap ? HTMLElementTagNameMap[S] : HTMLElement} Made
 */

/**
 * Creates an element from `tag.class.class`, attributes or `on…` handlers, and children.
 * @type {<S extends string>(selector: S, attributes?: object, ...children: unknown[]) => Made<S>}
 */
export function h(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = ["svg", "g", "path", "text"].includes(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  element.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value != null && value !== false) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child != null && child !== false));
  return element;
}

const drawn = new WeakMap();

/** Shows one child per value. Unchanged values keep their elements, and focus stays. */
export function show(parent, values, draw) {
  const focused = parent.contains(document.activeElement) && document.activeElement;
  const before = drawn.get(parent) ?? new Map();
  const after = new Map();
  for (const value of values) {
    const key = JSON.stringify(value);
    after.set(key, before.get(key) ?? draw(value));
  }
  for (const [key, element] of before) if (!after.has(key)) element.remove();
  let next = parent.firstChild;
  for (const element of after.values()) {
    if (element === next) next = next.nextSibling;
    else parent.insertBefore(element, next);
  }
  drawn.set(parent, after);
  if (!focused || focused === document.activeElement) return;
  const successor =
    byId(parent, focused.dataset.id) ?? parent.querySelector(`[value="${CSS.escape(focused.value)}"]`);
  successor?.focus({ preventScroll: true });
}

export const byId = (parent, id) => parent.querySelector(`[data-id="${CSS.escape(id)}"]`);

/** Returns a function that calls `work` once before the next frame. */
export function eachFrame(work) {
  let requested;
  return () => {
    requested ??= requestAnimationFrame(() => {
      requested = null;
      work();
    });
  };
}

/**
 * Waits for `millis`, or until `signal` aborts.
 * @param {number} millis @param {AbortSignal} [signal] @returns {Promise<void>}
 */
export function sleep(millis, signal) {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
      resolve();
    };
    const timer = setTimeout(wake, signal?.aborted ? 0 : millis);
    signal?.addEventListener("abort", wake);
  });
}

/** The state of the page, which lives in the address: `namespace`, `view`, `only`, `open` and `tab`. */
export const route = () => Object.fromEntries(new URLSearchParams(location.hash.slice(1)));

export function address(changes) {
  const entries = Object.entries({ ...route(), ...changes });
  return `#${new URLSearchParams(entries.filter(([, value]) => value))}`;
}

export function go(changes) {
  location.hash = address(changes);
}

/** A line for errors; it is hidden while empty. */
export const alertLine = () => h("p.error", { role: "alert" });

/** The window's event when the banner about a lost connection disappears. */
export const RECONNECTED = "reconnected";

/** Runs `work` and shows its error in `line`. An error about the connection disappears with the banner. */
export async function attempt(line, work) {
  line.textContent = "";
  try {
    await work();
  } catch (error) {
    if (error.name === "AbortError") return;
    const message = new Text(error.message);
    line.replaceChildren(message);
    if (error.name === "ConnectionError") addEventListener(RECONNECTED, () => message.remove(), { once: true });
  }
}

/** A button that ignores clicks while its `work` runs, and shows the error in `line`. */
export function button(selector, label, line, work) {
  const element = h(selector, { value: label }, label);
  element.onclick = async () => {
    if (element.ariaBusy) return;
    element.ariaBusy = "true";
    await attempt(line, work);
    element.ariaBusy = null;
  };
  return element;
}

/** A link that opens an object. */
export const link = (kind, namespace, name, text = name) =>
  h("button.link", { "data-id": `${kind}/${namespace ?? ""}/${name}` }, text);

/** Names an object in a question. */
export const titleOf = ({ kind, namespace, name }) =>
  `${kind.kind} ${name}${namespace && ` in namespace ${namespace}`}`;

/** Units of ages and sizes. @type {Record<string, number>} */
export const UNITS = { s: 1, m: 60, h: 3600, d: 86400, y: 31536e3, k: 1e3, M: 1e6, G: 1e9, T: 1e12 };
[..."KMGT"].forEach((letter, at) => (UNITS[`${letter}i`] = 1024 ** (at + 1)));
const QUANTITIES = { ...UNITS, n: 1e-9, u: 1e-6, m: 1e-3 };

/** A Kubernetes quantity as a number of `unit`. */
export const amount = (quantity, unit) =>
  (parseFloat(quantity) * (QUANTITIES[quantity.match(/[a-z]*$/i)[0]] ?? 1)) / QUANTITIES[unit];

/** From best to worst. */
export const STATES = ["Done", "Waiting", "Warning", "Failed"];
export const rank = (item) => STATES.indexOf(item.state);
export const isTrouble = (item) => rank(item) > 1;

export const count = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;
export const compare = new Intl.Collator("en", { numeric: true }).compare;

/** The kinds that lead requests to Services. */
export const ROUTES = ["Ingress", "HTTPRoute", "GRPCRoute", "TLSRoute", "TCPRoute", "UDPRoute"];
