// Words the questions before a deletion, which name what else will be deleted.
//
// An object of any kind can own objects of any other kind. So this module reads the metadata of all
// kinds that the account may list, and follows the owner references as the garbage collector does.

import { discover, json, pathOf } from "./api.js";
import { compare, count, titleOf } from "./dom.js";
import { may, namespacesFor, resourceOf } from "./rights.js";

/**
 * @import {Kind} from "./api.js"
 * @import {Subject} from "./details.js"
 * @typedef {{kind: Kind, metadata: any}} Entry
 *
 * What could be read. `failed` has the kinds whose list failed, and `hidden` has the kinds that the
 * account may list only in part or not at all.
 * @typedef {{entries: Entry[], failed: Kind[], hidden: Kind[]}} Inventory
 */

const METADATA = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io, application/json";
/** A kind whose server hangs must not prevent the question. */
const READ_MILLIS = 10_000;
const MAX_NAMES = 3;

/** @param {Subject} subject */
export async function deletionQuestion(subject) {
  const { kind, object } = subject;
  const signal = AbortSignal.any([subject.signal, AbortSignal.timeout(READ_MILLIS)]);
  const inventory = await readInventory(subject, signal);
  const dependents = findDependents(object, inventory.entries, await goesWith(subject, signal));
  const claims = [{ kind, metadata: object.metadata }, ...dependents].filter(
    (entry) => entry.kind.id === "PersistentVolumeClaim",
  );

  const content = kind.id === "Namespace" ? " with everything in it" : "";
  const lines = [`Delete ${titleOf(subject)}${content}?`, ...remarksOn(subject, inventory)];
  if (dependents.length) lines.push("This also deletes:", ...describeByKind(dependents));
  lines.push(...(await describeData(claims, signal)));
  if (inventory.failed.length) {
    const failed = someOf(inventory.failed.map(({ plural }) => plural));
    lines.push(`More may be deleted, because these kinds could not be read: ${failed}.`);
  }
  return lines.join("\n");
}

/**
 * The question before scaling, or "" if scaling deletes nothing but pods.
 * @param {Subject} subject
 * @param {number} replicas
 */
export function scaleQuestion(subject, replicas) {
  const { spec } = subject.object;
  if (subject.kind.id !== "StatefulSet" || replicas >= spec.replicas || !deletesClaims(spec, "whenScaled")) return "";
  return (
    `Scale ${titleOf(subject)} to ${count(replicas, "replica")}?\n` +
    `Its retention policy deletes the volume claims of ${count(spec.replicas - replicas, "pod")}. ` +
    "Their data is deleted too, unless the reclaim policy of their volumes is Retain."
  );
}

/**
 * @param {any} spec The spec of a StatefulSet.
 * @param {"whenDeleted" | "whenScaled"} occasion
 */
function deletesClaims(spec, occasion) {
  return spec.volumeClaimTemplates?.length > 0 && spec.persistentVolumeClaimRetentionPolicy?.[occasion] === "Delete";
}

/**
 * Reads the objects that could depend on the subject. An object in a namespace owns nothing outside it.
 * @param {Subject} subject
 * @param {AbortSignal} signal
 */
async function readInventory({ namespace }, signal) {
  /** @type {Kind[]} */
  const versions = await discover();
  const kinds = versions
    .filter((kind) => kind === versions.find(({ id }) => id === kind.id))
    .filter((kind) => kind.kind !== "Event" && (kind.namespaced || !namespace));

  /** @type {Inventory} */
  const inventory = { entries: [], failed: [], hidden: [] };
  /** @param {Kind} kind */
  const read = async (kind) => {
    const resource = resourceOf(kind);
    let namespaces = [namespace];
    if (!(await may("list", resource, namespace))) {
      inventory.hidden.push(kind);
      namespaces = kind.namespaced && !namespace ? await namespacesFor("list", resource) : [];
    }
    for (const one of namespaces) {
      const { items } = await json(pathOf(kind, one), { accept: METADATA, signal });
      for (const { metadata } of items ?? []) inventory.entries.push({ kind, metadata });
    }
  };
  await Promise.all(kinds.map((kind) => read(kind).catch(() => inventory.failed.push(kind))));
  return inventory;
}

/**
 * Returns a test for the objects that are deleted with the subject, even if it does not own them.
 * @param {Subject} subject
 * @param {AbortSignal} signal
 * @returns {Promise<(entry: Entry) => boolean>}
 */
async function goesWith({ kind, name, object: { spec } }, signal) {
  switch (kind.id) {
    case "Namespace":
      return ({ metadata }) => metadata.namespace === name;
    case "CustomResourceDefinition":
      return (entry) => isDefinedBy(spec, entry.kind);
    case "ServiceAccount":
      return (entry) =>
        entry.kind.id === "Secret" && entry.metadata.annotations?.["kubernetes.io/service-account.name"] === name;
    case "Node": {
      const path = `/api/v1/pods?${new URLSearchParams({ fieldSelector: `spec.nodeName=${name}` })}`;
      // If the pods cannot be read, the question still mentions them, but without their names.
      const { items } = await json(path, { accept: METADATA, signal }).catch(() => ({}));
      const uids = new Set(items?.map((/** @type {any} */ pod) => pod.metadata.uid));
      return ({ metadata }) => uids.has(metadata.uid);
    }
    default:
      return () => false;
  }
}

/**
 * @param {any} spec The spec of a CustomResourceDefinition.
 * @param {Kind} kind
 */
