//! Defines the RBAC role of the mesh's pods. Every node can get the token of these pods, so their
//! permissions are restricted further. The module `authz::gateway` restricts their reads, and the
//! admission plug-in GatewayRestriction restricts their writes.

use skiff_api::gateway::{GROUP, POLICY_GROUP};
use skiff_api::mesh::NAME;

use super::spec::{
    BindingSpec, READ, RoleSpec, Subject, bind, events_rule, named_rule, role, rule,
};
use crate::request::pod_identity;

pub(super) const ROLE: &str = "skiff:mesh";

pub(super) fn cluster_role() -> RoleSpec {
    let rules = vec![
        events_rule(),
        rule("create", "core", "serviceaccounts/meshcertificate"),
        rule("list watch", pod_identity::GROUP, pod_identity::RESOURCE),
        rule("list watch", "core", "configmaps/gateway pods/gateway"),
        rule(READ, "core", "namespaces nodes services"),
        rule(READ, "discovery.k8s.io", "endpointslices"),
        rule(READ, "networking.k8s.io", "servicecidrs"),
        rule(READ, &format!("{GROUP} {POLICY_GROUP}"), "*"),
        rule("patch", GROUP, "grpcroutes/status httproutes/status tcproutes/status"),
        rule("patch", POLICY_GROUP, "trafficpolicies/status"),
        rule("patch", "security.istio.io", "authorizationpolicies/status"),
        rule("patch", "security.istio.io", "requestauthentications/status"),
        // The mesh reads CRDs, because a label on them distinguishes Skiff's Istio CRDs from those
        // of a real Istio installation.
        rule(READ, "apiextensions.k8s.io", "customresourcedefinitions"),
        rule(READ, "networking.istio.io", "destinationrules virtualservices"),
        rule(READ, "security.istio.io", "authorizationpolicies peerauthentications"),
        rule(READ, "security.istio.io", "requestauthentications"),
    ];
    role(ROLE, rules)
}

/// Returns the Role that lets the mesh read the ConfigMap with its settings, in the mesh's
/// namespace.
pub(super) fn settings_role() -> RoleSpec {
    role(ROLE, vec![named_rule(READ, "core", "configmaps", NAME)])
}

pub(super) fn cluster_role_binding() -> BindingSpec {
    bind(ROLE, &[Subject::Account(NAME)])
}
