//! Makes references follow objects that have got another name or namespace.
//!
//! Unlike in kubectl, the subject of a binding and the target of an autoscaler follow an object
//! only if it has the kind that they state.

use anyhow::bail;
use serde_json::Value;
use skiff_api::untyped::{Place as _, items, text};

use super::given;
use super::places::{SCALABLE, for_each_reference, is_one_of};
use super::resource::{Resource, group_and_version};

/// Corrects all references, once the names are final.
pub(super) fn follow(resources: &mut [Resource]) -> anyhow::Result<()> {
    for place in 0..resources.len() {
        let referrer = &resources[place];
        let mut object = referrer.object.clone();
        let mut unclear = None;
        for_each_reference(&mut object, &mut |kind, reference| {
            let found = candidates(resources, referrer, kind, reference);
            let mut results: Vec<_> = found.iter().map(|one| pointed_at(reference, one)).collect();
            results.dedup();
            match &results[..] {
                [] => {}
                [result] => *reference = result.clone(),
                _ => unclear = Some(reference.clone()),
            }
        });
        // A guess could give the pod of one overlay the claim of another.
        if let Some(reference) = unclear {
            let id = referrer.id();
            bail!(
                "{} {}: the reference {reference} fits several objects; use the final name of one",
                id.kind,
                id.name
            );
        }
        resources[place].object = object;
    }
    Ok(())
}

/// The resources that a reference can mean. It is a name, or a mapping with name and namespace.
fn candidates<'a>(
    all: &'a [Resource],
    referrer: &Resource,
    kind: &str,
    reference: &Value,
) -> Vec<&'a Resource> {
    let name = text(reference.get("name").unwrap_or(reference));
    let mut found: Vec<_> = (all.iter())
        .filter(|one| one.earlier.iter().any(|id| id.name == name))
        .filter(|one| is_meant(&one.object, kind) && reaches(referrer, one))
        .collect();
    if let Some(namespace) = reference["namespace"].as_str() {
        // The namespace of a file goes before one that a kustomization has set.
        let began_there = |one: &Resource| one.original().namespace == namespace;
        if all.iter().any(|one| began_there(one) && reaches(referrer, one)) {
            found.retain(|one| began_there(one));
        } else {
            found.retain(|one| one.id().namespace == namespace);
        }
    }
    // Among several, take those that went through the same overlays as the referrer.
    for is_strict in [false, true] {
        let agree = |ours: &[String], theirs: &[String]| {
            (ours.ends_with(theirs) || theirs.ends_with(ours))
                && (!is_strict || ours.is_empty() == theirs.is_empty())
        };
        if found.len() > 1 {
            found.retain(|one| {
                agree(&referrer.prefixes, &one.prefixes) && agree(&referrer.suffixes, &one.suffixes)
            });
        }
    }
    found
}

/// Tells a kind from custom resources of the same name. Like Kustomize, it knows core kinds
/// by their version alone.
fn is_meant(object: &Value, kind: &str) -> bool {
    let (group, version) = group_and_version(object);
    object["kind"] == kind
        && match kind {
            "Role" | "ClusterRole" => group == "rbac.authorization.k8s.io",
            "StorageClass" | "PriorityClass" | "ValidatingAdmissionPolicy" => {
                group.ends_with(".k8s.io")
            }
            _ => version == "v1" || is_one_of(object, SCALABLE),
        }
}

/// Whether their namespaces allow one resource to refer to the other.
fn reaches(referrer: &Resource, other: &Resource) -> bool {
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

fn pointed_at(reference: &Value, target: &Resource) -> Value {
    let metadata = &target.object["metadata"];
    if !reference.is_object() {
        return metadata["name"].clone();
    }
    let mut reference = reference.clone();
    for field in ["name", "namespace"] {
        if let Some(value) = given(&metadata[field]) {
            reference.put(&[field], value);
        }
    }
    reference
}
