//! Table-driven tests of RBAC rules, bindings and ClusterRole aggregation.

use serde_json::json;

use super::*;

fn rule(groups: &[&str], resources: &[&str], verbs: &[&str]) -> Rule {
    let to_strings = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect();
    Rule {
        api_groups: to_strings(groups),
        resources: to_strings(resources),
        verbs: to_strings(verbs),
        ..Rule::default()
    }
}

fn resource_access<'a>(
    user: &'a UserInfo,
    verb: &'a str,
    resource: &'a str,
    namespace: &'a str,
) -> Attributes<'a> {
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    Attributes {
        user,
        verb,
        group: "",
        version: "v1",
        resource,
        subresource,
        namespace,
        name: "x",
        node: "",
        path: "",
        resource_request: true,
    }
}

fn example_policy() -> Policy {
    let mut policy = Policy::default();
    let reader = json!({ "rules": [{ "apiGroups": [""], "resources": ["pods", "pods/log"], "verbs": ["get"] }] });
    policy.apply("clusterroles", "", "reader", Some(&reader));
    policy.apply("roles", "a", "writer", Some(&json!({ "rules": [{ "apiGroups": [""], "resources": ["pods"], "verbs": ["create"], "resourceNames": null }] })));
    policy.apply(
        "clusterrolebindings",
        "",
        "all-read",
        Some(&json!({
            "roleRef": { "kind": "ClusterRole", "name": "reader" },
            "subjects": [{ "kind": "Group", "name": "dev" }],
        })),
    );
    policy.apply(
        "rolebindings",
        "a",
        "write",
        Some(&json!({
            "roleRef": { "kind": "Role", "name": "writer" },
            "subjects": [{ "kind": "ServiceAccount", "name": "bot", "namespace": "ci" }],
        })),
    );
    policy.apply(
        "rolebindings",
        "b",
        "read",
        Some(&json!({
            "roleRef": { "kind": "ClusterRole", "name": "reader" },
            "subjects": [{ "kind": "User", "name": "joe" }],
        })),
    );
    policy
}

#[test]
fn bindings_grant_only_in_their_namespace() {
    let policy = example_policy();
    let dev = UserInfo::new("jane", ["dev"]);
    let bot = UserInfo::new("system:serviceaccount:ci:bot", []);
    let joe = UserInfo::new("joe", []);
    let cases = [
        (&dev, "get", "pods", "a", true),
        (&dev, "get", "pods", "", true),
        (&dev, "get", "pods/log", "b", true),
        (&dev, "get", "pods/exec", "b", false),
        (&dev, "list", "pods", "a", false),
        (&dev, "get", "secrets", "a", false),
        (&bot, "create", "pods", "a", true),
        (&bot, "create", "pods", "b", false),
        (&bot, "create", "pods", "", false),
        (&joe, "get", "pods", "b", true),
        (&joe, "get", "pods", "a", false),
        (&joe, "get", "pods", "", false),
    ];
    for (user, verb, resource, namespace, allowed) in cases {
        let reason = policy.allows(&resource_access(user, verb, resource, namespace));
        assert_eq!(reason.is_some(), allowed, "{} {verb} {resource} in {namespace:?}", user.name);
    }
}

#[test]
fn a_user_learns_only_the_namespaces_of_the_own_role_bindings() {
    let mut policy = example_policy();
    let binding = json!({
        "roleRef": { "kind": "ClusterRole", "name": "reader" },
        "subjects": [{ "kind": "Group", "name": "class" }],
    });
    policy.apply("rolebindings", "c", "read", Some(&binding));
    let cases = [
        (UserInfo::new("jane", ["dev"]), vec![]),
        (UserInfo::new("system:serviceaccount:ci:bot", []), vec!["a"]),
        (UserInfo::new("joe", ["class"]), vec!["b", "c"]),
    ];
    for (user, expected) in cases {
        let namespaces = Vec::from_iter(policy.namespaces_with_bindings(&user));
        assert_eq!(namespaces, expected, "{}", user.name);
    }
}

