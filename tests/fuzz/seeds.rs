//! Builds the seeds (the initial inputs) of the fuzz targets from the samples that other tests use.
//! Seeds are needed because random bytes would hardly ever form a valid object.

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use serde::Deserialize as _;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

const SAMPLES: &str = include_str!("../../apiserver/tests/catalogue/samples.yaml");
const EXPRESSIONS: &str = include_str!("../../api/cel/src/tests/results.rs");
const INGRESS_MANUAL: &str = include_str!("../../docs/reference/annotations.md");
const RESPONSE_SEEDS: [(&str, &str); 5] = [
    (
        "admission_answer",
        concat!(
            r#"{"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": {
            "uid": "u", "allowed": true, "patchType": "JSONPatch", "patch": "W10=", "warnings": ["w"],
            "auditAnnotations": {"a": "b"}, "status": {"code": 403, "message": "no"}}}"#,
            "\0",
            r#"[{"op": "add", "path": "/spec/containers/-", "value": {"name": "d"}},
            {"op": "copy", "from": "/spec", "path": "/status"}]"#
        ),
    ),
    (
        "conversion_answer",
        r#"{"apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview", "response": {
        "uid": "u", "result": {"status": "Success"}, "convertedObjects": [
        {"apiVersion": "a/v2", "kind": "K", "metadata": {"name": "n", "labels": {"a": "b"}}}]}}"#,
    ),
    (
        "aggregated_answer",
        r#"{"resources": [{"name": "as/status", "group": "g"},
        {"name": "as", "kind": "A", "namespaced": true, "verbs": ["get"], "shortNames": ["a"]}]}"#,
    ),
    (
        "aggregated_answer",
        r#"{"definitions": {"own": {"type": "object"}},
        "paths": {"apis/a.example/v1": {"serverRelativeURL": "/a"}}}"#,
    ),
    ("aggregated_answer", "\n\x032.0\x4a\x07\n\x05\n\x01a\x12\0"),
];
const ROUTE_SEEDS: [(&str, [&str; 2]); 2] = [
    (
        "http://shop.test/next/a",
        [
            include_str!("../../examples/ingress/ingress.yaml"),
            include_str!("../../examples/ingress/shop.yaml"),
        ],
    ),
    (
        "http://blog.test/",
        [
            include_str!("../../examples/gateway-api/gateway.yaml"),
            include_str!("../../examples/gateway-api/blog.yaml"),
        ],
    ),
];

/// Calls `seed` once for each seed, with the name of the fuzz target and the parts that form the
/// input.
pub(crate) fn for_each_seed(mut seed: impl FnMut(&str, &[&[u8]])) {
    for sample in serde_yaml::from_str::<Vec<Value>>(SAMPLES).expect("the samples are YAML") {
        let object = &sample["object"];
        let change = &sample["change"];
        let mut changed = object.clone();
        skiff_api::patch::apply_merge(&mut changed, change);
        changed.put(&["status"], sample["status"].clone());
        let yaml = serde_yaml::to_string(object).expect("YAML");
        let [old, new, patch] =
            [object, &changed, change].map(|value| value.to_string().into_bytes());
        let entries = (0u16..).zip(skiff_api::catalogue::all());
        for (number, entry) in entries.filter(|(_, entry)| object["kind"] == entry.kind) {
            let kind = number.to_be_bytes();
            seed("body", &[&[0], &kind, &old]);
            seed("body", &[&[1], &kind, yaml.as_bytes()]);
            seed("update", &[&kind, &old, &[0], &new]);
            seed("apply", &[&kind, &old, &[0], &new]);
            let path = format!("/apis/{}/{}/{}?limit=1", entry.group, entry.version, entry.plural);
            seed("request", &[path.as_bytes()]);
        }
        seed("patch", &[&[0], &old, &[0], br#"[{"op":"move","from":"/kind","path":"/a"}]"#]);
        seed("patch", &[&[2], &old, &[0], &patch]);
    }
    let texts = EXPRESSIONS.lines().map(|line| line.trim().trim_end_matches(','));
    for text in texts.filter_map(|text| serde_json::from_str::<String>(text).ok()) {
        text.split(" && ").for_each(|expression| seed("cel", &[expression.as_bytes()]));
    }
    seed("cel", &[b"[object]\0variables.v0 + [variables.v0]\0dyn(variables).v1"]);
    let mut random = StdRng::seed_from_u64(0);
    let mut choices = [0; 300];
    for _ in 0..3_000 {
        random.fill_bytes(&mut choices);
        seed("cel_functions", &[&choices]);
    }
    for (target, answer) in RESPONSE_SEEDS {
        seed(target, &[answer.as_bytes()]);
    }
    for format in ["date-time", "duration", "cidr", "hostname", "email", "isbn", "uuid", "uri"] {
        let item = json!({"type": "object", "required": ["a"], "properties": {
            "a": {"type": "string", "format": format, "pattern": "^[0-9]+", "maxLength": 30},
            "b": {"type": "integer", "default": 4, "multipleOf": 2, "oneOf": [{"minimum": 1}]}}});
        let schema = json!({"type": "array", "items": item,
            "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["a"],
            "x-kubernetes-validations": [{"rule": "self + oldSelf == self"}]});
        seed("schema", &[json!([schema, [{"a": "2026-01-01T00:00:00Z"}]]).to_string().as_bytes()]);
    }
    for (url, files) in ROUTE_SEEDS {
        let documents = files.iter().flat_map(|text| serde_yaml::Deserializer::from_str(text));
        let mut objects =
            Vec::from_iter(documents.map(|document| Value::deserialize(document).expect("YAML")));
        objects.retain(|object| object["kind"] != "Deployment");
        let ready = json!({"hostIPs": [{"ip": "192.0.2.1"}], "conditions": [{"type": "Ready", "status": "True"}]});
        let class = json!({"controllerName": "skiff.dev/gateway"});
        objects.push(json!({"kind": "Pod", "metadata": {"name": "p"}, "status": ready}));
        objects.push(json!({"kind": "GatewayClass", "metadata": {"name": "skiff"}, "spec": class}));
        seed("routes", &[url.as_bytes(), b"\n", json!(objects).to_string().as_bytes()]);
    }
    for sample in skiff_gateway_dataplane::fuzzing::edge_samples() {
        seed("routes", &[sample.as_slice()]);
    }
    for response in skiff_gateway_dataplane::fuzzing::SAMPLES {
        seed("response", &[&[0, 1, 2, 7, 30], response.as_bytes()]);
    }
    // Add a seed for every annotation in the manual, with a value that the fuzzer can mutate.
    for name in INGRESS_MANUAL.split('`').skip(1).step_by(2).filter(|name| !name.contains(' ')) {
        let annotations = json!({format!("nginx.ingress.kubernetes.io/{name}"): "10"});
        let path =
            json!({"path": "/a", "backend": {"service": {"name": "s", "port": {"number": 80}}}});
        let ingress = json!([{"kind": "Ingress", "metadata": {"name": "i", "annotations": annotations},
            "spec": {"rules": [{"http": {"paths": [path]}}]}}]);
        seed("routes", &[b"http://a.test/a/../a/%41\n", ingress.to_string().as_bytes()]);
    }
}
