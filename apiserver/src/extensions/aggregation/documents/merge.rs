//! Merges the documents of aggregated servers into ours.
//!
//! Clients read a document whole or not at all, so one server's nonsense would hide every
//! kind from them. An answer is read by its type, and counts as none if it does not fit.

use std::collections::{BTreeMap, HashMap};

use serde::Deserialize;
use serde_json::{Map, Value, json};
use skiff_api::field::{list, text};
use skiff_api::openapi::is_v2_protobuf;
use skiff_api::untyped::Place as _;

use crate::extensions::aggregation::Remote;

/// An OpenAPI v2 document, or the index of v3.
#[derive(Deserialize)]
struct OpenApi {
    definitions: Option<BTreeMap<String, Map<String, Value>>>,
    paths: Option<BTreeMap<String, Map<String, Value>>>,
}

#[derive(Deserialize)]
struct ResourceList {
    resources: Vec<Resource>,
}

/// An `APIResource`. Go writes `null` for empty lists, and reads it for any field.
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

/// Adds groups and versions to the `APIGroupList`.
pub(super) fn add_groups(list: &mut Value, remotes: &[Remote]) {
    let Some(groups) = list.get_mut("groups").and_then(Value::as_array_mut) else { return };
    for remote in remotes {
        let place = groups.iter().position(|group| group["name"] == remote.group);
        let place = place.unwrap_or_else(|| {
            groups.push(json!({"name": remote.group, "versions": [], "preferredVersion": null}));
            groups.len() - 1
        });
        add_versions(&mut groups[place], &[remote]);
    }
}

/// Adds versions to an `APIGroup`.
pub(super) fn add_versions(group: &mut Value, remotes: &[&Remote]) {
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

/// Adds definitions and paths of another server. Definitions of the same name, mostly those
/// of Kubernetes' own types, stay as they are.
pub(super) fn merge_v2(own: &mut Value, answer: &[u8]) {
    let Ok(OpenApi { definitions, paths }) = serde_json::from_slice(answer) else { return };
    for (part, other) in [("definitions", definitions), ("paths", paths)] {
        let Some(Value::Object(own)) = own.get_mut(part) else { continue };
        for (name, value) in other.into_iter().flatten() {
            own.entry(name).or_insert(value.into());
        }
    }
}

/// Messages that follow each other are read as one.
pub(super) fn merge_v2_protobuf(own: &mut Vec<u8>, answer: &[u8]) {
    if is_v2_protobuf(answer) {
        own.extend_from_slice(answer);
    }
}

/// Adds the address of a group version's document to the index of OpenAPI v3.
pub(super) fn merge_v3(own: &mut Value, remote: &Remote, answer: &[u8]) {
    const URL: &str = "serverRelativeURL";
    let Ok(OpenApi { paths: Some(paths), .. }) = serde_json::from_slice(answer) else { return };
    let path = format!("apis/{}", remote.group_version());
    if let Some(url) = paths.get(&path).and_then(|entry| entry.get(URL)?.as_str()) {
        own.put(&["paths", &path, URL], url);
    }
}

/// A version in the aggregated format, from its `APIResourceList`.
pub(super) fn version_of(remote: &Remote, answer: &[u8]) -> Value {
    let Ok(ResourceList { resources: all }) = serde_json::from_slice(answer) else {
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
    for resource in &all {
        if let Some((parent, name)) = text(&resource.name).split_once('/') {
            subresources.entry(parent).or_default().push(describe(resource, "subresource", name));
        }
    }
    let mut resources = Vec::new();
    for resource in all.iter().filter(|resource| !text(&resource.name).contains('/')) {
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

    fn remote(group: &str, version: &str) -> Remote {
        let service = json!({"spec": {
            "group": group, "version": version, "service": {"namespace": "n", "name": "s"},
        }});
        Remote::parse(&service).unwrap()
    }

    #[test]
    fn groups_are_added_in_both_formats() {
        let mut list =
            json!({"groups": [{"name": "a.example", "versions": [1], "preferredVersion": 1}]});
        add_groups(&mut list, &[remote("a.example", "v2"), remote("b.example", "v1")]);
        assert_eq!(list["groups"][0]["versions"].as_array().unwrap().len(), 2);
        assert_eq!(list["groups"][0]["preferredVersion"], 1);
        assert_eq!(list["groups"][1]["preferredVersion"]["groupVersion"], "b.example/v1");

        let resources = json!({"resources": [
            {"name": "flunders/status", "kind": "Flunder", "verbs": ["get"]},
            {"name": "flunders", "singularName": "flunder", "namespaced": true, "kind": "Flunder",
             "verbs": ["get", "list"], "shortNames": ["fl"]},
        ]});
        let version = version_of(&remote("b.example", "v1"), resources.to_string().as_bytes());
        let kind = json!({"group": "b.example", "version": "v1", "kind": "Flunder"});
        let expected = json!({"version": "v1", "freshness": "Current", "resources": [{
            "resource": "flunders", "singularResource": "flunder", "scope": "Namespaced",
            "responseKind": kind, "verbs": ["get", "list"], "shortNames": ["fl"],
            "subresources": [{"subresource": "status", "responseKind": kind, "verbs": ["get"]}],
        }]});
        assert_eq!(version, expected);
        assert_eq!(version_of(&remote("b.example", "v1"), b"")["freshness"], "Stale");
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
        let remote = remote("b.example", "v1");
        let own = json!({"definitions": {}, "paths": {}});
        for answer in answers {
            let mut merged = own.clone();
            let mut protobuf = Vec::new();
            merge_v2(&mut merged, answer.as_bytes());
            merge_v3(&mut merged, &remote, answer.as_bytes());
            merge_v2_protobuf(&mut protobuf, answer.as_bytes());
            assert_eq!((&merged, protobuf.len()), (&own, 0), "{answer}");
            assert_eq!(version_of(&remote, answer.as_bytes())["freshness"], "Stale", "{answer}");
        }
        assert!(is_v2_protobuf(b"\n\x032.0"));
    }
}
