//! Decides whether a request matches the rules and label selectors of a webhook or an admission
//! policy.
//!
//! A rule lists operations and resources. If the `matchPolicy` is `Equivalent`, a rule also matches
//! a request for another API version of the same kind. The webhook or policy then receives the
//! object in the version that the rule specifies.

use k8s_openapi::api::admissionregistration::v1::{MatchResources, NamedRuleWithOperations};
use serde_json::Value;
use skiff_api::catalogue::{self, Resource};
use skiff_api::selector::{LabelSelector, SelectorError};

use super::configurations::GROUP;
use super::{Attributes, Operation};
use crate::error::{ApiError, internal};

/// The rules and label selectors that select the requests for a webhook or a policy.
#[derive(Debug)]
pub(crate) struct RequestMatcher {
    rules: Vec<Rule>,
    exclude_rules: Vec<Rule>,
    /// Whether `matchPolicy` is `Exact`, so that rules match only the API versions that they list.
    is_exact: bool,
    namespace_selector: Result<LabelSelector, SelectorError>,
    object_selector: Result<LabelSelector, SelectorError>,
}

/// One rule of a webhook or policy, which lists operations and resources. In each list, `*` matches
/// every value.
#[derive(Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    /// The resources that the rule matches, such as `pods`, `pods/status`, `pods/*` or `*/status`.
    resources: Vec<String>,
    /// The object names that the rule matches. An empty list matches all names.
    names: Vec<String>,
    scope: Option<String>,
}

/// Whether a request skips all webhooks. Requests for webhook configurations and admission policies
/// do, because otherwise a broken webhook could block its own repair.
pub(crate) fn is_exempt_from_webhooks(request: &Attributes<'_>) -> bool {
    request.info.api_group == GROUP
}

/// Whether a request skips all admission policies. Requests for policies and their bindings do. So
/// do reviews such as TokenReview, because other servers depend on them for authentication and
/// authorization.
pub(crate) fn is_exempt_from_policies(request: &Attributes<'_>) -> bool {
    match request.info.api_group.as_str() {
        GROUP => !request.info.resource.ends_with("webhookconfigurations"),
        "authentication.k8s.io" | "authorization.k8s.io" => !request.resource.is_stored(),
        _ => false,
    }
}

impl RequestMatcher {
    /// Creates a matcher from the rules and selectors of a webhook, from a policy's
    /// `matchConstraints`, or from a binding's `matchResources`. A missing selector matches every
    /// object.
    pub(crate) fn new(resources: MatchResources) -> Self {
        let rules = resources.resource_rules.unwrap_or_default();
        let exclude_rules = resources.exclude_resource_rules.unwrap_or_default();
        let namespace_selector = resources.namespace_selector.unwrap_or_default();
        let object_selector = resources.object_selector.unwrap_or_default();
        Self {
            rules: rules.into_iter().map(Rule::new).collect(),
            exclude_rules: exclude_rules.into_iter().map(Rule::new).collect(),
            is_exact: resources.match_policy.as_deref() == Some("Exact"),
            namespace_selector: LabelSelector::from_object(&namespace_selector),
            object_selector: LabelSelector::from_object(&object_selector),
        }
    }

