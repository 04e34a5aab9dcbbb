//! Role of the gateway's pods. Every node can get their token, so `authz::gateway` narrows
//! their reads and the plug-in GatewayRestriction their writes.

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
        // The cluster's own addresses, to which a route may not lead without a grant.
        rule("list watch", "core", "nodes"),
        rule("patch", "networking.k8s.io", "ingresses/status"),
        rule(read, &groups, "*"),
        rule("patch", &groups, "*/status"),
        // Each Gateway has a Service that leads to the pods.
        rule(write, "core", "services"),
        rule(write, "discovery.k8s.io", "endpointslices"),
        // Deployments that sleep until a request comes.
        rule("get patch", "apps", "deployments/scale"),
        // The gateway is a member of the mesh.
        named_rule("create", "core", "serviceaccounts/meshcertificate", NAME),
        rule("list watch", pod_identity::GROUP, pod_identity::RESOURCE),
    ];
    role(ROLE, rules)
}

pub(super) fn binding() -> BindingSpec {
    bind(ROLE, &[Subject::Account(NAME)])
}
