//! Tests that use complete CRDs together with their custom resources.

use std::sync::Arc;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::catalogue::{Part, Resource};
use crate::managed::{Managers, OnConflict, Writer, check};

/// Returns the catalogue entries of a test CRD that has the given versions.
fn catalogue_entries(versions: Value) -> Vec<&'static Resource> {
    Entries::default().of(&widget_crd(versions))
}

fn widget_crd(versions: Value) -> Arc<Definition> {
    let definition = json!({
        "metadata": {"name": "widgets.a.example"},
        "spec": {"group": "a.example", "scope": "Namespaced", "versions": versions},
        "status": {
            "acceptedNames": {"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList"},
            "conditions": [{"type": "Established", "status": "True"}],
        },
    });
    let source: Source = Arc::new(definition.to_string().into_bytes());
    let definition = Definition::read(source, 7).unwrap();
    assert!(definition.established && definition.namespaced);
    Arc::new(definition)
}

fn crd_version(name: &str, storage: bool, properties: Value) -> Value {
    json!({"name": name, "served": true, "storage": storage, "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {
            "spec": {"type": "object", "properties": properties}, "status": {"type": "object", "properties": {"ok": {"type": "boolean"}}}}}}})
}

#[test]
fn objects_are_read_by_their_schema() {
    let size = json!({"size": {"type": "integer", "default": 1}, "text": {"type": "string"}});
    let widgets = catalogue_entries(json!([crd_version("v1", true, size)]))[0];
    let mut object = json!({"apiVersion": "a.example/v1", "kind": "Widget",
        "metadata": {"name": "w", "labels": {}, "lables": {}}, "spec": {"text": null, "sise": 2}, "status": {"ok": true}});
    let unknown = widgets.decode(&mut object).unwrap();
    assert_eq!(unknown, ["metadata.lables", "spec.sise"]);
    widgets.behaviour.default(&mut object);
    widgets.behaviour.prepare_create(&mut object);
    let expected = json!({"apiVersion": "a.example/v1", "kind": "Widget",
        "metadata": {"name": "w", "generation": 1}, "spec": {"size": 1}});
    assert_eq!(object, expected);

    let old = object.clone();
    let mut new =
        json!({"metadata": {"labels": {"a": "b"}}, "spec": {"size": 5}, "status": {"ok": true}});
    widgets.behaviour.prepare_update(&mut new, &old, Part::Status);
    assert_eq!(new["metadata"], old["metadata"]);
    assert_eq!((&new["spec"], &new["status"]), (&old["spec"], &json!({"ok": true})));
    assert!(widgets.decode(&mut json!({"metadata": {"labels": "x"}})).is_err());
}

#[test]
fn entries_release_definitions_that_are_replaced_or_deleted() {
    let mut entries = Entries::default();
    let mut v1 = crd_version("v1", true, json!({}));
    let first = widget_crd(json!([v1]));
    let widgets = entries.of(&first)[0];
    let errors = || widgets.behaviour.validate_create(&decoded_widget(widgets, json!(1))).len();
    // A version with different subresources gets a separate catalogue entry.
    v1["subresources"] = json!({});
    let second = widget_crd(json!([v1]));
    entries.of(&second);
    entries.retain([&second].into_iter());
    assert_eq!((Arc::strong_count(&first), errors()), (1, 0));
    entries.retain([].into_iter());
    assert_eq!((Arc::strong_count(&second), errors()), (1, 1));
    entries.of(&first);
    assert_eq!(errors(), 0);
}

#[test]
fn rules_read_fields_that_are_reserved_words() {
    let target = json!({"type": "object", "properties": {"namespace": {"type": "string"}},
        "x-kubernetes-validations": [{"rule": "self.namespace != 'a' && self.__namespace__ != 'b'"}]});
    let widgets = catalogue_entries(json!([crd_version("v1", true, json!({"field": target}))]))[0];
    let errors = |name| {
        widgets.behaviour.validate_create(&decoded_widget(widgets, json!({"namespace": name})))
    };
    assert_eq!(["a", "b", "c"].map(|name| errors(name).len()), [1, 1, 0]);
}

#[test]
fn an_open_kind_is_a_plain_object_in_openapi_v2() {
    let mut schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    openapi::convert_to_v2(&mut schema);
    assert_eq!(schema, json!({"type": "object"}));
}

