//! Changes to all resources: namespace, names, labels, annotations, replicas and images.

use anyhow::bail;
use serde_json::Value;
use skiff_api::untyped::{Place as _, items, text};

use super::given;
use super::patches::pattern;
use super::places::{self, is_one_of, visit};
use super::resource::{Resource, is_empty};

/// Moves a resource to a namespace. References to it follow at the end of the build.
pub(super) fn set_namespace(resource: &mut Resource, namespace: &str) {
    resource.remember();
    if !resource.id().namespace.is_empty() {
        resource.object.put(&["metadata", "namespace"], namespace);
    }
    let object = &mut resource.object;
    match text(&object["kind"]) {
        "Namespace" if object["apiVersion"] == "v1" => object.put(&["metadata", "name"], namespace),
        "APIService" => object.put(&["spec", "service", "namespace"], namespace),
        "CustomResourceDefinition" => {
            let path = "spec/conversion/webhook/clientConfig/service/namespace";
            visit(object, path, &mut |old| *old = namespace.into());
        }
        "RoleBinding" | "ClusterRoleBinding" => visit(object, "subjects", &mut |subject| {
            if subject["name"] == "default" {
                subject.put(&["namespace"], namespace);
            }
        }),
        _ => {}
    }
}

/// Sets prefix and suffix.
pub(super) fn rename(resource: &mut Resource, kustomization: &Value) {
    // These names have a meaning of their own.
    if is_one_of(&resource.object, "Namespace CustomResourceDefinition APIService") {
        return;
    }
    if let Some(prefix) = given(&kustomization["namePrefix"]) {
        resource.remember();
        resource.prefixes.push(prefix.to_owned());
        resource.object.put(&["metadata", "name"], format!("{prefix}{}", resource.id().name));
    }
    if let Some(suffix) = given(&kustomization["nameSuffix"]) {
        resource.remember();
        resource.suffixes.push(suffix.to_owned());
        resource.object.put(&["metadata", "name"], resource.id().name + suffix);
    }
}

/// Adds keys to the mapping at `path`. Without keys, a missing mapping stays missing.
pub(super) fn add_pairs(object: &mut Value, path: &[&str], pairs: &Value) {
    for (key, value) in pairs.as_object().into_iter().flatten() {
        object.place(path).put(&[key], if value.is_null() { "".into() } else { value.clone() });
    }
}

/// Sets labels and annotations, also in selectors and templates.
pub(super) fn label(object: &mut Value, kustomization: &Value) {
    let entries = items(&kustomization["labels"]).iter().map(|entry| {
        let selectors = entry["includeSelectors"] == true;
        ("labels", &entry["pairs"], selectors, selectors || entry["includeTemplates"] == true)
    });
    let common = [
        ("labels", &kustomization["commonLabels"], true, true),
        ("annotations", &kustomization["commonAnnotations"], false, true),
    ];
    for (field, pairs, selectors, templates) in entries.chain(common) {
        if is_empty(pairs) {
            continue;
        }
        let mut add = |owner: &mut Value| add_pairs(owner, &["metadata", field], pairs);
        add(object);
        if templates {
            places::for_each_template(object, &mut add);
            if field == "labels" && is_one_of(object, "apps/StatefulSet") {
                visit(object, "spec/volumeClaimTemplates", &mut add);
            }
        }
        if selectors {
            places::for_each_selector(object, &mut |selector| add_pairs(selector, &[], pairs));
        }
    }
}

/// Applies an entry of `replicas`.
pub(super) fn set_replicas(resources: &mut [Resource], wanted: &Value) -> anyhow::Result<()> {
    let name = text(&wanted["name"]);
    let mut found = false;
    for resource in resources {
        if is_one_of(&resource.object, places::SCALABLE) && resource.was_ever(|id| id.name == name)
        {
            resource.object.put(&["spec", "replicas"], wanted["count"].as_i64().unwrap_or(0));
            found = true;
        }
    }
    if !found {
        bail!("replicas: no workload is named {name:?}");
    }
    Ok(())
}

/// Applies an entry of `images`. Its name is a regular expression, and may include a tag.
pub(super) fn set_images(resources: &mut [Resource], change: &Value) -> anyhow::Result<()> {
    let wanted = pattern(&format!("(?:{})(:[a-zA-Z0-9_.{{}}-]*)?(@.*)?", text(&change["name"])))?;
    for resource in resources {
        places::for_each_image(&mut resource.object, &mut |image| {
            if wanted.is_match(text(image)) {
                *image = changed_image(text(image), change).into();
            }
        });
    }
    Ok(())
}

fn changed_image(image: &str, change: &Value) -> String {
    // A colon before a slash belongs to the registry's port.
    let path = image.find('/').unwrap_or(0);
    let end = image[path..].find([':', '@']).map_or(image.len(), |at| path + at);
    let (name, version) = image.split_at(end);
    let name = given(&change["newName"]).unwrap_or(name);
    match (given(&change["newTag"]), given(&change["digest"])) {
        (Some(tag), Some(digest)) => format!("{name}:{tag}@{digest}"),
        (Some(tag), None) => format!("{name}:{tag}"),
        (None, Some(digest)) => format!("{name}@{digest}"),
        (None, None) => format!("{name}{version}"),
    }
}
