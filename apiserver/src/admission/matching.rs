//! Matches requests with the rules and selectors of webhooks and admission policies.
//!
//! A rule names operations and resources. With the match policy `Equivalent` it also
//! applies to a request on another version of the same kind; the webhook or policy
//! then gets the object in the version that the rule names.

use serde_json::Value;
use skiff_api::catalogue::{self, Resource};
use skiff_api::selector::{LabelSelector, SelectorError};
use skiff_api::untyped::items;

use super::{Attributes, Operation};
use crate::error::{ApiError, internal};

/// The group of webhook configurations and admission policies.
const GROUP: &str = "admissionregistration.k8s.io";

/// The requests to which a webhook or a policy applies.
#[derive(Debug)]
pub(crate) struct Matching {
    rules: Vec<Rule>,
    excluded: Vec<Rule>,
    /// The match policy is `Exact`.
    exact: bool,
    namespaces: Result<LabelSelector, SelectorError>,
    objects: Result<LabelSelector, SelectorError>,
}

/// One rule; `*` stands for everything.
#[derive(Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    /// `pods`, `pods/status`, `pods/*`, `*/status`…
    resources: Vec<String>,
    /// Object names; all if empty.
    names: Vec<String>,
    scope: Option<String>,
}

/// Whether webhooks never see a request, since it is for a webhook configuration or a policy:
/// a broken one could not be repaired otherwise.
pub(crate) fn is_exempt_from_webhooks(request: &Attributes<'_>) -> bool {
    request.info.api_group == GROUP
}

/// Whether policies never see a request: it is for a policy or its binding, or it is a review,
/// on which authentication and authorization in other servers depend.
pub(crate) fn is_exempt_from_policies(request: &Attributes<'_>) -> bool {
    match request.info.api_group.as_str() {
        GROUP => !request.info.resource.ends_with("webhookconfigurations"),
        "authentication.k8s.io" | "authorization.k8s.io" => !request.resource.is_stored(),
        _ => false,
    }
}

impl Matching {
    /// Reads a webhook, or the `matchConstraints` or `matchResources` of a policy.
    pub(crate) fn parse(value: &Value) -> Self {
        let rules = |field: &str| items(&value[field]).iter().map(Rule::parse).collect::<Vec<_>>();
        let selector = |field: &str| match &value[field] {
            Value::Null => Ok(LabelSelector::default()),
            selector => LabelSelector::from_value(selector),
        };
        let mut all = rules("rules");
        all.extend(rules("resourceRules"));
        Self {
            rules: all,
            excluded: rules("excludeResourceRules"),
            exact: value["matchPolicy"] == "Exact",
            namespaces: selector("namespaceSelector"),
            objects: selector("objectSelector"),
        }
    }

    /// The version in which a matching request is reviewed; `None` if it does not match.
    /// `object` is the new object, `None` for a deletion.
    pub(crate) fn matches(
        &self,
        request: &Attributes<'_>,
        object: Option<&Value>,
    ) -> Result<Option<&'static Resource>, ApiError> {
        // An error of a selector counts only if the rules match.
        let in_namespace = self.matches_namespace(request, object);
        if matches!(in_namespace, Ok(false)) {
            return Ok(None);
        }
        let selected = self.matches_object(request, object);
        if matches!(selected, Ok(false)) || self.matched_by(&self.excluded, request).is_some() {
            return Ok(None);
        }
        let Some(version) = self.matched_by(&self.rules, request) else { return Ok(None) };
        in_namespace?;
        selected?;
        Ok(Some(version))
    }

    /// The version that the first matching rule names.
    fn matched_by(&self, rules: &[Rule], request: &Attributes<'_>) -> Option<&'static Resource> {
        let asked = request.resource;
        if rules.iter().any(|rule| rule.matches(request, asked)) {
            return Some(asked);
        }
        if self.exact || rules.is_empty() {
            return None;
        }
        let others = equivalents(request);
        rules.iter().find_map(|rule| others.iter().copied().find(|one| rule.matches(request, one)))
    }

    fn matches_namespace(
        &self,
        request: &Attributes<'_>,
        object: Option<&Value>,
    ) -> Result<bool, ApiError> {
        let selector = self.namespaces.as_ref().map_err(internal)?;
        let name = request.namespace();
        if selector.is_empty() || name.is_empty() {
            return Ok(true);
        }
        if request.is("", "namespaces") && request.operation != Operation::Delete {
            // The stored namespace does not have the new labels yet.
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
        let selector = self.objects.as_ref().map_err(internal)?;
        // A Scale has no labels. Those of its workload can select it, but not exempt it.
        if request.info.subresource == "scale" && selector.matches_object(&Value::Null) {
            return Ok(true);
        }
        let mut both = object.into_iter().chain(request.old);
        Ok(selector.is_empty() || both.any(|object| selector.matches_object(object)))
    }
}

impl Rule {
    fn parse(value: &Value) -> Self {
        let texts = |field: &str| {
            items(&value[field]).iter().filter_map(Value::as_str).map(str::to_owned).collect()
        };
        Self {
            operations: texts("operations"),
            groups: texts("apiGroups"),
            versions: texts("apiVersions"),
            resources: texts("resources"),
            names: texts("resourceNames"),
            scope: value["scope"].as_str().map(str::to_owned),
        }
    }

    /// Whether the rule matches a request if that were for the version `resource`.
    fn matches(&self, request: &Attributes<'_>, resource: &Resource) -> bool {
        let lists = |list: &[String], text: &str| list.iter().any(|one| one == "*" || one == text);
        let names_resource = |one: &String| {
            let (plural, subresource) = one.split_once('/').unwrap_or((one, ""));
            (plural == "*" || plural == resource.plural)
                && (subresource == "*" || subresource == request.info.subresource)
        };
        // A namespace is an object of the whole cluster, although its path names one.
        let in_namespace = !request.info.namespace.is_empty()
            && (&*request.info.api_group, &*request.info.resource) != ("", "namespaces");
        let in_scope = match self.scope.as_deref() {
            Some("Namespaced") => in_namespace,
            Some("Cluster") => !in_namespace,
            _ => true,
        };
        in_scope
            && lists(&self.operations, request.operation.name())
            && lists(&self.groups, resource.group)
            && lists(&self.versions, resource.version)
            && self.resources.iter().any(names_resource)
            && (self.names.is_empty() || lists(&self.names, &request.info.name))
    }
}

/// The other versions under which the kind of a request is served.
fn equivalents(request: &Attributes<'_>) -> Vec<&'static Resource> {
    let resource = request.resource;
    let subresource = request.info.subresource.as_str();
    let stored = resource.stored();
    let same_kind = |other: &&'static Resource| {
        std::ptr::eq(*other, stored)
            || other.legacy.is_some_and(|legacy| {
                legacy.current == (stored.group, stored.version, stored.plural)
            })
    };
    let has = |other: &&'static Resource| {
        subresource.is_empty() || other.subresource(subresource).is_some()
    };
    if let Some(kind) = resource.behaviour.custom() {
        let versions = kind.definition().versions.iter().filter(|one| one.name != resource.version);
        let others = versions
            .filter_map(|one| request.kinds.find(resource.group, &one.name, resource.plural));
        return others.filter(has).collect();
    }
    let others = catalogue::all().filter(|other| !std::ptr::eq(*other, resource));
    others.filter(same_kind).filter(has).collect()
}
