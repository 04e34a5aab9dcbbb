//! Converts objects to a canonical form, so that they can be compared. Two objects that are equal
//! as Kubernetes' Go types have the same canonical form.
//!
//! Quantities get their shortest spelling (`1000m` becomes `1`). An optional field is removed if it
//! is an empty list or map. It is also removed if it has a zero value and is not a pointer in Go,
//! such as `hostNetwork: false`. If the field is a pointer in Go, an empty value has a meaning and
//! is kept, such as `replicas: 0` or `emptyDir: {}`.

use serde_json::Value;

use super::{Field, Shape, Struct};
use crate::quantity::{ParseError, Quantity};

/// A resource quantity that cannot be parsed, and the path of its field.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {cause}")]
pub struct InvalidQuantity {
    path: String,
    cause: ParseError,
}

impl InvalidQuantity {
    /// Puts a field name, a list index or a map key in front of the path.
    fn within(self, name: &str) -> Self {
        let dot = if self.path.is_empty() || self.path.starts_with('[') { "" } else { "." };
        Self { path: format!("{name}{dot}{}", self.path), cause: self.cause }
    }
}

/// Converts an object of the given type to canonical form. The error is the object's first
/// malformed quantity.
pub fn canonicalize(object: &mut Value, shape: &'static Struct) -> Result<(), InvalidQuantity> {
    let Value::Object(map) = object else { return Ok(()) };
    let mut first_error = None;
    map.retain(|name, value| {
        let Some(field) = shape.field(name) else { return true };
        if field.required && matches!(field.shape(), Shape::Quantity) && value == "" {
            // The types of `k8s-openapi` write a missing required quantity as an empty string,
            // which means zero.
            *value = "0".into();
        }
        if let Err(error) = canonicalize_value(value, field.shape()) {
            first_error.get_or_insert(error.within(name));
        }
        // An autoscaler's `policies` is the only list that must be kept when it is empty. A missing
        // list gets a default, but validation rejects an empty list.
        let is_kept = field.name == "policies" && shape.name.ends_with(".HPAScalingRules");
        field.required || is_kept || !can_omit_empty_value(value, field)
    });
    first_error.map_or(Ok(()), Err)
}

fn canonicalize_value(value: &mut Value, shape: Shape) -> Result<(), InvalidQuantity> {
    match (shape, value) {
        (Shape::Struct(shape) | Shape::Open(shape), value) => canonicalize(value, shape),
        (Shape::Number, value) => {
            skiff_text::json::make_integers(value);
            Ok(())
        }
        (Shape::List(item), Value::Array(items)) => {
            let shape = item.shape();
            if is_type_always_canonical(shape) {
                return Ok(());
            }
            for (index, item) in items.iter_mut().enumerate() {
                canonicalize_value(item, shape)
                    .map_err(|error| error.within(&format!("[{index}]")))?;
            }
            Ok(())
        }
        (Shape::Map(value), Value::Object(map)) => {
            let shape = value.shape();
            if is_type_always_canonical(shape) {
                return Ok(());
            }
            for (key, value) in map {
                canonicalize_value(value, shape).map_err(|error| error.within(key))?;
            }
            Ok(())
        }
        (Shape::Quantity, Value::String(text)) => {
            let quantity: Quantity = text
                .trim()
                .parse()
                .map_err(|cause| InvalidQuantity { path: String::new(), cause })?;
            let canonical = quantity.to_string();
            if *text != canonical {
                *text = canonical;
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Whether each value of this type can be written in only one way, so that it needs no
/// normalization. This is false for a quantity, for example, because `1000m` equals `1`.
pub(super) fn is_type_always_canonical(shape: Shape) -> bool {
    use Shape::{List, Map, Number, Open, Quantity, Struct};
    !matches!(shape, Struct(_) | Open(_) | List(_) | Map(_) | Quantity | Number)
}

/// Whether this value of the field means the same as if the field were missing.
fn can_omit_empty_value(value: &Value, field: &Field) -> bool {
    match (field.shape(), value) {
        (_, Value::Null) => true,
        (Shape::List(_), Value::Array(items)) => items.is_empty(),
        (Shape::Map(_), Value::Object(map)) => map.is_empty(),
        _ if field.pointer => false,
        (Shape::Struct(_), Value::Object(map)) => map.is_empty(),
        (Shape::String | Shape::Bytes, Value::String(text)) => text.is_empty(),
        (Shape::Quantity, Value::String(text)) => text == "0",
        (Shape::Bool, Value::Bool(flag)) => !flag,
        (Shape::Int32 | Shape::Int64 | Shape::IntOrString, Value::Number(number)) => {
            number.as_i64() == Some(0)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn spells_quantities_and_drops_empty_lists() {
        let mut pod = json!({
            "metadata": {"labels": {}, "name": "p"},
            "spec": {
                "containers": [{"name": "c", "args": [], "resources": {"limits": {"cpu": "1000m", "memory": "1024Mi"}}}],
                "volumes": [{"name": "v", "emptyDir": {}}, {"name": "m", "emptyDir": {"sizeLimit": "1.5Gi"}}],
                "tolerations": [],
            },
        });
        canonicalize(&mut pod, Struct::named("core.v1.Pod").unwrap()).unwrap();
        let expected = json!({
            "metadata": {"name": "p"},
            "spec": {
                "containers": [{"name": "c", "resources": {"limits": {"cpu": "1", "memory": "1Gi"}}}],
                "volumes": [{"name": "v", "emptyDir": {}}, {"name": "m", "emptyDir": {"sizeLimit": "1536Mi"}}],
            },
        });
        assert_eq!(pod, expected);
    }

    #[test]
    fn zero_values_stay_only_behind_pointers() {
        let cases = [
            (
                "core.v1.PodSpec",
                json!({"containers": [{"name": "c", "stdin": false, "workingDir": "", "resources": {}, "securityContext": {},
                    "env": [{"name": "A", "value": ""}], "ports": [{"containerPort": 80, "hostPort": 0}],
                    "livenessProbe": {"initialDelaySeconds": 0, "terminationGracePeriodSeconds": 0}}],
                    "hostNetwork": false, "hostname": "", "automountServiceAccountToken": false, "priority": 0}),
                json!({"containers": [{"name": "c", "securityContext": {}, "env": [{"name": "A"}],
                    "ports": [{"containerPort": 80}], "livenessProbe": {"terminationGracePeriodSeconds": 0}}],
                    "automountServiceAccountToken": false, "priority": 0}),
            ),
            (
                "apps.v1.DeploymentSpec",
                json!({"replicas": 0, "minReadySeconds": 0, "paused": false, "strategy": {}}),
                json!({"replicas": 0}),
            ),
            (
                "core.v1.PersistentVolumeClaimSpec",
                json!({"storageClassName": "", "volumeName": "", "resources": {"requests": {"storage": " 1024Mi "}}}),
                json!({"storageClassName": "", "resources": {"requests": {"storage": "1Gi"}}}),
            ),
        ];
        for (name, mut value, expected) in cases {
            canonicalize(&mut value, Struct::named(name).unwrap()).unwrap();
            assert_eq!(value, expected, "{name}");
        }
    }

    #[test]
    fn names_the_path_of_a_bad_quantity() {
        let mut pod = json!({"spec": {"containers": [{"name": "c", "resources": {"limits": {"cpu": "1x"}}}]}});
        let err = canonicalize(&mut pod, Struct::named("core.v1.Pod").unwrap()).unwrap_err();
        let err = err.to_string();
        assert!(
            err.starts_with("spec.containers[0].resources.limits.cpu: quantities must match"),
            "{err}"
        );
    }
}
