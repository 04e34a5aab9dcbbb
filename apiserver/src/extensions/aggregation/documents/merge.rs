//! Merges the discovery and OpenAPI documents of aggregated API servers into the documents of this
//! server.
//!
//! A client rejects a whole document if any part of it is invalid. So invalid data from one
//! aggregated server could hide all kinds from clients. To prevent this, each response is parsed
//! into its expected type, and is ignored if it does not match that type.

use std::collections::{BTreeMap, HashMap};

use serde::Deserialize;
use serde_json::{Map, Value, json};
use skiff_api::field::{list, text};
use skiff_api::openapi::is_v2_protobuf;
use skiff_api::untyped::Place as _;

use crate::extensions::aggregation::AggregatedApi;

/// An OpenAPI v2 document, or the index of the OpenAPI v3 documents.
#[derive(Deserialize)]
struct OpenApi {
    definitions: Option<BTreeMap<String, Map<String, Value>>>,
    paths: Option<BTreeMap<String, Map<String, Value>>>,
}

#[derive(Deserialize)]
struct ResourceList {
    resources: Vec<Resource>,
}

/// An `APIResource` from a discovery document. All fields are optional, because Go writes `null`
/// for empty lists and accepts `null` for any field.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Resource {
    name: Option<String>,
    singular_name: Option<String>,
    namespaced: Option<bool>,
    group: Option<String>,
    version: Option<String>,
    kind: Option<String>,
    verbs: Option<Vec<String>>,
    short_names: Option<Vec<String>>,
    categories: Option<Vec<String>>,
}

/// Adds the groups and versions of aggregated APIs to an `APIGroupList`.
pub(super) fn add_groups(list: &mut Value, remotes: &[AggregatedApi]) {
    let Some(groups) = list.get_mut("groups").and_then(Value::as_array_mut) else { return };
    for remote in remotes {
        let index = groups.iter().position(|group| group["name"] == remote.group);
        let index = index.unwrap_or_else(|| {
            groups.push(json!({"name": remote.group, "versions": [], "preferredVersion": null}));
            groups.len() - 1
        });
        add_aggregated_versions_to_group(&mut groups[index], &[remote]);
    }
}

/// Adds the versions of aggregated APIs to an `APIGroup`.
pub(super) fn add_aggregated_versions_to_group(group: &mut Value, remotes: &[&AggregatedApi]) {
    for remote in remotes {
        let version = json!({"groupVersion": remote.group_version(), "version": remote.version});
        if group["preferredVersion"].is_null() {
            group.put(&["preferredVersion"], version.clone());
        }
        if let Some(versions) = group.place(&["versions"]).as_array_mut() {
            versions.push(version);
        }
    }
}

/// Adds the definitions and paths of an aggregated server to this server's OpenAPI v2 document. An
/// existing entry with the same name is kept. Most such duplicates are definitions of Kubernetes'
/// own types.
pub(super) fn merge_openapi_v2(local_document: &mut Value, response: &[u8]) {
    let Ok(OpenApi { definitions, paths }) = serde_json::from_slice(response) else { return };
    for (section, remote_entries) in [("definitions", definitions), ("paths", paths)] {
        let Some(Value::Object(local_entries)) = local_document.get_mut(section) else { continue };
        for (name, value) in remote_entries.into_iter().flatten() {
            local_entries.entry(name).or_insert(value.into());
        }
    }
}

/// Merges two OpenAPI v2 documents in protobuf format by appending one to the other. Protobuf
/// parses concatenated messages as one merged message.
pub(super) fn merge_openapi_v2_protobuf(local_document: &mut Vec<u8>, response: &[u8]) {
    if is_v2_protobuf(response) {
        local_document.extend_from_slice(response);
    }
}

/// Adds the URL of an aggregated API's OpenAPI v3 document to this server's OpenAPI v3 index.
pub(super) fn merge_openapi_v3_index(
    local_index: &mut Value,
    remote: &AggregatedApi,
    response: &[u8],
) {
    const URL: &str = "serverRelativeURL";
    let Ok(OpenApi { paths: Some(paths), .. }) = serde_json::from_slice(response) else { return };
    let path = format!("apis/{}", remote.group_version());
    if let Some(url) = paths.get(&path).and_then(|entry| entry.get(URL)?.as_str()) {
        local_index.put(&["paths", &path, URL], url);
    }
}

