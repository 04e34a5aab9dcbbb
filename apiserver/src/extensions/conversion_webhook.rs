//! Calls conversion webhooks, which are HTTPS servers that convert custom resources between
//! versions.
//!
//! A webhook's response is validated like any other input from outside. It must contain the same
//! objects in the same order, in the desired version. In the metadata, the webhook may change only
//! the labels and annotations. All other metadata is restored from the original objects.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::untyped::{Place as _, items, text};

use crate::error::ApiError;
use crate::extensions::service_client::InvalidWebhookResponse::{self, Rule};
use crate::extensions::service_client::{ServiceClient, parse_client_config};

/// The time-out of a call to a conversion webhook. Kubernetes uses the same value.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(30);

const GROUP: &str = "apiextensions.k8s.io";

/// Converts objects to the API version `desired`, such as `example.com/v2`, by calling the webhook
/// in `conversion`. That parameter is the `spec.conversion` of the objects' CRD. Objects that
/// already have the desired version are not sent to the webhook.
pub(crate) async fn convert_objects(
    services: &ServiceClient,
    conversion: &Value,
    desired: &str,
    mut objects: Vec<Value>,
) -> Result<Vec<Value>, ApiError> {
    let (sent, original_indices): (Vec<Value>, Vec<usize>) = (objects.iter().enumerate())
        .filter(|(_, object)| object["apiVersion"] != desired)
        .map(|(index, object)| (object.clone(), index))
        .unzip();
    let Some(first) = sent.first() else { return Ok(objects) };
    let kind = format!("{}, Kind={}", text(&first["apiVersion"]), text(&first["kind"]));
    let failed = |why: &dyn std::fmt::Display| {
        let why = format!("conversion webhook for {kind} failed: {why}");
        tracing::info!(why, "a conversion webhook cannot convert objects");
        ApiError::internal(why).caused_by_webhook()
    };
    let webhook = &conversion["webhook"];
    let version = choose_review_version(&webhook["conversionReviewVersions"]).ok_or_else(|| {
        failed(&"webhook does not accept known ConversionReview versions (v1, v1beta1)")
    })?;
    let (server, path) =
        parse_client_config(&webhook["clientConfig"]).map_err(|error| failed(&error))?;
    let client = services.client_for_server(&server).map_err(|error| failed(&error))?;
    let uid = uuid::Uuid::new_v4().to_string();
    let review = json!({
        "kind": "ConversionReview",
        "apiVersion": format!("{GROUP}/{version}"),
        "request": { "uid": uid, "desiredAPIVersion": desired, "objects": sent },
    });
    let answer = client.post_review(&path, &review, CONVERSION_TIMEOUT).await;
    let answer = answer.map_err(|error| failed(&error))?;
    let converted =
        parse_converted_objects(answer, version, &uid).map_err(|error| failed(&error))?;
    if converted.len() != sent.len() {
        let got = converted.len();
        let expected = sent.len();
        return Err(failed(&format!("it returned {got} objects, expected {expected}")));
    }
    for ((index, new), old) in converted.into_iter().enumerate().zip(&sent) {
        let new = validate_converted_object(new, old, desired).map_err(|why| {
            failed(&format!("it returned an invalid converted object at index {index}: {why}"))
        })?;
        objects[original_indices[index]] = new;
    }
    Ok(objects)
}

/// Chooses the version of `ConversionReview` to send to a conversion webhook. `accepted` is the
/// webhook's list `conversionReviewVersions`. Returns the first version in that list that this
/// server supports.
fn choose_review_version(accepted: &Value) -> Option<&'static str> {
    let known = |version: &Value| ["v1", "v1beta1"].into_iter().find(|known| version == known);
    items(accepted).iter().find_map(known)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Review {
    kind: Option<String>,
    api_version: Option<String>,
    response: Option<Response>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    uid: Option<String>,
    converted_objects: Option<Vec<Value>>,
    #[serde(default)]
    result: Outcome,
}

#[derive(Default, Deserialize)]
struct Outcome {
    status: Option<String>,
    message: Option<String>,
}

/// Extracts the converted objects from the webhook's response to the review with the given `uid`.
/// As in Kubernetes, a response in version `v1beta1` is checked less strictly.
pub(crate) fn parse_converted_objects(
    answer: Value,
    version: &str,
    uid: &str,
) -> Result<Vec<Value>, InvalidWebhookResponse> {
    let review: Review = serde_json::from_value(answer)?;
    let response = review.response.ok_or_else(|| Rule("no response provided".into()))?;
    if version == "v1" {
        let kind = review.kind.unwrap_or_default();
        let got = review.api_version.unwrap_or_default();
        if (kind.as_str(), got.as_str()) != ("ConversionReview", "apiextensions.k8s.io/v1") {
            return Err(Rule(format!(
                "expected webhook response of {GROUP}/v1, Kind=ConversionReview, got {got}, \
                 Kind={kind}"
            )));
        }
        let got = response.uid.unwrap_or_default();
        if got != uid {
            return Err(InvalidWebhookResponse::Uid { expected: uid.into(), got });
        }
    }
    let status = response.result.status.unwrap_or_default();
    if status != "Success" {
        let message = response.result.message.filter(|message| !message.is_empty());
        let default_message = || format!("response.result.status was '{status}', not 'Success'");
        return Err(Rule(message.unwrap_or_else(default_message)));
    }
    Ok(response.converted_objects.unwrap_or_default())
}

