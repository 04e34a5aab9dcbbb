//! Protects volumes after a backup was restored, and detects that a restore has happened.
//!
//! A restore removes the pods that were created after the backup. But such a pod may still be
//! running and writing to a volume. So the volume is *held*, and no new pod starts on it. The hold
//! ends when the nodes have confirmed that no removed pod uses the volume.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use crate::volume::volume_annotation;

/// Annotation that prevents pods from starting on a volume after a restore. A pod that the restore
/// removed may still be using the volume. The annotation lists the nodes where that is possible.
pub const HELD_BY: &str = "skiff.dev/held-by";

/// Whether new pods must be kept off this volume after a backup was restored. The annotation
/// [`HELD_BY`] keeps them off until no pod from before the restore can still write to the volume.
///
/// The hold is needed for every volume that may be reachable from pods on several nodes. This
/// includes `hostPath` volumes, because the path may be a network mount.
pub fn needs_hold(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().is_some_and(|spec| spec.local.is_none())
}

/// Whether the claim has the annotation [`HELD_BY`], which keeps pods from starting on a volume
/// after a restore. Usually the PersistentVolume gets this annotation. If the claim was not yet
/// bound to a volume in the backup, the claim gets it instead.
pub fn is_marked(claim: &PersistentVolumeClaim) -> bool {
    claim.metadata.annotations.as_ref().is_some_and(|annotations| annotations.contains_key(HELD_BY))
}

/// Returns the reason why no pod may start on the claim's volume after a restore. Returns `None` if
/// pods may start.
pub fn obstacle(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<String> {
    // The annotation `HELD_BY` keeps pods from starting on a volume. If only the claim has it,
    // treat the volume as if it had the annotation too, with an empty list of nodes.
    let inherited = (is_marked(claim) && needs_hold(volume)).then(Holders::default);
    let holders = Holders::of(volume).or(inherited)?;
    let volume_name = volume.metadata.name.as_deref()?;
    Some(holders.explain(volume_name))
}

/// Whether a jump of the store's revision shows that the store was restored or recovered.
/// `revisions` is how much the revision has grown, and `time` is how long that took.
///
/// After a restore or a recovery, the revision continues at the number of microseconds since 1970.
/// The first such jump skips at least a billion revisions. Normal writes cannot cause such a jump,
/// because no cluster sustains one write per millisecond.
pub fn is_leap(revisions: u64, time: Duration) -> bool {
    u128::from(revisions) >= time.as_millis().clamp(100_000, 900_000_000)
}

/// The nodes that may still use a volume after a restore, as parsed from the annotation
/// [`HELD_BY`].
///
/// The value `a=shop/db-0,b` means that node `a` still runs the pod `shop/db-0`, and that node `b`
/// has not responded. The value is empty until the controller has queried the nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holders(pub BTreeMap<String, Option<String>>);

impl Holders {
    /// Parses the volume's annotation [`HELD_BY`]. Returns `None` if the volume does not have this
    /// annotation.
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        let mut holders = Self::default();
        for entry in volume_annotation(volume, HELD_BY)?.split_terminator(',') {
            let (node, pod) = entry.split_once('=').unzip();
            holders.0.insert(node.unwrap_or(entry).to_owned(), pod.map(str::to_owned));
        }
        Some(holders)
    }

    /// Builds the message that explains why no pod may start on the volume. The message suggests a
    /// fix only if waiting may not be enough.
    pub fn explain(&self, volume: &str) -> String {
        let running_pod = self.0.iter().find_map(|(node, pod)| Some((node, pod.as_ref()?)));
        let silent_nodes = Vec::from_iter(self.0.keys().map(String::as_str)).join(" and ");
        match running_pod {
            Some((node, pod)) => format!(
                "volume {volume} cannot be used until pod {pod} on node {node} has stopped; a \
                 restore has removed this pod"
            ),
            None if silent_nodes.is_empty() => {
                format!(
                    "volume {volume} cannot be used after a restore until the controller \
                     volume-holds has checked the nodes and removed the volume's annotation \
                     {HELD_BY}"
                )
            }
            None => format!(
                "volume {volume} cannot be used until node {silent_nodes} responds, because a \
                 pod that a restore has removed may still write to the volume there; start \
                 Skiff on that node, or switch the machine off and then delete its Node or run \
                 `skiffctl annotate pv {volume} {HELD_BY}-`"
            ),
        }
    }
}

impl fmt::Display for Holders {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.0.iter().map(|(node, pod)| match pod {
            Some(pod) => format!("{node}={pod}"),
            None => node.clone(),
        });
        out.write_str(&Vec::from_iter(entries).join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_do_not_pass_for_a_restore() {
        for (case, revisions, seconds, expected) in [
            ("a burst", 20_000, 2, false),
            ("a busy month", 200_000_000, 2_600_000, false),
            ("two restores in a row", 2_000_000, 60, true),
            ("an unknown time", 1_000_000_000, u64::MAX, true),
        ] {
            assert_eq!(is_leap(revisions, Duration::from_secs(seconds)), expected, "{case}");
        }
    }

    #[test]
    fn no_release_is_advised_beside_a_running_pod() {
        let mut volume = PersistentVolume::default();
        assert_eq!(Holders::of(&volume), None);
        for (text, has_advice) in [("", false), ("a,b", true), ("a,b=shop/db-0", false)] {
            volume.metadata.annotations = Some([(HELD_BY.into(), text.into())].into());
            let holders = Holders::of(&volume).unwrap();
            assert_eq!(holders.to_string(), text);
            assert_eq!(holders.explain("v").contains("skiffctl"), has_advice, "{text}");
        }
    }
}
