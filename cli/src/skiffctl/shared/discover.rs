//! Finds out which resource types the API server offers, and looks them up by name. The list comes
//! from the server's aggregated discovery API.

use anyhow::{Context, bail};
use serde_json::Value;

use skiff_api::catalogue::Outline;
use skiff_api::untyped::items;

use super::connect::Session;

/// The `Accept` header that requests aggregated discovery, in which one document lists all resource
/// types. Plain JSON is accepted as a fallback.
const ACCEPT_AGGREGATED_DISCOVERY: &str =
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json";

/// A resource type in one API version, such as `deployments` in `apps/v1`.
#[derive(Debug, Clone)]
pub(crate) struct Kind {
    pub(crate) group: String,
    pub(crate) version: String,
    pub(crate) kind: String,
    pub(crate) plural: String,
    pub(crate) singular: String,
    pub(crate) short_names: Vec<String>,
    pub(crate) categories: Vec<String>,
    pub(crate) namespaced: bool,
    pub(crate) subresources: Vec<String>,
    pub(crate) verbs: Vec<String>,
    /// Whether `skiffctl api-resources` lists this type. The server supports some API versions that
    /// Kubernetes has removed, so that old manifests still work. These versions are not listed.
    pub(crate) is_listed: bool,
}

/// All resource types, in the server's order of preference.
#[derive(Debug, Default)]
pub(crate) struct Kinds(pub(crate) Vec<Kind>);

impl Kind {
    /// Returns the value for an object's `apiVersion` field, such as `v1` or `apps/v1`.
    pub(crate) fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.clone()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// Returns the plural name with the API group, such as `pods` or `deployments.apps`.
    pub(crate) fn plural_with_group(&self) -> String {
        self.with_group(&self.plural)
    }

    /// Returns the lower-case kind with the API group, such as `pod` or `deployment.apps`.
    pub(crate) fn singular_with_group(&self) -> String {
        self.with_group(&self.kind.to_lowercase())
    }

    /// Returns `NAME.GROUP`. The core group has no name, so its types get only `NAME`.
    fn with_group(&self, name: &str) -> String {
        if self.group.is_empty() { name.to_owned() } else { format!("{name}.{}", self.group) }
    }

    /// Looks up a type in the built-in catalogue, for commands that do not contact the server.
    pub(crate) fn built_in(api_version: &str, kind: &str) -> Option<Self> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let outline = Outline::find_kind(group, version, kind)?;
        let texts = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect();
        Some(Self {
            group: group.into(),
            version: version.into(),
            kind: kind.into(),
            plural: outline.plural.into(),
            singular: outline.singular.into(),
            short_names: texts(outline.short_names),
            categories: texts(outline.categories),
            namespaced: outline.namespaced,
            subresources: outline.subresources().map(str::to_owned).collect(),
            verbs: texts(outline.verbs),
            is_listed: true,
        })
    }

    /// Looks up the type of an object in the built-in catalogue. Fails if the type is not built in.
    pub(crate) fn built_in_for_object(object: &Value) -> anyhow::Result<Self> {
        let api_version = string_or_empty(&object["apiVersion"]);
        let kind = string_or_empty(&object["kind"]);
        Self::built_in(&api_version, &kind).with_context(|| {
            format!(
                "no matches for kind {kind:?} in version {api_version:?}; without the server, \
                 only built-in kinds are known"
            )
        })
    }

    /// Returns the resource types that a CRD defines, one for each version. The list is empty if
    /// `object` is not a CRD.
    pub(crate) fn defined_by_crd(object: &Value) -> Vec<Self> {
        if object["kind"] != "CustomResourceDefinition" {
            return Vec::new();
        }
        let spec = &object["spec"];
        let names = &object["spec"]["names"];
        // A CRD in the old `v1beta1` format may specify its only version in `spec.version`.
        let versions = items(&spec["versions"]).iter().map(|version| &version["name"]);
        let versions = versions.chain([&spec["version"]]).filter_map(Value::as_str);
        let kinds = versions.map(|version| Self {
            group: string_or_empty(&spec["group"]),
            version: version.into(),
            kind: string_or_empty(&names["kind"]),
            plural: string_or_empty(&names["plural"]),
            singular: string_or_empty(&names["kind"]).to_lowercase(),
            short_names: Vec::new(),
            categories: Vec::new(),
            namespaced: spec["scope"] != "Cluster",
            subresources: Vec::new(),
            verbs: Vec::new(),
            is_listed: false,
        });
        kinds.collect()
    }

    /// Returns `true` if the lower-case `word` is the plural, the singular, a short name or the
    /// kind of this type.
    pub(crate) fn is_named(&self, word: &str) -> bool {
        self.plural == word
            || self.singular == word
            || self.short_names.iter().any(|short| short == word)
            || self.kind.to_lowercase() == word
    }

    /// Returns the text with which commands refer to an object of this type, such as
    /// `deployment.apps/web`.
    pub(crate) fn type_and_name(&self, name: &str) -> String {
        format!("{}/{name}", self.singular_with_group())
    }

    /// Returns the URL path of this type's objects in `namespace`, or in all namespaces if
    /// `namespace` is `None`.
    pub(crate) fn path(&self, namespace: Option<&str>) -> String {
        let root = if self.group.is_empty() { "/api" } else { "/apis" };
        let namespace = match namespace.filter(|_| self.namespaced) {
            Some(namespace) => format!("/namespaces/{}", percent_encode(namespace)),
            None => String::new(),
        };
        format!("{root}/{}{namespace}/{}", self.api_version(), self.plural)
    }

    pub(crate) fn object_path(&self, namespace: &str, name: &str) -> String {
        format!("{}/{}", self.path(Some(namespace)), percent_encode(name))
    }

    /// Returns the URL path for listing the objects in `namespace` that match a label selector.
    pub(crate) fn selector_path(&self, namespace: &str, selector: &str) -> String {
        format!("{}?labelSelector={}", self.path(Some(namespace)), percent_encode(selector))
    }
}

