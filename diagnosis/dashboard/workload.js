// How a workload or Service relates to its pods and revisions.

export const ROLLED_OUT = ["Deployment", "StatefulSet", "DaemonSet"];

/**
 * The kind in the group `apps` that stores the revisions of a kind of workload.
 * @param {import("./api.js").Kind} kind
 */
export function revisionKindOf(kind) {
  const id = kind.id === "Deployment" ? "ReplicaSet" : "ControllerRevision";
  return { id, plural: `${id.toLowerCase()}s` };
}

/** The label selector of an object's pods, as text. @param {any} object */
export function selectorOf(object) {
  /** @type {{matchLabels?: object, matchExpressions?: {key: string, operator: string, values?: string[]}[]}} */
  const { matchLabels, matchExpressions = [], ...plain } = object.spec?.selector ?? {};
  const pairs = Object.entries(matchLabels ?? plain).map((pair) => pair.join("="));
  const expressions = matchExpressions.map(
    ({ key, operator, values }) =>
      ({ Exists: key, DoesNotExist: `!${key}` })[operator] ?? `${key} ${operator.toLowerCase()} (${values})`,
  );
  return [...pairs, ...expressions].join();
}

/**
 * @param {any} child
 * @param {string} uid
 * @returns {boolean}
 */
export function isOwnedBy(child, uid) {
  return child.metadata.ownerReferences?.some((/** @type {any} */ owner) => owner.uid === uid) ?? false;
}
