// The sections of a summary that depend on the kind. Pure functions from objects to rows.

import { ROUTES } from "./dom.js";

/** @import {Row, Section, Value} from "./summary.js" */

/** @type {<T>(list: any[] | undefined, convert: (item: any) => T) => T[]} */
const each = (list, convert) => (list ?? []).map(convert);
/** @param {unknown[]} parts */
const words = (...parts) => parts.filter(Boolean).join(" ");
const pairs = (map = {}) => each(Object.entries(map), (pair) => pair.join(" ")).join(", ");
/** @param {"block" | "secret"} form @returns {Row[]} */
const data = (form, map = {}) => Object.entries(map).map(([key, text]) => [key, { text, form }]);

/** @param {string} kind @param {any} object @returns {Section[]} */
export function partsOf(kind, object) {
  const [spec, status] = [object.spec ?? {}, object.status ?? {}];
  switch (kind) {
    case "Pod":
      return ofPod(spec, status);
    case "Deployment":
    case "StatefulSet":
    case "DaemonSet":
    case "ReplicaSet":
    case "ReplicationController":
    case "Job": {
      const strategy = spec.strategy ?? spec.updateStrategy;
      return [
        ["Rollout", [["Strategy", strategy?.type, pairs(strategy?.rollingUpdate)]]],
        ...ofPod(spec.template.spec, {}),
      ];
    }
    case "CronJob":
      return ofPod(spec.jobTemplate.spec.template.spec, {});
    case "Service":
      return [["Ports", each(spec.ports, ofPort)]];
    case "Ingress":
      return [["Rules", ofIngress(spec)]];
    case "ConfigMap":
      return [["Data", [...data("block", object.data), ...data("secret", object.binaryData)]]];
    case "Secret":
      return [["Data", data("secret", object.data)]];
    case "PersistentVolumeClaim":
      return [
        [
          "Request",
          [
            ["Size", spec.resources?.requests?.storage],
            ["Access", spec.accessModes?.join(", ")],
          ],
        ],
      ];
    case "Node": {
      const taints = each(
        spec.taints,
        ({ key, value, effect }) => `${key}${value ? `=${value}` : ""}:${effect}`,
      );
      return [
        ["Allocatable", ofAny(status.allocatable)],
        ["Scheduling", [["Taints", ...taints]]],
      ];
    }
  }
  const backends = ROUTES.includes(kind) ? each(spec.rules, (rule) => each(rule.backendRefs, ofBackend)) : [];
  return [
    ["Backends", backends.flat()],
    ["Spec", ofAny(object.spec ?? object, ["apiVersion", "kind", "metadata", "status"])],
    ["Status", ofAny(status, ["conditions", "parents"])],
  ];
}

/** A row for each field. @param {unknown} fields @param {string[]} omitted @returns {Row[]} */
function ofAny(fields = {}, omitted = []) {
  // The `spec` or `status` of a custom resource may be a single value or a list.
  const isMap = fields instanceof Object && !Array.isArray(fields);
  return Object.entries(isMap ? fields : { Value: fields })
    .filter(([key, value]) => value !== null && !omitted.includes(key))
    .map(([key, tree]) => [key, { tree }]);
}

/** @param {any} port @returns {Row} */
function ofPort({ name, port, protocol, targetPort, nodePort }) {
  return [
    words(`${port}/${protocol}`, name),
    `to port ${targetPort} of the pods`,
    nodePort && `from port ${nodePort} of the nodes`,
  ];
}

/** @param {any} backend @returns {Row} */
function ofBackend({ kind = "Service", namespace, name, port, weight = 1 }) {
  return [`Port ${port}, weight ${weight}`, { kind, namespace, text: name }];
}

