//! The graph of owners and dependents. The garbage collector uses it to plan deletions. This file
//! does no I/O.
//!
//! The graph has one node for each object, and one edge for each owner reference. An edge may lead
//! to an owner that is not in the graph. The caller finds out whether such owners exist, and passes
//! each `OwnerState` to `plan_garbage_collection`.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::framework::meta;

/// The finalizer of an object that must be deleted after its dependents.
pub(crate) const FOREGROUND: &str = "foregroundDeletion";
/// The finalizer of an object whose dependents must be kept when the object is deleted.
pub(crate) const ORPHAN: &str = "orphan";

/// The graph remembers this many owners that were deleted with the policy `Orphan`.
const ORPHANINGS_KEPT: usize = 1000;

pub(crate) type Uid = Arc<str>;

/// An API group and a kind. All tracked objects of the same kind point to a single `GroupKind`
/// through an `Arc`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct GroupKind {
    /// API group, empty for the core group.
    pub(crate) group: String,
    /// The kind's name, such as `Pod`.
    pub(crate) kind: String,
}

impl GroupKind {
    /// Returns true if `kind`, from an owner reference, refers to this kind. As in Kubernetes, the
    /// name may also be in lower case.
    pub(crate) fn matches_kind_name(&self, kind: &str) -> bool {
        self.kind == kind || self.kind.to_ascii_lowercase() == kind
    }
}

/// The part of an object's metadata that the garbage collector needs.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct TrackedObject {
    pub(crate) kind: Arc<GroupKind>,
    /// The object's namespace. It is empty for a cluster-scoped object.
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) owners: Vec<OwnerReference>,
    pub(crate) deleting: bool,
    /// True if the object has the finalizer `foregroundDeletion`, so that its dependents are
    /// deleted first.
    pub(crate) foreground: bool,
    /// True if the object has the finalizer `orphan`, so that its dependents are kept when it is
    /// deleted.
    pub(crate) orphans: bool,
}

impl TrackedObject {
    /// Extracts the fields that the garbage collector needs from an object's metadata.
    pub(crate) fn from_metadata(kind: &Arc<GroupKind>, meta: &ObjectMeta) -> Self {
        Self {
            kind: Arc::clone(kind),
            namespace: meta::namespace(meta).to_owned(),
            name: meta::name(meta).to_owned(),
            owners: meta.owner_references.clone().unwrap_or_default(),
            deleting: meta::is_deleting(meta),
            foreground: meta::has_finalizer(meta, FOREGROUND),
            orphans: meta::has_finalizer(meta, ORPHAN),
        }
    }

    /// Returns true if the object is terminating and waits until its dependents are deleted.
    fn awaits_dependents(&self) -> bool {
        self.deleting && self.foreground
    }

    /// Returns true if this object is really the owner of `dependent`. `owner` is an owner
    /// reference of `dependent` that contains this object's uid.
    ///
    /// A matching uid is not enough. The name and the kind must match too, and the owner must not
    /// be in another namespace.
    fn can_own(&self, dependent: &Self, owner: &OwnerReference) -> bool {
        self.name == owner.name
            && self.kind.matches_kind_name(&owner.kind)
            && (self.namespace.is_empty() || self.namespace == dependent.namespace)
    }

    /// Returns true if this object blocks the foreground deletion of `owner`, whose uid is `uid`.
    fn blocks_deletion_of(&self, uid: &str, owner: &Self) -> bool {
        let mut references = self.owners.iter().filter(|reference| reference.uid == uid);
        references.any(|reference| {
            reference.block_owner_deletion == Some(true) && owner.can_own(self, reference)
        })
    }
}

/// All objects that the garbage collector knows, and the dependents of each owner.
#[derive(Debug, Default)]
pub(crate) struct OwnerGraph {
    objects: HashMap<Uid, TrackedObject>,
    dependents: HashMap<Uid, BTreeSet<Uid>>,
    /// The owners that a watch has shown as deleted. Each is kept for as long as it has dependents.
    deleted: HashMap<Uid, TrackedObject>,
    /// The most recent owners that were deleted with the policy `Orphan`. A watch may show some of
    /// their dependents only later, and those dependents must be kept too.
    orphaning: VecDeque<Uid>,
}

