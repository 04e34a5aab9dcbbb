//! Builds the Kubernetes objects that make up a user: a namespace, a quota, default limits, a
//! ServiceAccount and role bindings.

use serde_json::{Map, Value, json};
use skiff_api::quota;
use skiff_api::untyped::Place as _;
pub(super) use skiff_lifecycle::access::{ACCOUNTS, USER_LABEL as LABEL};

/// The name that a user's ResourceQuota, LimitRange and RoleBinding have. The shared ClusterRole
/// and its binding have it too.
pub(super) const OBJECT_NAME: &str = skiff_lifecycle::access::USER_BINDING;
/// The quota resources that have a flag in `skiff user add` and a column in `skiff user list`.
pub(super) const LISTED_QUOTA_RESOURCES: [&str; 4] =
    ["pods", "requests.cpu", "limits.memory", "requests.storage"];
/// The quota resource for the disk space of containers. It has a flag in `skiff user add`, but no
/// column in `skiff user list`.
pub(super) const DISK_QUOTA_RESOURCE: &str = "limits.ephemeral-storage";

/// The LimitRange fields for a container's default ephemeral storage in a user's namespace. The
/// limit is 1Gi and the request is zero. With a request of zero, the pods of many students can be
/// scheduled on a node with a small disk.
const DISK_DEFAULTS: [(&str, &str); 2] = [("default", "1Gi"), ("defaultRequest", "0")];

/// The number of pods that the quota of a new user allows.
const DEFAULT_POD_LIMIT: u32 = 16;
/// The limits on object counts for a user who may run [`DEFAULT_POD_LIMIT`] pods. Each entry has an
/// API group, the limit, and the limited resources.
///
/// The limits cover everything that the role `admin` may create, except Events. Events expire
/// anyway, and a full quota would block the Events that explain the problem.
const OBJECT_COUNT_LIMITS: [(&str, u64, &str); 15] = [
    // The quota `count/pods` also counts pods that have finished.
    ("", 300, "pods"),
    // Helm keeps ten Secrets for each release.
    ("", 100, "configmaps secrets"),
    ("", 50, "services serviceaccounts persistentvolumeclaims replicationcontrollers"),
    (".apps", 30, "deployments statefulsets daemonsets"),
    // Each Deployment keeps ten old ReplicaSets, and a rollout needs one more.
    (".apps", 360, "replicasets"),
    (".batch", 100, "jobs"),
    (".batch", 20, "cronjobs"),
    (".autoscaling", 30, "horizontalpodautoscalers"),
    (".policy", 30, "poddisruptionbudgets"),
    (".coordination.k8s.io", 50, "leases"),
    (".networking.k8s.io", 50, "ingresses networkpolicies"),
    (".rbac.authorization.k8s.io", 50, "roles rolebindings"),
    (".resource.k8s.io", 50, "resourceclaims resourceclaimtemplates"),
    (".gateway.skiff.dev", 50, "trafficpolicies"),
    (
        ".gateway.networking.k8s.io",
        50,
        "httproutes grpcroutes tcproutes tlsroutes udproutes referencegrants backendtlspolicies",
    ),
];

const RBAC_API_VERSION: &str = "rbac.authorization.k8s.io/v1";

/// Builds the objects that all users share: the namespace of their ServiceAccounts, and a role. The
/// role lets users read nodes, namespaces and classes such as StorageClasses.
pub(super) fn objects_shared_by_all_users() -> [Value; 3] {
    let read = |group: &str, resources: &[&str]| {
        let verbs = ["get", "list", "watch"];
        json!({"apiGroups": [group], "resources": resources, "verbs": verbs})
    };
    [
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": ACCOUNTS}}),
        json!({"apiVersion": RBAC_API_VERSION, "kind": "ClusterRole", "metadata": {"name": OBJECT_NAME}, "rules": [
            read("", &["nodes", "namespaces"]),
            read("metrics.k8s.io", &["nodes"]),
            read("storage.k8s.io", &["storageclasses"]),
            read("networking.k8s.io", &["ingressclasses"]),
            read("gateway.networking.k8s.io", &["gatewayclasses"]),
        ]}),
        json!({"apiVersion": RBAC_API_VERSION, "kind": "ClusterRoleBinding", "metadata": {"name": OBJECT_NAME},
            "roleRef": {"kind": "ClusterRole", "name": OBJECT_NAME},
            "subjects": [{"kind": "Group", "name": format!("system:serviceaccounts:{ACCOUNTS}")}]}),
    ]
}