/// Percent-encodes a value, so that it can be part of a URL's path or query.
pub(crate) fn percent_encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                encoded.push(byte.into())
            }
            _ => encoded.push_str(&format!("%{byte:02X}")),
        }
    }
    encoded
}

impl Kinds {
    pub(crate) async fn discover_resource_types(session: &Session) -> anyhow::Result<Self> {
        let mut kinds = Vec::new();
        for root in ["/api", "/apis"] {
            kinds.extend(parse_discovered_resource_types(
                &session.get_with_accept(root, ACCEPT_AGGREGATED_DISCOVERY).await?,
            ));
        }
        if kinds.is_empty() {
            bail!(
                "the server's discovery API lists no resource types; the server is too old for \
                 this client"
            );
        }
        Ok(Self(kinds))
    }

    /// Finds a type by its plural, singular, short name or kind. The name may include the group and
    /// version. Examples are `deploy`, `deployments.apps` and `deployments.v1.apps`.
    pub(crate) fn find(&self, word: &str) -> anyhow::Result<&Kind> {
        let word = word.to_lowercase();
        let trimmed = word.trim_end_matches('.');
        let (name, qualifier) = trimmed.split_once('.').unwrap_or((trimmed, ""));
        let matches_qualifier = |kind: &Kind| {
            qualifier.is_empty()
                || qualifier == kind.group
                || qualifier == kind.with_group(&kind.version)
        };
        let named = || self.0.iter().filter(|kind| kind.is_named(name));
        let found = named()
            .filter(|kind| matches_qualifier(kind))
            // Several resource types may match the name. A match of the plural or singular name
            // wins over a match of a short name.
            .min_by_key(|kind| kind.plural != name && kind.singular != name)
            .or_else(|| named().find(|kind| kind.group.starts_with(qualifier)));
        found.with_context(|| format!("the server doesn't have a resource type {word:?}"))
    }

    /// If `word` is a category such as `all`, returns the types in that category. Otherwise returns
    /// the single type that has this name.
    pub(crate) fn find_category_or_type(&self, word: &str) -> anyhow::Result<Vec<&Kind>> {
        let mut members: Vec<&Kind> = self
            .0
            .iter()
            .filter(|kind| kind.categories.iter().any(|category| category == word))
            .collect();
        // A type may exist in several versions. Keep only the first, which is the preferred
        // version.
        let mut seen = std::collections::BTreeSet::new();
        members.retain(|kind| seen.insert(kind.plural_with_group()));
        if members.is_empty() { self.find(word).map(|kind| vec![kind]) } else { Ok(members) }
    }

    /// Finds the type of an object by its `apiVersion` and `kind`.
    pub(crate) fn find_for_object(&self, object: &Value) -> anyhow::Result<&Kind> {
        let api_version = string_or_empty(&object["apiVersion"]);
        let kind = string_or_empty(&object["kind"]);
        let found =
            self.0.iter().find(|known| known.kind == kind && known.api_version() == api_version);
        found.with_context(|| format!("no matches for kind {kind:?} in version {api_version:?}"))
    }
}

