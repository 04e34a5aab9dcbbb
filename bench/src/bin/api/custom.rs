//! Builds the CRD `Widget`, which has ten CEL validation rules, and Widget objects that satisfy
//! these rules.

use serde_json::json;

pub(crate) const CRDS_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
pub(crate) const WIDGETS_PATH: &str = "/apis/bench.example/v1/namespaces/default/widgets";

const RULES: [&str; 10] = [
    "self.min <= self.replicas",
    "self.replicas <= self.max",
    "self.host.matches('^[a-z0-9.-]+$')",
    "self.host.endsWith('.example')",
    "self.host.split('.').size() < 5",
    "self.ports.all(port, port > 0 && port < 65536)",
    "self.ports.all(port, self.ports.exists_one(other, other == port))",
    "!has(self.timeout) || duration(self.timeout) < duration('1h')",
    "quantity(self.memory).isLessThan(quantity('1Gi'))",
    "self.mode in ['fast', 'safe']",
];

pub(crate) fn widget_crd_json() -> String {
    let number = json!({"type": "integer"});
    let text = json!({"type": "string", "maxLength": 63});
    let spec = json!({
        "type": "object",
        "x-kubernetes-validations": RULES.map(|rule| json!({"rule": rule})),
        "properties": {
            "min": number, "replicas": number, "max": number,
            "host": text, "timeout": text, "memory": text, "mode": text,
            "ports": {"type": "array", "maxItems": 16, "items": number},
        },
    });
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    let definition = json!({
        "metadata": {"name": "widgets.bench.example"},
        "spec": {
            "group": "bench.example",
            "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    });
    definition.to_string()
}

pub(crate) fn widget_json(name: &str) -> String {
    const SPEC: &str = r#"{"min":1,"replicas":2,"max":3,"host":"shop.example","timeout":"30s","memory":"64Mi","mode":"safe","ports":[80,443,8080]}"#;
    format!(
        r#"{{"apiVersion":"bench.example/v1","kind":"Widget","metadata":{{"name":"{name}"}},"spec":{SPEC}}}"#
    )
}
