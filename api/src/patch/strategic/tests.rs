//! Tests of strategic merge patches: tables of examples, and property tests with random patches.

use proptest::prelude::*;
use serde_json::json;

use super::*;

fn pod_shape() -> &'static Struct {
    Struct::named("core.v1.Pod").unwrap()
}

#[test]
fn merges_by_type() {
    let cases = [
        (
            "containers by name",
            json!({"spec": {"containers": [{"name": "a", "image": "1"}, {"name": "b"}]}}),
            json!({"spec": {"containers": [{"name": "a", "image": "2"}, {"name": "c"}]}}),
            json!({"spec": {"containers": [{"name": "a", "image": "2"}, {"name": "c"}, {"name": "b"}]}}),
        ),
        (
            "an item is deleted",
            json!({"spec": {"containers": [{"name": "a"}, {"name": "b"}]}}),
            json!({"spec": {"containers": [{"name": "a", "$patch": "delete"}]}}),
            json!({"spec": {"containers": [{"name": "b"}]}}),
        ),
        (
            "a list is replaced on demand",
            json!({"spec": {"containers": [{"name": "a"}, {"name": "b"}]}}),
            json!({"spec": {"containers": [{"$patch": "replace"}, {"name": "c"}]}}),
            json!({"spec": {"containers": [{"name": "c"}]}}),
        ),
        (
            "tolerations are atomic",
            json!({"spec": {"tolerations": [{"key": "a"}, {"key": "b"}]}}),
            json!({"spec": {"tolerations": [{"key": "c"}]}}),
            json!({"spec": {"tolerations": [{"key": "c"}]}}),
        ),
        (
            "finalizers are a set",
            json!({"metadata": {"finalizers": ["a", "b"]}}),
            json!({"metadata": {"finalizers": ["b", "c"]}}),
            json!({"metadata": {"finalizers": ["a", "b", "c"]}}),
        ),
        (
            "values are taken out",
            json!({"metadata": {"finalizers": ["a", "b"]}}),
            json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["a", "x"]}}),
            json!({"metadata": {"finalizers": ["b"]}}),
        ),
        (
            "an order is set",
            json!({"spec": {"containers": [{"name": "a"}, {"name": "b"}, {"name": "c"}]}}),
            json!({"spec": {
                "$setElementOrder/containers": [{"name": "c"}, {"name": "a"}],
                "containers": [{"name": "c", "image": "x"}],
            }}),
            json!({"spec": {"containers": [{"name": "b"}, {"name": "c", "image": "x"}, {"name": "a"}]}}),
        ),
        (
            "labels by key",
            json!({"metadata": {"labels": {"a": "1", "b": "2"}}}),
            json!({"metadata": {"labels": {"a": null, "c": "3", "d": null}}}),
            json!({"metadata": {"labels": {"b": "2", "c": "3"}}}),
        ),
        (
            "a map is replaced on demand",
            json!({"metadata": {"labels": {"a": "1"}}}),
            json!({"metadata": {"labels": {"$patch": "replace", "c": "3"}}}),
            json!({"metadata": {"labels": {"c": "3"}}}),
        ),
        (
            "a map is emptied",
            json!({"metadata": {"labels": {"a": "1"}}}),
            json!({"metadata": {"labels": {"$patch": "delete"}}}),
            json!({"metadata": {"labels": {}}}),
        ),
        (
            "a volume changes its source",
            json!({"spec": {"volumes": [{"name": "v", "emptyDir": {}}]}}),
            json!({"spec": {"volumes": [{"name": "v", "$retainKeys": ["name", "secret"], "secret": {"secretName": "s"}}]}}),
            json!({"spec": {"volumes": [{"name": "v", "secret": {"secretName": "s"}}]}}),
        ),
        (
            "directives do not get into new values",
            json!({"spec": {}}),
            json!({"spec": {"containers": [
                {"name": "gone", "$patch": "delete"},
                {"name": "a", "image": null, "$setElementOrder/env": [], "securityContext": {"$retainKeys": []}},
            ]}}),
            json!({"spec": {"containers": [{"name": "a", "securityContext": {}}]}}),
        ),
    ];
    for (name, mut object, patch, expected) in cases {
        apply_strategic(&mut object, &patch, pod_shape())
            .unwrap_or_else(|err| panic!("{name}: {err}"));
        assert_eq!(object, expected, "{name}");
    }
}

