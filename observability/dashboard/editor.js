// Edits an object as YAML, and applies new manifests.

import { discover, json, pathOf, request } from "./api.js";
import { alertLine, attempt, go, h, route } from "./dom.js";
import { parseExactly, toYaml } from "./yaml.js";

const OPTIONS = "?fieldManager=skiff-dashboard&fieldValidation=Strict";

const editor = () => h("textarea.editor", { "aria-label": "YAML", spellcheck: "false", wrap: "off" });

export async function showYaml(parent, { kind, path }) {
  const [error, text, status] = [alertLine(), editor(), h("small", { role: "status" })];
  const load = async (options) => {
    status.textContent = "";
    const response = await request(options ? path + OPTIONS : path, options);
    const { apiVersion, kind, metadata, ...rest } = parseExactly(await response.text());
    delete metadata.managedFields;
    text.value = `${toYaml({ apiVersion, kind, metadata, ...rest })}\n`;
    status.textContent = options ? "Saved." : "";
  };
  // The text has the resourceVersion, so the server refuses to overwrite a newer object.
  const save = () => load({ method: "PUT", type: "application/yaml", body: text.value });
  const button = (selector, label, work) => h(selector, { onclick: () => attempt(error, work) }, label);
  const actions = h("div.actions");
  parent.append(error, text, actions);
  const reveal = async () => {
    await load();
    actions.replaceChildren(button("button.primary", "Save", save), button("button", "Reload", load), status);
  };
  if (kind.id !== "Secret") return reveal();
  text.placeholder = "The Secret's content is hidden.";
  actions.append(button("button.primary", "Show", reveal));
}

export function showApply(parent) {
  const [error, text] = [alertLine(), editor()];
  text.placeholder = "Paste manifests, separated by ---";
  const applyAll = async () => {
    const manifests = text.value.split(/^---.*\n?/m).filter((manifest) => /^ *[^#\s]/m.test(manifest));
    const [kinds, ids] = [await discover(), []];
    for (const manifest of manifests) ids.push(await apply(manifest, kinds));
    go({ open: ids[0] });
  };
  const actions = h(
    "div.actions",
    {},
    h("button.primary", { onclick: () => attempt(error, applyAll) }, "Apply"),
  );
  parent.append(
    h("span.label", {}, "Create or update"),
    h("h1", {}, "Apply YAML"),
    h("div.tab", {}, error, text, actions),
  );
  text.focus();
}

/** Applies one manifest on the server, which refuses it if the path was read wrongly from it. */
async function apply(manifest, kinds) {
  const field = (text, before, name) =>
    text.match(new RegExp(`${before}${name}: +["']?([^\\s"',}]+)`, "m"))?.[1];
  const [apiVersion, kindName] = ["apiVersion", "kind"].map((name) => field(manifest, "^", name));
  const metadata = manifest.match(/^metadata:(.*(\n([ #].*)?)*)/m)?.[1] ?? "";
  const before = metadata.trimStart().startsWith("{") ? "[{,] *" : `^${metadata.match(/\n( +)\w/)?.[1]}`;
  const name = field(metadata, before, "name");
  if (!apiVersion || !kindName || !name)
    throw new Error("Each manifest needs lines for apiVersion, kind and metadata, with a name.");
  const kind = kinds.find((one) => one.apiVersion === apiVersion && one.kind === kindName);
  if (!kind) throw new Error(`The server has no kind ${kindName} in ${apiVersion}.`);
  const path = pathOf(kind, field(metadata, before, "namespace") ?? route().namespace ?? "default", name);
  const applied = await json(`${path}${OPTIONS}&force=true`, {
    method: "PATCH",
    type: "application/apply-patch+yaml",
    body: manifest,
  });
  return `${kind.id}/${applied.metadata.namespace ?? ""}/${name}`;
}
