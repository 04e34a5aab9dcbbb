//! Handles the reviews with which clients check permissions: SubjectAccessReview,
//! SelfSubjectAccessReview, LocalSubjectAccessReview and SelfSubjectRulesReview.

use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectRulesReviewSpec, SubjectAccessReviewSpec,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use super::rbac::{Rule, allow_all_rules};
use super::typed::{self, spec_of};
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
    pub(crate) async fn review_self(
        &self,
        user: &UserInfo,
        review: Value,
    ) -> Result<Value, ApiError> {
        // The spec has the same fields as in a SubjectAccessReview, except for the user.
        let spec: SubjectAccessReviewSpec = decode_spec(&review)?;
        self.review_access(user, spec, review).await
    }

    /// Handles a SubjectAccessReview, which checks whether the user in the review's spec is allowed
    /// an access.
    pub(crate) async fn review_subject(&self, review: Value) -> Result<Value, ApiError> {
        let spec: SubjectAccessReviewSpec = decode_spec(&review)?;
        let name = spec.user.as_deref().unwrap_or_default();
        let groups: Vec<&str> = spec.groups.iter().flatten().map(String::as_str).collect();
        if name.is_empty() && groups.is_empty() {
            return Err(ApiError::bad_request("at least one of user or group must be specified"));
        }
        let user = UserInfo::new(name, groups);
        self.review_access(&user, spec, review).await
    }

    /// Handles a LocalSubjectAccessReview, which checks whether the user in the review's spec is
    /// allowed an access in `namespace`.
    pub(crate) async fn review_local(
        &self,
        namespace: &str,
        review: Value,
    ) -> Result<Value, ApiError> {
        let spec: SubjectAccessReviewSpec = decode_spec(&review)?;
        let reviewed_namespace = spec.resource_attributes.and_then(|resource| resource.namespace);
        if reviewed_namespace.as_deref() != Some(namespace) {
            return Err(ApiError::bad_request(
                "spec.resourceAttributes.namespace must match the namespace of the request",
            ));
        }
        self.review_subject(review).await
    }

    /// Decides whether `user` is allowed the access in `spec`, and writes the decision into the
    /// status of `review`.
    async fn review_access(
        &self,
        user: &UserInfo,
        spec: SubjectAccessReviewSpec,
        mut review: Value,
    ) -> Result<Value, ApiError> {
        let resource_request = spec.resource_attributes.is_some();
        let (resource, path) = match (spec.resource_attributes, spec.non_resource_attributes) {
            (Some(resource), None) => (resource, None),
            (None, Some(url)) => {
                (ResourceAttributes { verb: url.verb, ..ResourceAttributes::default() }, url.path)
            }
            _ => {
                return Err(ApiError::bad_request(
                    "exactly one of nonResourceAttributes or resourceAttributes must be specified",
                ));
            }
        };
        let selector = resource.field_selector.and_then(|selector| selector.raw_selector);
        let selector = selector.unwrap_or_default();
        let node = required_field_value(&selector, "spec.nodeName").unwrap_or_default();
        let access = Attributes {
            user,
            verb: resource.verb.as_deref().unwrap_or_default(),
            group: resource.group.as_deref().unwrap_or_default(),
            version: resource.version.as_deref().unwrap_or_default(),
            resource: resource.resource.as_deref().unwrap_or_default(),
            subresource: resource.subresource.as_deref().unwrap_or_default(),
            namespace: resource.namespace.as_deref().unwrap_or_default(),
            name: resource.name.as_deref().unwrap_or_default(),
            node: &node,
            path: path.as_deref().unwrap_or_default(),
            resource_request,
        };
        let decision = self.authorize(&access).await;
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
    pub(crate) async fn review_rules(
        &self,
        user: &UserInfo,
        mut review: Value,
    ) -> Result<Value, ApiError> {
        let spec: SelfSubjectRulesReviewSpec = decode_spec(&review)?;
        let Some(namespace) = spec.namespace.as_deref().filter(|name| !name.is_empty()) else {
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

/// Decodes the spec of a review. This can fail only if a webhook has damaged the review.
fn decode_spec<T: DeserializeOwned + Default>(review: &Value) -> Result<T, ApiError> {
    typed::decode(spec_of(review)).map_err(|error| {
        ApiError::bad_request(format!("cannot decode the spec of the review: {error}"))
    })
}
