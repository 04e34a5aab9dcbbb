//! The transformers of a kustomization, which change the namespace, names, labels, annotations,
//! replica counts and images of its resources.

use anyhow::bail;
use serde_json::Value;
use skiff_api::untyped::{Place as _, items, text};

use super::non_empty_string;
use super::patches::compile_anchored_regex;
use super::places::{self, for_each_at_path, has_kind_in};
use super::resource::{Resource, is_missing_or_empty};

/// Moves a resource to a namespace. References to the resource are updated at the end of the build.
pub(super) fn set_namespace(resource: &mut Resource, namespace: &str) {
    resource.remember_name_and_namespace();
    if !resource.id().namespace.is_empty() {
        resource.object.put(&["metadata", "namespace"], namespace);
    }
    let object = &mut resource.object;
    match text(&object["kind"]) {
        "Namespace" if object["apiVersion"] == "v1" => object.put(&["metadata", "name"], namespace),
        "APIService" => object.put(&["spec", "service", "namespace"], namespace),
        "CustomResourceDefinition" => {
            let path = "spec/conversion/webhook/clientConfig/service/namespace";
            for_each_at_path(object, path, &mut |old| *old = namespace.into());
        }
        "RoleBinding" | "ClusterRoleBinding" => {
            for_each_at_path(object, "subjects", &mut |subject| {
                if subject["name"] == "default" {
                    subject.put(&["namespace"], namespace);
                }
            })
        }
        _ => {}
    }
}

/// Adds the kustomization's `namePrefix` and `nameSuffix` to the resource's name.
pub(super) fn add_name_prefix_and_suffix(resource: &mut Resource, kustomization: &Value) {
    // Do not rename these kinds, because their names have a special meaning to Kubernetes.
    if has_kind_in(&resource.object, "Namespace CustomResourceDefinition APIService") {
        return;
    }
    if let Some(prefix) = non_empty_string(&kustomization["namePrefix"]) {
        resource.remember_name_and_namespace();
        resource.prefixes.push(prefix.to_owned());
        resource.object.put(&["metadata", "name"], format!("{prefix}{}", resource.id().name));
    }
    if let Some(suffix) = non_empty_string(&kustomization["nameSuffix"]) {
        resource.remember_name_and_namespace();
        resource.suffixes.push(suffix.to_owned());
        resource.object.put(&["metadata", "name"], resource.id().name + suffix);
    }
}

/// Copies the entries of `pairs` into the mapping at `path`. If `pairs` is empty, a missing mapping
/// is not created.
pub(super) fn add_mapping_entries(object: &mut Value, path: &[&str], pairs: &Value) {
    for (key, value) in pairs.as_object().into_iter().flatten() {
        object.place(path).put(&[key], if value.is_null() { "".into() } else { value.clone() });
    }
}

/// Adds the kustomization's labels and annotations to the object. Depending on the kustomization's
/// options, they are also added to selectors and templates.
pub(super) fn add_labels_and_annotations(object: &mut Value, kustomization: &Value) {
    let entries = items(&kustomization["labels"]).iter().map(|entry| {
        let in_selectors = entry["includeSelectors"] == true;
        ("labels", &entry["pairs"], in_selectors, in_selectors || entry["includeTemplates"] == true)
    });
    let common = [
        ("labels", &kustomization["commonLabels"], true, true),
        ("annotations", &kustomization["commonAnnotations"], false, true),
    ];
    for (field, pairs, in_selectors, in_templates) in entries.chain(common) {
        if is_missing_or_empty(pairs) {
            continue;
        }
        let mut add = |owner: &mut Value| add_mapping_entries(owner, &["metadata", field], pairs);
        add(object);
        if in_templates {
            places::for_each_template(object, &mut add);
            if field == "labels" && has_kind_in(object, "apps/StatefulSet") {
                for_each_at_path(object, "spec/volumeClaimTemplates", &mut add);
            }
        }
        if in_selectors {
            places::for_each_selector(object, &mut |selector| {
                add_mapping_entries(selector, &[], pairs)
            });
        }
    }
}

/// Applies one entry of `replicas`, which sets the replica count of the workloads with the given
/// name.
pub(super) fn set_replicas(resources: &mut [Resource], entry: &Value) -> anyhow::Result<()> {
    let name = text(&entry["name"]);
    let mut found = false;
    for resource in resources {
        if has_kind_in(&resource.object, places::SCALABLE_KINDS)
            && resource.any_id_matches(|id| id.name == name)
        {
            resource.object.put(&["spec", "replicas"], entry["count"].as_i64().unwrap_or(0));
            found = true;
        }
    }
    if !found {
        bail!("cannot apply the field replicas: no workload is named {name:?}");
    }
    Ok(())
}

/// Applies one entry of `images` to all matching images. The entry's `name` is a regular
/// expression, and may include a tag.
pub(super) fn set_images(resources: &mut [Resource], change: &Value) -> anyhow::Result<()> {
    let image_pattern = compile_anchored_regex(&format!(
        "(?:{})(:[a-zA-Z0-9_.{{}}-]*)?(@.*)?",
        text(&change["name"])
    ))?;
    for resource in resources {
        places::for_each_image(&mut resource.object, &mut |image| {
            if image_pattern.is_match(text(image)) {
                *image = rewrite_image_reference(text(image), change).into();
            }
        });
    }
    Ok(())
}

fn rewrite_image_reference(image: &str, change: &Value) -> String {
    // Search for the tag or digest only after the first slash, because an earlier colon belongs to
    // the registry's port.
    let path_start = image.find('/').unwrap_or(0);
    let name_end =
        image[path_start..].find([':', '@']).map_or(image.len(), |offset| path_start + offset);
    let (name, version) = image.split_at(name_end);
    let name = non_empty_string(&change["newName"]).unwrap_or(name);
    match (non_empty_string(&change["newTag"]), non_empty_string(&change["digest"])) {
        (Some(tag), Some(digest)) => format!("{name}:{tag}@{digest}"),
        (Some(tag), None) => format!("{name}:{tag}"),
        (None, Some(digest)) => format!("{name}@{digest}"),
        (None, None) => format!("{name}{version}"),
    }
}
