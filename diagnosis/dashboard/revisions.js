// The revisions of a workload, and the way back to an earlier one.

import { clocks, since } from "./ages.js";
import { hasSkiffctl, perform } from "./api.js";
import { alertLine, button, h, link, show, titleOf } from "./dom.js";
import { followOffers } from "./offers.js";
import { may, resourceOf } from "./rights.js";
import { restartable } from "./tasks.js";
import { followList } from "./watch.js";
import { isOwnedBy, revisionKindOf, selectorOf } from "./workload.js";

/** @import {Subject} from "./details.js" */

/**
 * Returns to a revision, or with 0 to the previous one.
 * @param {Subject} subject
 * @param {number} revision
 * @returns {Promise<import("./messages.js").Outcome | void>}
 */
export async function undo(subject, revision) {
  const { object } = subject;
  if (object.spec.paused) throw new Error(`${titleOf(subject)} is paused. Press Resume, and then roll it back.`);
  const destination = revision ? `revision ${revision}` : "its previous revision";
  if (!confirm(`Return ${titleOf(subject)} to ${destination}?`)) return;
  const { message } = await perform({ undo: { object, revision } });
  return { content: message, about: (workload) => workload.spec.template };
}

/**
 * @param {HTMLElement} parent
 * @param {Subject} subject
 */
export function showRevisions(parent, subject) {
  const { kind, namespace, name, report } = subject;
  const error = alertLine();
  const sections = h("div.sections");
  parent.append(error, sections);
  const revisionKind = revisionKindOf(kind);
  /** @type {ReturnType<typeof describeHistory>} */
  let history = [];
  let isOffered = false;

  /** @param {typeof history[number] & {mayRollBack: boolean}} revision */
  const draw = ({ number, name, images, remarks, isCurrent, changes, mayRollBack }) => {
    const title = h("b", {}, link(revisionKind.id, namespace, name, `Revision ${number}`));
    const facts = h("div", {}, title, h("p", {}, images), h("p", {}, changes), h("small", {}, clocks(remarks)));
    if (isCurrent) return h("section.history", {}, facts, h("span.chip", {}, "current"));
    const rollBack = () => report.run(() => undo(subject, number));
    return h("section.history", {}, facts, mayRollBack && button("button", "Roll back", report.error, rollBack));
  };
  const render = () => show(sections, history.map((revision) => ({ ...revision, mayRollBack: isOffered })), draw);

  const offer = { label: "Roll back", needs: () => [may("patch", resourceOf(kind), namespace, name)] };
  followOffers(
    subject,
    () => (hasSkiffctl && !subject.isGone ? [offer] : []),
    (offers) => {
      isOffered = offers.length > 0;
      render();
    },
  );

  const path = `/apis/apps/v1/namespaces/${namespace}/${revisionKind.plural}`;
  const list = restartable(subject.signal);
  subject.watch((object) => {
    const { uid } = object.metadata;
    const query = { labelSelector: selectorOf(object) };
    list([uid, query], (signal) => {
      followList(path, query, { signal, line: error }, (/** @type {any[]} */ holders) => {
        history = describeHistory(holders.filter((holder) => isOwnedBy(holder, uid)));
        render();
      });
    });
  });
}

/**
 * Describes the revisions, the newest first.
 * @param {any[]} holders ReplicaSets or ControllerRevisions.
 */
function describeHistory(holders) {
  const revisions = holders.map(describeRevision);
  revisions.sort((a, b) => b.number - a.number);
  return revisions.map((revision, index) => ({
    ...revision,
    isCurrent: index === 0,
    changes: changesOf(revisions[index + 1]?.template, revision.template),
  }));
}

/** @param {any} holder A ReplicaSet or ControllerRevision. */
function describeRevision({
  metadata: { name, annotations, creationTimestamp },
  revision,
  data,
  spec,
  status,
}) {
  const { template } = data?.spec ?? spec;
  /** @type {{image: string}[]} */
  const containers = template.spec.containers;
  const pods = spec && (spec.replicas ? `${status?.readyReplicas ?? 0}/${spec.replicas} ready` : "no pods");
  return {
    name,
    template,
    number: Number(revision ?? annotations?.["deployment.kubernetes.io/revision"] ?? 0),
    images: containers.map((one) => one.image).join(", "),
    remarks: [pods, `created ${since(creationTimestamp)} ago`, annotations?.["kubernetes.io/change-cause"]]
      .filter(Boolean)
      .join(" · "),
  };
}

/** Names the fields in which two pod templates differ. @param {any} before @param {any} after */
function changesOf(before, after) {
  if (!before) return "";
  const [old, now] = [before, after].map(({ metadata, spec: { containers, ...rest } }) => {
    const parts = [
      ...containers,
      rest,
      metadata?.annotations,
      { ...metadata?.labels, "pod-template-hash": "" },
    ];
    return parts.flatMap((part) => Object.entries(part ?? {}).map((field) => JSON.stringify(field)));
  });
  const changed = [...old, ...now].filter((field) => old.includes(field) !== now.includes(field));
  const names = new Set(changed.map((field) => JSON.parse(field)[0].replace(/.*\//, "")));
  return names.size ? `Changes ${[...names].join(", ")}` : "";
}
