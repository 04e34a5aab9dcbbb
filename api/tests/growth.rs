//! Tests that the cost of processing a list, rule or policy grows linearly with its size. Ten times
//! the size must cost about ten times as much.
//!
//! The tests measure the thread's CPU time, which other processes hardly affect. Quadratic work
//! would give a ratio near 100. Run the tests with `--nocapture` to see the ratios.

use serde_json::{Map, Value, json};
use skiff_api::catalogue::{self, Part};
use skiff_api::custom::rules::{Rules, check_schema};
use skiff_api::custom::schema::Schema;
use skiff_api::custom::{default, validate};
use skiff_api::expressions::admission::{self, Data, Options, Scope};
use skiff_api::managed::{self, Managers, Writer};
use skiff_api::patch::{apply_strategic, three_way};
use skiff_test_needs::grows_linearly;

/// Builds a schema with a list called `rows`. `on_list` is a CEL rule for the whole list, and
/// `on_item` is a CEL rule for each item.
fn list_schema(list_type: &str, on_list: &str, on_item: &str) -> Value {
    json!({"type": "object", "properties": {"rows": {
        "type": "array", "x-kubernetes-list-type": list_type, "x-kubernetes-list-map-keys": ["id"],
        "x-kubernetes-validations": [{"rule": on_list}],
        "items": {"type": "object", "properties": {"id": {"type": "integer"}},
            "x-kubernetes-validations": [{"rule": on_item}]},
    }}})
}

fn object_with_rows(ids: impl Iterator<Item = usize>) -> Value {
    json!({"rows": Value::from_iter(ids.map(|id| json!({"id": id})))})
}

#[test]
fn updates_of_lists() {
    let replaced: fn(usize) -> Value = |size| object_with_rows(size..2 * size);
    let reversed: fn(usize) -> Value = |size| object_with_rows((0..size).rev());
    let unchanged: fn(usize) -> Value = |size| object_with_rows(0..size);
    let cases = [
        ("replaced keys", list_schema("map", "true", "self.id >= 0"), replaced),
        ("transition rules", list_schema("map", "true", "self == oldSelf"), reversed),
        ("ratcheting", list_schema("atomic", "true", "self.id < 0"), unchanged),
        ("equal keyed lists", list_schema("map", "self == oldSelf", "true"), reversed),
        ("equal sets", list_schema("set", "self == oldSelf", "true"), reversed),
        (
            "joined lists",
            list_schema("map", "size(self + oldSelf) == size(self)", "true"),
            reversed,
        ),
    ];
    for (name, schema, new) in cases {
        let rules = &Rules::new(&schema).unwrap();
        let schema = &Schema::read(&schema);
        grows_linearly(name, 400, |size| {
            let new = new(size);
            let old = unchanged(size);
            move || {
                assert_eq!(validate::validate(&new, Some(&old), schema, ""), []);
                assert_eq!(validate::duplicates(&new, schema, ""), []);
                assert_eq!(rules.check(&new, Some(&old)).errors, []);
            }
        });
    }
}

/// Builds a Deployment that has one environment variable, one volume and one volume mount for each
/// number in `ids`.
fn deployment(ids: impl Iterator<Item = usize>) -> Value {
    let names = Vec::from_iter(ids.map(|id| format!("n{id}")));
    let each = |item: fn(&str) -> Value| Value::from_iter(names.iter().map(|name| item(name)));
    let env = each(|name| json!({"name": name, "value": "v"}));
    let volumes = each(|name| json!({"name": name, "emptyDir": {}}));
    let mounts = each(|name| json!({"name": name, "mountPath": format!("/{name}")}));
    let container = json!({"name": "c", "image": "i", "env": env, "volumeMounts": mounts});
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "d", "namespace": "n", "resourceVersion": "1"},
        "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": {
            "metadata": {"labels": {"a": "b"}},
            "spec": {"containers": [container], "volumes": volumes},
        }},
    })
}

