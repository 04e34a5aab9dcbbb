//! Defines the roles of the control plane: the scheduler, the controller manager and the approvers
//! of certificates.
//!
//! In Kubernetes, each controller has its own ServiceAccount. Skiff's controllers share the user
//! `system:kube-controller-manager`, and their rules are in the role `skiff:controllers`.

use super::spec::{READ, RoleSpec, events_rule, named_rule, role, rule};
use crate::authz::rbac::Rule;

pub(super) fn roles() -> Vec<RoleSpec> {
    let mut roles = vec![
        role(
            "system:kube-scheduler",
            vec![
                rule("create", "core", "bindings pods/binding"),
                rule(
                    READ,
                    "core",
                    "namespaces nodes persistentvolumeclaims persistentvolumes \
                     replicationcontrollers services",
                ),
                rule("delete get list watch", "core", "pods"),
                rule("update", "core", "pods/finalizers"),
                rule("patch update", "core", "pods/status"),
                rule(READ, "apps", "replicasets statefulsets"),
                rule("create", "authentication.k8s.io", "tokenreviews"),
                rule("create", "authorization.k8s.io", "subjectaccessreviews"),
                rule(
                    "create delete deletecollection get list patch update watch",
                    "coordination.k8s.io",
                    "leasecandidates",
                ),
                named_rule(
                    "get list update watch",
                    "coordination.k8s.io",
                    "leases",
                    "kube-scheduler",
                ),
                rule("create", "coordination.k8s.io", "leases"),
                rule(READ, "extensions", "replicasets"),
                rule(READ, "policy", "poddisruptionbudgets"),
                rule(READ, "resource.k8s.io", "deviceclasses resourceslices"),
                rule(
                    "get list patch update watch",
                    "resource.k8s.io",
                    "resourceclaims resourceclaims/status",
                ),
                rule(
                    READ,
                    "storage.k8s.io",
                    "csidrivers csinodes csistoragecapacities volumeattachments",
                ),
                events_rule(),
            ],
        ),
        role(
            "system:volume-scheduler",
            vec![
                rule(
                    "get list patch update watch",
                    "core",
                    "persistentvolumeclaims persistentvolumes",
                ),
                rule(READ, "storage.k8s.io", "storageclasses"),
            ],
        ),
        role(
            "system:kube-controller-manager",
            vec![
                rule("get", "core", "configmaps namespaces"),
                rule("create delete get update", "core", "secrets"),
                rule("create get update", "core", "serviceaccounts"),
                rule("create", "core", "serviceaccounts/token"),
                rule("list watch", "*", "*"),
                rule("create", "authentication.k8s.io", "tokenreviews"),
                rule("create", "authorization.k8s.io", "subjectaccessreviews"),
                named_rule(
                    "get update",
                    "coordination.k8s.io",
                    "leases",
                    "kube-controller-manager",
                ),
                rule("create", "coordination.k8s.io", "leases"),
                events_rule(),
            ],
        ),
        role("system:kube-aggregator", vec![rule(READ, "core", "endpoints services")]),
        role(
            "system:persistent-volume-provisioner",
            vec![
                rule("watch", "core", "events"),
                rule("get list update watch", "core", "persistentvolumeclaims"),
                rule("create delete get list watch", "core", "persistentvolumes"),
                rule(READ, "storage.k8s.io", "storageclasses"),
                events_rule(),
            ],
        ),
        role(
            "skiff:scheduler",
            vec![
                rule(READ, "resource.k8s.io", "resourceclaimtemplates"),
                rule("list watch", "core", "events"),
                rule("list watch", "networking.k8s.io", "networkpolicies"),
            ],
        ),
        role("skiff:controllers", skiff_controller_rules()),
    ];
    roles.extend(certificate_roles());
    roles
}

pub(super) fn skiff_controller_rules() -> Vec<Rule> {
    vec![
        events_rule(),
        // Garbage collection and namespace deletion affect every kind.
        rule("delete deletecollection get list patch update watch", "*", "*"),
        rule(
            "create",
            "core",
            "configmaps endpoints limitranges namespaces nodes persistentvolumeclaims \
             persistentvolumes pods secrets serviceaccounts services",
        ),
        rule("create", "core", "pods/eviction serviceaccounts/token"),
        rule("create", "apps", "controllerrevisions daemonsets replicasets"),
        rule("create", "batch", "jobs"),
        rule("create", "discovery.k8s.io", "endpointslices"),
        rule("create", "coordination.k8s.io", "leases"),
        rule("create", "networking.k8s.io", "ipaddresses servicecidrs"),
        rule("create", "resource.k8s.io", "resourceclaims"),
        rule("create", "storage.k8s.io", "volumeattachments"),
        rule("approve sign", "certificates.k8s.io", "signers"),
        rule("create", "authentication.k8s.io", "tokenreviews"),
        rule("create", "authorization.k8s.io", "subjectaccessreviews"),
    ]
}

/// Returns the roles for requesting and approving certificates.
fn certificate_roles() -> Vec<RoleSpec> {
    let group = "certificates.k8s.io";
    let mut roles: Vec<RoleSpec> = ["nodeclient", "selfnodeclient", "selfnodeserver"]
        .iter()
        .map(|kind| {
            let name = format!("system:certificates.k8s.io:certificatesigningrequests:{kind}");
            let resource = format!("certificatesigningrequests/{kind}");
            role(&name, vec![rule("create", group, &resource)])
        })
        .collect();
    for (short, signer) in [
        ("kube-apiserver-client", "kubernetes.io/kube-apiserver-client"),
        ("kube-apiserver-client-kubelet", "kubernetes.io/kube-apiserver-client-kubelet"),
        ("kubelet-serving", "kubernetes.io/kubelet-serving"),
        ("legacy-unknown", "kubernetes.io/legacy-unknown"),
    ] {
        let name = format!("system:certificates.k8s.io:{short}-approver");
        roles.push(role(&name, vec![named_rule("approve", group, "signers", signer)]));
    }
    roles
}
