//! Defines the roles of Kubernetes' individual controllers. Each role is bound to the controller's
//! ServiceAccount.
//!
//! Skiff's controllers do not use these roles, but kube-controller-manager and add-ons do.

use super::spec::{
    BindingSpec, READ, RoleSpec, Subject, bind, events_rule, named_rule, role, rule,
};
use crate::authz::rbac::Rule;

pub(super) fn roles() -> Vec<RoleSpec> {
    rules_by_controller()
        .into_iter()
        .map(|(name, rules)| role(&controller_role_name(name), rules))
        .collect()
}

pub(super) fn bindings() -> Vec<BindingSpec> {
    rules_by_controller()
        .into_iter()
        .map(|(name, _)| bind(&controller_role_name(name), &[Subject::Account(name)]))
        .collect()
}

fn controller_role_name(name: &str) -> String {
    format!("system:controller:{name}")
}

/// Returns the rules of each controller, together with the name of the controller's ServiceAccount
/// in `kube-system`.
#[rustfmt::skip]
fn rules_by_controller() -> Vec<(&'static str, Vec<Rule>)> {
    vec![
        ("attachdetach-controller", vec![
            rule(READ, "core", "nodes"),
            rule("patch update", "core", "nodes/status"),
            rule("list watch", "core", "persistentvolumeclaims persistentvolumes pods"),
            rule(READ, "storage.k8s.io", "csidrivers csinodes"),
            rule("create delete get list watch", "storage.k8s.io", "volumeattachments"),
            events_rule(),
        ]),
        ("certificate-controller", vec![
            rule("create", "authorization.k8s.io", "subjectaccessreviews"),
            rule("delete get list watch", "certificates.k8s.io", "certificatesigningrequests"),
            rule("update", "certificates.k8s.io", "certificatesigningrequests/approval certificatesigningrequests/status"),
            named_rule("sign", "certificates.k8s.io", "signers", "kubernetes.io/kube-apiserver-client \
                kubernetes.io/kubelet-serving \
                kubernetes.io/legacy-unknown"),
            named_rule("approve sign", "certificates.k8s.io", "signers", "kubernetes.io/kube-apiserver-client-kubelet"),
            events_rule(),
        ]),
        ("clusterrole-aggregation-controller", vec![
            rule("escalate get list patch update watch", "rbac.authorization.k8s.io", "clusterroles"),
        ]),
        ("cronjob-controller", vec![
            rule("delete list watch", "core", "pods"),
            rule("get list update watch", "batch", "cronjobs"),
            rule("update", "batch", "cronjobs/finalizers cronjobs/status"),
            rule("create delete get list patch update watch", "batch", "jobs"),
            events_rule(),
        ]),
        ("daemon-set-controller", vec![
            rule("list watch", "core", "nodes"),
            rule("create delete list patch watch", "core", "pods"),
            rule("create", "core", "pods/binding"),
            rule("create delete get list patch update watch", "apps", "controllerrevisions"),
            rule(READ, "apps extensions", "daemonsets"),
            rule("update", "apps extensions", "daemonsets/finalizers daemonsets/status"),
            events_rule(),
        ]),
        ("deployment-controller", vec![
            rule("get list update watch", "core", "pods"),
            rule("get list update watch", "apps extensions", "deployments"),
            rule("update", "apps extensions", "deployments/finalizers deployments/status"),
            rule("create delete get list patch update watch", "apps extensions", "replicasets"),
            events_rule(),
        ]),
        ("disruption-controller", vec![
            rule("patch update", "core", "pods/status"),
            rule(READ, "core", "replicationcontrollers"),
            rule("get", "*", "*/scale"),
            rule(READ, "apps", "deployments replicasets statefulsets"),
            rule(READ, "extensions", "deployments replicasets"),
            rule(READ, "policy", "poddisruptionbudgets"),
            rule("update", "policy", "poddisruptionbudgets/status"),
            events_rule(),
        ]),
        ("endpoint-controller", vec![
            rule("create delete get list update watch", "core", "endpoints"),
            rule("create", "core", "endpoints/restricted"),
            rule(READ, "core", "pods services"),
            events_rule(),
        ]),
        ("endpointslice-controller", vec![
            rule(READ, "core", "nodes pods services"),
            rule("update", "core", "services/finalizers"),
            rule("create delete get list update watch", "discovery.k8s.io", "endpointslices"),
            events_rule(),
        ]),
        ("endpointslicemirroring-controller", vec![
            rule(READ, "core", "endpoints services"),
            rule("update", "core", "endpoints/finalizers services/finalizers"),
            rule("create delete get list update watch", "discovery.k8s.io", "endpointslices"),
            events_rule(),
        ]),
        ("ephemeral-volume-controller", vec![
            rule("create get list watch", "core", "persistentvolumeclaims"),
            rule(READ, "core", "pods"),
            rule("update", "core", "pods/finalizers"),
            events_rule(),
        ]),
        ("expand-controller", vec![
            rule(READ, "core", "persistentvolumeclaims"),
            rule("patch update", "core", "persistentvolumeclaims/status"),
            rule("get list patch update watch", "core", "persistentvolumes"),
            rule("get", "core", "services"),
            events_rule(),
        ]),
        ("generic-garbage-collector", vec![
            rule("delete get list patch update watch", "*", "*"),
            events_rule(),
        ]),
        ("horizontal-pod-autoscaler", vec![
            rule("list watch", "core metrics.k8s.io", "pods"),
            rule("get update", "*", "*/scale"),
            rule(READ, "autoscaling", "horizontalpodautoscalers"),
            rule("update", "autoscaling", "horizontalpodautoscalers/status"),
            rule(READ, "custom.metrics.k8s.io external.metrics.k8s.io", "*"),
            events_rule(),
        ]),
        ("job-controller", vec![
            rule("create delete list patch watch", "core", "pods"),
            rule("get list patch update watch", "batch", "jobs"),
            rule("update", "batch", "jobs/finalizers jobs/status"),
            events_rule(),
        ]),
        ("legacy-service-account-token-cleaner", vec![
            named_rule("get", "core", "configmaps", "kube-apiserver-legacy-service-account-token-tracking"),
            rule("delete patch", "core", "secrets"),
        ]),
        ("namespace-controller", vec![
            rule("delete get list watch", "core", "namespaces"),
            rule("update", "core", "namespaces/finalize namespaces/status"),
            rule("delete deletecollection get list watch", "*", "*"),
        ]),
        ("node-controller", vec![
            rule("delete get list patch update watch", "core", "nodes"),
            rule("patch update", "core", "nodes/status pods/status"),
            rule("delete get list watch", "core", "pods"),
            events_rule(),
        ]),
        ("persistent-volume-binder", vec![
            rule("watch", "core", "events"),
            rule("list watch", "core", "nodes"),
            rule("get list update watch", "core", "persistentvolumeclaims"),
            rule("update", "core", "persistentvolumeclaims/status persistentvolumes/status"),
            rule("create delete get list update watch", "core", "persistentvolumes"),
            rule("create delete get list watch", "core", "pods"),
            rule("get", "core", "services"),
            rule(READ, "storage.k8s.io", "storageclasses"),
            events_rule(),
        ]),
        ("pod-garbage-collector", vec![
            rule(READ, "core", "nodes"),
            rule("delete list watch", "core", "pods"),
            rule("patch", "core", "pods/status"),
        ]),
        ("pv-protection-controller", vec![
            rule("get list update watch", "core", "persistentvolumes"),
            events_rule(),
        ]),
        ("pvc-protection-controller", vec![
            rule("get list update watch", "core", "persistentvolumeclaims"),
            rule(READ, "core", "pods"),
            events_rule(),
        ]),
        ("replicaset-controller", vec![
            rule("create delete list patch watch", "core", "pods"),
            rule("get list update watch", "apps extensions", "replicasets"),
            rule("update", "apps extensions", "replicasets/finalizers replicasets/status"),
            events_rule(),
        ]),
        ("replication-controller", vec![
            rule("create delete list patch watch", "core", "pods"),
            rule("get list update watch", "core", "replicationcontrollers"),
            rule("update", "core", "replicationcontrollers/finalizers replicationcontrollers/status"),
            events_rule(),
        ]),
        ("resource-claim-controller", vec![
            rule(READ, "core", "pods"),
            rule("update", "core", "pods/finalizers"),
            rule("patch update", "core", "pods/status"),
            rule("create delete get list patch update watch", "resource.k8s.io", "resourceclaims"),
            rule("patch update", "resource.k8s.io", "resourceclaims/status"),
            events_rule(),
        ]),
        ("resourcequota-controller", vec![
            rule("update", "core", "resourcequotas/status"),
            rule("list watch", "*", "*"),
            events_rule(),
        ]),
        ("root-ca-cert-publisher", vec![rule("create update", "core", "configmaps"), events_rule()]),
        ("route-controller", vec![
            rule("list watch", "core", "nodes"),
            rule("patch", "core", "nodes/status"),
            events_rule(),
        ]),
        ("selinux-warning-controller", vec![
            rule(READ, "core", "persistentvolumeclaims persistentvolumes pods"),
            rule(READ, "storage.k8s.io", "csidrivers"),
            events_rule(),
        ]),
        ("service-account-controller", vec![rule("create", "core", "serviceaccounts"), events_rule()]),
        ("service-cidrs-controller", vec![
            rule(READ, "networking.k8s.io", "ipaddresses"),
            rule("get list patch update watch", "networking.k8s.io", "servicecidrs"),
            rule("patch update", "networking.k8s.io", "servicecidrs/finalizers servicecidrs/status"),
            events_rule(),
        ]),
        ("service-controller", vec![
            rule("list watch", "core", "nodes"),
            rule(READ, "core", "services"),
            rule("patch update", "core", "services/status"),
            events_rule(),
        ]),
        ("statefulset-controller", vec![
            rule("create delete get list update watch", "core", "persistentvolumeclaims"),
            rule("create delete get list patch update watch", "core", "pods"),
            rule("update", "core", "pods/finalizers"),
            rule("create delete get list patch update watch", "apps", "controllerrevisions"),
            rule(READ, "apps", "statefulsets"),
            rule("update", "apps", "statefulsets/finalizers statefulsets/status"),
            events_rule(),
        ]),
        ("ttl-after-finished-controller", vec![
            rule("delete get list watch", "batch", "jobs"),
            events_rule(),
        ]),
        ("ttl-controller", vec![rule("list patch update watch", "core", "nodes"), events_rule()]),
        ("validatingadmissionpolicy-status-controller", vec![
            rule(READ, "admissionregistration.k8s.io", "validatingadmissionpolicies"),
            rule("get patch update", "admissionregistration.k8s.io", "validatingadmissionpolicies/status"),
            events_rule(),
        ]),
        ("volumeattributesclass-protection-controller", vec![
            rule(READ, "core", "persistentvolumeclaims persistentvolumes"),
            rule("get list update watch", "storage.k8s.io", "volumeattributesclasses"),
            events_rule(),
        ]),
    ]
}
