// Starts the page, and shows the view and the details that the address names.

import { hasSkiffctl, perform } from "./api.js";
import { showDetails } from "./details.js";
import { address, byId, count, go, h, route } from "./dom.js";
import { NEW, drafts } from "./drafts.js";
import { showApply } from "./editor.js";
import { mayLeave } from "./leaving.js";
import { openObject, startMenus, updateMenus } from "./menus.js";
import { Region } from "./region.js";
import { reviewRights, rightsChanges } from "./rights.js";
import { offerSlowMotion } from "./slow.js";
import { showView } from "./views.js";

/** @param {string} selector */
const find = (selector) => /** @type {HTMLElement} */ (document.querySelector(selector));

const main = find("main");
const aside = find("aside");
const filter = /** @type {HTMLInputElement} */ (find("#filter"));
const nameRegion = new Region(find("#cluster"));
const viewRegion = new Region(main);
const panelRegion = new Region(aside);

/** The address that the page shows, and the object that is open there. */
let shown = { hash: "", open: "" };
/** Counts the changes of the account's permissions. */
let rightsVersion = 0;

function onNavigation() {
  const replacesPanel = shown.open && panelKey() !== panelRegion.key;
  if (replacesPanel && !mayLeave()) {
    // Back and Forward arrive at an entry of the history that has a state. That entry must stay.
    if (history.state) history.pushState("shown", "", shown.hash);
    else history.replaceState("shown", "", shown.hash);
    updateMenus();
    return;
  }
  const { token } = route();
  if (token) sessionStorage.token = token;
  history.replaceState("shown", "", address({ token: "" }));

  reviewRights();
  updateMenus();
  nameRegion.mount(sessionStorage.token ?? "", showClusterName);
  mountView();
  mountPanel();
  shown = { hash: location.hash, open: route().open ?? "" };
}

/** @param {HTMLElement} content */
async function showClusterName(content) {
  const answer = hasSkiffctl ? await perform("name", { isRead: true }) : {};
  const { name = "", server = location.host } = answer;
  content.append(h("b", {}, name), h("small", {}, server));
  document.title = `${name} ${server} · Skiff`;
}

function mountView() {
  const { namespace = "", view = "" } = route();
  const key = JSON.stringify([namespace, view, rightsVersion]);
  viewRegion.mount(key, (content, signal) => showView(content, view, { namespace, filter, signal }));
}

/** The panel may hold a shell, so only another object or another tab replaces it. */
function panelKey() {
  const { open, tab = "" } = route();
  return open ? JSON.stringify([open, tab]) : "";
}

function mountPanel() {
  if (panelKey() === panelRegion.key) return;
  const { open, tab = "" } = route();
  aside.hidden = !open;
  if (open) aside.focus();
  else if (shown.open) byId(main, shown.open)?.focus();

  panelRegion.mount(panelKey(), async (content, signal) => {
    if (!open) return;
    content.append(h("button.close", { "aria-label": "Close", title: "Close (Esc)", onclick: closePanel }, "✕"));
    if (open === NEW) await showApply(content, NEW, signal);
    else await showDetails(content, open, tab, signal);
  });
}

const closePanel = () => go({ open: "", tab: "" });

/** @param {KeyboardEvent} event */
function onKey(event) {
  const { key, target } = event;
  if (event.defaultPrevented || !(target instanceof Element)) return;
  if (target.closest("textarea, input, select, dialog")) return;
  if (key === "Escape") closePanel();
  else if (key === "/") filter.focus();
  else if (["ArrowLeft", "ArrowRight"].includes(key) && target.matches(".pod, .tabs button")) {
    const sibling = key === "ArrowLeft" ? target.previousElementSibling : target.nextElementSibling;
    if (sibling instanceof HTMLElement) sibling.focus();
  } else return;
  event.preventDefault();
}

/** @param {MouseEvent} event */
function onClick({ target }) {
  const id = target instanceof Element && target.closest("[data-id]")?.getAttribute("data-id");
  if (id) openObject(id);
}

/** Shows the number of unsaved edits. Clicks go through them. */
function showDrafts() {
  const button = find("#drafts");
  const ids = [...drafts.keys()];
  button.hidden = !ids.length;
  button.textContent = count(ids.length, "unsaved edit");
  button.onclick = () => go({ open: ids[(ids.indexOf(route().open) + 1) % ids.length], tab: "YAML" });
}

function switchTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  localStorage.theme = (localStorage.theme ?? system) === "dark" ? "light" : "dark";
  document.documentElement.style.colorScheme = localStorage.theme;
}

document.documentElement.style.colorScheme = localStorage.theme ?? "";
find("#theme").onclick = switchTheme;
addEventListener("drafts", showDrafts);
addEventListener("keydown", onKey);
addEventListener("click", onClick);
addEventListener("hashchange", onNavigation);
rightsChanges.addEventListener("change", () => {
  rightsVersion++;
  mountView();
});
startMenus();
onNavigation();
showDrafts();
offerSlowMotion(find("#slow"), find("nav [value=mesh]"));
