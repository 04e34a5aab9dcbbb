//! Tests the advice for requests of a ServiceAccount that the API server forbids.

use super::*;
use crate::trace::State;

const LIST_PODS: &str = r#"{"message": "pods is forbidden: User \"system:serviceaccount:n:robot\" cannot list resource \"pods\" in API group \"\" in the namespace \"n\""}"#;
const RIGHT_RULE: &str = "apiGroups: [''], resources: [pods], verbs: [list]";
const RIGHT_SUBJECT: &str = "kind: ServiceAccount, name: robot";
const RIGHT_ROLE: &str = "kind: Role, name: reader";

/// Returns a running pod of the ServiceAccount `robot`, a Role with one `rule`, and a RoleBinding.
fn manifests(rule: &str, subject: &str, role: &str) -> String {
    format!(
        "
- {{kind: ServiceAccount, name: admin}}
- {{kind: Role, name: reader, rules: [{{{rule}}}]}}
- {{kind: RoleBinding, name: read, subjects: [{{{subject}}}], roleRef: {{apiGroup: a, {role}}}}}
- kind: Pod
  name: p
  spec: {{nodeName: a, serviceAccountName: robot, containers: [{{name: c, args: [kubernetes.default]}}]}}
  status:
    conditions: [{{type: Ready, status: 'True'}}]
    containerStatuses: [{{name: c, ready: true, state: {{running: {{}}}}}}]"
    )
}

fn step_for(manifests: &str, log: &str) -> Step {
    last_step(&cluster_of(manifests, &[]), Kind::Pod, "p", &answers_with_log(log))
}

#[test]
fn the_wrong_part_of_a_binding_is_named() {
    let cases = [
        ("kind: ServiceAccount, name: robot, namespace: tools", RIGHT_ROLE, "from tools to n"),
        ("kind: ServiceAccount, name: robbot", RIGHT_ROLE, "name from robbot to robot"),
        ("kind: User, name: robot", RIGHT_ROLE, "kind from User to ServiceAccount"),
        ("kind: ServiceAccount, name: admin", RIGHT_ROLE, "serviceAccountName from robot to admin"),
        ("kind: User, name: jane", RIGHT_ROLE, "Role reader allows the request, but is not bound"),
        (RIGHT_SUBJECT, "kind: Role, name: raeder", "roleRef.name from raeder to reader"),
        (RIGHT_SUBJECT, "kind: ClusterRole, name: reader", "kind from ClusterRole to Role"),
    ];
    for (subject, role, expected) in cases {
        assert_advice(&step_for(&manifests(RIGHT_RULE, subject, role), LIST_PODS), expected);
    }
}