/// Validates one converted object against its original. Returns the object with its original
/// metadata, except for the labels and annotations.
pub(crate) fn validate_converted_object(
    mut new: Value,
    old: &Value,
    desired: &str,
) -> Result<Value, InvalidWebhookResponse> {
    let version = text(&new["apiVersion"]);
    let kind = text(&new["kind"]);
    if version != desired {
        return Err(Rule(format!("invalid groupVersion (expected {desired}, received {version})")));
    }
    if kind != text(&old["kind"]) {
        return Err(Rule(format!(
            "invalid kind (expected {}, received {kind})",
            text(&old["kind"])
        )));
    }
    if !new["metadata"].is_object() {
        return Err(Rule("it has no metadata".to_owned()));
    }
    for field in ["name", "namespace", "uid"] {
        let got = text(&new["metadata"][field]);
        let expected = text(&old["metadata"][field]);
        if got != expected {
            return Err(Rule(format!("must have the same {field}: {expected:?} != {got:?}")));
        }
    }
    let mut metadata = old["metadata"].clone();
    for field in ["labels", "annotations"] {
        let map = match &new["metadata"][field] {
            Value::Object(map) if map.values().all(Value::is_string) => Some(map),
            Value::Null => None,
            _ => return Err(Rule(format!("metadata.{field} is not a map of strings"))),
        };
        match map {
            Some(map) => metadata.put(&[field], Value::Object(map.clone())),
            None => _ = metadata.as_object_mut().and_then(|metadata| metadata.remove(field)),
        }
    }
    new.put(&["metadata"], metadata);
    Ok(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converted_objects_keep_their_identity() {
        let old = json!({
            "apiVersion": "e.com/v1", "kind": "K",
            "metadata": {"name": "a", "uid": "u", "generation": 3, "labels": {"a": "b"}},
        });
        let new = |change: Value| {
            let mut new = json!({
                "apiVersion": "e.com/v2", "kind": "K", "spec": {},
                "metadata": {"name": "a", "uid": "u", "annotations": {"c": "d"}},
            });
            skiff_api::patch::apply_merge(&mut new, &change);
            new
        };
        let checked = validate_converted_object(new(json!({})), &old, "e.com/v2").unwrap();
        let metadata = json!({"name": "a", "uid": "u", "generation": 3, "annotations": {"c": "d"}});
        assert_eq!(checked["metadata"], metadata);
        let cases = [
            (json!({"apiVersion": "e.com/v1"}), "invalid groupVersion"),
            (json!({"kind": "L"}), "invalid kind"),
            (json!({"metadata": {"name": "b"}}), "must have the same name"),
            (json!({"metadata": {"uid": null}}), "must have the same uid"),
            (json!({"metadata": {"labels": {"a": 1}}}), "metadata.labels"),
            (json!({"metadata": null}), "no metadata"),
        ];
        for (change, expected) in cases {
            let why =
                validate_converted_object(new(change), &old, "e.com/v2").unwrap_err().to_string();
            assert!(why.contains(expected), "{why}");
        }
    }

    #[test]
    fn answers_are_checked() {
        let answer = |response: Value| json!({"kind": "ConversionReview", "apiVersion": "apiextensions.k8s.io/v1", "response": response});
        let good = json!({"uid": "u", "result": {"status": "Success"}, "convertedObjects": [{}]});
        assert_eq!(
            parse_converted_objects(answer(good.clone()), "v1", "u").unwrap(),
            vec![json!({})]
        );
        assert_eq!(
            parse_converted_objects(json!({"response": good}), "v1beta1", "v").unwrap(),
            vec![json!({})]
        );
        let failed = json!({"uid": "u", "result": {"status": "Failed", "message": "no way"}});
        let cases = [
            (answer(Value::Null), "no response provided"),
            (answer(failed), "no way"),
            (answer(json!({"uid": "u"})), "response.result.status was '', not 'Success'"),
            (answer(json!({"uid": "v"})), "expected response.uid=\"u\", got \"v\""),
            (json!({"response": {}}), "expected webhook response of"),
            (json!("garbage"), "invalid type"),
        ];
        for (answer, expected) in cases {
            let why = parse_converted_objects(answer, "v1", "u").unwrap_err().to_string();
            assert!(why.contains(expected), "{why}");
        }
    }
}