impl OwnerGraph {
    /// Adds or updates an object. Returns the uids of the objects that the garbage collector must
    /// check again because of this change.
    pub(crate) fn insert_or_update(&mut self, uid: Uid, object: TrackedObject) -> Vec<Uid> {
        self.deleted.remove(&uid);
        let old = self.objects.insert(Arc::clone(&uid), object.clone());
        let old_owners = old.as_ref().map(|old| old.owners.as_slice()).unwrap_or_default();
        for owner in old_owners {
            if !object.owners.iter().any(|current| current.uid == owner.uid) {
                self.unlink_dependent(&owner.uid, &uid);
            }
        }
        for owner in &object.owners {
            self.dependents
                .entry(Uid::from(owner.uid.as_str()))
                .or_default()
                .insert(Arc::clone(&uid));
        }
        let mut needs_pass = Vec::new();
        // This object may have been the last dependent that blocked an owner's deletion, so check
        // the waiting owners again.
        needs_pass.extend(
            old_owners
                .iter()
                .map(|owner| Uid::from(owner.uid.as_str()))
                .filter(|owner| self.is_awaiting_dependents(owner)),
        );
        let has_finalizer_to_handle = object.deleting && (object.foreground || object.orphans);
        let owners_changed = old.as_ref().is_none_or(|old| old.owners != object.owners);
        // If the object is terminating and has the finalizer `orphan` or `foregroundDeletion`,
        // check it again after every change. A second delete request may have changed the
        // propagation policy.
        let deletion_changed = has_finalizer_to_handle && old.as_ref() != Some(&object);
        if deletion_changed || (owners_changed && !object.owners.is_empty()) {
            needs_pass.push(uid);
        }
        needs_pass
    }

    /// Removes an object that was deleted. Returns the uids of the objects that need a pass: the
    /// object's dependents, and the owners that were waiting for its deletion.
    pub(crate) fn remove(&mut self, uid: &str) -> Vec<Uid> {
        if let Some(owner) = self.objects.get(uid).filter(|_| self.dependents.contains_key(uid)) {
            self.deleted.insert(uid.into(), owner.clone());
        }
        self.remove_object_from_graph(uid)
    }

    /// Stops tracking all objects of a kind, without treating them as deleted. Returns the uids of
    /// the objects that the garbage collector must check again.
    pub(crate) fn forget_kind(&mut self, kind: &GroupKind) -> Vec<Uid> {
        let of_kind = self.objects.iter().filter(|(_, object)| *object.kind == *kind);
        let uids: Vec<Uid> = of_kind.map(|(uid, _)| Arc::clone(uid)).collect();
        uids.iter().flat_map(|uid| self.remove_object_from_graph(uid)).collect()
    }

    /// Records that the owner `uid` is being deleted with the policy `Orphan`, so that its
    /// dependents are kept.
    pub(crate) fn remember_owner_keeps_dependents(&mut self, uid: &str) {
        self.orphaning.push_front(uid.into());
        self.orphaning.truncate(ORPHANINGS_KEPT);
    }

    /// Returns true if a watch has shown the deletion of the object that the reference `owner`
    /// points to.
    pub(crate) fn was_deleted(&self, object: &TrackedObject, owner: &OwnerReference) -> bool {
        self.deleted.get(owner.uid.as_str()).is_some_and(|known| known.can_own(object, owner))
    }

    fn remove_object_from_graph(&mut self, uid: &str) -> Vec<Uid> {
        let mut needs_pass: Vec<Uid> =
            self.dependents.get(uid).into_iter().flatten().cloned().collect();
        if let Some(old) = self.objects.remove(uid) {
            for owner in &old.owners {
                self.unlink_dependent(&owner.uid, uid);
                if self.is_awaiting_dependents(&owner.uid) {
                    needs_pass.push(Uid::from(owner.uid.as_str()));
                }
            }
        }
        needs_pass
    }

    fn unlink_dependent(&mut self, owner: &str, dependent: &str) {
        if let Some(dependents) = self.dependents.get_mut(owner) {
            dependents.remove(dependent);
            if dependents.is_empty() {
                self.dependents.remove(owner);
                self.deleted.remove(owner);
            }
        }
    }

    fn is_awaiting_dependents(&self, uid: &str) -> bool {
        self.objects.get(uid).is_some_and(TrackedObject::awaits_dependents)
    }

    pub(crate) fn get(&self, uid: &str) -> Option<&TrackedObject> {
        self.objects.get(uid)
    }

