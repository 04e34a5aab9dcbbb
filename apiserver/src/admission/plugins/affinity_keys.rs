//! Resolves the fields `matchLabelKeys` and `mismatchLabelKeys` in a new pod's affinity terms and
//! topology spread constraints.
//!
//! These fields list label keys. The pod's values for these labels are added to the term's label
//! selector, and are stored there as in Kubernetes. So the scheduler only has to evaluate
//! selectors.

use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use crate::admission::{Attributes, Plugin, get_or_create_list};
use crate::error::ApiError;

/// The admission plug-in that resolves `matchLabelKeys` and `mismatchLabelKeys` in a new pod. For
/// each listed key, it reads the pod's value of that label. It adds the value to the label selector
/// of the affinity term or spread constraint.
pub(crate) struct AffinityKeys;

impl Plugin for AffinityKeys {
    fn mutate(&self, request: &Attributes<'_>, pod: &mut Value) -> Result<(), ApiError> {
        if !request.creates("", "pods") {
            return Ok(());
        }
        let labels = pod["metadata"]["labels"].clone();
        for constraint in list_items_mut(pod.place(&["spec"]), "topologySpreadConstraints") {
            add_label_keys_to_selector(constraint, &labels);
        }
        for kind in ["podAffinity", "podAntiAffinity"] {
            let Some(affinity) = pod.pointer_mut(&format!("/spec/affinity/{kind}")) else {
                continue;
            };
            for term in list_items_mut(affinity, "requiredDuringSchedulingIgnoredDuringExecution") {
                add_label_keys_to_selector(term, &labels);
            }
            for weighted in
                list_items_mut(affinity, "preferredDuringSchedulingIgnoredDuringExecution")
            {
                if let Some(term) = weighted.get_mut("podAffinityTerm") {
                    add_label_keys_to_selector(term, &labels);
                }
            }
        }
        Ok(())
    }
}

fn list_items_mut<'a>(parent: &'a mut Value, list: &str) -> impl Iterator<Item = &'a mut Value> {
    parent.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Adds an expression to the term's label selector for each key in `matchLabelKeys` and
/// `mismatchLabelKeys`. A key is ignored if the pod does not have that label. A term without a
/// selector is left unchanged, because it selects no pod anyway.
fn add_label_keys_to_selector(term: &mut Value, labels: &Value) {
    let expressions_for = |list: &str, operator: &'static str| {
        let keys = term[list].as_array().into_iter().flatten().filter_map(Value::as_str);
        let known = keys.filter_map(|key| Some((key, labels.get(key)?)));
        known
            .map(|(key, value)| json!({ "key": key, "operator": operator, "values": [value] }))
            .collect::<Vec<_>>()
    };
    let new_expressions =
        [expressions_for("matchLabelKeys", "In"), expressions_for("mismatchLabelKeys", "NotIn")]
            .concat();
    if new_expressions.is_empty() || !term["labelSelector"].is_object() {
        return;
    }
    if let Some(expressions) =
        get_or_create_list(term.place(&["labelSelector"]), "matchExpressions")
    {
        // Admission may run twice for one pod. Add the new `matchExpressions` only if they are not
        // in the selector yet, because validation rejects a key that is used twice.
        if !expressions.ends_with(&new_expressions) {
            expressions.extend(new_expressions);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_keys_become_selector_expressions() {
        let labels = json!({ "app": "web", "pod-template-hash": "77", "tenant": "a" });
        let term = |selector: Value| {
            json!({
                "labelSelector": selector,
                "topologyKey": "kubernetes.io/hostname",
                "matchLabelKeys": ["pod-template-hash", "missing"],
                "mismatchLabelKeys": ["tenant"],
            })
        };
        let mut selecting = term(json!({ "matchLabels": { "app": "web" } }));
        add_label_keys_to_selector(&mut selecting, &labels);
        let expected = json!({ "matchLabels": { "app": "web" }, "matchExpressions": [
            { "key": "pod-template-hash", "operator": "In", "values": ["77"] },
            { "key": "tenant", "operator": "NotIn", "values": ["a"] },
        ] });
        assert_eq!(selecting["labelSelector"], expected);
        let mut nothing = term(Value::Null);
        add_label_keys_to_selector(&mut nothing, &labels);
        assert_eq!(nothing["labelSelector"], Value::Null);
        let mut plain = json!({ "labelSelector": {}, "topologyKey": "zone" });
        add_label_keys_to_selector(&mut plain, &labels);
        assert_eq!(plain, json!({ "labelSelector": {}, "topologyKey": "zone" }));
    }
}
