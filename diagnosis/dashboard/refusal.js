// Turns the server's refusals into plain sentences.

/** The message of the authorizer. Quotas, Pod Security and webhooks word their refusals differently. */
const RBAC =
  /forbidden: User ".*?" cannot (?<verb>\S+) (?:path "(?<path>.*?)"|resource "(?<resource>.*?)" in API group ".*?" (?:in the namespace "(?<namespace>.*?)"|at the cluster scope))/;
/** Plain words for verbs. @type {Record<string, string>} */
const VERBS = {
  get: "read",
  patch: "change",
  update: "change",
  deletecollection: "delete",
};
/** Plain words for any access to these subresources. @type {Record<string, string>} */
const SUBRESOURCES = {
  log: "read the logs of",
  exec: "run commands in",
  portforward: "forward ports to",
  eviction: "evict",
  scale: "scale",
};
const MAX_NAMED_NAMESPACES = 5;

/** Sends the event `refusal` whenever the server refuses a request for lack of a permission. */
export const refusals = new EventTarget();

/** The only namespaces that the account can see. It is empty if there is no such limit. @type {string[]} */
let ownNamespaces = [];

/** @param {string[]} namespaces */
export function setOwnNamespaces(namespaces) {
  ownNamespaces = namespaces;
}

/**
 * Returns the text for a 403. A refusal that is not about permissions keeps the server's message.
 * @param {{message?: string}} status
 */
export function explainRefusal({ message = "" }) {
  const refused = RBAC.exec(message)?.groups;
  if (!refused) return message;
  refusals.dispatchEvent(new Event("refusal"));

  const { verb, path, resource, namespace } = refused;
  if (path) return `Your account may not use ${path}.`;
  const [plural, subresource] = resource.split("/");
  const action = SUBRESOURCES[subresource] ?? VERBS[verb] ?? verb;
  const things = subresource && !SUBRESOURCES[subresource] ? `the ${subresource} of ${plural}` : plural;
  const isLimited = ownNamespaces.length > 0;
  if (namespace) {
    const isRead = ["get", "list", "watch"].includes(verb);
    if (isRead && isLimited && !ownNamespaces.includes(namespace)) return describeLimit(plural, ownNamespaces);
    // The server treats a Namespace as an object inside that namespace.
    if (resource === "namespaces") return `Your account may not ${action} namespace ${namespace}.`;
    return `Your account may not ${action} ${things} in namespace ${namespace}.`;
  }
  if (!["list", "watch"].includes(verb)) return `Your account may not ${action} ${things}.`;
  const sentence = `Your account may not ${action} the ${things} of the whole cluster.`;
  return isLimited ? `${sentence} ${describeLimit(plural, ownNamespaces)}` : sentence;
}

/**
 * Says that the account may list `plural` only in `namespaces`.
 * @param {string} plural @param {string[]} namespaces
 */
export function describeLimit(plural, namespaces) {
  if (!namespaces.length) return `Your account may not list ${plural}.`;
  const names = namespaces.slice(0, MAX_NAMED_NAMESPACES);
  if (namespaces.length > names.length) names.push(`${namespaces.length - names.length} more`);
  const noun = namespaces.length === 1 ? "namespace" : "namespaces";
  const place = `${noun} ${new Intl.ListFormat("en-GB").format(names)}`;
  const holdsForAllKinds = namespaces.join() === ownNamespaces.join();
  return holdsForAllKinds ? `Your account can see only ${place}.` : `Your account can see ${plural} only in ${place}.`;
}
