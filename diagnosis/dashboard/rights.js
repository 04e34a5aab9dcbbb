// Knows what the account may do, so that the page offers nothing else. The server still checks each request.
//
// One SelfSubjectRulesReview gives the rules for the whole cluster, and names the namespaces in which the account
// has further rules. Each of those namespaces takes one more review. Nothing polls: the rules are read again after
// each navigation and after each refusal.

import { allKinds, send } from "./api.js";
import { compare, route, sleep } from "./dom.js";
import { refusals, setOwnNamespaces } from "./refusal.js";

/**
 * @typedef {{
 *   verbs?: string[], apiGroups?: string[], resources?: string[], resourceNames?: string[], nonResourceURLs?: string[],
 * }} Rule
 * @typedef {{cluster: Rule[], namespaces: Map<string, Rule[]>, visible: string[]}} Rights
 */

const REVIEWS = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
/** These two names are explained in apiserver/src/authz/review.rs. */
const WHOLE_CLUSTER = "*";
const NAMESPACES_ANNOTATION = "skiff.dev/namespaces";
/** After this time without an answer, the page continues with the rules that it knows. */
const REVIEW_MILLIS = 5000;
const RETRY_MILLIS = 2000;
/** If the server cannot tell the rules, the page offers everything. @type {Rule[]} */
const ALL_RULES = [{ verbs: ["*"], apiGroups: ["*"], resources: ["*"], nonResourceURLs: ["*"] }];

/** Sends the event `change` when the account has gained or lost a permission. */
export const rightsChanges = new EventTarget();

/** @type {Rights | undefined} */
let known;
/** The review that is under way. @type {Promise<Rights> | undefined} */
let pending;

/**
 * Whether the account may do this. `resource` is written as for `kubectl auth can-i`, such as "pods/exec",
 * "deployments.apps/scale" or "/metrics". The namespace "" means the whole cluster.
 * @param {string} verb @param {string} resource
 */
export async function may(verb, resource, namespace = "", name = "") {
  const { cluster, namespaces } = await currentRights();
  const rules = namespaces.get(namespace) ?? cluster;
  return allows(rules, verb, resource, name);
}

/** @param {import("./api.js").Kind} kind */
export const resourceOf = ({ plural, group }) => (group ? `${plural}.${group}` : plural);

/**
 * The namespaces in which the account may do this, or `[""]` if it may do this everywhere.
 * @param {string} verb @param {string} resource
 */
export async function namespacesFor(verb, resource) {
  const { cluster, namespaces } = await currentRights();
  if (allows(cluster, verb, resource)) return [""];
  return [...namespaces].filter(([, rules]) => allows(rules, verb, resource)).map(([name]) => name);
}

/** The namespaces in which the account may list any kind. The name "" stands for all namespaces. */
export async function visibleNamespaces() {
  return (await currentRights()).visible;
}

/** Reads the rules again. Questions wait for the result. */
export function reviewRights() {
  pending ??= update().finally(() => (pending = undefined));
  return pending;
}
refusals.addEventListener("refusal", reviewRights);

const currentRights = () => pending ?? known ?? reviewRights();

async function update() {
  const before = known;
  known = await readUntilKnown();
  setOwnNamespaces(known.visible.includes("") ? [] : known.visible);
  if (before && fingerprint(before) !== fingerprint(known)) rightsChanges.dispatchEvent(new Event("change"));
  return known;
}

/** Never fails. While the master does not answer, the known rules stay. */
async function readUntilKnown() {
  for (;;) {
    try {
      return await readRights(known && AbortSignal.timeout(REVIEW_MILLIS));
    } catch {
      if (known) return known;
      await sleep(RETRY_MILLIS);
    }
  }
}

/** @param {AbortSignal} [signal] @returns {Promise<Rights>} */
async function readRights(signal) {
  const { rules: cluster, bound } = await review(WHOLE_CLUSTER, signal);
  if (allows(cluster, "*", "*.*")) return { cluster, namespaces: new Map(), visible: [""] };

  const names = (bound ?? route().namespace ?? "").split(",").filter(Boolean).sort(compare);
  const reviews = await Promise.all(names.map((name) => review(name, signal)));
  const namespaces = new Map(names.map((name, at) => [name, reviews[at].rules]));

  const kinds = await allKinds().catch(() => []);
  const resources = ["pods", ...kinds.filter((kind) => kind.namespaced).map(resourceOf)];
  /** @param {Rule[]} rules */
  const listed = (rules) => resources.filter((resource) => allows(rules, "list", resource)).length;
  const listedEverywhere = listed(cluster);
  const visible = names.filter((_, at) => listed(reviews[at].rules) > listedEverywhere);
  return { cluster, namespaces, visible: listedEverywhere ? ["", ...visible] : visible };
}

/**
 * Reads the rules that apply in a namespace, which include the rules for the whole cluster.
 * @param {string} namespace @param {AbortSignal} [signal] @returns {Promise<{rules: Rule[], bound?: string}>}
 */
async function review(namespace, signal) {
  const question = { apiVersion: "authorization.k8s.io/v1", kind: "SelfSubjectRulesReview", spec: { namespace } };
  // Only the first review waits for a lost master, as a read does. Later ones fail at once, and the known rules stay.
  const answer = await send("POST", REVIEWS, question, { isRead: !known, signal }).catch((error) => {
    if (error.code !== 403) throw error;
  });
  if (!answer || answer.status.incomplete) return { rules: ALL_RULES };
  const { resourceRules, nonResourceRules } = answer.status;
  const rules = [...(resourceRules ?? []), ...(nonResourceRules ?? [])];
  return { rules, bound: answer.metadata?.annotations?.[NAMESPACES_ANNOTATION] };
}

/** Decides as RBAC does. @param {Rule[]} rules @param {string} verb @param {string} resource */
function allows(rules, verb, resource, name = "") {
  const withVerb = rules.filter((rule) => covers(rule.verbs, verb));
  if (resource.startsWith("/")) {
    const patterns = withVerb.flatMap((rule) => rule.nonResourceURLs ?? []);
    return patterns.some((url) => (url.endsWith("*") ? resource.startsWith(url.slice(0, -1)) : url === resource));
  }
  const [qualified, subresource] = resource.split("/");
  const [plural, ...group] = qualified.split(".");
  const spellings = subresource ? [`${plural}/${subresource}`, `*/${subresource}`] : [plural];
  return withVerb.some(
    ({ apiGroups, resources, resourceNames }) =>
      covers(apiGroups, group.join(".")) &&
      spellings.some((spelling) => covers(resources, spelling)) &&
      (!resourceNames?.length || resourceNames.includes(name)),
  );
}

/** @param {string[] | undefined} values @param {string} wanted */
const covers = (values, wanted) => values?.some((value) => value === "*" || value === wanted);

/** The server sends the rules in no fixed order. @param {Rights} rights */
function fingerprint({ cluster, namespaces }) {
  const scopes = new Map([["", cluster], ...namespaces]);
  const all = [...scopes].flatMap(([name, rules]) => rules.map((rule) => name + JSON.stringify(rule)));
  return [...new Set(all)].sort().join();
}
