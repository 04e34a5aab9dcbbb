//! Defines the user-facing roles `admin`, `edit` and `view`. Each of them aggregates the rules of
//! all roles that have its `aggregate-to-…` label, so that add-ons can extend it.

use super::spec::{READ, RoleSpec, role, rule};
use crate::authz::rbac::Rule;

const TO_ADMIN: &str = "rbac.authorization.k8s.io/aggregate-to-admin";
const TO_EDIT: &str = "rbac.authorization.k8s.io/aggregate-to-edit";
const TO_VIEW: &str = "rbac.authorization.k8s.io/aggregate-to-view";

/// Returns the roles `admin`, `edit` and `view`, and the default roles that they aggregate. The
/// labels make `admin` include `edit`, and `edit` include `view`.
pub(super) fn roles() -> Vec<RoleSpec> {
    let aggregate = |name: &str, label, labels: &[&'static str]| RoleSpec {
        aggregates: Some(label),
        labels: labels.to_vec(),
        ..role(name, initial_aggregated_rules(label))
    };
    let part = |name: &str, label, rules| RoleSpec { labels: vec![label], ..role(name, rules) };
    vec![
        aggregate("admin", TO_ADMIN, &[]),
        aggregate("edit", TO_EDIT, &[TO_ADMIN]),
        aggregate("view", TO_VIEW, &[TO_EDIT]),
        part("system:aggregate-to-admin", TO_ADMIN, rules_of_admin_role()),
        part("system:aggregate-to-edit", TO_EDIT, rules_of_edit_role()),
        part("system:aggregate-to-view", TO_VIEW, rules_of_view_role()),
        part("skiff:aggregate-to-edit", TO_EDIT, skiff_edit_rules()),
        part("skiff:aggregate-to-view", TO_VIEW, skiff_view_rules()),
    ]
}

/// Returns the initial rules of the aggregated role that selects `label`. The rules are in the
/// order that [`crate::authz::aggregation`] would produce. Aggregation thus has nothing to write
/// when the cluster first starts.
fn initial_aggregated_rules(label: &str) -> Vec<Rule> {
    match label {
        TO_ADMIN => [initial_aggregated_rules(TO_EDIT), rules_of_admin_role()].concat(),
        TO_EDIT => {
            [skiff_edit_rules(), rules_of_edit_role(), initial_aggregated_rules(TO_VIEW)].concat()
        }
        _ => [skiff_view_rules(), rules_of_view_role()].concat(),
    }
}

const WRITE: &str = "create delete deletecollection patch update";

fn rules_of_admin_role() -> Vec<Rule> {
    vec![
        rule("create", "authorization.k8s.io", "localsubjectaccessreviews"),
        rule(
            "create delete deletecollection get list patch update watch",
            "rbac.authorization.k8s.io",
            "roles rolebindings",
        ),
    ]
}

/// Returns the rules of the role `edit`.
///
/// As in Kubernetes since 1.22, the role cannot write Endpoints and EndpointSlices. With that
/// permission, a user could direct a Service to pods of other namespaces (CVE-2021-25740). If the
/// role already has this permission in an existing cluster, it keeps the permission.
fn rules_of_edit_role() -> Vec<Rule> {
    let streams = "pods/attach pods/exec pods/portforward pods/proxy secrets services/proxy";
    vec![
        rule("get list watch", "core", streams),
        rule("impersonate", "core", "serviceaccounts"),
        rule(
            WRITE,
            "core",
            "pods pods/attach pods/exec pods/portforward pods/proxy configmaps events \
             persistentvolumeclaims replicationcontrollers replicationcontrollers/scale secrets \
             serviceaccounts services services/proxy",
        ),
        rule("create", "core", "pods/eviction serviceaccounts/token"),
        rule(
            WRITE,
            "apps",
            "daemonsets deployments deployments/rollback deployments/scale replicasets \
             replicasets/scale statefulsets statefulsets/scale",
        ),
        rule(WRITE, "autoscaling", "horizontalpodautoscalers"),
        rule(WRITE, "batch", "cronjobs jobs"),
        rule(
            WRITE,
            "extensions",
            "daemonsets deployments deployments/rollback deployments/scale ingresses \
             networkpolicies replicasets replicasets/scale replicationcontrollers/scale",
        ),
        rule(WRITE, "policy", "poddisruptionbudgets"),
        rule(WRITE, "networking.k8s.io", "ingresses networkpolicies"),
        rule(WRITE, "events.k8s.io", "events"),
        rule(WRITE, "resource.k8s.io", "resourceclaims resourceclaimtemplates"),
        rule(
            "create delete deletecollection get list patch update watch",
            "coordination.k8s.io",
            "leases",
        ),
    ]
}

fn rules_of_view_role() -> Vec<Rule> {
    vec![
        rule(
            READ,
            "core",
            "bindings configmaps endpoints events limitranges namespaces namespaces/status \
             persistentvolumeclaims persistentvolumeclaims/status pods pods/log pods/status \
             replicationcontrollers replicationcontrollers/scale replicationcontrollers/status \
             resourcequotas resourcequotas/status serviceaccounts services services/status",
        ),
        rule(READ, "discovery.k8s.io", "endpointslices"),
        rule(
            READ,
            "apps",
            "controllerrevisions daemonsets daemonsets/status deployments deployments/scale \
             deployments/status replicasets replicasets/scale replicasets/status statefulsets \
             statefulsets/scale statefulsets/status",
        ),
        rule(READ, "autoscaling", "horizontalpodautoscalers horizontalpodautoscalers/status"),
        rule(READ, "batch", "cronjobs cronjobs/status jobs jobs/status"),
        rule(
            READ,
            "extensions",
            "daemonsets daemonsets/status deployments deployments/scale deployments/status \
             ingresses ingresses/status networkpolicies replicasets replicasets/scale \
             replicasets/status replicationcontrollers/scale",
        ),
        rule(READ, "policy", "poddisruptionbudgets poddisruptionbudgets/status"),
        rule(READ, "networking.k8s.io", "ingresses ingresses/status networkpolicies"),
        rule(READ, "events.k8s.io", "events"),
        rule(
            READ,
            "resource.k8s.io",
            "resourceclaims resourceclaims/status resourceclaimtemplates",
        ),
    ]
}

/// Skiff adds some kinds to Kubernetes. Returns the rules that let the role `edit` write these
/// kinds.
pub(super) fn skiff_edit_rules() -> Vec<Rule> {
    vec![
        // The role `edit` may write routes, but not Gateways and ListenerSets, because those
        // objects occupy ports on the nodes.
        rule(
            WRITE,
            "gateway.networking.k8s.io",
            "backendtlspolicies grpcroutes httproutes referencegrants tcproutes tlsroutes \
             udproutes",
        ),
        rule(WRITE, "gateway.skiff.dev", "*"),
    ]
}

/// Skiff adds some kinds to Kubernetes. Returns the rules that let the role `view` read these
/// kinds.
pub(super) fn skiff_view_rules() -> Vec<Rule> {
    vec![
        rule("get list", "metrics.k8s.io", "nodes pods"),
        // The subresource `pods/scheduling` explains why a pod was placed on its node, or why it
        // has no node.
        rule("get", "core", "pods/scheduling"),
        rule(READ, "gateway.networking.k8s.io gateway.skiff.dev", "*"),
    ]
}
