//! The flag `--without`, which disables parts of the control plane. This file lists the names of
//! these parts and parses the flag's value.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

const SCHEDULER: &str = "scheduler";
const CONTROLLERS: &str = "controllers";
const NONE: &str = "none";

/// A controller's name and its aliases, which `--without` also accepts.
///
/// The name is the one that kube-controller-manager uses, without the suffix `-controller`. An
/// alias is one of two things:
///
/// - Skiff's internal name for the controller (`Controller::NAME`),
/// - an older name of the controller in Kubernetes.
type NameAndAliases = (&'static str, &'static [&'static str]);

/// The controllers that kube-controller-manager runs by default.
const DEFAULT_MANAGER_CONTROLLERS: &[NameAndAliases] = &[
    ("certificatesigningrequest-cleaner", &["signing-request-expiry", "csrcleaner"]),
    ("cronjob", &[]),
    ("daemonset", &[]),
    ("deployment", &[]),
    ("disruption", &["stale-disruption"]),
    ("endpoints", &["endpoint"]),
    ("endpointslice", &[]),
    ("endpointslice-mirroring", &[]),
    ("ephemeral-volume", &[]),
    ("garbage-collector", &[]),
    ("horizontal-pod-autoscaler", &["horizontalpodautoscaling"]),
    ("job", &[]),
    ("namespace", &[]),
    ("node-lifecycle", &[]),
    ("persistentvolume-attach-detach", &["attach-detach"]),
    ("persistentvolume-binder", &["volume-binder"]),
    ("persistentvolume-protection", &["volume-protection", "pv-protection"]),
    ("persistentvolumeclaim-protection", &["claim-protection", "pvc-protection"]),
    ("pod-garbage-collector", &["pod-collector", "podgc"]),
    ("replicaset", &[]),
    ("replicationcontroller", &["replication"]),
    ("resourcequota", &[]),
    ("serviceaccount", &["namespace-defaults"]),
    ("statefulset", &[]),
    ("taint-eviction", &[]),
];

/// The controllers that kube-controller-manager does not have, or does not run by default.
/// `--without controllers` does not disable them, so each must be listed by name.
const OTHER_CONTROLLERS: &[NameAndAliases] = &[
    ("event-expiry", &[]),
    ("gateway", &[]),
    ("ingress-ca", &[]),
    ("kubelet-dns", &[]),
    ("mesh", &["mesh-policies"]),
    ("node-ipam", &["node-addresses"]),
    ("service-lb", &["load-balancers"]),
    ("serviceaccount-token", &[]),
    ("shared-volumes", &[]),
    ("token-cleaner", &["bootstrap-token-expiry"]),
    ("volume-holds", &[]),
    ("volume-preparer", &[]),
    ("volume-recorder", &[]),
];

/// The set of control plane parts that `--without` disables. Examples of its text form are
/// `scheduler,replicaset`, `controllers` and `none`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Without(BTreeSet<&'static str>);

/// The error for a name that `--without` does not know.
#[derive(Debug, thiserror::Error)]
#[error(
    "{name:?} is not a part that can be left out; use {SCHEDULER}, {CONTROLLERS}, {NONE}, \
     or the names of single controllers: {}",
    all_controller_names()
)]
pub struct UnknownComponent {
    name: String,
}

impl Without {
    /// Returns true if the scheduler is disabled.
    pub fn scheduler(&self) -> bool {
        self.0.contains(SCHEDULER)
    }

    /// Returns true if all controllers that kube-controller-manager runs by default are disabled.
    pub fn manager(&self) -> bool {
        self.0.contains(CONTROLLERS)
    }

    /// Returns true if the controller with this name or alias is disabled.
    pub fn controller(&self, name: &str) -> bool {
        (self.manager() && find_controller_name(DEFAULT_MANAGER_CONTROLLERS, name).is_some())
            || canonical_controller_name(name).is_some_and(|name| self.0.contains(name))
    }

    /// Returns a longer list of disabled components. It contains everything in `self`, and also all
    /// controllers that kube-controller-manager runs by default.
    pub fn and_manager(&self) -> Self {
        [self.clone(), Self([CONTROLLERS].into())].into_iter().collect()
    }
}

impl FromIterator<Self> for Without {
    fn from_iter<I: IntoIterator<Item = Self>>(sets: I) -> Self {
        Self(sets.into_iter().flat_map(|set| set.0).collect())
    }
}

impl FromStr for Without {
    type Err = UnknownComponent;

    fn from_str(text: &str) -> Result<Self, UnknownComponent> {
        let mut parts = BTreeSet::new();
        for word in text.split(',').map(str::trim) {
            parts.insert(match word {
                "" | NONE => continue,
                SCHEDULER | "kube-scheduler" => SCHEDULER,
                CONTROLLERS | "kube-controller-manager" => CONTROLLERS,
                name => canonical_controller_name(name)
                    .ok_or_else(|| UnknownComponent { name: name.to_owned() })?,
            });
        }
        Ok(Self(parts))
    }
}

impl fmt::Display for Without {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Vec::from_iter(self.0.iter().copied()).join(",");
        f.write_str(if names.is_empty() { NONE } else { &names })
    }
}

pub(crate) fn canonical_controller_name(alias: &str) -> Option<&'static str> {
    find_controller_name(DEFAULT_MANAGER_CONTROLLERS, alias)
        .or_else(|| find_controller_name(OTHER_CONTROLLERS, alias))
}

/// Returns the name of the controller in `table` that has the name or alias `given`. Case and inner
/// dashes are ignored, because Kubernetes accepts both `nodeipam` and `node-ipam-controller`.
fn find_controller_name(table: &[NameAndAliases], given: &str) -> Option<&'static str> {
    // In the flag `--controllers` of kube-controller-manager, a leading dash negates a name. Reject
    // such a name instead of ignoring the dash.
    if given.starts_with('-') {
        return None;
    }
    let given = given.trim_end_matches("-controller").replace('-', "");
    let is_given = |name: &&str| name.replace('-', "").eq_ignore_ascii_case(&given);
    let entry = table.iter().find(|(name, aliases)| is_given(name) || aliases.iter().any(is_given));
    entry.map(|names| names.0)
}

fn all_controller_names() -> String {
    let controllers = DEFAULT_MANAGER_CONTROLLERS.iter().chain(OTHER_CONTROLLERS);
    Vec::from_iter(controllers.map(|names| names.0)).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_become_names() {
        for (text, expected) in [
            ("", "none"),
            ("none", "none"),
            ("kube-scheduler, ReplicaSet,replicaset-controller,", "replicaset,scheduler"),
            ("nodeipam,podgc", "node-ipam,pod-garbage-collector"),
            ("replicationcontroller-controller", "replicationcontroller"),
        ] {
            assert_eq!(text.parse::<Without>().unwrap().to_string(), expected);
        }
        for text in ["schedular", "job,*", "-job", "controller"] {
            let message = text.parse::<Without>().unwrap_err().to_string();
            assert!(message.contains("cronjob, daemonset"), "{text}");
        }
    }

    #[test]
    fn the_manager_replaces_only_its_usual_controllers() {
        let without: Without = "controllers,mesh".parse().unwrap();
        let names = ["stale-disruption", "mesh", "gateway", "node-addresses"];
        assert_eq!(names.map(|name| without.controller(name)), [true, true, false, false]);
        assert!(!without.scheduler());
    }
}
