//! Defines the roles of nodes and of the components that run on nodes.
//!
//! Nodes get their permissions from the Node authorizer. The role `system:node` exists only for
//! reference, and for bindings that users create themselves.

use super::spec::{READ, RoleSpec, events_rule, role, rule};

pub(super) fn roles() -> Vec<RoleSpec> {
    vec![
        role(
            "system:node",
            vec![
                rule(READ, "core", "configmaps secrets services"),
                rule(
                    "get",
                    "core",
                    "endpoints persistentvolumeclaims persistentvolumes serviceaccounts",
                ),
                rule("create get list patch update watch", "core", "nodes"),
                rule("patch update", "core", "nodes/status pods/status"),
                rule("get patch update", "core", "persistentvolumeclaims/status"),
                rule("create delete get list watch", "core", "pods"),
                rule("create", "core", "pods/eviction serviceaccounts/token"),
                rule("create", "authentication.k8s.io", "tokenreviews"),
                rule(
                    "create",
                    "authorization.k8s.io",
                    "localsubjectaccessreviews subjectaccessreviews",
                ),
                rule("create get list watch", "certificates.k8s.io", "certificatesigningrequests"),
                rule("create delete get patch update", "coordination.k8s.io", "leases"),
                rule(READ, "node.k8s.io", "runtimeclasses"),
                rule("get", "resource.k8s.io", "resourceclaims"),
                rule("deletecollection", "resource.k8s.io", "resourceslices"),
                rule(READ, "storage.k8s.io", "csidrivers"),
                rule("create delete get patch update", "storage.k8s.io", "csinodes"),
                rule("get", "storage.k8s.io", "volumeattachments"),
                events_rule(),
            ],
        ),
        role(
            "system:node-bootstrapper",
            vec![rule(
                "create get list watch",
                "certificates.k8s.io",
                "certificatesigningrequests",
            )],
        ),
        role(
            "system:node-proxier",
            vec![
                rule("list watch", "core", "endpoints services"),
                rule(READ, "core", "nodes"),
                rule("list watch", "discovery.k8s.io", "endpointslices"),
                rule("list watch", "networking.k8s.io", "servicecidrs"),
                events_rule(),
            ],
        ),
        role(
            "system:node-problem-detector",
            vec![
                rule("get", "core", "nodes"),
                rule("patch", "core", "nodes/status"),
                events_rule(),
            ],
        ),
        role("system:kube-dns", vec![rule("list watch", "core", "endpoints services")]),
        role(
            "system:heapster",
            vec![
                rule(READ, "core", "events namespaces nodes pods"),
                rule(READ, "extensions", "deployments"),
            ],
        ),
    ]
}
