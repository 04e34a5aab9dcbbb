//! Tests that random objects are unchanged after a conversion to each removed API version and back.

use proptest::prelude::*;
use serde_json::{Map, Value, json};
use skiff_api::catalogue::{self, Resource};
use skiff_api::shape::{Shape, Struct};

/// From this nesting depth on, generated objects get only their required fields.
const OPTIONAL_FIELD_DEPTH: usize = 7;

/// Generates pseudo-random JSON values of any shape from a seed.
struct ValueGenerator(u64);

impl ValueGenerator {
    /// Returns the next pseudo-random number that is less than `limit`.
    fn next_number_below(&mut self, limit: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }

    fn pick_random(&mut self, values: &[Value]) -> Value {
        values[usize::try_from(self.next_number_below(values.len() as u64)).unwrap()].clone()
    }

    fn random_value(&mut self, shape: Shape, depth: usize) -> Value {
        match shape {
            Shape::String => self.pick_random(&[json!("a"), json!("b"), json!("RollingUpdate")]),
            Shape::Bytes => json!("eA=="),
            Shape::Bool => json!(true),
            Shape::Int32 | Shape::Int64 | Shape::Number => json!(1 + self.next_number_below(9)),
            Shape::Quantity => self.pick_random(&[json!("1"), json!("20m"), json!("3Gi")]),
            Shape::Time => json!("2026-01-01T00:00:00Z"),
            Shape::MicroTime => json!("2026-01-01T00:00:00.000000Z"),
            Shape::IntOrString => self.pick_random(&[json!(80), json!("http")]),
            Shape::Any => json!({"a": "b"}),
            Shape::List(item) => (0..=self.next_number_below(2))
                .map(|_| self.random_value(item.shape(), depth + 1))
                .collect(),
            Shape::Map(item) => json!({"k": self.random_value(item.shape(), depth + 1)}),
            Shape::Struct(shape) | Shape::Open(shape) => self.random_object(shape, depth),
        }
    }

    fn random_object(&mut self, shape: &Struct, depth: usize) -> Value {
        // These types allow values that validation would reject, so use fixed valid values for
        // them.
        match shape.name {
            "meta.v1.ObjectMeta" => return json!({"name": "x", "labels": {"app": "x"}}),
            "networking.v1.ServiceBackendPort" => {
                return self.pick_random(&[json!({"name": "http"}), json!({"number": 80})]);
            }
            "autoscaling.v2.MetricSpec" => return self.random_metric(),
            // Version v1alpha3 can represent only the amount of a capacity, so set no other field.
            "resource.v1.DeviceCapacity" => return json!({"value": "1"}),
            "rbac.v1.Subject" => {
                return self.pick_random(&[
                    json!({"kind": "User", "name": "u", "apiGroup": "rbac.authorization.k8s.io"}),
                    json!({"kind": "ServiceAccount", "name": "a", "namespace": "n"}),
                ]);
            }
            _ => {}
        }
        let mut object = Map::new();
        // Do not generate a random `apiVersion` and `kind`. An embedded object, such as a claim
        // template, has either its real kind or no kind.
        let is_kind = shape.fields.iter().any(|field| field.name == "metadata");
        for field in &shape.fields {
            if is_kind && matches!(field.name, "apiVersion" | "kind") {
                continue;
            }
            if field.required || (depth < OPTIONAL_FIELD_DEPTH && self.next_number_below(3) == 0) {
                object.insert(field.name.to_owned(), self.random_value(field.shape(), depth + 1));
            }
        }
        object.into()
    }

    fn random_metric(&mut self) -> Value {
        let named = json!({"name": "m", "selector": {"matchLabels": {"a": "b"}}});
        let service = json!({"kind": "Service", "name": "s", "apiVersion": "v1"});
        self.pick_random(&[
            json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 5}}}),
            json!({"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "c", "target": {"type": "AverageValue", "averageValue": "5m"}}}),
            json!({"type": "Pods", "pods": {"metric": named, "target": {"type": "AverageValue", "averageValue": "5"}}}),
            json!({"type": "External", "external": {"metric": named, "target": {"type": "Value", "value": "5"}}}),
            json!({"type": "Object", "object": {"metric": named, "describedObject": service, "target": {"type": "Value", "value": "5"}}}),
            json!({"type": "Object", "object": {"metric": named, "describedObject": service, "target": {"type": "AverageValue", "averageValue": "5"}}}),
        ])
    }

    /// Generates a random object of this kind, with defaults, in the form in which the store would
    /// contain it.
    fn random_stored_object(&mut self, kind: &'static Resource) -> Value {
        let mut object = self.random_object(kind.behaviour.shape().unwrap(), 0);
        object["apiVersion"] = json!(kind.api_version());
        object["kind"] = json!(kind.kind);
        let map = object.as_object_mut().unwrap();
        map.remove("status");
        if let Some(Value::Object(spec)) = map.get_mut("spec") {
            // Keep only one metric, because autoscaling/v1 stores its CPU metric without the
            // metric's position in the list.
            if let Some(metrics) = spec.get_mut("metrics").and_then(Value::as_array_mut) {
                metrics.truncate(1);
            }
            // Always set `usages`. A request without usages is invalid, and the old API version
            // would add default usages.
            if kind.kind == "CertificateSigningRequest" {
                spec.insert("usages".to_owned(), json!(["client auth"]));
            }
            // A Job with `manualSelector` must have a selector, so remove that field if there is no
            // selector.
            if !spec.contains_key("selector") {
                spec.remove("manualSelector");
            }
            // A workload without a selector is invalid.
            if spec.contains_key("template") && kind.kind != "Job" {
                spec.insert("selector".to_owned(), json!({"matchLabels": {"app": "x"}}));
            }
        }
        kind.behaviour.normalize(&mut object).unwrap();
        kind.behaviour.default(&mut object);
        kind.behaviour.normalize(&mut object).unwrap();
        // The oldest Job API has a field with the opposite meaning of `manualSelector`, and the
        // conversion loses an explicit `false`. So remove that value.
        if object["spec"]["manualSelector"] == false {
            object["spec"].as_object_mut().unwrap().remove("manualSelector");
        }
        object
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn removed_versions_round_trip(seed: u64) {
        for old in catalogue::all().filter(|entry| entry.is_dropped()) {
            let stored = ValueGenerator(seed).random_stored_object(old.stored());
            let mut object = stored.clone();
            old.encode(&mut object);
            prop_assert_eq!(&object["apiVersion"], &json!(old.api_version()));
            let shown = object.clone();
            let unknown = old.decode(&mut object).map_err(|error| error.to_string());
            prop_assert_eq!(unknown, Ok(Vec::new()), "{} {}: {}", old.api_version(), old.kind, shown);
            prop_assert_eq!(object, stored, "{} {}: {}", old.api_version(), old.kind, shown);
        }
    }
}
