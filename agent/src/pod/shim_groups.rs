//! Chooses the shim of a new sandbox, on a node where several pods share a shim.
//!
//! [`crate::runtime::shims`] explains shims and their groups. With `--pods-per-shim`, a new sandbox
//! joins the group of running sandboxes, if a group has room. Otherwise it starts a new shim, and
//! so founds a new group. The groups are computed from the labels of the running sandboxes, so a
//! restart of the agent loses nothing.
//!
//! A shim exists only while it has containers, and a sandbox should join only a shim that exists.
//! If the shim is just exiting, the sandbox's start fails. If the shim has already gone, containerd
//! starts a new shim under the old name, which later leaves its socket file behind. Three rules
//! avoid both cases:
//!
//! - While a founder starts, all other new sandboxes wait. They can then join the founder's group.
//! - The agent kills a sandbox only after other sandboxes have finished joining its group.
//! - The replacement of a dead sandbox avoids the old group, because the shim may have crashed.
//!
//! If a start in a shared shim fails nevertheless, it is repeated with a new shim.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, watch};

use crate::config::Config;
use crate::runtime::{Container, Runtime, RuntimeError, labels, shims};

/// The longest time for which the removal of a sandbox waits for the starts of other sandboxes.
const MAX_WAIT_FOR_JOINS: Duration = Duration::from_secs(10);

/// The state that the pod workers of a node need in order to share shims.
pub(crate) struct ShimGroups {
    pods_per_shim: usize,
    /// A new sandbox holds this lock while it chooses its group. A founder keeps the lock until it
    /// has started.
    turn: Mutex<()>,
    changes: watch::Sender<Changes>,
}

/// The changes to the groups that have begun, but that the running sandboxes may not show yet.
#[derive(Default)]
struct Changes {
    /// The group that each starting sandbox joins, by the UID of the sandbox's pod.
    joining: BTreeMap<String, String>,
    /// The IDs of the sandboxes that are about to be killed.
    leaving: BTreeSet<String>,
}

/// A place in a group for a sandbox that is starting. Keep it until the start has ended.
pub(super) struct Reservation<'a> {
    /// The group to join. `None` means that the sandbox founds a new group.
    pub(super) group: Option<String>,
    pod_uid: &'a str,
    groups: &'a ShimGroups,
    /// While a founder holds this lock, no other sandbox can choose its group.
    pub(super) founders_turn: Option<MutexGuard<'a, ()>>,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.groups.changes.send_modify(|changes| {
            changes.joining.remove(self.pod_uid);
        });
    }
}

impl ShimGroups {
    /// Returns `None` if each pod has its own shim.
    pub(crate) fn new(pods_per_shim: usize) -> Option<Self> {
        (pods_per_shim > 1).then(|| Self {
            pods_per_shim,
            turn: Mutex::default(),
            changes: watch::Sender::default(),
        })
    }

    /// Chooses the group for the new sandbox of the pod `pod_uid`. `dead_sandbox` is the sandbox
    /// that the new sandbox replaces.
    pub(super) async fn reserve<'a>(
        &'a self,
        runtime: &dyn Runtime,
        config: &Config,
        pod_uid: &'a str,
        dead_sandbox: Option<&Container>,
    ) -> Result<Reservation<'a>, RuntimeError> {
        let turn = self.turn.lock().await;

        // A start can end while the containers are listed. So copy `joining` before the listing.
        // Such a sandbox is then counted, even if the list does not have it yet.
        let joining = self.changes.borrow().joining.clone();
        let mut sandboxes = runtime.running(&config.container_labels()).await?;
        sandboxes.retain(|container| container.label(labels::CONTAINER) == labels::SANDBOX);

        let mut group = None;
        self.changes.send_modify(|changes| {
            // Forget the leaving sandboxes that have stopped, and do not count the other ones.
            changes.leaving.retain(|id| sandboxes.iter().any(|sandbox| sandbox.id == *id));
            sandboxes.retain(|sandbox| !changes.leaving.contains(&sandbox.id));

            let old_group = dead_sandbox.and_then(shims::group_of);
            sandboxes.retain(|sandbox| shims::group_of(sandbox) != old_group);

            group = choose_group(&sandboxes, &joining, self.pods_per_shim);
            if let Some(group) = &group {
                changes.joining.insert(pod_uid.to_owned(), group.clone());
            }
        });

        let founders_turn = group.is_none().then_some(turn);
        Ok(Reservation { group, pod_uid, groups: self, founders_turn })
    }

    /// Prepares for the end of `sandbox`, which may be the last container of its shim.
    pub(super) async fn leave(&self, sandbox: &Container) {
        let Some(group) = shims::group_of(sandbox) else { return };
        self.changes.send_modify(|changes| {
            changes.leaving.insert(sandbox.id.clone());
        });

        let mut changes_rx = self.changes.subscribe();
        let nobody_joins = |changes: &Changes| !changes.joining.values().any(|name| name == group);
        // After the time-out, the sandbox leaves anyway. At worst, a start must then be repeated.
        let _ = tokio::time::timeout(MAX_WAIT_FOR_JOINS, changes_rx.wait_for(nobody_joins)).await;
    }
}

/// Returns the fullest group that has room for another pod. Emptier groups get no new pods, so that
/// their shims can exit sooner. `joining` has the groups of the starting sandboxes, by pod UID.
fn choose_group(
    running_sandboxes: &[Container],
    joining: &BTreeMap<String, String>,
    pods_per_shim: usize,
) -> Option<String> {
    let mut pods_by_group: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for sandbox in running_sandboxes {
        if let Some(group) = shims::group_of(sandbox) {
            pods_by_group.entry(group).or_default().insert(sandbox.label(labels::POD_UID));
        }
    }

    // A starting sandbox takes up a place, but it cannot keep a shim alive yet.
    for (pod_uid, group) in joining {
        if let Some(pods) = pods_by_group.get_mut(group.as_str()) {
            pods.insert(pod_uid);
        }
    }

    pods_by_group.retain(|_group, pods| pods.len() < pods_per_shim);
    let (fullest_group, _pods) = pods_by_group.into_iter().max_by_key(|(_, pods)| pods.len())?;
    Some(fullest_group.to_owned())
}
