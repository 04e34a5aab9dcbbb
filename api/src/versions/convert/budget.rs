//! Converts PodDisruptionBudgets between `policy/v1beta1` and `policy/v1`.
//!
//! An empty selector selects no pods in `v1beta1`, but all pods in `v1`. To keep a selector's
//! meaning, the conversion exchanges the selectors in each row of this table:
//!
//! | pods | v1beta1 | v1 |
//! |---|---|---|
//! | none | `{}` | a label exists that no pod has |
//! | all | that label does not exist | `{}` |

use serde_json::{Value, json};

/// A label that no pod has. A selector on this label therefore matches either no pods or all pods.
const UNUSED_LABEL: &str = "pdb.kubernetes.io/deprecated-v1beta1-empty-selector-match";

/// Converts a PodDisruptionBudget from `v1beta1` to `v1`.
pub(crate) fn to_v1(budget: &mut Value) {
    translate_selector_between_api_versions(budget, "DoesNotExist", "Exists");
}

/// Converts a PodDisruptionBudget from `v1` to `v1beta1`.
pub(crate) fn from_v1(budget: &mut Value) {
    translate_selector_between_api_versions(budget, "Exists", "DoesNotExist");
}

/// Converts a selector whose meaning depends on the version. An empty selector becomes a selector
/// on [`UNUSED_LABEL`] with the operator `operator_for_empty`. A selector on that label with the
/// operator `operator_to_clear` becomes empty.
fn translate_selector_between_api_versions(
    budget: &mut Value,
    operator_to_clear: &str,
    operator_for_empty: &str,
) {
    let Some(selector) = budget.pointer_mut("/spec/selector") else { return };
    let unused_label_selector =
        |operator: &str| json!({"matchExpressions": [{"key": UNUSED_LABEL, "operator": operator}]});
    if selector.as_object().is_some_and(serde_json::Map::is_empty) {
        *selector = unused_label_selector(operator_for_empty);
    } else if *selector == unused_label_selector(operator_to_clear) {
        *selector = json!({});
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_selector_keeps_its_meaning() {
        let none = json!({"matchExpressions": [{"key": UNUSED_LABEL, "operator": "Exists"}]});
        let all = json!({"matchExpressions": [{"key": UNUSED_LABEL, "operator": "DoesNotExist"}]});
        for (old, new) in [(json!({}), none), (all, json!({}))] {
            let mut budget = json!({"spec": {"selector": old}});
            to_v1(&mut budget);
            assert_eq!(budget["spec"]["selector"], new);
            from_v1(&mut budget);
            assert_eq!(budget["spec"]["selector"], old);
        }
    }

    #[test]
    fn other_selectors_stay() {
        for object in
            [json!({"spec": {"selector": {"matchLabels": {"a": "b"}}}}), json!({"spec": {}})]
        {
            let mut budget = object.clone();
            to_v1(&mut budget);
            from_v1(&mut budget);
            assert_eq!(budget, object);
        }
    }
}