    /// Returns the objects that have an owner reference to `uid`.
    pub(crate) fn dependents(&self, uid: &str) -> impl Iterator<Item = (&Uid, &TrackedObject)> {
        self.dependents
            .get(uid)
            .into_iter()
            .flatten()
            .filter_map(|uid| self.objects.get_key_value(uid))
    }

    /// Returns the state of an owner according to the graph. Returns `None` if the graph does not
    /// contain the owner, so that the API server must be asked.
    pub(crate) fn owner_state(
        &self,
        object: &TrackedObject,
        owner: &OwnerReference,
    ) -> Option<OwnerState> {
        let known =
            self.objects.get(owner.uid.as_str()).filter(|known| known.can_own(object, owner))?;
        Some(if known.awaits_dependents() {
            OwnerState::AwaitingDependents
        } else {
            OwnerState::Alive
        })
    }

    /// Returns true if the garbage collector has nothing to do for the object. That is the case if
    /// the object is not terminating, all of its owners exist, and no owner is being deleted in the
    /// foreground.
    pub(crate) fn needs_no_garbage_collection(&self, uid: &str) -> bool {
        self.get(uid).is_some_and(|object| {
            let is_alive = |owner| self.owner_state(object, owner) == Some(OwnerState::Alive);
            !object.deleting && object.owners.iter().all(is_alive)
        })
    }

    /// Decides what the garbage collector must do with an object, such as deleting it or removing a
    /// finalizer. `owner_states` contains the state of each of the object's owners, in the same
    /// order.
    pub(crate) fn plan_garbage_collection(
        &self,
        uid: &str,
        object: &TrackedObject,
        owner_states: &[OwnerState],
    ) -> GcAction {
        if object.deleting {
            if object.orphans {
                return GcAction::Orphan(
                    self.dependents(uid).map(|(uid, _)| Arc::clone(uid)).collect(),
                );
            }
            if object.foreground {
                return self.plan_foreground_deletion(uid, object);
            }
            return GcAction::Nothing;
        }
        let owners_in_state = |wanted: OwnerState| {
            object.owners.iter().zip(owner_states).filter(move |(_, state)| **state == wanted)
        };
        let uids = |wanted| owners_in_state(wanted).map(|(owner, _)| owner.uid.clone());
        if object.owners.is_empty() {
            return GcAction::Nothing;
        }
        let is_orphan = uids(OwnerState::Gone).any(|owner| self.orphaning.contains(&owner.into()));
        if is_orphan || owners_in_state(OwnerState::Alive).next().is_some() {
            let owners_to_remove: Vec<String> =
                uids(OwnerState::Gone).chain(uids(OwnerState::AwaitingDependents)).collect();
            return if owners_to_remove.is_empty() {
                GcAction::Nothing
            } else {
                GcAction::RemoveOwners(owners_to_remove)
            };
        }
        let has_dependents = self.dependents(uid).next().is_some();
        if owners_in_state(OwnerState::AwaitingDependents).next().is_some() && has_dependents {
            // In a foreground deletion, each object waits until its dependents are gone. If objects
            // own each other in a cycle, they would wait forever. A dependent that is already
            // waiting is a sign of such a cycle. In that case set `unblock`, so that this object's
            // owners stop waiting for it.
            let cycle = self.dependents(uid).any(|(_, dependent)| dependent.awaits_dependents());
            return GcAction::Delete { policy: PropagationPolicy::Foreground, unblock: cycle };
        }
        let policy = match (object.orphans, object.foreground) {
            (true, _) => PropagationPolicy::Orphan,
            (false, true) => PropagationPolicy::Foreground,
            (false, false) => PropagationPolicy::Background,
        };
        GcAction::Delete { policy, unblock: false }
    }

    fn plan_foreground_deletion(&self, uid: &str, owner: &TrackedObject) -> GcAction {
        let is_blocked =
            self.dependents(uid).any(|(_, dependent)| dependent.blocks_deletion_of(uid, owner));
        // Skip dependents that are already terminating. Otherwise terminating objects that own each
        // other would queue each other forever.
        let living = self.dependents(uid).filter(|(_, dependent)| !dependent.deleting);
        let living = living.map(|(uid, _)| Arc::clone(uid)).collect();
        if is_blocked { GcAction::QueueDependents(living) } else { GcAction::Release(living) }
    }
}

