//! Defines the default Roles and RoleBindings in the namespaces `kube-system` and `kube-public`.

use serde_json::Value;
use skiff_api::gateway::authority;
use skiff_api::untyped::Place as _;

use super::spec::Subject::{Account, Group, User};
use super::spec::{BindingSpec, READ, RoleSpec, bind, events_rule, named_rule, role, rule};

/// Returns the default Roles as API objects. Each Role is followed by its RoleBinding.
pub(super) fn role_and_binding_objects() -> impl Iterator<Item = Value> {
    namespaced_roles_and_bindings().into_iter().flat_map(|(namespace, role, binding)| {
        let mut binding = binding.to_value();
        binding.put(&["roleRef", "kind"], "Role");
        binding.put(&["roleRef", "name"], role.name.as_str());
        [("Role", role.to_value()), ("RoleBinding", binding)].map(|(kind, mut object)| {
            object.put(&["kind"], kind);
            object.put(&["metadata", "namespace"], namespace);
            object
        })
    })
}

fn namespaced_roles_and_bindings() -> Vec<(&'static str, RoleSpec, BindingSpec)> {
    vec![
        (
            authority::PUBLIC_NAMESPACE,
            role(
                "skiff:ingress-ca-reader",
                vec![named_rule(READ, "core", "configmaps", authority::NAME)],
            ),
            bind("skiff:ingress-ca-reader", &[Group("system:authenticated")]),
        ),
        (
            skiff_api::dns::NAMESPACE,
            role(
                "skiff:dns-reader",
                vec![named_rule(READ, "core", "configmaps", skiff_api::dns::NAME)],
            ),
            bind("skiff:dns-reader", &[Group("system:nodes")]),
        ),
        // The agents of a lab read this ConfigMap to find out whether slow motion has paused the
        // lab.
        (
            "kube-system",
            role(
                "skiff:slow-motion-reader",
                vec![named_rule(READ, "core", "configmaps", "skiff-slow-motion")],
            ),
            bind("skiff:slow-motion-reader", &[Group("system:nodes")]),
        ),
        (
            "kube-public",
            role(
                "system:controller:bootstrap-signer",
                vec![
                    rule(READ, "core", "configmaps"),
                    named_rule("update", "core", "configmaps", "cluster-info"),
                    events_rule(),
                ],
            ),
            bind("system:controller:bootstrap-signer", &[Account("bootstrap-signer")]),
        ),
        (
            "kube-system",
            role(
                "extension-apiserver-authentication-reader",
                vec![named_rule(READ, "core", "configmaps", "extension-apiserver-authentication")],
            ),
            bind(
                "system::extension-apiserver-authentication-reader",
                &[User("system:kube-controller-manager"), User("system:kube-scheduler")],
            ),
        ),
        (
            "kube-system",
            role(
                "system::leader-locking-kube-controller-manager",
                vec![rule(
                    "create get list update watch",
                    "coordination.k8s.io",
                    "leasecandidates leases",
                )],
            ),
            bind(
                "system::leader-locking-kube-controller-manager",
                &[
                    User("system:kube-controller-manager"),
                    Account("kube-controller-manager"),
                    Account("leader-election-controller"),
                ],
            ),
        ),
        (
            "kube-system",
            role(
                "system::leader-locking-kube-scheduler",
                vec![rule(
                    "create get list update watch",
                    "coordination.k8s.io",
                    "leasecandidates leases",
                )],
            ),
            bind(
                "system::leader-locking-kube-scheduler",
                &[User("system:kube-scheduler"), Account("kube-scheduler")],
            ),
        ),
        (
            "kube-system",
            role("system:controller:bootstrap-signer", vec![rule(READ, "core", "secrets")]),
            bind("system:controller:bootstrap-signer", &[Account("bootstrap-signer")]),
        ),
        (
            "kube-system",
            role(
                "system:controller:cloud-provider",
                vec![rule("create get list watch", "core", "configmaps")],
            ),
            bind("system:controller:cloud-provider", &[Account("cloud-provider")]),
        ),
        (
            "kube-system",
            role(
                "system:controller:token-cleaner",
                vec![rule("delete get list watch", "core", "secrets"), events_rule()],
            ),
            bind("system:controller:token-cleaner", &[Account("token-cleaner")]),
        ),
        ("kube-system", super::mesh::settings_role(), super::mesh::cluster_role_binding()),
    ]
}
