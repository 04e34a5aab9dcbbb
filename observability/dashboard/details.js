// The panel for one object: its actions and tabs.

import { findKind, json, pathOf, request } from "./api.js";
import { alertLine, attempt, go, h } from "./dom.js";
import { showYaml } from "./editor.js";
import { showTable } from "./list.js";
import { showLogs, showShell, showUsage } from "./pod.js";
import { TRACEABLE, showTrace } from "./trace.js";

export async function showDetails(parent, id, wanted, signal) {
  const [kindId, namespace, name] = id.split("/");
  // Without a name, the path would be that of the whole collection.
  if (!name || /^\.+$/.test(name)) throw new Error("The address names no object.");
  const kind = await findKind(kindId);
  const path = pathOf(kind, namespace, name);
  const subject = { kind, namespace, name, path, signal, object: await json(path, { signal }) };
  const tabs = {
    ...(TRACEABLE.includes(kindId) && { Trace: showTrace }),
    ...(kindId === "Pod" && { Logs: showLogs, Shell: showShell, Usage: showUsage }),
    ...(kindId === "Node" && { Usage: showUsage, Pods: showPods }),
    YAML: showYaml,
    Events: showEvents,
  };
  const current = Object.hasOwn(tabs, wanted) ? wanted : Object.keys(tabs)[0];
  const button = (tab) =>
    h("button", { value: tab, "aria-current": tab === current, onclick: () => go({ tab }) }, tab);
  const [error, body] = [alertLine(), h("div.tab")];
  parent.append(
    h("span.label", {}, namespace ? `${kind.kind} in ${namespace}` : kind.kind),
    h("h1", {}, name),
    h("div.actions", {}, kind.scalable && scaleForm(subject, error), deleteButton(subject, error)),
    error,
    h("div.tabs", {}, Object.keys(tabs).map(button)),
    body,
  );
  if (wanted) parent.querySelector("[aria-current]").focus();
  await tabs[current](body, subject);
}

function scaleForm({ path, object }, error) {
  const input = h("input", {
    type: "number",
    min: 0,
    required: "",
    value: object.spec?.replicas,
    "aria-label": "Replicas",
  });
  const onsubmit = (event) => {
    event.preventDefault();
    const body = JSON.stringify({ spec: { replicas: input.valueAsNumber } });
    attempt(error, () =>
      request(`${path}/scale`, { method: "PATCH", type: "application/merge-patch+json", body }),
    );
  };
  return h("form", { onsubmit }, input, h("button", {}, "Scale"));
}

function deleteButton({ kind, name, path, object }, error) {
  const remove = async () => {
    if (!confirm(`Delete ${kind.kind} ${name}?`)) return;
    const body = JSON.stringify({
      propagationPolicy: "Background",
      preconditions: { uid: object.metadata.uid },
    });
    await request(path, { method: "DELETE", type: "application/json", body });
    go({ open: "", tab: "" });
  };
  return h("button.danger", { onclick: () => attempt(error, remove) }, "Delete");
}

async function showEvents(parent, { kind, namespace, name, signal }) {
  const fieldSelector = `involvedObject.kind=${kind.kind},involvedObject.name=${name}`;
  showTable(parent, await findKind("Event"), { namespace, signal, fieldSelector, omit: ["Object"] });
}

async function showPods(parent, { name, signal }) {
  showTable(parent, await findKind("Pod"), { signal, fieldSelector: `spec.nodeName=${name}` });
}
