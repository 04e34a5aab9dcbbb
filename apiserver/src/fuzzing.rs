//! Entry points for fuzzing: one function per kind of untrusted input.
//!
//! These functions must not panic, hang or use unlimited memory, whatever their input is. The
//! fuzzers in `tests/fuzz/` run them for hours, and the tests in this file run them briefly.

use std::collections::BTreeMap;

use http::{HeaderMap, HeaderValue, Method, Uri, header};
use jiff::Timestamp;
use serde_json::{Value, json};
use skiff_api::catalogue::{self, Part, Resource};
use skiff_api::managed::{Managers, Writer};
use skiff_api::pod_security::{self, Level, Policy, Version};
use skiff_api::quantity::Quantity;
use skiff_api::quota;
use skiff_api::selector::{FieldSelector, LabelSelector};
use skiff_api::warnings::Warnings;

use crate::admission::webhook;
pub use crate::extensions::aggregation::fuzzing::aggregated_answer;
use crate::extensions::conversion_webhook;
use crate::registry::fuzzing::{self, ContinueToken};
use crate::request::info::RequestInfo;
use crate::request::options::QueryOptions;
use crate::stored::object::check_depth_and_size;
use skiff_api::untyped::Place as _;

const BODY_MEDIA_TYPES: [&str; 3] =
    ["application/json", "application/yaml", "application/vnd.kubernetes.protobuf"];

const PATCH_MEDIA_TYPES: [&str; 3] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];

/// No decoded value should ever reach this nesting depth, because every decoder must have a lower
/// limit.
const TOO_DEEP: usize = 300;

fn content_type_headers(media: &'static str) -> HeaderMap {
    HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static(media))])
}

fn nesting_depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(nesting_depth).max().unwrap_or(0),
        Value::Object(map) => 1 + map.values().map(nesting_depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Selects a resource from the catalogue, using two bytes of the fuzzer's input as the index.
fn select_resource(high: u8, low: u8) -> &'static Resource {
    let all: Vec<_> = catalogue::all().collect();
    all[usize::from(u16::from_be_bytes([high, low])) % all.len()]
}

/// Decodes an object and fills in its defaults, as every write request does. Returns `false` if the
/// object cannot be decoded.
fn decode_and_set_defaults(resource: &'static Resource, object: &mut Value) -> bool {
    if resource.decode(object).is_err() || !object.is_object() {
        return false;
    }
    resource.stored().behaviour.default(object);
    true
}

/// A fuzz target for the handling of request bodies. The first byte of `data` selects the media
/// type. The next two bytes select the object's kind, and the rest is the request body. The decoded
/// object then goes through all steps of a create request and a list request.
pub fn body(data: &[u8]) {
    let [media, high, low, bytes @ ..] = data else { return };
    let headers =
        content_type_headers(BODY_MEDIA_TYPES[usize::from(*media) % BODY_MEDIA_TYPES.len()]);
    let Ok(mut object) = fuzzing::parse_request_body(&headers, bytes) else { return };
    assert!(
        nesting_depth(&object) <= TOO_DEEP,
        "a decoder accepted a value that is nested too deeply"
    );
    let resource = select_resource(*high, *low);
    if decode_and_set_defaults(resource, &mut object) {
        simulate_create_and_read(resource, object);
    }
}

/// Runs the server's steps for creating an object, and then all its steps for reading an object.
/// Nothing is stored.
fn simulate_create_and_read(resource: &'static Resource, mut object: Value) {
    let stored = resource.stored();
    stored.behaviour.prepare_create(&mut object);
    let errors = stored.behaviour.validate_create(&object);
    let group = stored.group;
    let plural = stored.plural;
    if let Some(warn) = stored.warn {
        Warnings::about(&object, warn);
    }
    let policy = Policy { level: Level::Restricted, version: Version::Latest };
    if let Some(pod) = pod_security::template(group, plural, &object)
        && let Ok(pod) = skiff_codec::decode(pod)
    {
        pod_security::violations(policy, &pod);
    }
    quota::usage(group, plural, &object, Timestamp::UNIX_EPOCH);
    if errors.is_empty() {
        let columns = stored.behaviour.columns().len();
        let cells = stored.behaviour.row(&object, Timestamp::UNIX_EPOCH).len();
        assert_eq!(
            cells, columns,
            "{plural}: the number of cells in a table row differs from the number of columns"
        );
    }
    resource.encode(&mut object);
}

/// Fuzzes an update, both of the main resource and of its `status` subresource. The first two bytes
/// of `data` select the kind. The old and the new object follow, separated by a zero byte.
pub fn update(data: &[u8]) {
    let [high, low, bytes @ ..] = data else { return };
    let resource = select_resource(*high, *low);
    let Some((mut old, mut new)) = parse_two_objects(bytes) else { return };
    if !decode_and_set_defaults(resource, &mut old) || !decode_and_set_defaults(resource, &mut new)
    {
        return;
    }
    let behaviour = resource.stored().behaviour;
    behaviour.prepare_create(&mut old);
    for part in [Part::Main, Part::Status] {
        let mut new = new.clone();
        behaviour.prepare_update(&mut new, &old, part);
        behaviour.validate_update(&new, &old, part);
    }
}

