//! Lists the retired rules. A store may contain these rules in Kubernetes' default roles, although
//! Kubernetes does not have them. They must not keep granting access.
//!
//! When a master starts, it removes a rule only if the rule is exactly equal to a retired rule. So
//! rules that users have added are kept.

use super::spec::rule;
use super::{controllers, user_roles};
use crate::authz::rbac::Rule;

/// The RBAC rules that must be removed from default roles. Each row has the role's name, the verbs,
/// the API groups and the resources.
#[rustfmt::skip]
const RETIRED_RULES: &[[&str; 4]] = &[
    ["system:controller:attachdetach-controller", "create delete get list patch watch", "storage.k8s.io", "volumeattachments"],
    ["system:controller:disruption-controller", "get list watch", "core", "pods replicationcontrollers"],
    ["system:node", "get list watch", "discovery.k8s.io", "endpointslices"],
    ["system:kube-dns", "list watch", "discovery.k8s.io", "endpointslices"],
    ["system:kube-scheduler", "create get list update watch", "coordination.k8s.io", "leases"],
    ["system:kube-scheduler", "get list watch", "scheduling.k8s.io", "priorityclasses"],
    ["system:kube-scheduler", "get list watch", "storage.k8s.io", "csidrivers csinodes csistoragecapacities storageclasses volumeattachments"],
    ["system:persistent-volume-provisioner", "create list patch update watch", "core", "events"],
];

/// Returns the rules that must be removed from `role`.
pub(super) fn retired_rules_of(role: &str) -> Vec<Rule> {
    match role {
        // A stored copy of the following three roles may contain Skiff's own rules. These rules
        // belong in separate roles named `skiff:…`.
        "system:kube-controller-manager" => controllers::skiff_controller_rules(),
        "system:aggregate-to-edit" => user_roles::skiff_edit_rules(),
        "system:aggregate-to-view" => user_roles::skiff_view_rules(),
        _ => {
            let rows = RETIRED_RULES.iter().filter(|[name, ..]| *name == role);
            rows.map(|[_, verbs, groups, resources]| rule(verbs, groups, resources)).collect()
        }
    }
}
