// Draws a live trace. Steps and advice come from the server, as for `skiffctl trace`.

import { follow, lines } from "./api.js";
import { ROUTES, alertLine, h, show } from "./dom.js";

export const TRACEABLE = [
  ...[
    "Pod",
    "Deployment",
    "ReplicaSet",
    "StatefulSet",
    "DaemonSet",
    "ReplicationController",
    "Job",
    "CronJob",
  ],
  "Service",
  ...ROUTES,
];
const SIGNS = { Done: "✓", Unchecked: "?", Waiting: "…", Warning: "!", Failed: "✕" };
const HEADLINES = {
  Unchecked: "Not checked",
  Waiting: "Waiting at",
  Warning: "Warning at",
  Failed: "Stopped at",
};

/** A step that only lacks traffic does not decide the state. */
const isIdle = ({ stage, state }) => ["Packets", "Call"].includes(stage) && state === "Unchecked";

/** Restores the values that a trace or step sends as flags, for the sake of older clients. */
const unflag = (sent) => ({
  ...sent,
  state: sent.unchecked ? "Unchecked" : sent.state,
  stage: stageOf(sent),
});

function stageOf(sent) {
  if (sent.id?.startsWith("call/")) return "Call";
  return sent.socket ? "Socket" : sent.stage;
}

export function showTrace(parent, { kind, namespace, name, signal }) {
  const [error, verdict, steps] = [alertLine(), h("div", { role: "status" }), h("ol.steps")];
  parent.append(error, verdict, steps);
  const query = new URLSearchParams({ kind: kind.kind, namespace, name, watch: true });
  follow(signal, error, async (signal) => {
    for await (const sent of lines(`/skiff/trace?${query}`, { signal })) {
      const withDetails = (step) => ({
        ...unflag(step),
        log: sent.logs?.[step.id],
        namespace: sent.namespaces?.[step.id] ?? namespace,
      });
      const trace = { ...unflag(sent), steps: sent.steps.map(withDetails) };
      // If a failed call is the cause, the headline shows its root cause instead of the last step.
      const rootCause = trace.steps.find((step) => step.id === sent.rootCause);
      const last =
        trace.state === "Done"
          ? null
          : trace.steps.findLast((step) => step.state === trace.state && !isIdle(step));
      show(verdict, [{ state: trace.state, summary: trace.summary, last: rootCause ?? last }], drawVerdict);
      show(steps, trace.steps, drawStep);
    }
  });
}

function drawVerdict({ state, summary, last }) {
  return h(
    "div.verdict",
    { "data-state": state },
    h("b", {}, last ? `${HEADLINES[state]}: ${last.stage}` : summary),
    last && [
      h("p", {}, last.message),
      last.log && drawLog(last.log),
      last.advice && h("p.advice", {}, last.advice),
      h("small", {}, summary),
    ],
  );
}

function drawLog({ container, previous, lines }) {
  const title = `Log of container ${container}${previous ? ", before its restart" : ""}`;
  return h("div.excerpt", {}, h("small", {}, title), h("pre.console", {}, lines.join("\n")));
}

function drawStep({ stage, state, object, namespace, message, log, advice, time, elapsedMillis: elapsed }) {
  const [word, name] = object.split("/");
  const kind = TRACEABLE.find((one) => one.toLowerCase() === word) ?? word;
  let when = time && new Date(time).toLocaleTimeString([], { hourCycle: "h23" });
  if (elapsed != null && stage !== "Request")
    when = elapsed < 10000 ? `+${elapsed} ms` : `+${Math.round(elapsed / 1000)} s`;
  return h(
    "li",
    { "data-state": state, "data-stage": stage },
    h("time", { datetime: time, title: time }, when),
    h("span.sign", { role: "img", "aria-label": state }, SIGNS[state]),
    h(
      "div",
      {},
      h("b", {}, stage),
      h("button.link", { "data-id": `${kind}/${namespace}/${name}` }, object),
      h("p", {}, message),
      log && drawLog(log),
      advice && h("small", {}, `→ ${advice}`),
    ),
  );
}