/// Fuzzes server-side apply. The first two bytes of `data` select the kind. Two configurations
/// follow, separated by a zero byte. Two field managers apply them one after the other. Each
/// manager applies first without force, and then with force.
pub fn apply(data: &[u8]) {
    let [high, low, bytes @ ..] = data else { return };
    let Some((first, second)) = parse_two_objects(bytes) else { return };
    let Some(shape) = select_resource(*high, *low).behaviour.shape() else { return };
    let writer = |manager| Writer {
        manager,
        subresource: "",
        api_version: "v1",
        now: "2026-01-01T00:00:00Z",
    };
    let mut managers = Managers::default();
    let mut live = Value::Object(serde_json::Map::new());
    for (manager, config) in [("one", &first), ("two", &second), ("one", &second)] {
        if skiff_api::managed::check(config, shape).is_err() {
            return;
        }
        let _ = managers.apply(
            &live,
            config,
            shape,
            &writer(manager),
            skiff_api::managed::OnConflict::Fail,
        );
        if let Ok(object) = managers.apply(
            &live,
            config,
            shape,
            &writer(manager),
            skiff_api::managed::OnConflict::Force,
        ) {
            live = object;
        }
    }
}

/// Parses two JSON objects that are separated by a zero byte. Returns `None` for any other input.
fn parse_two_objects(bytes: &[u8]) -> Option<(Value, Value)> {
    let mut parts = bytes.splitn(2, |byte| *byte == 0);
    let mut parse_next = || serde_json::from_slice::<Value>(parts.next()?).ok();
    let first = parse_next()?;
    let second = parse_next()?;
    (first.is_object() && second.is_object()).then_some((first, second))
}

/// Fuzzes patching. The first byte of `data` selects the type of patch. The target object and the
/// patch follow, separated by a zero byte.
pub fn patch(data: &[u8]) {
    let [media, bytes @ ..] = data else { return };
    let mut parts = bytes.splitn(2, |byte| *byte == 0);
    let Some(target) = parts.next() else { return };
    let Some(patch) = parts.next() else { return };
    let Ok(target) = serde_json::from_slice::<Value>(target) else { return };
    let headers =
        content_type_headers(PATCH_MEDIA_TYPES[usize::from(*media) % PATCH_MEDIA_TYPES.len()]);
    if let Ok(patched) = fuzzing::apply_patch_to_pod(&headers, patch, target) {
        assert!(
            nesting_depth(&patched) <= TOO_DEEP,
            "a patch produced a value that is nested too deeply"
        );
    }
}

/// Fuzzes the handling of an admission webhook's response for a pod. The response's patch may
/// follow in plain text after a zero byte, because a fuzzer rarely produces useful base64.
pub fn admission_answer(data: &[u8]) {
    let mut parts = data.splitn(2, |byte| *byte == 0);
    let Some(Ok(mut answer)) = parts.next().map(skiff_text::json::read) else { return };
    if let Some(patch) = parts.next() {
        answer.put(&["response", "patch"], patch);
    }
    let Some(patch) = webhook::fuzzing::parse_response_for_all_webhook_types(&answer) else {
        return;
    };
    let Some(pods) = catalogue::find("", "v1", "pods") else { return };
    let mut pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c"}]}});
    let is_patched = skiff_api::patch::apply_json(&mut pod, &patch).is_ok();
    if is_patched && check_depth_and_size(&pod).is_ok() && decode_and_set_defaults(pods, &mut pod) {
        simulate_create_and_read(pods, pod);
    }
}

/// Fuzzes the handling of a conversion webhook's response, and checks that the converted objects
/// keep their name and generation.
pub fn conversion_answer(data: &[u8]) {
    let Ok(answer) = skiff_text::json::read(data) else { return };
    let old =
        json!({"apiVersion": "a/v1", "kind": "K", "metadata": {"name": "n", "generation": 1}});
    for version in ["v1", "v1beta1"] {
        for new in conversion_webhook::parse_converted_objects(answer.clone(), version, "u")
            .unwrap_or_default()
        {
            let Ok(new) = conversion_webhook::validate_converted_object(new, &old, "a/v2") else {
                continue;
            };
            assert!(new["metadata"]["name"] == "n" && new["metadata"]["generation"] == 1);
        }
    }
}

/// Fuzzes the parsing of a request's URL path and query string.
pub fn request(text: &str) {
    let Ok(uri) = text.parse::<Uri>() else { return };
    for method in [Method::GET, Method::POST, Method::DELETE] {
        RequestInfo::parse(&method, &uri);
    }
    let _ = QueryOptions::parse(uri.query().unwrap_or_default());
}

/// A fuzz target for selectors. It parses `text` as a label selector and as a field selector, and
/// evaluates each valid selector, to check that nothing panics.
pub fn selectors(text: &str) {
    let labels = BTreeMap::from([("a".to_owned(), "b".to_owned())]);
    if let Ok(selector) = LabelSelector::parse(text) {
        selector.matches_labels(Some(&labels));
        selector.matches_labels(None);
    }
    if let Ok(selector) = FieldSelector::parse(text) {
        selector.matches(|_| Some("x".into()));
    }
}

