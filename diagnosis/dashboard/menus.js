// The menu of views, the menu of namespaces and the button Apply YAML. They offer only what the account may use.

import { allKinds, discover, json } from "./api.js";
import { compare, go, h, route, show } from "./dom.js";
import { NEW } from "./drafts.js";
import { maySeeRaft } from "./raft.js";
import { may, namespacesFor, resourceOf, rightsChanges, visibleNamespaces } from "./rights.js";

/** @typedef {import("./api.js").Kind} Kind */

/** The views below each heading. A name with a capital letter is the list of that kind. */
const MENU = {
  "": ["", "mesh"],
  Workloads: ["Pod", "Deployment", "StatefulSet", "DaemonSet", "Job", "CronJob"],
  Network: ["Service", "Ingress", "HTTPRoute", "NetworkPolicy"],
  Data: ["ConfigMap", "Secret", "PersistentVolumeClaim"],
  Cluster: ["raft", "Node", "Namespace", "Event"],
};
/** @type {Record<string, string>} */
const LABELS = {
  "": "Overview",
  mesh: "Mesh",
  raft: "Masters",
  Ingress: "Ingresses",
  NetworkPolicy: "Network policies",
  PersistentVolumeClaim: "Volume claims",
};

const nav = /** @type {HTMLElement} */ (document.querySelector("nav"));
const apply = /** @type {HTMLElement} */ (document.querySelector("#apply"));
const namespaceMenu = /** @type {HTMLSelectElement} */ (document.querySelector("#namespace"));
const kindMenu = h("select", { "aria-label": "All kinds", hidden: true });
const sections = Object.entries(MENU).map(([title, views]) => ({
  heading: title ? h("span.label", { hidden: true }, title) : undefined,
  entries: views.map(drawEntry),
}));

/** The names that the menu of namespaces offers. @type {string[]} */
let namespaces = [];
/** The namespace for which the menus were filled. @type {string | undefined} */
let filledFor;

export function startMenus() {
  for (const { heading, entries } of sections) nav.append(...(heading ? [heading] : []), ...entries);
  nav.append(kindMenu);
  apply.hidden = true;
  apply.onclick = () => openObject(NEW);
  namespaceMenu.onchange = () => go({ namespace: namespaceMenu.value });
  kindMenu.onchange = () => {
    const view = kindMenu.value;
    kindMenu.value = "";
    openView(view);
  };
  // Nothing watches the namespaces and the kinds. They are read when the user reaches for their menu.
  namespaceMenu.onfocus = () => Promise.allSettled([fillNamespaces()]);
  kindMenu.onfocus = () => Promise.allSettled([discover().then(fillViews)]);
  rightsChanges.addEventListener("change", fillMenus);
  // An entry gets its size only when it is offered.
  const resized = new ResizeObserver(scrollToCurrentEntry);
  for (const element of [nav, ...nav.children]) resized.observe(element);
}

/** Makes the menus match the address. */
export function updateMenus() {
  const { namespace = "", view = "" } = route();
  for (const entry of sections.flatMap((section) => section.entries))
    entry.ariaCurrent = entry.value === view ? "page" : null;
  scrollToCurrentEntry();
  drawNamespaces();
  if (namespace !== filledFor) fillMenus();
}

/** Opens the panel of an object. If that panel is open already, it keeps its tab. @param {string} id */
export function openObject(id) {
  if (id !== route().open) go({ open: id, tab: "" });
}

/** @param {string} view */
const openView = (view) => go({ view, only: "", open: "", tab: "" });

/** @param {string} view */
function drawEntry(view) {
  return h("button", { value: view, hidden: view !== "", onclick: () => openView(view) }, LABELS[view] ?? `${view}s`);
}

/** On a phone, the menu is a strip that scrolls sideways. The user may be at its end, to choose a kind. */
function scrollToCurrentEntry() {
  const entry = nav.querySelector("[aria-current]:not([hidden])");
  if (!entry || document.activeElement === kindMenu) return;
  const { left, width } = entry.getBoundingClientRect();
  nav.scrollLeft += left + width / 2 - nav.clientWidth / 2;
}

async function fillMenus() {
  filledFor = route().namespace ?? "";
  const results = await Promise.allSettled([fillViews(), fillNamespaces()]);
  // The views show the error. The menus try again at the next navigation.
  if (results.some((result) => result.status === "rejected")) filledFor = undefined;
}

async function fillViews() {
  const [kinds, hasRaft] = await Promise.all([allKinds(), maySeeRaft()]);
  const visible = await visibleNamespaces();
  const { namespace = "" } = route();
  // In a namespace that the account cannot see, the menu offers the views of its own namespaces.
  const isInSight = visible.includes("") || visible.includes(namespace);
  const offered = new Set([""]);
  let mayApply = false;
  for (const kind of kinds) {
    const listable = await placesFor("list", kind);
    const isListable = isInSight ? listable.includes("") || listable.includes(namespace) : listable.length > 0;
    if (isListable) offered.add(kind.id);
    for (const verb of ["create", "patch"]) mayApply ||= (await placesFor(verb, kind)).length > 0;
  }
  const kindIds = [...offered].sort(compare);
  if (offered.has("Pod")) offered.add("mesh");
  if (hasRaft) offered.add("raft");

  for (const { heading, entries } of sections) {
    for (const entry of entries) entry.hidden = !offered.has(entry.value);
    if (heading) heading.hidden = entries.every((entry) => entry.hidden);
  }
  show(kindMenu, kindIds, (/** @type {string} */ value) => h("option", { value }, value || "All kinds…"));
  kindMenu.hidden = kindIds.length === 1;
  apply.hidden = !mayApply;
}

/**
 * Like `namespacesFor`, but a RoleBinding grants nothing on a cluster-scoped kind.
 * @param {string} verb @param {Kind} kind
 */
async function placesFor(verb, kind) {
  if (kind.namespaced) return namespacesFor(verb, resourceOf(kind));
  return (await may(verb, resourceOf(kind))) ? [""] : [];
}

async function fillNamespaces() {
  namespaces = await readNamespaces();
  drawNamespaces();
}

async function readNamespaces() {
  const visible = await visibleNamespaces();
  if (!visible.includes("") || !(await may("list", "namespaces"))) return visible;
  /** @type {{items: {metadata: {name: string}}[]}} */
  const { items } = await json("/api/v1/namespaces");
  return ["", ...items.map((item) => item.metadata.name)];
}

function drawNamespaces() {
  const { namespace: current = "" } = route();
  const options = [...new Set([current, ...namespaces])].sort(compare).map((value) => {
    // The menu must show the namespace of the address, even if the account cannot choose it.
    const isOffered = namespaces.includes("") || namespaces.includes(value);
    return { value, hidden: !isOffered, disabled: !isOffered };
  });
  show(namespaceMenu, options, (/** @type {typeof options[0]} */ option) =>
    h("option", option, option.value || "All namespaces"),
  );
  namespaceMenu.value = current;
}