/** @param {any} spec @returns {Row[]} */
function ofIngress({ rules, defaultBackend, tls }) {
  /** @param {string} label @param {any} service @returns {Row} */
  const row = (label, service) => [
    label,
    { kind: "Service", text: service?.name },
    service && `port ${service.port.number ?? service.port.name}`,
  ];
  const paths = each(rules, ({ host = "*", http }) =>
    each(http?.paths, ({ path = "", backend }) => row(host + path, backend.service)),
  );
  const secrets = each(tls, (one) => ({ kind: "Secret", text: one.secretName }));
  return [...paths.flat(), row("Default", defaultBackend?.service), ["TLS", ...secrets]];
}

/** @param {any} spec @param {any} status @returns {Section[]} */
function ofPod(spec, status) {
  const statuses = [...(status.initContainerStatuses ?? []), ...(status.containerStatuses ?? [])];
  /** @param {string} title @returns {(container: any) => Section} */
  const section = (title) => (container) => {
    const own = statuses.find((one) => one.name === container.name);
    return [`${title} ${container.name}`, ofContainer(container, own ?? {})];
  };
  return [
    ...each(spec.initContainers, section("Init container")),
    ...each(spec.containers, section("Container")),
    ["Volumes", each(spec.volumes, ({ name, ...source }) => [name, sourceOf(source)])],
  ];
}

/** @param {any} container @param {any} status @returns {Row[]} */
function ofContainer(container, { state, lastState, ready, restartCount }) {
  const { image, command = [], args = [], ports, resources, env, envFrom, volumeMounts } = container;
  const line = [...command, ...args].map((word) => (/\s|^$/.test(word) ? JSON.stringify(word) : word));
  return [
    ["Image", image],
    ["State", stateOf(state, ready)],
    ["Restarts", restartCount || null, stateOf(lastState, false)],
    ["Command", line.length ? { text: line.join(" "), form: "block" } : null],
    ["Ports", ...each(ports, (one) => words(`${one.containerPort}/${one.protocol}`, one.name))],
    ["Requests", pairs(resources?.requests)],
    ["Limits", pairs(resources?.limits)],
    ["Startup probe", probeOf(container.startupProbe)],
    ["Readiness probe", probeOf(container.readinessProbe)],
    ["Liveness probe", probeOf(container.livenessProbe)],
    // Values may be passwords, and a summary may be on a projector.
    ["Variables", each(env, (one) => one.name).join(", ")],
    [
      "Variables from",
      ...each(envFrom, sourceOf),
      ...each(env, (one) => one.valueFrom && sourceOf(one.valueFrom)),
    ],
    [
      "Mounts",
      ...each(volumeMounts, (one) => words(one.name, "at", one.mountPath, one.readOnly && "(read-only)")),
    ],
  ];
}

/** @param {any} state @param {boolean} isReady @returns {Value} */
function stateOf(state, isReady) {
  const { running, waiting, terminated } = state ?? {};
  if (running)
    return isReady ? { text: "Running", state: "Done" } : { text: "Running, not ready", state: "Warning" };
  if (waiting)
    return { text: [waiting.reason, waiting.message].filter(Boolean).join(": "), state: "Warning" };
  return (
    terminated && {
      text: `${terminated.reason}, exit code ${terminated.exitCode}`,
      state: terminated.exitCode ? "Failed" : "Done",
    }
  );
}

/** @param {any} probe */
function probeOf(probe) {
  if (!probe) return null;
  const { httpGet, tcpSocket, grpc, exec, periodSeconds } = probe;
  const check = httpGet ? `GET ${httpGet.path}` : grpc ? "gRPC" : "TCP";
  return `${exec?.command?.join(" ") ?? `${check} on port ${(httpGet ?? tcpSocket ?? grpc)?.port}`}, every ${periodSeconds} s`;
}

/** The source of a volume or of variables. @param {object} source @returns {Value} */
function sourceOf(source) {
  const [type = "", details = {}] = Object.entries(source).find(([key]) => key !== "prefix") ?? [];
  const kind = ["ConfigMap", "Secret", "PersistentVolumeClaim"].find((one) =>
    type.toLowerCase().startsWith(one.toLowerCase()),
  );
  if (kind) return { kind, text: details.name ?? details.secretName ?? details.claimName };
  return words(type, details.server, details.path, details.fieldPath);
}