#[test]
fn removing_a_binding_or_a_role_takes_effect() {
    let dev = UserInfo::new("jane", ["dev"]);
    let access = resource_access(&dev, "get", "pods", "a");
    for (resource, name) in [("clusterrolebindings", "all-read"), ("clusterroles", "reader")] {
        let mut policy = example_policy();
        assert!(policy.allows(&access).is_some());
        policy.apply(resource, "", name, None);
        assert_eq!(policy.allows(&access), None, "{resource}");
    }
}

#[test]
fn a_binding_or_a_role_that_cannot_be_decoded_grants_nothing() {
    let dev = UserInfo::new("jane", ["dev"]);
    let access = resource_access(&dev, "get", "pods", "a");
    let damaged = json!({
        "rules": [rule(&[""], &["pods"], &["get"]), { "verbs": "get" }],
        "roleRef": { "kind": "ClusterRole", "name": "reader" },
        "subjects": [{ "kind": "Group", "name": "dev" }, { "name": 1 }],
    });
    for (resource, name) in [("clusterrolebindings", "all-read"), ("clusterroles", "reader")] {
        let mut policy = example_policy();
        policy.apply(resource, "", name, Some(&damaged));
        assert_eq!(policy.allows(&access), None, "{resource}");
    }
}

#[test]
fn paths_match_by_prefix_only_with_a_star() {
    let user = UserInfo::new("u", []);
    let path_access = |path: &'static str| Attributes {
        resource_request: false,
        path,
        ..resource_access(&user, "get", "", "")
    };
    let health = Rule {
        non_resource_urls: vec!["/healthz".into(), "/readyz/*".into()],
        verbs: vec!["get".into()],
        ..Rule::default()
    };
    for (path, allowed) in
        [("/healthz", true), ("/healthz/x", false), ("/readyz/x", true), ("/metrics", false)]
    {
        assert_eq!(health.allows(&path_access(path)), allowed, "{path}");
    }
    assert!(
        !rule(&["*"], &["*"], &["*"]).allows(&path_access("/healthz")),
        "resources are not paths"
    );
}

#[test]
fn aggregation_collects_labelled_roles_once() {
    let mut policy = Policy::default();
    let part = |verb: &str| {
        json!({
            "metadata": { "labels": { "to-view": "true" } },
            "rules": [{ "apiGroups": [""], "resources": ["pods"], "verbs": [verb] }],
        })
    };
    policy.apply("clusterroles", "", "p1", Some(&part("get")));
    policy.apply("clusterroles", "", "p2", Some(&part("get")));
    policy.apply("clusterroles", "", "p3", Some(&part("list")));
    let view = json!({ "aggregationRule": { "clusterRoleSelectors": [{ "matchLabels": { "to-view": "true" } }] } });
    policy.apply("clusterroles", "", "view", Some(&view));
    let plan = policy.plan_aggregation();
    let rules = vec![rule(&[""], &["pods"], &["get"]), rule(&[""], &["pods"], &["list"])];
    assert_eq!(plan, vec![("view".to_owned(), rules.clone())]);
    let mut written = view;
    written["rules"] = json!(rules);
    policy.apply("clusterroles", "", "view", Some(&written));
    assert_eq!(policy.plan_aggregation(), vec![]);
}

#[test]
fn roles_that_aggregate_each_other_keep_only_the_rules_of_their_parts() {
    let mut policy = Policy::default();
    let [kept, revoked] = ["get", "delete"].map(|verb| vec![rule(&[""], &["pods"], &[verb])]);
    policy.apply("clusterroles", "", "part", Some(&json!({ "rules": kept })));
    for (name, rules) in [("a", &kept), ("b", &revoked)] {
        let all = json!({ "aggregationRule": { "clusterRoleSelectors": [{}] }, "rules": rules });
        policy.apply("clusterroles", "", name, Some(&all));
    }
    assert_eq!(policy.plan_aggregation(), [("b".to_owned(), kept)]);
}
