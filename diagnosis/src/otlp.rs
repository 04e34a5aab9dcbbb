//! Converts the report of `skiffctl trace` to OpenTelemetry spans, in the JSON encoding of OTLP.
//! The report is a list of steps that an object went through, such as "scheduled" or "container
//! started".
//!
//! Each API request becomes the root span of one OpenTelemetry trace. Each later step becomes a
//! child of that span, and starts when the previous step ends. The IDs are hashes, so that a step
//! has the same IDs in every export.

use std::collections::{BTreeMap, HashMap};

use jiff::Timestamp;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::trace::{Stage, State, Step, Trace};

const KIND_INTERNAL: u8 = 1;
const STATUS_OK: u8 = 1;
const STATUS_ERROR: u8 = 2;

/// Converts a `skiffctl trace` report to OpenTelemetry spans, keyed by span ID. Each step of the
/// report, such as the start of a container, becomes one span.
///
/// A step is skipped unless it has finished, has failed or has a warning. It is also skipped if it
/// ended before `since`. If a failure or warning has no time, its span ends at `now`.
pub fn spans(
    trace: &Trace,
    namespace: &str,
    since: Timestamp,
    now: Timestamp,
) -> BTreeMap<String, Value> {
    let mut spans = BTreeMap::new();
    let mut request = None;
    let mut previous_end = None;
    let mut previous_end_by_object = HashMap::new();
    for step in &trace.steps {
        let end = match (step.state, step.time) {
            (State::Done, Some(time)) => time,
            (State::Failed | State::Warning, time) => time.unwrap_or(now),
            _ => continue,
        };
        if step.stage == Stage::Request {
            request = Some(step);
            previous_end = None;
            previous_end_by_object.clear();
        }
        // Choose the start time of this step's OpenTelemetry span. It is normally the end of the
        // same object's previous step. In two cases, use the end of the previous step of any object
        // instead. Either the object has no previous step, or this step is about networking
        // (`Stage::Endpoint` or later).
        let end_of_same_object = previous_end_by_object
            .insert(&step.object, end)
            .filter(|_| step.stage < Stage::Endpoint);
        let end_of_any_object = previous_end.replace(end);
        let start = end_of_same_object.or(end_of_any_object).unwrap_or(end).min(end);
        let Some(request) = request.filter(|_| end >= since) else { continue };
        let span_id = |step: &Step| {
            truncated_hex_hash(&format!("{}{}{:?}", trace.uid, step.id, step.state), 8)
        };
        let mut attributes = vec![
            attribute("k8s.namespace.name", namespace),
            attribute("skiff.object", &step.object),
            attribute("skiff.message", &step.message),
        ];
        attributes.extend(step.advice.iter().map(|advice| attribute("skiff.advice", advice)));
        let status = match step.state {
            State::Done => json!({"code": STATUS_OK}),
            _ => json!({"code": STATUS_ERROR, "message": step.message}),
        };
        let span = json!({
            "traceId": truncated_hex_hash(&format!("{}{}", trace.uid, request.id), 16),
            "spanId": span_id(step),
            "parentSpanId": if step.id == request.id { String::new() } else { span_id(request) },
            "name": step.stage,
            "kind": KIND_INTERNAL,
            "startTimeUnixNano": start.as_nanosecond().to_string(),
            "endTimeUnixNano": end.as_nanosecond().to_string(),
            "attributes": attributes,
            "status": status,
        });
        spans.insert(span_id(step), span);
    }
    spans
}

/// Builds the JSON body of an OTLP request to `/v1/traces` that contains these spans.
pub fn request(spans: &[Value]) -> String {
    let resource = json!({"attributes": [attribute("service.name", "skiff")]});
    let scope = json!({"scope": {"name": "skiff"}, "spans": spans});
    json!({"resourceSpans": [{"resource": resource, "scopeSpans": [scope]}]}).to_string()
}

/// Builds an OTLP attribute with a string value.
pub fn attribute(key: &str, value: &str) -> Value {
    json!({"key": key, "value": {"stringValue": value}})
}

/// Returns the first `bytes` bytes of the SHA-256 hash of `text`, in hexadecimal.
fn truncated_hex_hash(text: &str, bytes: usize) -> String {
    Sha256::digest(text).iter().take(bytes).map(|byte| format!("{byte:02x}")).collect()
}