fn parse_discovered_resource_types(document: &Value) -> Vec<Kind> {
    let mut kinds = Vec::new();
    for group in items(&document["items"]) {
        for version in items(&group["versions"]) {
            for resource in items(&version["resources"]) {
                kinds.push(Kind {
                    group: string_or_empty(&group["metadata"]["name"]),
                    version: string_or_empty(&version["version"]),
                    kind: string_or_empty(&resource["responseKind"]["kind"]),
                    plural: string_or_empty(&resource["resource"]),
                    singular: string_or_empty(&resource["singularResource"]),
                    short_names: items(&resource["shortNames"])
                        .iter()
                        .map(string_or_empty)
                        .collect(),
                    categories: items(&resource["categories"])
                        .iter()
                        .map(string_or_empty)
                        .collect(),
                    namespaced: resource["scope"] == "Namespaced",
                    subresources: items(&resource["subresources"])
                        .iter()
                        .map(|sub| string_or_empty(&sub["subresource"]))
                        .collect(),
                    verbs: items(&resource["verbs"]).iter().map(string_or_empty).collect(),
                    is_listed: !items(&resource["verbs"]).is_empty(),
                });
            }
        }
    }
    kinds
}

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn sample_kinds() -> Kinds {
        let resource = |plural: &str, kind: &str, short: &str| {
            json!({"resource": plural, "singularResource": kind.to_lowercase(), "responseKind": {"kind": kind},
                   "shortNames": [short], "scope": "Namespaced", "verbs": ["get"], "categories": ["all"]})
        };
        let group = |name: &str, resources: Vec<Value>| json!({"metadata": {"name": name}, "versions": [{"version": "v1", "resources": resources}]});
        Kinds(parse_discovered_resource_types(&json!({"items": [
            group("", vec![resource("pods", "Pod", "po"), resource("events", "Event", "ev")]),
            group("apps", vec![resource("deployments", "Deployment", "deploy")]),
            group("events.k8s.io", vec![resource("events", "Event", "ev")]),
        ]})))
    }

    #[test]
    fn kinds_are_found_by_any_name() {
        let kinds = sample_kinds();
        for word in ["po", "pod", "pods", "Pod", "PODS", "pods.v1"] {
            assert_eq!(
                kinds.find(word).unwrap().path(Some("ns")),
                "/api/v1/namespaces/ns/pods",
                "{word}"
            );
        }
        for word in ["deploy", "deployments.apps", "deployment.v1.apps"] {
            assert_eq!(kinds.find(word).unwrap().plural_with_group(), "deployments.apps", "{word}");
        }
        assert_eq!(kinds.find("events").unwrap().group, "", "the first group wins");
        assert_eq!(kinds.find("events.events.k8s.io").unwrap().group, "events.k8s.io");
        let unknown = kinds.find("ghosts").unwrap_err().to_string();
        assert_eq!(unknown, "the server doesn't have a resource type \"ghosts\"");
        assert_eq!(kinds.find_category_or_type("all").unwrap().len(), 4);
    }

    #[test]
    fn a_full_name_wins_over_a_short_one() {
        let mut kinds = sample_kinds();
        kinds.0[2].singular = "po".into();
        assert_eq!(kinds.find("po").unwrap().type_and_name("a"), "deployment.apps/a");
    }

    #[test]
    fn a_definition_names_its_kind_in_every_version() {
        let names = json!({"kind": "Note", "plural": "notes"});
        let paths = |spec: Value| -> Vec<String> {
            let kinds =
                Kind::defined_by_crd(&json!({"kind": "CustomResourceDefinition", "spec": spec}));
            kinds.iter().map(|kind| kind.path(Some("ns"))).collect()
        };
        let versions = json!([{"name": "v1"}, {"name": "v2"}]);
        assert_eq!(
            paths(
                json!({"group": "a.b", "names": names, "scope": "Cluster", "versions": versions})
            ),
            ["/apis/a.b/v1/notes", "/apis/a.b/v2/notes"]
        );
        assert_eq!(
            paths(json!({"group": "a.b", "names": names, "version": "v1"})),
            ["/apis/a.b/v1/namespaces/ns/notes"]
        );
        assert!(
            Kind::defined_by_crd(&json!({"kind": "Note", "spec": {"version": "v1"}})).is_empty()
        );
    }

    #[test]
    fn names_are_escaped_in_paths() {
        assert_eq!(
            sample_kinds().find("po").unwrap().object_path("a/b", "../x?y"),
            "/api/v1/namespaces/a%2Fb/pods/..%2Fx%3Fy"
        );
    }
}