/// Converts the `APIResourceList` of an aggregated API into a version entry in the aggregated
/// discovery format. If the response is invalid, the entry is marked as stale.
pub(super) fn discovery_version_entry(remote: &AggregatedApi, response: &[u8]) -> Value {
    let Ok(ResourceList { resources: api_resources }) = serde_json::from_slice(response) else {
        return json!({"version": remote.version, "freshness": "Stale", "resources": []});
    };
    let describe = |resource: &Resource, role: &str, name: &str| {
        let group = resource.group.as_ref().filter(|group| !group.is_empty());
        let version = resource.version.as_ref().filter(|version| !version.is_empty());
        json!({role: name, "verbs": list(&resource.verbs), "responseKind": {
            "group": group.unwrap_or(&remote.group),
            "version": version.unwrap_or(&remote.version),
            "kind": text(&resource.kind),
        }})
    };
    let mut subresources: HashMap<&str, Vec<Value>> = HashMap::new();
    for resource in &api_resources {
        if let Some((parent, name)) = text(&resource.name).split_once('/') {
            subresources.entry(parent).or_default().push(describe(resource, "subresource", name));
        }
    }
    let mut resources = Vec::new();
    for resource in api_resources.iter().filter(|resource| !text(&resource.name).contains('/')) {
        let name = text(&resource.name);
        let mut entry = describe(resource, "resource", name);
        let scope = if resource.namespaced == Some(true) { "Namespaced" } else { "Cluster" };
        entry.put(&["scope"], scope);
        entry.put(&["singularResource"], text(&resource.singular_name));
        let lists = [
            ("shortNames", json!(resource.short_names)),
            ("categories", json!(resource.categories)),
            ("subresources", json!(subresources.remove(name))),
        ];
        for (field, values) in lists.into_iter().filter(|(_, values)| !values.is_null()) {
            entry.put(&[field], values);
        }
        resources.push(entry);
    }
    json!({"version": remote.version, "freshness": "Current", "resources": resources})
}

#[cfg(test)]
mod tests {
    use super::*;

    fn aggregated_api(group: &str, version: &str) -> AggregatedApi {
        let service = json!({"spec": {
            "group": group, "version": version, "service": {"namespace": "n", "name": "s"},
        }});
        AggregatedApi::from_api_service(&service).unwrap()
    }

    #[test]
    fn groups_are_added_in_both_formats() {
        let mut list =
            json!({"groups": [{"name": "a.example", "versions": [1], "preferredVersion": 1}]});
        add_groups(
            &mut list,
            &[aggregated_api("a.example", "v2"), aggregated_api("b.example", "v1")],
        );
        assert_eq!(list["groups"][0]["versions"].as_array().unwrap().len(), 2);
        assert_eq!(list["groups"][0]["preferredVersion"], 1);
        assert_eq!(list["groups"][1]["preferredVersion"]["groupVersion"], "b.example/v1");

        let resources = json!({"resources": [
            {"name": "flunders/status", "kind": "Flunder", "verbs": ["get"]},
            {"name": "flunders", "singularName": "flunder", "namespaced": true, "kind": "Flunder",
             "verbs": ["get", "list"], "shortNames": ["fl"]},
        ]});
        let version = discovery_version_entry(
            &aggregated_api("b.example", "v1"),
            resources.to_string().as_bytes(),
        );
        let kind = json!({"group": "b.example", "version": "v1", "kind": "Flunder"});
        let expected = json!({"version": "v1", "freshness": "Current", "resources": [{
            "resource": "flunders", "singularResource": "flunder", "scope": "Namespaced",
            "responseKind": kind, "verbs": ["get", "list"], "shortNames": ["fl"],
            "subresources": [{"subresource": "status", "responseKind": kind, "verbs": ["get"]}],
        }]});
        assert_eq!(version, expected);
        assert_eq!(
            discovery_version_entry(&aggregated_api("b.example", "v1"), b"")["freshness"],
            "Stale"
        );
    }

    #[test]
    fn an_answer_of_another_type_counts_as_none() {
        let answers = [
            r#""ok""#,
            "[1]",
            "null",
            "<html>",
            r#"{"definitions": {"a": 1}, "resources": [{"name": "a", "verbs": "get"}]}"#,
            r#"{"paths": {"apis/b.example/v1": "x"}, "resources": [7]}"#,
        ];
        let remote = aggregated_api("b.example", "v1");
        let local_document = json!({"definitions": {}, "paths": {}});
        for answer in answers {
            let mut merged = local_document.clone();
            let mut protobuf = Vec::new();
            merge_openapi_v2(&mut merged, answer.as_bytes());
            merge_openapi_v3_index(&mut merged, &remote, answer.as_bytes());
            merge_openapi_v2_protobuf(&mut protobuf, answer.as_bytes());
            assert_eq!((&merged, protobuf.len()), (&local_document, 0), "{answer}");
            assert_eq!(
                discovery_version_entry(&remote, answer.as_bytes())["freshness"],
                "Stale",
                "{answer}"
            );
        }
        assert!(is_v2_protobuf(b"\n\x032.0"));
    }
}