#[test]
fn updates_of_built_in_lists() {
    let behaviour = catalogue::find("apps", "v1", "deployments").unwrap().behaviour;
    let shape = behaviour.shape().unwrap();
    // Half of the items are replaced, and the order is reversed.
    let versions = |size: usize| (deployment(0..size), deployment((size / 2..size * 3 / 2).rev()));
    grows_linearly("strategic merge", 200, |size| {
        let (old, new) = versions(size);
        let patch = three_way(&old, &new, &old, Some(shape));
        move || {
            let mut patched = old.clone();
            apply_strategic(&mut patched, &patch, shape).unwrap();
            assert_eq!(patched, new);
        }
    });
    grows_linearly("server-side apply", 200, |size| {
        let (old, new) = versions(size);
        let writer = Writer { manager: "m", subresource: "", api_version: "apps/v1", now: "" };
        let mut managers = Managers::default();
        managers.apply(&json!({}), &old, shape, &writer, managed::OnConflict::Fail).unwrap();
        let stored = json!(managers);
        move || {
            managed::check(&new, shape).unwrap();
            let mut managers = Managers::parse(&stored).unwrap();
            assert_eq!(
                managers.apply(&old, &new, shape, &writer, managed::OnConflict::Fail).unwrap(),
                new
            );
        }
    });
    grows_linearly("validation", 200, |size| {
        let (mut old, sent) = versions(size);
        behaviour.default(&mut old);
        move || {
            let mut new = sent.clone();
            behaviour.normalize(&mut new).unwrap();
            behaviour.default(&mut new);
            assert_eq!(behaviour.validate_create(&new), []);
            assert_eq!(behaviour.validate_update(&new, &old, Part::Main), []);
        }
    });
}

#[test]
fn wide_schemas() {
    let fields =
        |size, value: Value| Map::from_iter((0..size).map(|n| (format!("f{n}"), value.clone())));
    grows_linearly("fields with rules", 300, |size| {
        let field = json!({"type": "boolean", "x-kubernetes-validations": [{"rule": "self"}]});
        let object = fields(size, json!(true));
        let required = Vec::from_iter(object.keys());
        let schema =
            json!({"type": "object", "required": required, "properties": fields(size, field)});
        move || {
            assert_eq!(check_schema(&schema, ""), []);
            assert_eq!(Rules::new(&schema).unwrap().check(&json!(object), None).errors, []);
        }
    });
    grows_linearly("defaults of items", 1_000, |size| {
        let schema = Schema::read(&json!({"items": {"properties": fields(size, json!({}))}}));
        move || default(&mut json!(vec![json!({}); size]), &schema)
    });
}

/// Compiles and evaluates a policy's `rule`, and asserts that the result is `true`. The rule can
/// use a chain of `variables` variables, in which each variable depends on the previous one.
fn assert_policy_rule_is_true(variables: usize, rule: &str) {
    let mut options = Options::default();
    let variables = Vec::from_iter((0..=variables).map(|n| {
        let source = n.checked_sub(1).map_or("0".to_owned(), |n| format!("variables.v{n} + 1"));
        (format!("v{n}"), options.declare(&format!("v{n}"), &source))
    }));
    let rule = admission::env(&options).compile(rule).unwrap();
    let scope =
        Scope::new(Data { variables: &variables, ..Data::default() }, skiff_cel::OBJECT_LIMIT);
    assert_eq!(scope.evaluate(&rule).unwrap().to_json(), Ok(json!(true)));
}

#[test]
fn policies() {
    grows_linearly("variables", 150, |size| {
        move || assert_policy_rule_is_true(size, &format!("variables.v{size} > 0"))
    });
    grows_linearly("terms", 200, |size| {
        move || assert_policy_rule_is_true(0, &vec!["variables.v0 == 0"; size].join(" && "))
    });
    grows_linearly("equal maps", 400, |size| {
        let map = format!("lists.range({size}).transformMapEntry(i, v, {{string(i): v}})");
        move || assert_policy_rule_is_true(0, &format!("{map} == {map}"))
    });
}

#[test]
fn errors_and_visits_have_a_limit() {
    let schema = list_schema("map", "true", "false");
    let object = object_with_rows(std::iter::repeat_n(1, 5_000));
    assert_eq!(validate::duplicates(&object, &Schema::read(&schema), "").len(), 100);
    assert_eq!(Rules::new(&schema).unwrap().check(&object, None).errors.len(), 100);

    let mut schema = list_schema("map", "true", "true");
    let branch = json!({"x-kubernetes-validations": [{"rule": "true"}]});
    schema["properties"]["rows"]["allOf"] = json!(vec![branch; 5_000]);
    let errors = Rules::new(&schema).unwrap().check(&object, None).errors;
    assert!(errors[0].detail.contains("running out of cost budget"));
}
