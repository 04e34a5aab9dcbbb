// Live tables of any kind, with the columns that the server gives to kubectl.

import { findKind, follow, json, lines, pathOf } from "./api.js";
import { alertLine, compare, count, eachFrame, h, show } from "./dom.js";

const TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io";
const MAX_ROWS = 300;
/** Time after which a table is read again, because the server computes its ages. */
const REFRESH_SECONDS = 60;

export async function showList(parent, kindId, options) {
  const kind = await findKind(kindId);
  const stem = kind.kind.slice(0, -1);
  parent.append(
    h(
      "h1",
      {},
      kind.plural.startsWith(stem.toLowerCase()) ? stem + kind.plural.slice(stem.length) : kind.kind,
    ),
  );
  showTable(parent, kind, options);
}

export function showTable(parent, kind, { namespace, filter, signal, fieldSelector = "", omit = [] }) {
  const [error, head, body, note] = [alertLine(), h("tr"), h("tbody"), h("p.note")];
  parent.append(error, h("div.table", {}, h("table", {}, h("thead", {}, head), body)), note);
  const path = `${pathOf(kind, namespace)}?${new URLSearchParams({ fieldSelector })}`;
  const withNamespace = kind.namespaced && !namespace;
  const order = kind.kind === "Event" ? (a, b) => b.version - a.version : (a, b) => compare(a.id, b.id);
  const rows = new Map();
  let columns = [];

  const isShown = (_, index) => !columns[index].priority && !omit.includes(columns[index].name);
  const put = ({ cells, object: { metadata } }) =>
    rows.set(metadata.uid, {
      id: `${kind.id}/${metadata.namespace ?? ""}/${metadata.name}`,
      version: metadata.resourceVersion,
      cells: [...cells.filter(isShown), ...(withNamespace ? [metadata.namespace] : [])].map((cell) =>
        String(cell ?? ""),
      ),
    });
  const render = eachFrame(() => {
    const word = filter?.value.toLowerCase() ?? "";
    const found = [...rows.values()]
      .filter((row) => row.cells.join(" ").toLowerCase().includes(word))
      .sort(order);
    show(body, found.slice(0, MAX_ROWS), drawRow);
    note.textContent =
      count(found.length, "object") + (found.length > MAX_ROWS ? `; the first ${MAX_ROWS} are shown` : "");
  });
  filter?.addEventListener("input", render, { signal });

  follow(signal, error, async (signal) => {
    const table = await json(path, { accept: TABLE, signal });
    columns = table.columnDefinitions;
    const titles = [
      ...columns.filter(isShown).map((column) => column.name),
      ...(withNamespace ? ["Namespace"] : []),
    ];
    head.replaceChildren(...titles.map((title) => h("th.label", {}, title)));
    rows.clear();
    table.rows?.forEach(put);
    render();
    const watch = `${path}&watch=true&timeoutSeconds=${REFRESH_SECONDS}&resourceVersion=${table.metadata.resourceVersion}`;
    for await (const { type, object } of lines(watch, { accept: TABLE, signal })) {
      object.rows?.forEach(type === "DELETED" ? (row) => rows.delete(row.object.metadata.uid) : put);
      render();
    }
  });
}

function drawRow({ id, cells: [first, ...others] }) {
  const cell = (text) => h(text.length > 40 ? "td.long" : "td", { "data-state": stateOf(text) }, text);
  return h("tr", {}, h("td", {}, h("button.link", { "data-id": id }, first)), others.map(cell));
}

function stateOf(text) {
  if (/^(Running|Ready|Active|Bound|Completed?)$/.test(text)) return "Done";
  if (/^(Pending|Terminating|ContainerCreating|Warning)$/.test(text)) return "Warning";
  return /^(\S*(BackOff|Error)|(Err|Failed|Invalid)\w*|NotReady|OOMKilled|Evicted)$/.test(text)
    ? "Failed"
    : null;
}
