//! Finds the label in a selector that keeps the selector from matching the pods that it is meant
//! for.

use skiff_api::selector::{LabelSelector, Operator};

use super::correction::Correction;
use crate::object::Object;

/// Endings of the label keys that controllers add to pods. These labels change with each pod or
/// revision, so a selector should not use them.
const GENERATED_KEY_ENDINGS: &[&str] =
    &["-hash", "-generation", "/pod-name", "/pod-index", "controller-uid"];

/// Compares `selector` with the labels of the `pods`, and corrects a label that no pod has.
pub(super) fn correct_selector(selector: &LabelSelector, pods: &[&Object]) -> Option<Correction> {
    let labels = pods.iter().flat_map(|pod| pod.label_pairs());
    let existing: Vec<(&str, &str)> = labels.filter(|(key, _)| !is_generated(key)).collect();
    correct_selector_for_labels(selector, &existing)
}

/// Corrects the first label in `selector` that is not among the `existing` labels, and that has a
/// replacement there.
pub(super) fn correct_selector_for_labels(
    selector: &LabelSelector,
    existing: &[(&str, &str)],
) -> Option<Correction> {
    selector.requirements.iter().find_map(|requirement| {
        let key = requirement.key.as_str();
        let Operator::In(values) = &requirement.operator else { return None };
        if values.iter().any(|value| existing.contains(&(key, value))) {
            return None;
        }

        // Do not suggest a key that another part of the selector already tests.
        let is_tested_elsewhere = |other_key: &str| {
            other_key != key && selector.requirements.iter().any(|other| other.key == other_key)
        };
        let mut candidates = existing.to_vec();
        candidates.retain(|(existing_key, _)| !is_tested_elsewhere(existing_key));
        Correction::find_label(key, values.first()?, &candidates)
    })
}

/// Returns advice that corrects or removes each label of a Service's selector that `pod` lacks.
pub(super) fn correct_service_selector(service: &Object, pod: &Object) -> Option<String> {
    let mut sentences = Vec::new();
    for (key, value) in service.selector_labels() {
        if pod.metadata.labels.get(key).is_some_and(|actual| actual == value) {
            continue;
        }
        // Do not suggest a key that another label of the selector already tests.
        let is_tested_elsewhere = |other_key: &str| {
            other_key != key && service.selector_labels().any(|(tested, _)| tested == other_key)
        };
        let candidates: Vec<(&str, &str)> = pod
            .label_pairs()
            .filter(|(pod_key, _)| !is_generated(pod_key) && !is_tested_elsewhere(pod_key))
            .collect();
        sentences.push(match Correction::find_label(key, value, &candidates) {
            Some(correction) => {
                format!("Change spec.selector from {}.", correction.wrong_to_right())
            }
            None => {
                format!("Remove {key}={value} from spec.selector, or give the pods that label.")
            }
        });
    }
    (!sentences.is_empty()).then(|| sentences.join(" "))
}

/// Returns whether a controller has added the label with this `key` to a pod.
pub(super) fn is_generated(key: &str) -> bool {
    GENERATED_KEY_ENDINGS.iter().any(|ending| key.ends_with(ending))
}