#[test]
fn versions_are_converted_by_name() {
    let old = crd_version(
        "v1",
        true,
        json!({"a": {"type": "string"}, "b": {"type": "string", "default": "x"}}),
    );
    let new = crd_version("v2", false, json!({"a": {"type": "string"}, "c": {"type": "string"}}));
    let entries = catalogue_entries(json!([old, new]));
    let names: Vec<_> = entries.iter().map(|entry| entry.version).collect();
    assert_eq!(names, ["v2", "v1"]);
    let v2 = entries[0].behaviour.custom().unwrap();
    let v1 = entries[1].behaviour.custom().unwrap();
    let bytes = |version: &str, revision: u64| {
        format!(
            r#"{{"kind":"Widget","apiVersion":"a.example/{version}","metadata":{{"resourceVersion":"{revision}"}}}}"#
        )
    };
    for (kind, version, revision, expected) in
        [(&v1, "v1", 8, true), (&v1, "v1", 7, false), (&v2, "v1", 8, false), (&v2, "v2", 9, true)]
    {
        let bytes = bytes(version, revision);
        assert_eq!(kind.serves_as_stored(bytes.as_bytes()), expected, "{bytes}");
    }
    let mut object = json!({"apiVersion": "a.example/v1", "kind": "Widget", "spec": {"a": "1"}});
    let stored = object.clone();
    v2.default_stored(&mut object);
    v2.take_version(&mut object);
    assert_eq!(object, json!({"apiVersion": "a.example/v2", "kind": "Widget", "spec": {"a": "1"}}));
    object["spec"]["c"] = json!("only in v2");
    assert_eq!(*v2.to_storage(&object), stored);
}

#[test]
fn appliers_own_fields_by_the_schema() {
    let properties = json!({
        "atomic": {"type": "array", "items": {"type": "string"}},
        "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
        "map": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["n", "p"],
            "items": {"type": "object", "properties": {"n": {"type": "integer"}, "p": {"type": "string", "default": "TCP"}, "v": {"type": "string"}}}},
        "one": {"type": "object", "x-kubernetes-map-type": "atomic", "properties": {"a": {"type": "string"}}},
        "any": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
    });
    let widgets = catalogue_entries(json!([crd_version("v1", true, properties)]))[0];
    let types = widgets.behaviour.field_types().unwrap();
    let writer =
        |manager| Writer { manager, subresource: "", api_version: "a.example/v1", now: "t" };
    let config = json!({"metadata": {"name": "w", "labels": {"a": "b"}}, "spec": {
        "atomic": ["x"], "set": ["y"], "map": [{"n": 1, "v": "z"}], "one": {"a": "1"}, "any": {"deep": {"er": 1}}}});
    assert_eq!(check(&config, types.object()), Ok(()));
    let mut managers = Managers::default();
    let object = managers
        .apply(&json!({}), &config, types.object(), &writer("one"), OnConflict::Fail)
        .unwrap();
    assert_eq!(object, config);
    let fields = serde_json::to_value(&managers).unwrap()[0]["fieldsV1"].take();
    let expected = json!({"f:metadata": {"f:labels": {"f:a": {}}}, "f:spec": {
        "f:atomic": {}, "f:set": {"v:\"y\"": {}}, "f:one": {}, "f:any": {"f:deep": {".": {}, "f:er": {}}},
        "f:map": {"k:{\"n\":1,\"p\":\"TCP\"}": {".": {}, "f:n": {}, "f:v": {}}}}});
    assert_eq!(fields, expected);

    let more = json!({"spec": {"set": ["w"], "map": [{"n": 1, "p": "UDP"}]}});
    let object =
        managers.apply(&object, &more, types.object(), &writer("two"), OnConflict::Fail).unwrap();
    assert_eq!(object["spec"]["set"], json!(["y", "w"]));
    assert_eq!(object["spec"]["map"].as_array().unwrap().len(), 2);
    let clash = json!({"spec": {"atomic": ["other"]}});
    let refused = managers
        .apply(&object, &clash, types.object(), &writer("two"), OnConflict::Fail)
        .unwrap_err();
    assert_eq!(refused[0].fields.paths(1000), [".spec.atomic"]);

    for (config, expected) in [
        (json!({"spec": {"typo": 1}}), ".spec.typo: field not declared in schema"),
        (json!({"spec": {"set": [1, 1]}}), ".spec.set: duplicate entries for key [=1]"),
        (
            json!({"spec": {"atomic": "x"}}),
            ".spec.atomic: expected list, got &value.valueUnstructured{Value:\"x\"}",
        ),
        (
            json!({"metadata": {"labels": {"a": 1}}}),
            ".metadata.labels.a: expected string, got &value.valueUnstructured{Value:1}",
        ),
    ] {
        let problems = check(&config, types.object()).unwrap_err().to_string();
        assert!(problems.contains(expected), "{problems}");
    }
}