    /// Checks whether the request matches. Returns the API version that the webhook or policy uses
    /// to review the request, or `None` if the request does not match. `object` is the new object,
    /// or `None` for a deletion.
    pub(crate) fn matching_version(
        &self,
        request: &Attributes<'_>,
        object: Option<&Value>,
    ) -> Result<Option<&'static Resource>, ApiError> {
        // Check the namespace selector and the object selector first, but do not return their
        // errors yet. Such an error matters only if the operation and the resource of the request
        // match too.
        let in_namespace = self.matches_namespace(request, object);
        if matches!(in_namespace, Ok(false)) {
            return Ok(None);
        }
        let selected = self.matches_object(request, object);
        if matches!(selected, Ok(false))
            || self.find_api_version_matching_rules(&self.exclude_rules, request).is_some()
        {
            return Ok(None);
        }
        let Some(version) = self.find_api_version_matching_rules(&self.rules, request) else {
            return Ok(None);
        };
        in_namespace?;
        selected?;
        Ok(Some(version))
    }

    /// Returns the API version in which one of `rules` matches the request, or `None` if no rule
    /// matches. The request's own version is preferred to equivalent versions.
    fn find_api_version_matching_rules(
        &self,
        rules: &[Rule],
        request: &Attributes<'_>,
    ) -> Option<&'static Resource> {
        let requested_version = request.resource;
        if rules.iter().any(|rule| rule.matches(request, requested_version)) {
            return Some(requested_version);
        }
        if self.is_exact || rules.is_empty() {
            return None;
        }
        let other_versions = equivalent_versions(request);
        rules.iter().find_map(|rule| {
            other_versions.iter().copied().find(|version| rule.matches(request, version))
        })
    }

    fn matches_namespace(
        &self,
        request: &Attributes<'_>,
        object: Option<&Value>,
    ) -> Result<bool, ApiError> {
        let selector = self.namespace_selector.as_ref().map_err(internal)?;
        let name = request.namespace();
        if selector.is_empty() || name.is_empty() {
            return Ok(true);
        }
        if request.is_for("", "namespaces") && request.operation != Operation::Delete {
            // The request writes the Namespace itself. Match the labels in the request, because the
            // stored Namespace does not have them yet.
            return Ok(object.is_some_and(|namespace| selector.matches_object(namespace)));
        }
        let namespace = request.objects.get("", "namespaces", "", name);
        let namespace = namespace.ok_or_else(|| ApiError::not_found("", "namespaces", name))?;
        Ok(selector.matches_object(&namespace))
    }

    fn matches_object(
        &self,
        request: &Attributes<'_>,
        object: Option<&Value>,
    ) -> Result<bool, ApiError> {
        let selector = self.object_selector.as_ref().map_err(internal)?;
        // A request for the `scale` subresource sends a Scale object, which has no labels. So the
        // webhook or policy applies if its object selector accepts an object without labels. If the
        // selector does not, the labels of the scaled workload are checked below.
        if request.info.subresource == "scale" && selector.matches_object(&Value::Null) {
            return Ok(true);
        }
        let mut new_and_old = object.into_iter().chain(request.old);
        Ok(selector.is_empty() || new_and_old.any(|object| selector.matches_object(object)))
    }
}

impl Rule {
    fn new(rule: NamedRuleWithOperations) -> Self {
        Self {
            operations: rule.operations.unwrap_or_default(),
            groups: rule.api_groups.unwrap_or_default(),
            versions: rule.api_versions.unwrap_or_default(),
            resources: rule.resources.unwrap_or_default(),
            names: rule.resource_names.unwrap_or_default(),
            scope: rule.scope,
        }
    }

    /// Whether this rule matches the request. The API group, version and resource name come from
    /// `resource`, not from the request. The caller can thus try other versions of the same kind.
    fn matches(&self, request: &Attributes<'_>, resource: &Resource) -> bool {
        let is_listed =
            |list: &[String], text: &str| list.iter().any(|entry| entry == "*" || entry == text);
        let matches_resource = |pattern: &String| {
            let (plural, subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
            (plural == "*" || plural == resource.plural)
                && (subresource == "*" || subresource == request.info.subresource)
        };
        // A Namespace object is cluster-scoped, although the URL of a request for it contains a
        // namespace name.
        let in_namespace = !request.info.namespace.is_empty()
            && (&*request.info.api_group, &*request.info.resource) != ("", "namespaces");
        let in_scope = match self.scope.as_deref() {
            Some("Namespaced") => in_namespace,
            Some("Cluster") => !in_namespace,
            _ => true,
        };
        in_scope
            && is_listed(&self.operations, request.operation.name())
            && is_listed(&self.groups, resource.group)
            && is_listed(&self.versions, resource.version)
            && self.resources.iter().any(matches_resource)
            && (self.names.is_empty() || is_listed(&self.names, &request.info.name))
    }
}

/// Returns the other API versions that serve the request's kind and subresource.
fn equivalent_versions(request: &Attributes<'_>) -> Vec<&'static Resource> {
    let resource = request.resource;
    let subresource = request.info.subresource.as_str();
    let stored = resource.stored();
    let same_kind = |other: &&'static Resource| {
        std::ptr::eq(*other, stored)
            || other.legacy.is_some_and(|legacy| {
                legacy.current == (stored.group, stored.version, stored.plural)
            })
    };
    let has_subresource = |other: &&'static Resource| {
        subresource.is_empty() || other.subresource(subresource).is_some()
    };
    if let Some(kind) = resource.behaviour.custom() {
        let versions =
            kind.definition().versions.iter().filter(|version| version.name != resource.version);
        let others = versions.filter_map(|version| {
            request.kinds.find(resource.group, &version.name, resource.plural)
        });
        return others.filter(has_subresource).collect();
    }
    let others = catalogue::all().filter(|other| !std::ptr::eq(*other, resource));
    others.filter(same_kind).filter(has_subresource).collect()
}
