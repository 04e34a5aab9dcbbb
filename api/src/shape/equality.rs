//! Compares two API objects by the meaning of their values, instead of by how those values are
//! written. Kubernetes calls this *semantic equality*.
//!
//! Two objects in canonical form can still spell a quantity differently. For example, `512Mi` and
//! `536870912` are equal, but each is stored as it was written. So a comparison first gives equal
//! quantities the same spelling in both objects.

use std::any::type_name;
use std::borrow::Cow;

use serde::Serialize;
use serde_json::Value;
use skiff_codec::encode;

use super::struct_name::struct_name;
use super::{Shape, Struct, canonicalize, types, unknown_fields};
use crate::quantity::Quantity;

/// Whether two objects, or parts of objects, are semantically equal. An explicit
/// empty value equals a missing one, and quantities are compared by value.
///
/// Use this function to compare a desired object with an object from the API server, because the
/// API server omits some empty values and adds others.
pub fn equal<T: PartialEq + Serialize>(left: &T, right: &T) -> bool {
    if left == right {
        return true;
    }
    let Ok(first) = encode(left) else { return false };
    let Ok(second) = encode(right) else { return false };
    match shape_of_rust_type(type_name::<T>()) {
        Some(shape) => are_equal_after_normalizing([first, second], shape),
        // The Rust type's name belongs to no Kubernetes type. The type may be a wrapper that serde
        // serializes exactly like the Kubernetes type inside it. So take the struct name that the
        // value reports to serde, and look for Kubernetes types with that name.
        None => struct_name(left)
            .is_some_and(|name| are_equal_for_all_candidate_types([first, second], name)),
    }
}

fn are_equal_after_normalizing(mut values: [Value; 2], shape: &'static Struct) -> bool {
    values.iter_mut().all(|value| canonicalize(value, shape).is_ok())
        && same(&values[0], &values[1], Shape::Struct(shape))
}

/// Compares two values of a type that is known only by name. Its API group and version are unknown.
///
/// Several built-in types can have this name. Such a type is a candidate if it declares all fields
/// of both values. Returns true if there is at least one candidate, and the values are equal for
/// every candidate.
fn are_equal_for_all_candidate_types(values: [Value; 2], name: &str) -> bool {
    let named = types().filter(|shape| shape.name.rsplit('.').next() == Some(name));
    let fitting =
        named.filter(|shape| values.iter().all(|value| unknown_fields(value, shape).is_empty()));
    fitting
        .map(|shape| are_equal_after_normalizing(values.clone(), shape))
        .reduce(|a, b| a && b)
        .unwrap_or(false)
}

/// Finds the shape of a `k8s-openapi` type from the type's Rust path, which ends like
/// `core::v1::pod_spec::PodSpec`.
fn shape_of_rust_type(path: &str) -> Option<&'static Struct> {
    if let Some((outer, inner)) = path.split_once('<') {
        let is_pointer = ["Arc", "Box", "Cow", "Rc"].iter().any(|name| outer.ends_with(name));
        return shape_of_rust_type(inner.strip_suffix('>').filter(|_| is_pointer)?);
    }
    let is_version = |part: &str| matches!(part.as_bytes(), [b'v', b'1'..=b'9', ..]);
    let mut parts = path.rsplit("::");
    let name = parts.next()?;
    let version = parts.find(|part| is_version(part))?;
    Struct::of_kind(parts.next()?, version, name)
}

/// Whether two values in canonical form are semantically equal.
pub fn same(left: &Value, right: &Value, shape: Shape) -> bool {
    left == right || *spelled_like(left, right, shape) == *right
}

/// Returns `old` with its quantities spelled as in `new`. A quantity is rewritten only if it has
/// the same value in both.
pub(crate) fn spelled_like<'a>(old: &'a Value, new: &Value, shape: Shape) -> Cow<'a, Value> {
    let mut old = Cow::Borrowed(old);
    for (path, text) in find_equal_quantities_written_differently(&old, new, shape) {
        if let Some(value) = old.to_mut().pointer_mut(&path) {
            *value = text.into();
        }
    }
    old
}

/// Finds the quantities that have the same value in `old` and `new`, but a different spelling.
/// Returns the JSON pointer of each such quantity, and its spelling in `new`.
fn find_equal_quantities_written_differently(
    old: &Value,
    new: &Value,
    shape: Shape,
) -> Vec<(String, String)> {
    let mut found = Vec::new();
    collect_equal_quantities_written_differently(old, new, shape, &mut String::new(), &mut found);
    found
}