/// The state of an object's owner, as far as it matters for garbage collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OwnerState {
    /// The owner exists and is not waiting for its dependents to be deleted.
    Alive,
    /// The owner is terminating, and waits for its dependents to be deleted.
    AwaitingDependents,
    /// The owner does not exist.
    Gone,
}

/// The propagation policy of a deletion, which decides what happens to the dependents of the
/// deleted object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PropagationPolicy {
    /// The dependents are kept.
    Orphan,
    /// The dependents are deleted before their owner.
    Foreground,
    /// The dependents are deleted after their owner.
    Background,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum GcAction {
    Nothing,
    /// Remove the object from the owner references of these dependents, and then remove the
    /// object's finalizer `orphan`.
    Orphan(Vec<Uid>),
    /// The object's deletion is still blocked. Queue a pass for each of these dependents.
    QueueDependents(Vec<Uid>),
    /// Remove the object's finalizer `foregroundDeletion`, because no dependent with
    /// `blockOwnerDeletion` is left. The list contains the remaining dependents, which do not block
    /// the object. Their deletion is requested first, but the object does not wait until they are
    /// gone.
    Release(Vec<Uid>),
    /// Remove the owner references with these uids from the object. The object is kept, because it
    /// has another owner or because an owner has orphaned it.
    RemoveOwners(Vec<String>),
    /// Delete the object, because it has no living owner left.
    Delete {
        policy: PropagationPolicy,
        /// If true, first set `blockOwnerDeletion` to false in the object's owner references,
        /// because the object and its owners would wait for each other.
        unblock: bool,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    fn replica_set_kind() -> Arc<GroupKind> {
        Arc::new(GroupKind { group: "apps".into(), kind: "ReplicaSet".into() })
    }

    fn object_with_owners(
        name: &str,
        owners: &[&str],
        finalizers: Option<&[&str]>,
    ) -> (Uid, TrackedObject) {
        let mut meta = testing::meta(name);
        meta.owner_references = Some(
            owners
                .iter()
                .flat_map(|owner| testing::controlled_by("ReplicaSet", &format!("uid-{owner}")))
                .collect(),
        );
        if let Some(finalizers) = finalizers {
            meta.deletion_timestamp = Some(meta::time(meta::now()));
            meta.finalizers = Some(finalizers.iter().map(|name| (*name).to_owned()).collect());
        }
        (Uid::from(meta::uid(&meta)), TrackedObject::from_metadata(&replica_set_kind(), &meta))
    }

    fn graph_of(objects: &[(Uid, TrackedObject)]) -> OwnerGraph {
        let mut graph = OwnerGraph::default();
        for (uid, object) in objects {
            graph.insert_or_update(Arc::clone(uid), object.clone());
        }
        graph
    }

    /// Returns the action for the object `name`. Owners that are not in the graph are treated as
    /// deleted.
    fn planned_action(graph: &OwnerGraph, name: &str) -> GcAction {
        let uid = format!("uid-{name}");
        let object = graph.get(&uid).unwrap();
        let verdicts: Vec<OwnerState> = object
            .owners
            .iter()
            .map(|owner| graph.owner_state(object, owner).unwrap_or(OwnerState::Gone))
            .collect();
        graph.plan_garbage_collection(&uid, object, &verdicts)
    }

    #[test]
    fn an_object_is_deleted_after_its_last_owner() {
        let background = GcAction::Delete { policy: PropagationPolicy::Background, unblock: false };
        let uids = |names: &[&str]| {
            names.iter().map(|name| Uid::from(format!("uid-{name}"))).collect::<Vec<_>>()
        };
        type Case = (&'static str, Vec<(Uid, TrackedObject)>, GcAction);
        let cases: Vec<Case> = vec![
            ("no owners", vec![object_with_owners("x", &[], None)], GcAction::Nothing),
            (
                "owner there",
                vec![object_with_owners("o", &[], None), object_with_owners("x", &["o"], None)],
                GcAction::Nothing,
            ),
            ("owner gone", vec![object_with_owners("x", &["o"], None)], background.clone()),
            (
                "one of two gone",
                vec![
                    object_with_owners("o", &[], None),
                    object_with_owners("x", &["o", "p"], None),
                ],
                GcAction::RemoveOwners(vec!["uid-p".into()]),
            ),
            (
                "owner waits for it",
                vec![
                    object_with_owners("o", &[], Some(&[FOREGROUND])),
                    object_with_owners("x", &["o"], None),
                ],
                background,
            ),
            (
                "owner waits and it has dependents",
                vec![
                    object_with_owners("o", &[], Some(&[FOREGROUND])),
                    object_with_owners("x", &["o"], None),
                    object_with_owners("y", &["x"], None),
                ],
                GcAction::Delete { policy: PropagationPolicy::Foreground, unblock: false },
            ),
            (
                "a cycle",
                vec![
                    object_with_owners("o", &["x"], Some(&[FOREGROUND])),
                    object_with_owners("x", &["o"], None),
                ],
                GcAction::Delete { policy: PropagationPolicy::Foreground, unblock: true },
            ),
            (
                "waits for its dependents",
                vec![
                    object_with_owners("x", &[], Some(&[FOREGROUND])),
                    object_with_owners("y", &["x"], None),
                ],
                GcAction::QueueDependents(uids(&["y"])),
            ),
            (
                "a cycle that was deleted at once",
                vec![
                    object_with_owners("x", &["y"], Some(&[FOREGROUND])),
                    object_with_owners("y", &["x"], Some(&[FOREGROUND])),
                ],
                GcAction::QueueDependents(vec![]),
            ),
            (
                "waited long enough",
                vec![object_with_owners("x", &[], Some(&[FOREGROUND]))],
                GcAction::Release(vec![]),
            ),
            (
                "orphans its dependents",
                vec![
                    object_with_owners("x", &[], Some(&[ORPHAN])),
                    object_with_owners("y", &["x"], None),
                ],
                GcAction::Orphan(uids(&["y"])),
            ),
            (
                "deleting already",
                vec![object_with_owners("x", &["o"], Some(&["example.com/hold"]))],
                GcAction::Nothing,
            ),
        ];
        for (name, objects, expected) in cases {
            assert_eq!(planned_action(&graph_of(&objects), "x"), expected, "{name}");
        }
    }

    #[test]
    fn an_owner_in_another_namespace_does_not_count() {
        let (uid, mut owner) = object_with_owners("o", &[], None);
        owner.namespace = "elsewhere".into();
        let graph = graph_of(&[(uid, owner), object_with_owners("x", &["o"], None)]);
        let child = graph.get("uid-x").unwrap();
        assert_eq!(graph.owner_state(child, &child.owners[0]), None, "the server decides");
        let (uid, mut owner) = object_with_owners("o", &[], None);
        owner.namespace = String::new();
        let graph = self::graph_of(&[(uid, owner), object_with_owners("x", &["o"], None)]);
        let child = graph.get("uid-x").unwrap();
        assert_eq!(
            graph.owner_state(child, &child.owners[0]),
            Some(OwnerState::Alive),
            "cluster-scoped owners are fine"
        );
    }

    #[test]
    fn changes_queue_owners_and_dependents() {
        let mut graph = graph_of(&[
            object_with_owners("o", &[], None),
            object_with_owners("x", &["o"], None),
            object_with_owners("y", &["o"], None),
        ]);
        let uids = |names: &[&str]| {
            names.iter().map(|name| Uid::from(format!("uid-{name}"))).collect::<Vec<_>>()
        };
        let (uid, deleting) = object_with_owners("o", &[], Some(&[FOREGROUND]));
        assert_eq!(graph.insert_or_update(Arc::clone(&uid), deleting.clone()), uids(&["o"]));
        assert_eq!(graph.insert_or_update(uid, deleting), vec![], "nothing changed");
        assert_eq!(graph.remove("uid-x"), uids(&["o"]), "its owner waits for it");
        assert_eq!(graph.remove("uid-o"), uids(&["y"]), "what it owned");
    }

    #[test]
    fn a_dependent_that_appears_after_its_orphaning_stays() {
        let mut graph = graph_of(&[object_with_owners("x", &["o"], None)]);
        graph.remember_owner_keeps_dependents("uid-o");
        assert_eq!(planned_action(&graph, "x"), GcAction::RemoveOwners(vec!["uid-o".into()]));
    }

    #[test]
    fn a_change_of_the_policy_queues_the_owner() {
        let mut graph = graph_of(&[object_with_owners("o", &[], Some(&[FOREGROUND]))]);
        let (uid, orphaning) = object_with_owners("o", &[], Some(&[ORPHAN]));
        assert_eq!(graph.insert_or_update(Arc::clone(&uid), orphaning), [uid]);
    }
}
