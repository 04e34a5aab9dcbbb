//! Finds out which Secrets the thief of a node could read.
//!
//! The thief has the node's certificate, and can get tokens for the ServiceAccounts of the node's
//! pods. This file asks the server's own authorizers what each of these users may read.

use serde_json::Value;
use skiff_api::meta;
use skiff_api::untyped::text;

use crate::authn::service_account_user;
use crate::authz::node::{self, NodeGraph};
use crate::authz::rbac::{self, Policy};
use crate::authz::{Attributes, Decision};
use crate::request::info::RequestInfo;
use crate::request::user::{AUTHENTICATED, NODES, UserInfo};

/// The permissions that somebody has who is root on one node.
pub struct NodeExposure {
    node: String,
    /// The node's own user, and the ServiceAccounts of its pods.
    users: Vec<UserInfo>,
    graph: NodeGraph,
    policy: Policy,
}

impl NodeExposure {
    /// The API groups and resources whose objects the caller must [`add`](Self::add).
    pub const RESOURCES: [(&str, &str); 7] = [
        ("", "pods"),
        ("", "persistentvolumeclaims"),
        ("", "persistentvolumes"),
        (rbac::GROUP, "clusterroles"),
        (rbac::GROUP, "clusterrolebindings"),
        (rbac::GROUP, "roles"),
        (rbac::GROUP, "rolebindings"),
    ];

    /// Begins with a node that has no pods.
    pub fn new(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            users: vec![UserInfo::new(&node::user_name(node), [NODES, AUTHENTICATED])],
            graph: NodeGraph::default(),
            policy: Policy::default(),
        }
    }

    /// Takes one of the cluster's objects into account.
    pub fn add(&mut self, resource: &str, object: &Value) {
        let namespace = meta::namespace(object);
        self.graph.apply(resource, namespace, meta::name(object), Some(object));
        self.policy.apply(resource, namespace, meta::name(object), Some(object));

        let account = object.pointer("/spec/serviceAccountName").map_or("", text);
        if resource == "pods" && node::node_of(object) == Some(&self.node) && !account.is_empty() {
            let mut user = service_account_user(namespace, account, "");
            user.groups.push(AUTHENTICATED.to_owned());
            if !self.users.contains(&user) {
                self.users.push(user);
            }
        }
    }

    /// Whether the thief can act as the user with this name.
    pub fn includes_user(&self, name: &str) -> bool {
        self.users.iter().any(|user| user.name == name)
    }

    /// Whether the thief can read a Secret. The gateway's Secrets are not included, because the
    /// gateway gets them by a rule of its own.
    pub fn includes_secret(&self, namespace: &str, name: &str) -> bool {
        ["get", "list", "watch"].into_iter().any(|verb| {
            let request = RequestInfo {
                verb,
                resource: "secrets".to_owned(),
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                is_resource_request: true,
                ..RequestInfo::default()
            };
            self.users.iter().any(|user| self.allows(&Attributes::new(user, &request)))
        })
    }

    fn allows(&self, access: &Attributes<'_>) -> bool {
        self.policy.allows(access).is_some()
            || matches!(node::decide(&self.graph, &self.node, access), Decision::Allow(_))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_thief_reads_the_secrets_of_the_pods_and_of_their_accounts() {
        let mut exposure = NodeExposure::new("n1");
        for (node, namespace) in [("n1", "shop"), ("n2", "bank")] {
            let metadata = json!({"name": "web", "namespace": namespace});
            let volumes = json!([{"secret": {"secretName": "mounted"}}]);
            let spec = json!({"nodeName": node, "serviceAccountName": "web", "volumes": volumes});
            exposure.add("pods", &json!({"metadata": metadata, "spec": spec}));
            let rule = json!({"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"],
                "resourceNames": ["granted"]});
            exposure.add("roles", &json!({"metadata": metadata, "rules": [rule]}));
            let binding = json!({"metadata": metadata, "roleRef": {"kind": "Role", "name": "web"},
                "subjects": [{"kind": "ServiceAccount", "name": "web", "namespace": namespace}]});
            exposure.add("rolebindings", &binding);
        }
        for (namespace, name, expected) in [
            ("shop", "mounted", true),
            ("shop", "granted", true),
            ("shop", "other", false),
            ("bank", "mounted", false),
            ("bank", "granted", false),
        ] {
            assert_eq!(exposure.includes_secret(namespace, name), expected, "{namespace}/{name}");
        }
    }
}
