//! Defines the default RBAC roles and bindings, and keeps them installed in the cluster.
//!
//! [`policy`] lists the ClusterRoles and their bindings, and the module `namespaced` lists the
//! Roles and their bindings. The names, permissions and subjects are the same as in Kubernetes, so
//! that manifests which refer to them work. `make compare` checks this. Skiff's additional
//! permissions are in roles named `skiff:…`.
//!
//! `ensure` creates the missing objects. It also restores the missing rules of roles and the
//! missing subjects of bindings, and keeps whatever users have added. It does not change objects
//! that have the annotation `rbac.authorization.kubernetes.io/autoupdate: "false"`. The roles of
//! the gateway and the mesh are an exception: they are always reset.

mod controller_accounts;
mod controllers;
mod ensure;
mod gateway;
mod mesh;
mod namespaced;
mod nodes;
mod retired;
mod spec;
mod user_roles;

#[cfg(test)]
mod tests;

pub(crate) use self::ensure::ensure;
pub(crate) use self::spec::Subject;
pub(crate) use self::spec::{BindingSpec, RoleSpec};

use self::spec::{bind, path_rule, role, rule};
use crate::request::user::{AUTHENTICATED, JOINING_MASTERS, MASTERS, UNAUTHENTICATED};

/// All default ClusterRoles and their bindings.
pub(crate) fn policy() -> (Vec<RoleSpec>, Vec<BindingSpec>) {
    use Subject::{Account, Group, User};
    let health = "/healthz /livez /readyz /version /version/";
    let issuer = "/.well-known/openid-configuration /.well-known/openid-configuration/ \
                  /openid/v1/jwks /openid/v1/jwks/";
    let mut roles = vec![
        role("cluster-admin", vec![rule("*", "*", "*"), path_rule("*", "*")]),
        role(
            "system:discovery",
            vec![
                path_rule("get", health),
                path_rule("get", "/api /api/* /apis /apis/* /openapi /openapi/*"),
            ],
        ),
        role("system:public-info-viewer", vec![path_rule("get", health)]),
        // The following role lets all authenticated users request the URLs of the dashboard and of
        // traces. This is safe, because the handlers check the user's permissions for each kind of
        // object that they read. `/skiff/raft` shows only the masters' names and Raft's numbers.
        role(
            "skiff:dashboard",
            vec![path_rule(
                "get",
                "/ui /ui/* /skiff/trace /skiff/picture /skiff/socket /skiff/mesh/stats \
                 /skiff/mesh/tap /skiff/raft /skiff/slow /skiff/streams",
            )],
        ),
        role("skiff:mesh-tap", vec![rule("get", "core", "pods/tap")]),
        role("skiff:join-master", vec![path_rule("post", crate::masters::JOIN_PATH)]),
        // This role lets a master ask the leading master for the scheduler's explanation for a pod.
        // It also lets masters exchange their reports, their state in Raft and their copies of the
        // volumes.
        role(
            "skiff:master",
            vec![
                rule("get", "core", "pods/scheduling"),
                path_rule("get", crate::masters::OWN_REPORT_PATH),
                path_rule("get", "/skiff/v1/members"),
                path_rule("get", "/skiff/v1/backup/volumes"),
            ],
        ),
        role(
            "system:monitoring",
            vec![
                path_rule(
                    "get",
                    "/healthz /healthz/* /livez /livez/* /readyz /readyz/* /metrics /metrics/slis",
                ),
                rule("get", "core", "nodes/metrics"),
            ],
        ),
        role(
            "system:basic-user",
            vec![
                rule(
                    "create",
                    "authorization.k8s.io",
                    "selfsubjectaccessreviews selfsubjectrulesreviews",
                ),
                rule("create", "authentication.k8s.io", "selfsubjectreviews"),
            ],
        ),
        role("system:service-account-issuer-discovery", vec![path_rule("get", issuer)]),
        role(
            "system:auth-delegator",
            vec![
                rule("create", "authentication.k8s.io", "tokenreviews"),
                rule("create", "authorization.k8s.io", "subjectaccessreviews"),
            ],
        ),
        role(
            "system:kubelet-api-admin",
            vec![
                rule("get list watch", "core", "nodes"),
                rule("proxy", "core", "nodes"),
                rule("*", "core", "nodes/log nodes/metrics nodes/proxy nodes/stats"),
                rule("*", "core", "nodes/configz nodes/healthz nodes/pods"),
            ],
        ),
    ];
    roles.extend([gateway::cluster_role(), mesh::cluster_role()]);
    roles.extend(nodes::roles());
    roles.extend(user_roles::roles());
    roles.extend(controllers::roles());
    roles.extend(controller_accounts::roles());

    let mut bindings = vec![
        bind("cluster-admin", &[Group(MASTERS)]),
        bind("skiff:dashboard", &[Group(AUTHENTICATED)]),
        bind("system:discovery", &[Group(AUTHENTICATED)]),
        bind("system:basic-user", &[Group(AUTHENTICATED)]),
        bind("system:public-info-viewer", &[Group(AUTHENTICATED), Group(UNAUTHENTICATED)]),
        bind("system:monitoring", &[Group("system:monitoring")]),
        bind("system:service-account-issuer-discovery", &[Group("system:serviceaccounts")]),
        bind("system:node-proxier", &[User("system:kube-proxy")]),
        bind("skiff:join-master", &[Group(JOINING_MASTERS)]),
        bind("skiff:master", &[User(crate::pki::PEER_USER)]),
        bind("system:node-bootstrapper", &[Group("system:bootstrappers")]),
        bind("system:kube-scheduler", &[User("system:kube-scheduler")]),
        bind("system:volume-scheduler", &[User("system:kube-scheduler")]),
        bind("system:kube-controller-manager", &[User("system:kube-controller-manager")]),
        bind("skiff:controllers", &[User("system:kube-controller-manager")]),
        bind("skiff:scheduler", &[User("system:kube-scheduler")]),
        bind("system:kube-dns", &[Account("kube-dns")]),
        bind("system:node", &[]),
    ];
    bindings.extend([gateway::cluster_role_binding(), mesh::cluster_role_binding()]);
    bindings.extend(controller_accounts::bindings());
    (roles, bindings)
}
