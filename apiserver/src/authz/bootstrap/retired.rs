//! Rules that earlier releases wrote into upstream's roles, and that upstream lacks.
//!
//! A start removes a rule only if it is exactly one of these, so users' additions stay.

use super::spec::rule;
use super::{controllers, user_roles};
use crate::authz::rbac::Rule;

/// Role, verbs, groups and resources.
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

/// The retired rules of a role.
pub(super) fn retired_rules_of(role: &str) -> Vec<Rule> {
    match role {
        // Roles named `skiff:…` have these.
        "system:kube-controller-manager" => controllers::skiff_controller_rules(),
        "system:aggregate-to-edit" => user_roles::skiff_edit_rules(),
        "system:aggregate-to-view" => user_roles::skiff_view_rules(),
        _ => {
            let rows = RETIRED_RULES.iter().filter(|[name, ..]| *name == role);
            rows.map(|[_, verbs, groups, resources]| rule(verbs, groups, resources)).collect()
        }
    }
}