const isDefinedBy = (spec, kind) => kind.group === spec.group && kind.plural === spec.names.plural;

/**
 * Finds the objects that are deleted with `object`. An object stays while one of its owners stays.
 * @param {any} object
 * @param {Entry[]} entries
 * @param {(entry: Entry) => boolean} goesToo
 */
function findDependents(object, entries, goesToo) {
  // Two kinds may be views of the same objects.
  const staying = new Map(entries.map((entry) => [entry.metadata.uid, entry]));
  staying.delete(object.metadata.uid);
  const deleted = new Set([object.metadata.uid]);
  /** @param {Entry} entry */
  const losesItsOwners = ({ metadata }) => {
    /** @type {{uid: string}[]} */
    const owners = metadata.ownerReferences ?? [];
    return owners.some(({ uid }) => deleted.has(uid)) && !owners.some(({ uid }) => staying.has(uid));
  };

  /** @type {Entry[]} */
  let dependents = [];
  for (;;) {
    const next = [...staying.values()].filter((entry) => goesToo(entry) || losesItsOwners(entry));
    if (next.length === 0) return dependents;
    dependents = dependents.concat(next);
    for (const { metadata } of next) {
      staying.delete(metadata.uid);
      deleted.add(metadata.uid);
    }
  }
}

/**
 * The consequences that a list of objects does not show.
 * @param {Subject} subject
 * @param {Inventory} inventory
 * @returns {string[]}
 */
function remarksOn({ kind, object: { spec, status } }, { entries, failed, hidden }) {
  const unread = [...failed, ...hidden];
  const remarks = [];
  if (kind.id === "CustomResourceDefinition") {
    const number = entries.filter((entry) => isDefinedBy(spec, entry.kind)).length;
    // Without a served version, the objects exist but cannot be listed.
    const isServed = spec.versions.some((/** @type {any} */ version) => version.served);
    const isCounted = isServed && !unread.some((other) => isDefinedBy(spec, other));
    const objects = isCounted ? `its ${count(number, "object")}` : "all its objects";
    remarks.push(`The kind ${spec.names.kind} is deleted with ${objects}.`);
  }
  if (kind.id === "Node")
    remarks.push("The pods on this node are deleted too, unless its agent registers the node again.");
  if (kind.id === "Pod" && spec.volumes?.some((/** @type {any} */ volume) => volume.emptyDir))
    remarks.push("The data in its emptyDir volumes is deleted too.");
  if (kind.id === "StatefulSet" && deletesClaims(spec, "whenDeleted"))
    remarks.push("Its retention policy deletes its volume claims too.");
  if (kind.id === "PersistentVolume") {
    const policy = spec.persistentVolumeReclaimPolicy;
    remarks.push(`Its data ${policy === "Delete" ? "is deleted too" : "stays"}, because its reclaim policy is ${policy}.`);
    if (status?.phase === "Bound")
      remarks.push(`The deletion waits until the claim ${spec.claimRef.namespace}/${spec.claimRef.name} is deleted.`);
  }
  const hasPods = (spec?.template ?? spec?.jobTemplate) !== undefined;
  if (hasPods && unread.some(({ id }) => ["Pod", "ReplicaSet", "Job"].includes(id)))
    remarks.push("Its pods are deleted too.");
  return remarks;
}

/** @param {Entry[]} entries */
function describeByKind(entries) {
  const kinds = [...new Set(entries.map(({ kind }) => kind))];
  kinds.sort((a, b) => compare(a.id, b.id));
  return kinds.map((kind) => {
    const names = entries.filter((entry) => entry.kind === kind).map(({ metadata }) => metadata.name);
    const noun = names.length === 1 ? kind.kind.toLowerCase() : kind.plural;
    return `• ${names.length} ${noun}: ${someOf(names)}`;
  });
}

/**
 * Says what happens to the data of claims that are deleted.
 * @param {Entry[]} claims
 * @param {AbortSignal} signal
 */
async function describeData(claims, signal) {
  if (claims.length === 0) return [];
  /** @type {{items: any[]} | undefined} */
  const list = await json("/api/v1/persistentvolumes", { signal }).catch(() => undefined);
  if (!list) {
    const names = nameClaims(claims.map(({ metadata }) => metadata.name));
    return [`The data in ${names} is deleted too, unless the volume's reclaim policy is Retain.`];
  }

  const uids = new Set(claims.map(({ metadata }) => metadata.uid));
  const volumes = list.items.filter(({ spec }) => uids.has(spec.claimRef?.uid));
  const policies = new Set(volumes.map(({ spec }) => spec.persistentVolumeReclaimPolicy));
  return [...policies].sort().map((policy) => {
    const affected = volumes.filter(({ spec }) => spec.persistentVolumeReclaimPolicy === policy);
    const names = nameClaims(affected.map(({ spec }) => spec.claimRef.name));
    const fate = policy === "Delete" ? "is deleted too" : "stays";
    return `The data in ${names} ${fate}, because the volume's reclaim policy is ${policy}.`;
  });
}

/** @param {string[]} names */
const nameClaims = (names) => `${names.length === 1 ? "claim" : "claims"} ${someOf(names)}`;

/** @param {string[]} names */
function someOf(names) {
  const first = names.toSorted(compare).slice(0, MAX_NAMES).join(", ");
  return names.length > MAX_NAMES ? `${first} and ${names.length - MAX_NAMES} more` : first;
}