#[test]
fn the_wrong_part_of_a_rule_is_named() {
    let only_status = "HTTP Error 403: Forbidden";
    let cluster_wide = LIST_PODS.replace(r#"in the namespace \"n\""#, "at the cluster scope");
    let cases = [
        ("apiGroups: [v1], resources: [pods], verbs: [list]", LIST_PODS, r#"from ["v1"] to [""]"#),
        ("apiGroups: [''], resources: [pod], verbs: [list]", LIST_PODS, "from pod to pods"),
        (
            "apiGroups: [''], resources: [pods], verbs: [get]",
            LIST_PODS,
            "add list to verbs, which has only get",
        ),
        (
            "apiGroups: [''], resources: [nodes], verbs: [list]",
            LIST_PODS,
            "resources: [pods], verbs: [list]",
        ),
        (
            "apiGroups: [''], resources: [pods], verbs: [list], resourceNames: [a]",
            LIST_PODS,
            "remove resourceNames",
        ),
        (RIGHT_RULE, &cluster_wide, "applies only in namespace n"),
        (
            "apiGroups: [''], resources: [jobs], verbs: [list]",
            only_status,
            "add \"batch\" to apiGroups",
        ),
        ("apiGroups: [''], resources: [pod], verbs: [list]", only_status, "from pod to pods"),
        (RIGHT_RULE, only_status, "Role reader allows list on pods"),
    ];
    for (rule, log, expected) in cases {
        let unready =
            manifests(rule, RIGHT_SUBJECT, RIGHT_ROLE).replace("ready: true", "ready: false");
        assert_advice(&step_for(&unready, log), expected);
    }
}

#[test]
fn a_ready_server_may_log_its_own_status_403() {
    let manifests = manifests(RIGHT_RULE, RIGHT_SUBJECT, RIGHT_ROLE);
    assert_eq!(step_for(&manifests, "GET /admin 403 Forbidden").state, State::Done);
}

#[test]
fn the_newest_error_explains_a_crash() {
    let crashed = manifests(RIGHT_RULE, "kind: User, name: jane", RIGHT_ROLE)
        .replace("ready: true, state: {running: {}}", "state: {terminated: {exitCode: 1}}");
    let cases = [
        (format!("{LIST_PODS}\nKeyError: 'DB_NAME'"), "Set DB_NAME"),
        (format!("KeyError: 'DB_NAME'\n{LIST_PODS}"), "Role reader allows the request"),
        (format!("{LIST_PODS}\nHTTP Error 403: Forbidden"), "Role reader allows the request"),
        (format!("{LIST_PODS}{}", "\nmore".repeat(12)), "Role reader allows the request"),
    ];
    for (log, expected) in cases {
        assert_advice(&step_for(&crashed, &log), expected);
    }
}

#[test]
fn a_role_with_a_wildcard_is_never_suggested() {
    let rules = [
        "apiGroups: ['*'], resources: ['*'], verbs: ['*']",
        "apiGroups: [''], resources: ['*'], verbs: [list]",
    ];
    for rule in rules {
        let manifests = manifests(rule, "kind: ServiceAccount, name: admin", RIGHT_ROLE);
        assert_advice(&step_for(&manifests, LIST_PODS), "Grant the permission with a Role");
    }
}

#[test]
fn a_cluster_role_needs_the_right_kinds() {
    let list_nodes = LIST_PODS
        .replace("pods", "nodes")
        .replace(r#"in the namespace \"n\""#, "at the cluster scope");
    let node_reader = "
- {kind: ClusterRole, name: nodes, rules: [{apiGroups: [''], resources: [nodes], verbs: [list]}]}";
    let cases: [(&str, &str, &'static [&str], &str); 2] = [
        (
            "kind: ClusterRole, name: nodes",
            &list_nodes,
            &[],
            "nodes belong to no namespace. Bind ClusterRole nodes with a ClusterRoleBinding",
        ),
        ("kind: Role, name: view", LIST_PODS, &["clusterroles"], "kind from Role to ClusterRole"),
    ];
    for (role, log, hidden_resources, expected) in cases {
        let manifests = manifests(RIGHT_RULE, RIGHT_SUBJECT, role) + node_reader;
        let cluster = cluster_of(&manifests, hidden_resources);
        assert_advice(&last_step(&cluster, Kind::Pod, "p", &answers_with_log(log)), expected);
    }
}

#[test]
fn a_permission_that_was_granted_later_ends_the_warning() {
    let step = step_for(&manifests(RIGHT_RULE, RIGHT_SUBJECT, RIGHT_ROLE), LIST_PODS);
    assert_eq!(step.state, State::Done, "{step:?}");
}

#[test]
fn roles_and_bindings_stay_hidden_from_a_user_who_may_not_list_them() {
    let manifests = manifests(RIGHT_RULE, RIGHT_SUBJECT, "kind: Role, name: raeder");
    for hidden_resources in [&["roles"], &["rolebindings"]] {
        let cluster = cluster_of(&manifests, hidden_resources);
        let step = last_step(&cluster, Kind::Pod, "p", &answers_with_log(LIST_PODS));
        assert!(!step.advice.unwrap().contains("raeder"), "{hidden_resources:?}");
    }
}