/// Fuzzes the parsing of a quantity. Then formats the quantity, parses it again, and checks that
/// the result is the same.
pub fn quantity(text: &str) {
    let Ok(parsed) = text.parse::<Quantity>() else { return };
    let written = parsed.to_string();
    let again: Result<Quantity, _> = written.parse();
    assert!(
        again.is_ok_and(|again| again.to_string() == written),
        "the quantity {text} is formatted as {written}, which does not parse to the same quantity"
    );
}

/// Fuzzes the decoding of a continue token. Then encodes the token, decodes it again, and checks
/// that the result is the same.
pub fn continue_token(text: &str) {
    if let Ok(token) = ContinueToken::decode(text) {
        assert_eq!(ContinueToken::decode(&token.encode()).ok(), Some(token));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates test input by mixing fragments of JSON, YAML and protobuf with random bytes. The
    /// fragments make some of the inputs valid documents.
    fn random_document() -> impl Strategy<Value = Vec<u8>> {
        const PIECES: [&str; 28] = [
            "{",
            "}",
            "[",
            "]",
            ":",
            ",",
            "\"",
            "\n",
            "  ",
            "- ",
            "&a ",
            "*a",
            "null",
            "-1",
            "1e9",
            "true",
            "\"metadata\":{\"name\":\"x\"}",
            "\"spec\":",
            "\"containers\":[{\"name\":\"c\"}]",
            "\"data\":{\"a\":\"b\"}",
            "$patch",
            "\"op\":\"copy\",\"from\":\"\",\"path\":\"/a\"",
            "{\"a\":{\"b\":[1]}}",
            "k8s\0",
            "\0",
            "!!x ",
            "|\n",
            "'",
        ];
        let piece = prop_oneof![
            4 => proptest::sample::select(&PIECES[..]).prop_map(|text| text.as_bytes().to_vec()),
            1 => proptest::collection::vec(any::<u8>(), 1..4),
        ];
        proptest::collection::vec(piece, 0..24).prop_map(|pieces| pieces.concat())
    }

    fn with_prefix(prefix: &[u8], payload: &[u8]) -> Vec<u8> {
        [prefix, payload].concat()
    }

    proptest! {
        #[test]
        fn bodies(media: u8, kind: [u8; 2], bytes in random_document()) {
            body(&with_prefix(&[media, kind[0], kind[1]], &bytes));
        }

        #[test]
        fn updates_and_applies(kind: [u8; 2], old in random_document(), new in random_document()) {
            let pod = br#"{"metadata":{"name":"p"},"spec":{"containers":[{"name":"c"}]}}"#;
            for old in [&old[..], pod] {
                let both = [&kind[..], old, &[0], &new[..]].concat();
                update(&both);
                apply(&both);
            }
        }

        #[test]
        fn requests(text in "/(apis?|[a-z0-9%./-]{0,20}){0,4}[?]?([a-zA-Z]{0,20}=[^ ]{0,9}&?){0,3}") {
            request(&text);
        }

        #[test]
        fn patches(media: u8, target in random_document(), bytes in random_document()) {
            patch(&[&[media], &target[..], &[0], &bytes[..]].concat());
            let target = br#"{"metadata":{"name":"p"},"spec":{"containers":[{"name":"c"}]}}"#;
            patch(&[&[media], &target[..], &[0], &bytes[..]].concat());
        }

        #[test]
        fn selectors_of_any_text(text in "\\PC{0,40}|[a-z!=,() in./-]{0,40}") {
            selectors(&text);
        }

        #[test]
        fn quantities_of_any_text(text in "\\PC{0,20}|[-+]?[0-9.]{0,30}[eEinumkKMGTPi]{0,3}[-+]?[0-9]{0,5}") {
            quantity(&text);
        }

        #[test]
        fn tokens_of_any_text(text in "\\PC{0,40}|[A-Za-z0-9_-]{0,80}") {
            continue_token(&text);
        }
    }

    #[test]
    fn bodies_that_are_almost_valid() {
        let pod = r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"p"},"spec":{"containers":[{"name":"c","image":"i","resources":{"limits":{"cpu":"1"}}}]}}"#;
        for (index, resource) in catalogue::all().enumerate() {
            let [high, low] = u16::try_from(index).unwrap().to_be_bytes();
            body(&with_prefix(&[0, high, low], pod.as_bytes()));
            body(&with_prefix(&[1, high, low], pod.as_bytes()));
            if !["pods", "deployments", "services"].contains(&resource.plural) {
                continue;
            }
            // Try the body truncated at each position, and with the byte at each position changed.
            for position in 0..pod.len() {
                body(&with_prefix(&[0, high, low], &pod.as_bytes()[..position]));
                let mut changed = pod.as_bytes().to_vec();
                changed[position] ^= 0x15;
                body(&with_prefix(&[0, high, low], &changed));
            }
        }
    }
}
