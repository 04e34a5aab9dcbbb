//! Converts Jobs between `extensions/v1beta1` and `batch/v1`. In the old version, a Job selects
//! pods by the labels of its template, unless `autoSelector` requests a generated selector.

use serde_json::{Value, json};

/// Converts a Job from `extensions/v1beta1` to `batch/v1`.
///
/// A Job without a selector gets a generated selector. If it selected pods by its template's
/// labels, two Jobs with the same template would count each other's pods.
pub(crate) fn convert_job_to_batch_v1(job: &mut Value) {
    let Some(spec) = job.get_mut("spec").and_then(Value::as_object_mut) else { return };
    let automatic = spec.remove("autoSelector").is_some_and(|auto| auto == true);
    if !automatic && spec.get("selector").is_some_and(|selector| !selector.is_null()) {
        spec.insert("manualSelector".to_owned(), json!(true));
    }
}

/// Converts a Job from `batch/v1` to `extensions/v1beta1`.
pub(crate) fn convert_job_from_batch_v1(job: &mut Value) {
    let Some(spec) = job.get_mut("spec").and_then(Value::as_object_mut) else { return };
    if spec.remove("manualSelector").is_none_or(|manual| manual != true) {
        spec.insert("autoSelector".to_owned(), json!(true));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_selector_both_ways() {
        let selector = json!({"matchLabels": {"a": "b"}});
        let cases = [
            (json!({"selector": selector}), json!({"selector": selector, "manualSelector": true})),
            (json!({"selector": selector, "autoSelector": true}), json!({"selector": selector})),
            (json!({"autoSelector": true}), json!({})),
        ];
        for (old, new) in cases {
            let mut job = json!({"spec": old});
            convert_job_to_batch_v1(&mut job);
            assert_eq!(job["spec"], new);
            convert_job_from_batch_v1(&mut job);
            assert_eq!(job["spec"], old);
        }
        let mut bare = json!({"spec": {}});
        convert_job_to_batch_v1(&mut bare);
        assert_eq!(bare, json!({"spec": {}}));
    }
}
