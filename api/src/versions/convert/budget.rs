//! PodDisruptionBudgets of `policy/v1beta1`. There an empty selector selects
//! nothing, while in `policy/v1` it selects everything. Conversions use these
//! selectors instead:
//!
//! | pods | v1beta1 | v1 |
//! |---|---|---|
//! | none | `{}` | a label exists that no pod has |
//! | all | that label does not exist | `{}` |

use serde_json::{Value, json};

/// The label that no pod has.
const UNUSED_LABEL: &str = "pdb.kubernetes.io/deprecated-v1beta1-empty-selector-match";

/// Rewrites a v1beta1 budget into a v1 one.
pub(crate) fn to_v1(budget: &mut Value) {
    convert_empty_selector(budget, "DoesNotExist", "Exists");
}

/// Rewrites a v1 budget into a v1beta1 one.
pub(crate) fn from_v1(budget: &mut Value) {
    convert_empty_selector(budget, "Exists", "DoesNotExist");
}

/// Replaces the selector by label with the operator `operator_to_clear` by an empty one, and an
/// empty one by the selector by label with the operator `operator_for_empty`.
fn convert_empty_selector(budget: &mut Value, operator_to_clear: &str, operator_for_empty: &str) {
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
