//! Makes references follow objects that have got another name or namespace.
//!
//! Unlike in kubectl, the subject of a binding and the target of an autoscaler follow an object
//! only if it has the kind that they state.

use anyhow::bail;
use serde_json::Value;
use skiff_api::untyped::{Place as _, items, text};

use super::non_empty_string;
use super::places::{SCALABLE_KINDS, for_each_reference, has_kind_in};
use super::resource::{Resource, group_and_version};

/// Corrects all references, once the names are final.
pub(super) fn update_references(resources: &mut [Resource]) -> anyhow::Result<()> {
    for index in 0..resources.len() {
        let referrer = &resources[index];
        let mut object = referrer.object.clone();
        let mut ambiguous = None;
        for_each_reference(&mut object, &mut |kind, reference| {
            let candidates = find_reference_candidates(resources, referrer, kind, reference);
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
        // A guess could give the pod of one overlay the claim of another.
        if let Some(reference) = ambiguous {
            let id = referrer.id();
            bail!(
                "{} {}: the reference {reference} fits several objects; use the final name of one",
                id.kind,
                id.name
            );
        }
        resources[index].object = object;
    }
    Ok(())
}

/// The resources that a reference can mean. It is a name, or a mapping with name and namespace.
fn find_reference_candidates<'a>(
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
        // The namespace of a file goes before one that a kustomization has set.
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
    // Among several, take those that went through the same overlays as the referrer.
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

/// Tells a kind from custom resources of the same name. Like Kustomize, it knows core kinds
/// by their version alone.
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

/// Whether their namespaces allow one resource to refer to the other.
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
