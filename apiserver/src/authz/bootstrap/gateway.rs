//! Defines the role of the gateway's pods. Every node can get the token of these pods, so their
//! permissions are restricted further. The module `authz::gateway` restricts their reads, and the
//! admission plug-in GatewayRestriction restricts their writes.

use skiff_api::gateway::{GROUP, NAME, POLICY_GROUP};

use super::spec::{BindingSpec, RoleSpec, Subject, bind, events_rule, named_rule, role, rule};
use crate::request::pod_identity;

pub(super) const ROLE: &str = "skiff:gateway";

pub(super) fn cluster_role() -> RoleSpec {
    let read = "get list watch";
    let write = "create delete get list patch watch";
    let groups = format!("{GROUP} {POLICY_GROUP}");
    let rules = vec![
        events_rule(),
        rule(read, "core", "namespaces"),
        rule("list watch", "core", "configmaps/gateway pods/gateway secrets/gateway"),
        rule(read, "networking.k8s.io", "ingressclasses ingresses"),
        // The gateway reads Nodes to learn the cluster's own IP addresses. A route may forward
        // traffic to these addresses only with an explicit permission.
        rule("list watch", "core", "nodes"),
        rule("patch", "networking.k8s.io", "ingresses/status"),
        rule(read, &groups, "*"),
        rule("patch", &groups, "*/status"),
        // The gateway manages a Service for each Gateway object. That Service sends traffic to the
        // gateway's pods.
        rule(write, "core", "services"),
        rule(write, "discovery.k8s.io", "endpointslices"),
        // The gateway scales idle Deployments to zero, and scales them up again when a request
        // arrives.
        rule("get patch", "apps", "deployments/scale"),
        // The gateway is a mesh member, so it needs a mesh certificate and the identities of pods.
        named_rule("create", "core", "serviceaccounts/meshcertificate", NAME),
        rule("list watch", pod_identity::GROUP, pod_identity::RESOURCE),
    ];
    role(ROLE, rules)
}

pub(super) fn cluster_role_binding() -> BindingSpec {
    bind(ROLE, &[Subject::Account(NAME)])
}
