//! A kustomization can rename objects or move them to another namespace. This module updates the
//! references to them in other objects, such as the name of a ConfigMap in a pod's volume.
//!
//! Some references are updated only if their `kind` field matches the kind of the changed object.
//! These are the subject of a role binding and the target of an autoscaler. This differs from
//! kubectl.

use anyhow::bail;
use serde_json::Value;
use skiff_api::untyped::{Place as _, items, text};

use super::non_empty_string;
use super::places::{SCALABLE_KINDS, for_each_reference, has_kind_in};
use super::resource::{Resource, group_and_version};

/// Updates every reference in `resources` to an object whose name or namespace was changed by a
/// kustomization. Call this function only after all objects have their final names.
pub(super) fn update_references(resources: &mut [Resource]) -> anyhow::Result<()> {
    for index in 0..resources.len() {
        let referrer = &resources[index];
        let mut object = referrer.object.clone();
        let mut ambiguous = None;
        for_each_reference(&mut object, &mut |kind, reference| {
            let candidates =
                find_resources_matching_reference(resources, referrer, kind, reference);
            let mut results: Vec<_> = candidates
                .iter()
                .map(|candidate| updated_reference(reference, candidate))
                .collect();
            results.dedup();
            match &results[..] {
                [] => {}
                [result] => *reference = result.clone(),
                _ => ambiguous = Some(reference.clone()),
            }
        });
        // Return an error if a reference matches several objects. Choosing one of them could be
        // wrong: for example, a pod from one kustomization could get the PersistentVolumeClaim of
        // another kustomization.
        if let Some(reference) = ambiguous {
            let id = referrer.id();
            bail!(
                "{} {}: the reference {reference} fits several objects; use the final name of \
                 the object that you mean, including the prefixes and suffixes that \
                 kustomizations add",
                id.kind,
                id.name
            );
        }
        resources[index].object = object;
    }
    Ok(())
}

/// Returns the resources that `reference` could refer to. The reference is either a name, or a
/// mapping with a name and a namespace.
fn find_resources_matching_reference<'a>(
    resources: &'a [Resource],
    referrer: &Resource,
    kind: &str,
    reference: &Value,
) -> Vec<&'a Resource> {
    let name = text(reference.get("name").unwrap_or(reference));
    let mut candidates: Vec<_> = (resources.iter())
        .filter(|resource| resource.earlier_ids.iter().any(|id| id.name == name))
        .filter(|resource| {
            has_built_in_kind(&resource.object, kind) && can_refer_to(referrer, resource)
        })
        .collect();
    if let Some(namespace) = reference["namespace"].as_str() {
        // Prefer resources that had this namespace in their original file. Resources that a
        // kustomization moved into this namespace come second.
        let had_namespace_originally =
            |resource: &Resource| resource.original_id().namespace == namespace;
        if resources
            .iter()
            .any(|resource| had_namespace_originally(resource) && can_refer_to(referrer, resource))
        {
            candidates.retain(|resource| had_namespace_originally(resource));
        } else {
            candidates.retain(|resource| resource.id().namespace == namespace);
        }
    }
    // The reference may still match several objects. Keep only those that went through the same
    // kustomizations as the referring object. To recognize these objects, compare the name prefixes
    // and suffixes that the kustomizations added.
    for is_strict in [false, true] {
        let affixes_match = |of_referrer: &[String], of_candidate: &[String]| {
            (of_referrer.ends_with(of_candidate) || of_candidate.ends_with(of_referrer))
                && (!is_strict || of_referrer.is_empty() == of_candidate.is_empty())
        };
        if candidates.len() > 1 {
            candidates.retain(|candidate| {
                affixes_match(&referrer.prefixes, &candidate.prefixes)
                    && affixes_match(&referrer.suffixes, &candidate.suffixes)
            });
        }
    }
    candidates
}

/// Returns whether the object has the built-in kind `kind`, and is not a custom resource with the
/// same kind name. For core kinds such as Secret, the check only requires the API version `v1` and
/// ignores the API group, as Kustomize does.
fn has_built_in_kind(object: &Value, kind: &str) -> bool {
    let (group, version) = group_and_version(object);
    object["kind"] == kind
        && match kind {
            "Role" | "ClusterRole" => group == "rbac.authorization.k8s.io",
            "StorageClass" | "PriorityClass" | "ValidatingAdmissionPolicy" => {
                group.ends_with(".k8s.io")
            }
            _ => version == "v1" || has_kind_in(object, SCALABLE_KINDS),
        }
}

/// Returns whether the namespaces of the two resources allow `referrer` to refer to `other`.
fn can_refer_to(referrer: &Resource, other: &Resource) -> bool {
    let from = referrer.id();
    let to = other.id();
    let has_subject_there = || {
        let namespace = text(&other.object["metadata"]["namespace"]);
        items(&referrer.object["subjects"]).iter().any(|subject| subject["namespace"] == namespace)
    };
    from.namespace.is_empty()
        || to.namespace.is_empty()
        || from.namespace == to.namespace
        || to.kind == "ServiceAccount" && has_subject_there()
}

fn updated_reference(reference: &Value, target: &Resource) -> Value {
    let metadata = &target.object["metadata"];
    if !reference.is_object() {
        return metadata["name"].clone();
    }
    let mut reference = reference.clone();
    for field in ["name", "namespace"] {
        if let Some(value) = non_empty_string(&metadata[field]) {
            reference.put(&[field], value);
        }
    }
    reference
}
