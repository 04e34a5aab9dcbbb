// Apply YAML: creates or updates the objects of pasted manifests, and shows the result for each.

import { discover, hasSkiffctl, kindId, perform } from "./api.js";
import { applyDirectly } from "./direct.js";
import { count, go, h, link, route } from "./dom.js";
import { NEW } from "./drafts.js";
import { YamlForm, drawWarning } from "./form.js";
import { explainRefusal } from "./refusal.js";

/**
 * An `ApplyResult` of cli/src/skiffctl/additions/dashboard/manifests.rs.
 * @typedef {{
 *   apiVersion: string, kind: string, namespace: string, name: string,
 *   done?: ?string, waitsFor?: ?string, error?: ?string, refusal?: any, warnings: string[],
 * }} Result
 */

const SIGNS = { Done: "✓", Unchecked: "?", Failed: "✕" };

/** The text comes back, for a correction after a look at its objects. */
let lastApplied = "";

/** Applies the draft `id`. @param {HTMLElement} parent @param {string} id @param {AbortSignal} signal */
export function showApply(parent, id, signal) {
  const body = h("div.tab");
  parent.append(h("span.label", {}, "Create or update"), h("h1", {}, "Apply YAML"), body);
  const form = new YamlForm(body, id, signal);
  const clear = () => {
    form.reset("");
    if (!form.input.value) lastApplied = "";
  };
  form.actions.append(
    form.button("button.primary", "Apply", () => apply(form, { dryRun: false })),
    form.button("button", "Dry run", () => apply(form, { dryRun: true })),
    form.button("button", "Clear", clear),
    form.status,
  );
  form.input.placeholder = `Paste ${hasSkiffctl ? "YAML or JSON" : "YAML"}, as for kubectl apply`;
  form.input.focus();
  if (form.isEdited) return;
  form.set(lastApplied, lastApplied);
  form.input.select();
}

/** @param {YamlForm} form @param {{dryRun: boolean}} options */
async function apply(form, { dryRun }) {
  /** @type {Result[]} */
  const results = await form.submit(async (text) => {
    const action = { text, namespace: route().namespace ?? "", dryRun };
    const answer = await (hasSkiffctl ? perform({ apply: action }) : applyDirectly(action));
    // The text may have defined kinds.
    await Promise.allSettled([discover()]);
    return answer;
  });
  const isApplied = !dryRun && results.every((result) => result.done);
  if (isApplied) {
    lastApplied = form.input.value;
    form.set(lastApplied);
  }
  form.results.replaceChildren(...results.map((result) => drawResult(result, dryRun)));
  form.results.querySelector("[data-state=Failed]")?.scrollIntoView({ block: "nearest" });
  form.status.textContent = summarize(results, dryRun);

  // A deleted object is back, and the text has the resourceVersion of the old one.
  if (isApplied && form.id !== NEW && !form.signal.aborted) {
    const [{ apiVersion, kind, namespace, name }] = results;
    go({ open: `${kindId(apiVersion, kind)}/${namespace}/${name}`, tab: "" });
  }
}

/** @param {Result[]} results @param {boolean} dryRun */
function summarize(results, dryRun) {
  const done = results.filter((result) => result.done).length;
  const unchecked = results.filter((result) => result.waitsFor).length;
  const share = `${done} of ${count(results.length - unchecked, "object")}`;
  if (!dryRun) return `${share} applied.`;
  const rest = unchecked ? `, and ${unchecked} more could not be checked yet` : "";
  return `${share} valid${rest}; nothing was changed.`;
}

/** @param {Result} result @param {boolean} dryRun */
function drawResult(result, dryRun) {
  const { apiVersion, kind, namespace, name, done, warnings } = result;
  const { state, outcome, cause } = describeOutcome(result, dryRun);
  const title = `${kind} ${name}`;
  const subject = done && !dryRun ? link(kindId(apiVersion, kind), namespace, name, title) : h("b", {}, title);
  const place = namespace && ` in ${namespace}`;
  const text = h("div", {}, subject, place, ` ${outcome}`, h("p", {}, cause), warnings.map(drawWarning));
  return h("div.result", { "data-state": state }, h("span.sign", {}, SIGNS[state]), text);
}

/**
 * @param {Result} result @param {boolean} dryRun
 * @returns {{state: keyof typeof SIGNS, outcome: string, cause?: ?string}}
 */
function describeOutcome({ done, waitsFor, error, refusal }, dryRun) {
  if (done) return { state: "Done", outcome: dryRun ? `would be ${done}` : done };
  if (waitsFor) {
    const cause = `It needs ${waitsFor}, which Apply creates first.`;
    return { state: "Unchecked", outcome: "could not be checked yet", cause };
  }
  return { state: "Failed", outcome: "failed", cause: refusal ? explainRefusal(refusal) : error };
}