#[test]
fn columns_show_values_by_path() {
    let mut v1 = crd_version("v1", true, json!({}));
    v1["additionalPrinterColumns"] = json!([
        {"name": "Size", "type": "integer", "jsonPath": ".spec.size"},
        {"name": "Ready", "type": "string", "jsonPath": ".status.conditions[?(@.type==\"Ready\")].status"},
        {"name": "Names", "type": "string", "jsonPath": ".spec.names[*]", "priority": 1},
        {"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"},
        {"name": "None", "type": "string", "jsonPath": ".spec.missing"},
    ]);
    v1["selectableFields"] = json!([{"jsonPath": ".spec.size"}]);
    let widgets = catalogue_entries(json!([v1]))[0];
    let names: Vec<_> = widgets.behaviour.columns().into_iter().map(|column| column.name).collect();
    assert_eq!(names, ["Name", "Size", "Ready", "Names", "Age", "None"]);
    let object = json!({"metadata": {"name": "w", "creationTimestamp": "1970-01-01T00:00:00Z"},
        "spec": {"size": 3, "names": ["a", "b"]}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    let now = "1970-01-01T00:00:09Z".parse().unwrap();
    let cells = widgets.behaviour.row(&object, now);
    assert_eq!(cells, [json!("w"), json!(3), json!("True"), json!("a"), json!("9s"), json!(null)]);
    assert_eq!(widgets.behaviour.selectable(&object, "spec.size").as_deref(), Some("3"));
    assert_eq!(widgets.behaviour.selectable(&object, "spec.names"), None);
}

/// Generates random schemas. They use the same few field names as `any_value`, so that a random
/// value often matches a random schema.
fn any_schema() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(json!({"type": "string"})),
        Just(json!({"type": "string", "default": "d", "nullable": true})),
        Just(json!({"type": "integer", "default": 3})),
        Just(json!({"x-kubernetes-preserve-unknown-fields": true})),
    ];
    leaf.prop_recursive(4, 24, 3, |inner| {
        prop_oneof![
            prop::collection::btree_map("[a-c]", inner.clone(), 0..3)
                .prop_map(|fields| json!({"type": "object", "properties": fields, "default": {}})),
            inner.clone().prop_map(|item| json!({"type": "array", "items": item})),
            inner.prop_map(|value| json!({"type": "object", "additionalProperties": value})),
        ]
    })
}

fn any_value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![Just(json!(null)), Just(json!("x")), Just(json!(1)), Just(json!(true))];
    leaf.prop_recursive(4, 24, 3, |inner| {
        prop_oneof![
            prop::collection::btree_map("[a-d]", inner.clone(), 0..3).prop_map(|map| json!(map)),
            prop::collection::vec(inner, 0..3).prop_map(|list| json!(list)),
        ]
    })
}

/// Builds an object with `value` in `spec.field`. The object is decoded and gets its defaults, like
/// the body of a request.
fn decoded_widget(entry: &'static Resource, value: Value) -> Value {
    let mut object = json!({"apiVersion": format!("a.example/{}", entry.version), "kind": "Widget",
        "metadata": {"name": "w"}, "spec": {"field": value}});
    entry.decode(&mut object).unwrap();
    entry.behaviour.default(&mut object);
    object
}

proptest! {
    #[test]
    fn an_object_that_is_read_can_be_written_back(schema in any_schema(), value in any_value()) {
        let widgets = catalogue_entries(json!([crd_version("v1", true, json!({"field": schema}))]))[0];
        let written = decoded_widget(widgets, value);
        let kind = widgets.behaviour.custom().unwrap();
        let mut read: Value = kind.to_storage(&written).to_string().parse().unwrap();
        kind.default_stored(&mut read);
        prop_assert_eq!(widgets.decode(&mut read).unwrap(), Vec::<String>::new());
        prop_assert_eq!(read, written);
    }

    #[test]
    fn conversion_there_and_back_loses_nothing(schema in any_schema(), value in any_value()) {
        let fields = json!({"field": schema});
        let v2 = catalogue_entries(json!([crd_version("v1", true, fields.clone()), crd_version("v2", false, fields)]))[0];
        let written = decoded_widget(v2, value);
        let kind = v2.behaviour.custom().unwrap();
        let mut read = kind.to_storage(&written).into_owned();
        prop_assert_eq!(&read["apiVersion"], "a.example/v1");
        kind.default_stored(&mut read);
        kind.take_version(&mut read);
        prop_assert_eq!(read, written);
    }

    #[test]
    fn pruning_and_defaulting_are_idempotent(schema in any_schema(), value in any_value()) {
        let schema = schema::Schema::read(&schema);
        let mut once = value;
        prune(&mut once, &schema);
        default(&mut once, &schema);
        let mut twice = once.clone();
        prop_assert_eq!(prune(&mut twice, &schema), Vec::<String>::new());
        default(&mut twice, &schema);
        prop_assert_eq!(&once, &twice);
        let valid = validate::validate(&once, None, &schema, "").is_empty();
        prop_assert_eq!(valid, validate::validate(&twice, None, &schema, "").is_empty());
    }
}