fn collect_equal_quantities_written_differently(
    old: &Value,
    new: &Value,
    shape: Shape,
    path: &mut String,
    found: &mut Vec<(String, String)>,
) {
    let mut visit_child = |key: &str, old: &Value, new: &Value, shape: Shape| {
        let length = path.len();
        path.push('/');
        path.push_str(&key.replace('~', "~0").replace('/', "~1"));
        collect_equal_quantities_written_differently(old, new, shape, path, found);
        path.truncate(length);
    };
    match (shape, old, new) {
        _ if old == new => {}
        (Shape::Struct(shape), Value::Object(old), Value::Object(new)) => {
            for (name, old) in old {
                if let Some(field) = shape.field(name)
                    && let Some(new) = new.get(name)
                {
                    visit_child(name, old, new, field.shape());
                }
            }
        }
        (Shape::Map(item), Value::Object(old), Value::Object(new)) => {
            for (key, old) in old {
                if let Some(new) = new.get(key) {
                    visit_child(key, old, new, item.shape());
                }
            }
        }
        (Shape::List(item), Value::Array(old), Value::Array(new)) => {
            for (index, (old, new)) in old.iter().zip(new).enumerate() {
                visit_child(&index.to_string(), old, new, item.shape());
            }
        }
        (Shape::Quantity, Value::String(old), Value::String(text)) => {
            if let Ok(old) = old.parse::<Quantity>()
                && let Ok(new) = text.parse::<Quantity>()
                && old == new
            {
                found.push((path.clone(), text.clone()));
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use k8s_openapi::api::core::v1::{Container, PodSpec};

    use super::*;

    #[test]
    fn a_type_has_the_shape_of_its_path() {
        use k8s_openapi::api::{autoscaling::v2, core::v1};
        use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
        let cases = [
            (type_name::<v1::Volume>(), Some("core.v1.Volume")),
            (type_name::<&v1::PodStatus>(), Some("core.v1.PodStatus")),
            (type_name::<v2::MetricSpec>(), Some("autoscaling.v2.MetricSpec")),
            (type_name::<std::sync::Arc<ObjectMeta>>(), Some("meta.v1.ObjectMeta")),
            (type_name::<Vec<v1::Volume>>(), None),
            (type_name::<String>(), None),
        ];
        for (path, expected) in cases {
            assert_eq!(shape_of_rust_type(path).map(|shape| shape.name), expected, "{path}");
        }
    }

    #[test]
    fn typed_values_are_compared_semantically() {
        let spec = |json: Value| serde_json::from_value::<PodSpec>(json).unwrap();
        let lean = spec(json!({"containers": [{"name": "c"}]}));
        let full = json!({"hostNetwork": false, "containers": [{"name": "c", "resources": {}}]});
        assert!(equal(&lean, &spec(full)));
        let other = PodSpec { containers: vec![Container::default()], ..PodSpec::default() };
        assert!(!equal(&lean, &other));
    }

    #[test]
    fn a_transparent_wrapper_is_compared_like_the_type_inside() {
        use k8s_openapi::api::autoscaling::v2::ResourceMetricSource;
        use std::cell::RefCell;
        #[derive(PartialEq, Serialize)]
        #[serde(transparent)]
        struct Wrapper<T>(T);
        let spec = |memory: &str| -> PodSpec {
            let container = json!({"name": "c", "resources": {"limits": {"memory": memory}}});
            serde_json::from_value(json!({"containers": [container]})).unwrap()
        };
        assert!(equal(&Wrapper(spec("512Mi")), &Wrapper(spec("0.5Gi"))));
        assert!(equal(&RefCell::new(spec("512Mi")), &RefCell::new(spec("536870912"))));
        assert!(!equal(&Wrapper(spec("512Mi")), &Wrapper(spec("512M"))));
        // Several API versions have a type called `ResourceMetricSource`.
        let source = |value: &str| -> Wrapper<ResourceMetricSource> {
            let target = json!({"type": "Value", "value": value});
            Wrapper(serde_json::from_value(json!({"name": "cpu", "target": target})).unwrap())
        };
        assert!(equal(&source("1"), &source("1000m")) && !equal(&source("1"), &source("2")));
    }

    #[test]
    fn a_foreign_type_with_a_known_name_has_no_shape() {
        #[derive(PartialEq, Serialize)]
        struct Container {
            litres: u8,
            image: Option<&'static str>,
        }
        let with = |image| Container { litres: 1, image };
        assert!(!equal(&with(Some("")), &with(None)));
    }

    #[test]
    fn quantities_are_compared_by_value() {
        let pod = |gpu: &str, memory: &str| {
            json!({"spec": {"containers": [{"name": "c",
                "resources": {"limits": {"example.com/gpu": gpu, "memory": memory}}}]}})
        };
        let shape = Shape::Struct(Struct::named("core.v1.Pod").unwrap());
        let old = pod("1k", "512Mi");
        for (new, expected) in [
            (pod("1k", "512Mi"), true),
            (pod("1000", "536870912"), true),
            (pod("1e3", "536870912"), true),
            (pod("1k", "512M"), false),
            (json!({"spec": {"containers": []}}), false),
        ] {
            assert_eq!(same(&old, &new, shape), expected, "{new}");
            assert_eq!(same(&new, &old, shape), expected, "{new}");
        }
        let half = pod("1000", "513Mi");
        assert_eq!(*spelled_like(&old, &half, shape), pod("1000", "512Mi"));
    }
}
