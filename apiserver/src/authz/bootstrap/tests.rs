//! Tests of the permissions that anonymous clients, nodes and users get by default.

use super::policy;
use super::spec::rule;
use crate::authz::Attributes;
use crate::authz::coverage::uncovered;
use crate::authz::rbac::{Policy, RoleRef};
use crate::request::info::RequestInfo;
use crate::request::user::{AUTHENTICATED, NODES, UNAUTHENTICATED, UserInfo};

fn default_policy() -> Policy {
    let mut loaded = Policy::default();
    let (roles, bindings) = policy();
    for spec in roles {
        loaded.apply("clusterroles", "", &spec.name, Some(&spec.to_value()));
    }
    for spec in bindings {
        loaded.apply("clusterrolebindings", "", &spec.name, Some(&spec.to_value()));
    }
    assert_eq!(loaded.plan_aggregation(), [], "the first start aggregates nothing");
    loaded
}

#[test]
fn anonymous_clients_read_only_health_and_version() {
    let policy = default_policy();
    let anonymous = UserInfo::new("system:anonymous", [UNAUTHENTICATED]);
    let jane = UserInfo::new("jane", [AUTHENTICATED]);
    let cases = [
        ("/healthz", true, true),
        ("/livez", true, true),
        ("/readyz", true, true),
        ("/version", true, true),
        ("/metrics", false, false),
        ("/skiff/raft", false, true),
        ("/skiff/v1/members", false, false),
        ("/apis", false, true),
        ("/openapi/v3", false, true),
        ("/api/v1/namespaces", false, false),
        ("/api/v1/namespaces/default/pods", false, false),
        ("/api/v1/namespaces/kube-public/configmaps/cluster-info", false, false),
    ];
    for (uri, for_anonymous, for_jane) in cases {
        let info = RequestInfo::parse(&http::Method::GET, &uri.parse().unwrap());
        let allows = |user| policy.allows(&Attributes::new(user, &info)).is_some();
        assert_eq!(allows(&anonymous), for_anonymous, "anonymous {uri}");
        assert_eq!(allows(&jane), for_jane, "jane {uri}");
    }
}

#[test]
fn rbac_grants_nodes_no_secrets() {
    let policy = default_policy();
    let user = UserInfo::new("system:node:n1", [NODES, AUTHENTICATED]);
    let rules = policy.rules_for(&user, "");
    assert!(rules.iter().all(|rule| !rule.resources.iter().any(|resource| resource == "secrets")));
}

#[test]
fn admin_includes_edit_and_edit_includes_view() {
    let policy = default_policy();
    let rules = |name: &str| {
        let role = RoleRef::Cluster(name.to_owned());
        policy.role(&role, "").unwrap().to_vec()
    };
    assert_eq!(uncovered(&rules("edit"), &rules("view")), vec![]);
    assert_eq!(uncovered(&rules("admin"), &rules("edit")), vec![]);
    assert_eq!(uncovered(&rules("cluster-admin"), &rules("admin")), vec![]);
    assert!(!uncovered(&rules("view"), &rules("edit")).is_empty());
    let secrets = [rule("get", "core", "secrets")];
    assert!(!uncovered(&rules("view"), &secrets).is_empty(), "view sees no secrets");
}
