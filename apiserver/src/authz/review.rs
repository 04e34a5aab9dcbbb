//! Handles the reviews with which clients check permissions: SubjectAccessReview,
//! SelfSubjectAccessReview, LocalSubjectAccessReview and SelfSubjectRulesReview.

use serde_json::{Value, json};
use skiff_api::untyped::{Place as _, text};

use super::rbac::{Rule, allow_all_rules};
use super::{Attributes, Authorizer, Decision};
use crate::error::ApiError;
use crate::request::info::required_field_value;
use crate::request::user::{MASTERS, UserInfo};

/// No namespace can have this name, so a review of it lists only the rules that apply everywhere.
const WHOLE_CLUSTER: &str = "*";
/// Annotation of the response to a SelfSubjectRulesReview of the namespace `*`. It lists the
/// namespaces in which the user has a RoleBinding, separated by commas. The dashboard reviews only
/// these namespaces.
const NAMESPACES_ANNOTATION: &str = "skiff.dev/namespaces";

impl Authorizer {
    /// Handles a SelfSubjectAccessReview, which checks whether the requesting user is allowed an
    /// access.
    pub async fn review_self(&self, user: &UserInfo, review: Value) -> Result<Value, ApiError> {
        self.review_access(user, review).await
    }

    /// Handles a SubjectAccessReview, which checks whether the user in the review's spec is allowed
    /// an access.
    pub async fn review_subject(&self, review: Value) -> Result<Value, ApiError> {
        let spec = &review["spec"];
        let name = text(&spec["user"]);
        let groups: Vec<&str> =
            spec["groups"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        if name.is_empty() && groups.is_empty() {
            return Err(ApiError::bad_request("at least one of user or group must be specified"));
        }
        let user = UserInfo::new(name, groups);
        self.review_access(&user, review).await
    }

    /// Handles a LocalSubjectAccessReview, which checks whether the user in the review's spec is
    /// allowed an access in `namespace`.
    pub async fn review_local(&self, namespace: &str, review: Value) -> Result<Value, ApiError> {
        if review["spec"]["resourceAttributes"]["namespace"] != namespace {
            return Err(ApiError::bad_request(
                "spec.resourceAttributes.namespace must match the namespace of the request",
            ));
        }
        self.review_subject(review).await
    }

    async fn review_access(&self, user: &UserInfo, mut review: Value) -> Result<Value, ApiError> {
        let decision = {
            let resource = &review["spec"]["resourceAttributes"];
            let path = &review["spec"]["nonResourceAttributes"];
            if resource.is_object() == path.is_object() {
                return Err(ApiError::bad_request(
                    "exactly one of nonResourceAttributes or resourceAttributes must be specified",
                ));
            }
            let given_attributes = if resource.is_object() { resource } else { path };
            let selector = text(&resource["fieldSelector"]["rawSelector"]);
            let node = required_field_value(selector, "spec.nodeName").unwrap_or_default();
            self.authorize(&Attributes {
                user,
                verb: text(&given_attributes["verb"]),
                group: text(&resource["group"]),
                version: text(&resource["version"]),
                resource: text(&resource["resource"]),
                subresource: text(&resource["subresource"]),
                namespace: text(&resource["namespace"]),
                name: text(&resource["name"]),
                node: &node,
                path: text(&path["path"]),
                resource_request: resource.is_object(),
            })
            .await
        };
        let (allowed, reason) = match decision {
            Decision::Allow(reason) => (true, reason),
            Decision::Deny(reason) => (false, reason),
        };
        review.put(&["status"], json!({ "allowed": allowed }));
        if !reason.is_empty() {
            review.put(&["status", "reason"], json!(reason));
        }
        Ok(review)
    }

    /// Handles a SelfSubjectRulesReview, which lists the permissions of `user` in a namespace.
    pub async fn review_rules(
        &self,
        user: &UserInfo,
        mut review: Value,
    ) -> Result<Value, ApiError> {
        let Some(namespace) = review["spec"]["namespace"].as_str().filter(|name| !name.is_empty())
        else {
            return Err(ApiError::bad_request("no namespace on request"));
        };
        let mut rules = self.policy_cache().policy(|policy| policy.rules_for(user, namespace));
        if namespace == WHOLE_CLUSTER {
            let bound = self.policy_cache().policy(|policy| policy.namespaces_with_bindings(user));
            let names = Vec::from_iter(bound).join(",");
            review.put(&["metadata", "annotations", NAMESPACES_ANNOTATION], names);
        }
        if user.in_group(MASTERS) {
            rules.extend(allow_all_rules());
        }
        let (resources, paths): (Vec<Rule>, Vec<Rule>) =
            rules.into_iter().partition(|rule| rule.non_resource_urls.is_empty());
        let is_node = super::node::node_name(user).is_some();
        review.put(
            &["status"],
            json!({
                "resourceRules": resources,
                "nonResourceRules": paths,
                // If the user is a node, the returned rules are incomplete. They lack the
                // permissions from the Node authorizer, which depend on the node's pods.
                "incomplete": is_node,
            }),
        );
        Ok(review)
    }
}
