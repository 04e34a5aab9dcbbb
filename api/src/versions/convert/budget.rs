//! Converts PodDisruptionBudgets between `policy/v1beta1` and `policy/v1`.
//!
//! An empty selector (`{}`) selects no pods in `v1beta1`, but all pods in `v1`. To keep a
//! selector's meaning, the conversion uses a special label that no pod has:
//!
//! - To select no pods, `v1beta1` uses `{}`, and `v1` requires that the special label exists.
//! - To select all pods, `v1` uses `{}`, and `v1beta1` requires that the special label does not
//!   exist.

use serde_json::{Value, json};

/// A label that no pod has. A selector that requires this label matches no pods. A selector that
/// requires its absence matches all pods.
const UNUSED_LABEL: &str = "pdb.kubernetes.io/deprecated-v1beta1-empty-selector-match";

/// Converts a PodDisruptionBudget from `v1beta1` to `v1`.
pub(crate) fn to_v1(budget: &mut Value) {
    translate_selector_between_api_versions(budget, "DoesNotExist", "Exists");
}

/// Converts a PodDisruptionBudget from `v1` to `v1beta1`.
pub(crate) fn from_v1(budget: &mut Value) {
    translate_selector_between_api_versions(budget, "Exists", "DoesNotExist");
}

/// Rewrites the selector of a PodDisruptionBudget so that it selects the same pods in the other API
/// version. This is needed because an empty selector has opposite meanings in `v1beta1` and `v1`.
///
/// - An empty selector is replaced by one that tests [`UNUSED_LABEL`] with `operator_for_empty`.
/// - A selector that tests that label with `operator_to_clear` is replaced by an empty selector.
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