#[test]
fn malformed_patches_are_rejected() {
    let cases = [
        (json!([]), "must be an object"),
        (json!({"$patch": "grow"}), "unknown patch type"),
        (
            json!({"spec": {"containers": [{"image": "x"}]}}),
            "does not contain declared merge key: name",
        ),
        (json!({"spec": {"containers": [{"$patch": "merge", "name": "a"}]}}), "unknown patch type"),
        (json!({"spec": {"$retainKeys": "a"}}), "must be a list"),
        (json!({"spec": {"$retainKeys": ["b"], "a": 1}}), "not in $retainKeys"),
        (
            json!({"spec": {"$setElementOrder/containers": [{"name": "b"}], "containers": [{"name": "a"}]}}),
            "is not in",
        ),
        (json!({"spec": {"$setElementOrder/containers": 1}}), "must be a list"),
        (json!({"metadata": {"$deleteFromPrimitiveList/finalizers": "a"}}), "must be a list"),
    ];
    for (patch, expected) in cases {
        let mut object = json!({"metadata": {}, "spec": {"containers": [{"name": "a"}]}});
        let err = apply_strategic(&mut object, &patch, pod_shape()).unwrap_err().to_string();
        assert!(err.contains(expected), "{patch}: {err}");
    }
}

/// Generates random JSON for use as a patch or a pod. Its keys are directives and field names that
/// matter in patches.
fn any_patch_or_pod() -> impl Strategy<Value = Value> {
    const KEYS: [&str; 10] = [
        "spec",
        "metadata",
        "containers",
        "finalizers",
        "name",
        "$patch",
        "$retainKeys",
        "$setElementOrder/containers",
        "$setElementOrder/finalizers",
        "$deleteFromPrimitiveList/finalizers",
    ];
    let word = prop::sample::select(vec!["a", "b", "delete", "replace", "merge", "name"]);
    let leaf =
        prop_oneof![Just(Value::Null), word.prop_map(Value::from), (0..2).prop_map(Value::from)];
    leaf.prop_recursive(4, 24, 4, |inner| {
        let entry = (prop::sample::select(KEYS.to_vec()), inner.clone());
        let map = prop::collection::vec(entry, 0..5);
        prop_oneof![
            prop::collection::vec(inner, 0..4).prop_map(Value::from),
            map.prop_map(|map| map
                .into_iter()
                .map(|(key, value)| (key.to_owned(), value))
                .collect()),
        ]
    })
}

proptest! {
    #[test]
    fn random_patches_never_panic(mut object in any_patch_or_pod(), patch in any_patch_or_pod()) {
        // The patch may succeed or fail. The test only checks that it does not panic.
        let _ = apply_strategic(&mut object, &patch, pod_shape());
    }

    #[test]
    fn patches_are_idempotent(patch in any_patch_or_pod()) {
        let mut once = json!({"metadata": {"finalizers": ["a"]}, "spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
        if apply_strategic(&mut once, &patch, pod_shape()).is_ok() {
            let mut twice = once.clone();
            // The second attempt may fail, because an invalid directive is noticed only if there is
            // an old value to merge with.
            if apply_strategic(&mut twice, &patch, pod_shape()).is_ok() {
                prop_assert_eq!(twice, once);
            }
        }
    }
}

#[test]
fn a_disruption_budget_replaces_its_selector() {
    let budget = Struct::named("policy.v1.PodDisruptionBudget").unwrap();
    let mut object = json!({"spec": {"selector": {"matchLabels": {"a": "b"}}}});
    apply_strategic(
        &mut object,
        &json!({"spec": {"selector": {"matchLabels": {"c": "d"}}}}),
        budget,
    )
    .unwrap();
    assert_eq!(object, json!({"spec": {"selector": {"matchLabels": {"c": "d"}}}}));
}

#[test]
fn an_item_with_lists_is_merged_a_limited_number_of_times() {
    let spec = Struct::named("core.v1.PodSpec").unwrap();
    for (item, fits) in [(json!({"name": "c"}), true), (json!({"name": "c", "env": []}), false)] {
        let patch = json!({"containers": vec![item; 100]});
        assert_eq!(apply_strategic(&mut json!({"containers": []}), &patch, spec).is_ok(), fits);
    }
}