/// Builds the objects of one user, in the order of creation. The quota and limits come before the
/// ServiceAccount, so that an interrupted command never leaves a user without limits.
pub(super) fn objects_of_user(user: &str) -> [Value; 4] {
    let metadata = json!({"name": OBJECT_NAME, "namespace": user});
    let mut hard = limits_for_pod_count(DEFAULT_POD_LIMIT);
    let amounts = [
        ("requests.cpu", "2"),
        ("limits.memory", "4Gi"),
        ("requests.storage", "10Gi"),
        ("services.nodeports", "10"),
        // Forbid LoadBalancer Services, because they would occupy their ports on all nodes.
        ("services.loadbalancers", "0"),
    ];
    hard.extend(amounts.map(|(name, amount)| (name.to_owned(), Value::from(amount))));
    hard.insert("pods".to_owned(), DEFAULT_POD_LIMIT.to_string().into());
    // Set defaults, because the quota rejects containers that specify no CPU request or memory
    // limit.
    let limits = with_disk_defaults(json!([{
        "type": "Container",
        "default": {"memory": "256Mi"},
        "defaultRequest": {"cpu": "10m", "memory": "16Mi"},
    }]));
    [
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": user, "labels": {
            LABEL: user,
            "pod-security.kubernetes.io/enforce": "baseline",
            "pod-security.kubernetes.io/warn": "baseline",
        }}}),
        json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": metadata,
            "spec": {"hard": hard}}),
        json!({"apiVersion": "v1", "kind": "LimitRange", "metadata": metadata,
            "spec": {"limits": limits}}),
        json!({"apiVersion": "v1", "kind": "ServiceAccount",
            "metadata": {"name": user, "namespace": ACCOUNTS}}),
    ]
}

/// Builds the RoleBinding that makes a user the administrator of the user's own namespace.
pub(super) fn admin_role_binding(user: &str) -> Value {
    json!({"apiVersion": RBAC_API_VERSION, "kind": "RoleBinding", "metadata": {"name": OBJECT_NAME, "namespace": user},
        "roleRef": {"kind": "ClusterRole", "name": "admin"},
        "subjects": [{"kind": "ServiceAccount", "name": user, "namespace": ACCOUNTS}]})
}

/// Adds the defaults for disk space to the container items of a LimitRange, unless an item already
/// has a default request for disk space.
pub(super) fn with_disk_defaults(mut limits: Value) -> Value {
    for item in limits.as_array_mut().into_iter().flatten() {
        if item["type"] == "Container" && item["defaultRequest"]["ephemeral-storage"].is_null() {
            for (field, amount) in DISK_DEFAULTS {
                item.put(&[field, "ephemeral-storage"], amount);
            }
        }
    }
    limits
}

/// Decides which limits of the `observed` quota must be raised so that the user can run `pods`
/// pods. Returns these limits with their new values.
pub(super) fn plan_raised_limits(observed: &Value, pods: u32) -> Map<String, Value> {
    let observed = quota::parse(observed);
    let mut desired = quota::parse(&limits_for_pod_count(pods).into());
    desired.retain(|name, amount| {
        pods > DEFAULT_POD_LIMIT && observed.get(name).is_some_and(|current| *current < *amount)
    });
    desired.into_iter().map(|(name, amount)| (name, Value::from(amount.to_string()))).collect()
}

/// Returns the quota limits on object counts and disk space that are suitable for this number of
/// pods.
fn limits_for_pod_count(pods: u32) -> Map<String, Value> {
    let times = u64::from(pods.div_ceil(DEFAULT_POD_LIMIT));
    let mut hard = Map::new();
    for (group, count, plurals) in OBJECT_COUNT_LIMITS {
        for plural in plurals.split(' ') {
            hard.insert(format!("count/{plural}{group}"), (count * times).to_string().into());
        }
    }
    // The quota for disk space is 2Gi per pod, which is enough for two containers with the default
    // limit of 1Gi. Many Helm charts need that much.
    hard.insert(DISK_QUOTA_RESOURCE.to_owned(), format!("{}Gi", 32 * times).into());
    hard.insert("requests.ephemeral-storage".to_owned(), format!("{}Gi", 8 * times).into());
    hard
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_pods_raise_only_the_limits_that_a_quota_has() {
        let observed = json!({"pods": "16", "count/secrets": "100", "count/pods": "5000", DISK_QUOTA_RESOURCE: "32Gi"});
        for (pods, observed, expected) in [
            (17, &observed, json!({"count/secrets": "200", DISK_QUOTA_RESOURCE: "64Gi"})),
            (16, &json!({"count/secrets": "5"}), json!({})),
            (100, &json!({"pods": "16"}), json!({})),
        ] {
            assert_eq!(Value::from(plan_raised_limits(observed, pods)), expected, "{pods}");
        }
    }

    #[test]
    fn the_defaults_for_disk_space_replace_none() {
        let older = json!([{"type": "Container", "default": {"memory": "1Gi"}}, {"type": "Pod"}]);
        let expected = json!([
            {"type": "Container", "default": {"memory": "1Gi", "ephemeral-storage": "1Gi"},
                "defaultRequest": {"ephemeral-storage": "0"}},
            {"type": "Pod"},
        ]);
        assert_eq!(with_disk_defaults(older), expected);
        let customized =
            json!([{"type": "Container", "defaultRequest": {"ephemeral-storage": "2Gi"}}]);
        assert_eq!(with_disk_defaults(customized.clone()), customized);
    }

    #[test]
    fn the_built_in_kinds_of_the_quota_exist() {
        for name in limits_for_pod_count(DEFAULT_POD_LIMIT)
            .keys()
            .filter(|name| !name.contains(".gateway."))
        {
            let (group, plural) = quota::kind_of(name).unwrap();
            let mut kinds = skiff_api::catalogue::all();
            assert!(kinds.any(|kind| kind.group == group && kind.plural == plural), "{name}");
        }
    }
}
