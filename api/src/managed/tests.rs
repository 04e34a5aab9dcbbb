//! Tests of field ownership: worked examples, and property tests with random objects.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::shape::{Shape, Struct};

const T1: &str = "2026-01-01T00:00:01Z";
const T2: &str = "2026-01-01T00:00:02Z";

fn struct_named(name: &str) -> &'static Struct {
    Struct::named(name).unwrap()
}

fn writer<'a>(manager: &'a str, now: &'a str) -> Writer<'a> {
    Writer { manager, subresource: "", api_version: "v1", now }
}

/// Formats each manager as `MANAGER OPERATION: PATHS`.
fn owner_lines(managers: &Managers) -> Vec<String> {
    let list = serde_json::to_value(managers).unwrap();
    let entries = list.as_array().unwrap().iter().map(|entry| {
        let fields = FieldSet::parse(&entry["fieldsV1"]).unwrap();
        let text = |key: &str| entry[key].as_str().unwrap_or_default().to_owned();
        format!("{} {}: {}", text("manager"), text("operation"), fields.paths(usize::MAX).join(" "))
    });
    entries.collect()
}

fn apply_config_map(
    managers: &mut Managers,
    live: &Value,
    manager: &str,
    config: Value,
) -> Result<Value, Vec<String>> {
    let map = struct_named("core.v1.ConfigMap");
    managers
        .apply(live, &config, map, &writer(manager, T2), OnConflict::Fail)
        .map_err(|conflicts| conflict_lines(&conflicts))
}

/// Formats each conflict as `MANAGER PATHS`.
fn conflict_lines(conflicts: &[Conflict]) -> Vec<String> {
    let show = |c: &Conflict| format!("{} {}", c.manager, c.fields.paths(usize::MAX).join(" "));
    conflicts.iter().map(show).collect()
}

fn config_map_with(data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": data})
}

#[test]
fn only_the_owner_sets_a_nullable_field_to_null() {
    let schema = crate::custom::schema::Schema::read(&json!({"type": "object", "properties": {
        "o": {"type": "object", "nullable": true, "properties": {"a": {"type": "integer"}}},
        "l": {"type": "array", "nullable": true, "x-kubernetes-list-type": "set",
            "items": {"type": "integer"}},
    }}));
    let object_type = Type::Custom(&schema);
    let full = json!({"o": {"a": 1}, "l": [1]});
    let nulls = json!({"o": null, "l": null});
    for (manager, expected) in [("owner", &nulls), ("other", &full)] {
        let mut managers = Managers::default();
        let live = managers
            .apply(&json!({}), &full, object_type, &writer("owner", T1), OnConflict::Fail)
            .unwrap();
        let applied = managers
            .apply(&live, &nulls, object_type, &writer(manager, T2), OnConflict::Fail)
            .unwrap();
        assert_eq!(applied, *expected, "{manager}");
    }
}

#[test]
fn the_creator_owns_all_fields() {
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "d", "namespace": "n", "uid": "u", "creationTimestamp": T1, "generation": 1,
            "labels": {"app": "d"}, "generateName": "x-"},
        "spec": {"replicas": 1, "selector": {"matchLabels": {"app": "d"}},
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%"}},
            "template": {"metadata": {"labels": {"app": "d"}}, "spec": {
                "containers": [{"name": "c", "image": "i", "args": ["a", "b"], "resources": {},
                    "ports": [{"containerPort": 80, "protocol": "TCP"}]}],
                "nodeSelector": {"a": "b"}, "securityContext": {}}}},
        "status": {"replicas": 1},
    });
    let mut managers = Managers::default();
    managers.create(&deployment, struct_named("apps.v1.Deployment"), &writer("m", T1), |set| {
        set.remove_field("status");
    });
    let written = serde_json::to_value(&managers).unwrap();
    let expected = json!([{"manager": "m", "operation": "Update", "apiVersion": "v1", "time": T1,
        "fieldsType": "FieldsV1", "fieldsV1": {
            "f:metadata": {"f:generateName": {}, "f:labels": {".": {}, "f:app": {}}},
            "f:spec": {"f:replicas": {}, "f:selector": {},
                "f:strategy": {"f:type": {}, "f:rollingUpdate": {".": {}, "f:maxSurge": {}}},
                "f:template": {"f:metadata": {"f:labels": {".": {}, "f:app": {}}}, "f:spec": {
                    "f:containers": {"k:{\"name\":\"c\"}": {".": {}, "f:name": {}, "f:image": {}, "f:args": {},
                        "f:resources": {}, "f:ports": {".": {}, "k:{\"containerPort\":80,\"protocol\":\"TCP\"}":
                            {".": {}, "f:containerPort": {}, "f:protocol": {}}}}},
                    "f:nodeSelector": {}, "f:securityContext": {}}}}}}]);
    assert_eq!(written, expected);
    assert_eq!(Managers::parse(&written), Some(managers));
}

#[test]
fn an_update_owns_the_fields_it_changes() {
    let old = config_map_with(json!({"a": "1", "b": "1", "c": "1"}));
    let new = config_map_with(json!({"a": "2", "b": "1", "d": "1"}));
    let config_map = struct_named("core.v1.ConfigMap");
    let mut managers = Managers::default();
    managers.create(&old, config_map, &writer("first", T1), |_| {});
    let before = managers.clone();
    managers.update(compare(&old, &old, config_map), &writer("second", T2));
    assert_eq!(managers, before, "nothing changed, so nobody took anything");
    managers.update(compare(&old, &new, config_map), &writer("second", T2));
    assert_eq!(
        owner_lines(&managers),
        ["first Update: .data .data.b", "second Update: .data.a .data.d"]
    );
    // An update does not add managers to an object that has none.
    let mut untracked = Managers::default();
    untracked.update(compare(&old, &new, config_map), &writer("second", T2));
    assert!(untracked.is_empty());
}

#[test]
fn an_applier_owns_the_fields_of_its_configuration() {
    let mut managers = Managers::default();
    let live = json!({});
    let first_applied =
        apply_config_map(&mut managers, &live, "one", config_map_with(json!({"a": "1", "b": "1"})))
            .unwrap();
    assert_eq!(first_applied["data"], json!({"a": "1", "b": "1"}));
    assert_eq!(owner_lines(&managers), ["one Apply: .data.a .data.b"]);

    // Managers that apply the same value share the field. A different value is a conflict.
    let shared = apply_config_map(
        &mut managers,
        &first_applied,
        "two",
        config_map_with(json!({"a": "1", "c": "1"})),
    )
    .unwrap();
    assert_eq!(
        owner_lines(&managers),
        ["one Apply: .data.a .data.b", "two Apply: .data.a .data.c"]
    );
    let before = managers.clone();
    let refused = apply_config_map(
        &mut managers,
        &shared,
        "two",
        config_map_with(json!({"a": "2", "c": "1"})),
    );
    assert_eq!(refused, Err(vec!["\"one\" .data.a".to_owned()]));
    assert_eq!(managers, before, "a refusal changes nothing");

    // A field is removed when its last owner drops it.
    let still_owned =
        apply_config_map(&mut managers, &shared, "one", config_map_with(json!({"b": "1"})))
            .unwrap();
    assert_eq!(still_owned["data"], json!({"a": "1", "b": "1", "c": "1"}));
    let after_removal =
        apply_config_map(&mut managers, &still_owned, "two", config_map_with(json!({"c": "1"})))
            .unwrap();
    assert_eq!(after_removal["data"], json!({"b": "1", "c": "1"}));
    assert_eq!(owner_lines(&managers), ["one Apply: .data.b", "two Apply: .data.c"]);
}

#[test]
fn force_takes_fields_over() {
    let config_map = struct_named("core.v1.ConfigMap");
    let live = config_map_with(json!({"a": "1", "b": "1"}));
    let mut managers = Managers::default();
    managers.create(&live, config_map, &writer("edit", T1), |_| {});
    let config = config_map_with(json!({"a": "2"}));
    let refused = apply_config_map(&mut managers, &live, "me", config.clone());
    assert_eq!(refused, Err(vec!["\"edit\" using v1 .data.a".to_owned()]));
    let forced =
        managers.apply(&live, &config, config_map, &writer("me", T2), OnConflict::Force).unwrap();
    assert_eq!(forced["data"], json!({"a": "2", "b": "1"}));
    assert_eq!(owner_lines(&managers), ["me Apply: .data.a", "edit Update: .data .data.b"]);
}

#[test]
fn untracked_fields_belong_to_before_first_apply() {
    let mut managers = Managers::default();
    let live = config_map_with(json!({"a": "1"}));
    let refused = apply_config_map(&mut managers, &live, "me", config_map_with(json!({"a": "2"})));
    assert_eq!(refused, Err(vec!["\"before-first-apply\" using v1 .data.a".to_owned()]));
    apply_config_map(&mut managers, &live, "me", config_map_with(json!({"b": "2"}))).unwrap();
    assert_eq!(
        owner_lines(&managers),
        ["me Apply: .data.b", "before-first-apply Update: .data .data.a"]
    );
}

#[test]
fn the_time_of_an_entry_changes_only_with_its_fields() {
    let config_map = struct_named("core.v1.ConfigMap");
    let mut managers = Managers::default();
    let config = config_map_with(json!({"a": "1"}));
    let live = managers
        .apply(&json!({}), &config, config_map, &writer("me", T1), OnConflict::Fail)
        .unwrap();
    let before = managers.clone();
    let again =
        managers.apply(&live, &config, config_map, &writer("me", T2), OnConflict::Fail).unwrap();
    assert_eq!((again, &managers), (live.clone(), &before));
    let more = config_map_with(json!({"a": "1", "b": "1"}));
    managers.apply(&live, &more, config_map, &writer("me", T2), OnConflict::Fail).unwrap();
    assert!(!managers.same_but_for_time(&before));
    assert!(serde_json::to_string(&managers).unwrap().contains(T2));
}

#[test]
fn lists_merge_by_item() {
    let pod = struct_named("core.v1.Pod");
    let spec = |containers: Value| json!({"spec": {"containers": containers}});
    let live = json!({"metadata": {"finalizers": ["x", "y"]}, "spec": {"containers": [
        {"name": "a", "image": "1"}, {"name": "b", "image": "1", "ports": [{"containerPort": 80, "protocol": "TCP"}]}]}});
    let cases = [
        ("the order of the object", spec(json!([{"name": "b", "image": "2"}])), "a:1 b:2"),
        ("a new one at the end", spec(json!([{"name": "c"}])), "a:1 b:1 c:"),
        ("the order of the configuration", spec(json!([{"name": "b"}, {"name": "a"}])), "b:1 a:1"),
        ("between", spec(json!([{"name": "a"}, {"name": "c"}, {"name": "b"}])), "a:1 c: b:1"),
        ("before what both have", spec(json!([{"name": "c"}, {"name": "b"}])), "a:1 c: b:1"),
    ];
    for (name, config, expected) in cases {
        let merged = merge::merge_configuration(live.clone(), &config, pod.into());
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let seen: Vec<_> = merged["spec"]["containers"]
            .as_array()
            .unwrap()
            .iter()
            .map(|c| format!("{}:{}", text(&c["name"]), text(&c["image"])))
            .collect();
        assert_eq!(seen.join(" "), expected, "{name}");
    }
    // A port without a protocol matches the TCP port. A list of the type `set` gains the new
    // values.
    let config = json!({"metadata": {"finalizers": ["y", "z"]}, "spec": {"containers": [
        {"name": "b", "ports": [{"containerPort": 80, "name": "web"}]}]}});
    let merged = merge::merge_configuration(live, &config, pod.into());
    assert_eq!(
        merged["spec"]["containers"][1]["ports"],
        json!([{"containerPort": 80, "protocol": "TCP", "name": "web"}])
    );
    assert_eq!(merged["metadata"]["finalizers"], json!(["x", "y", "z"]));
}

#[test]
fn atomic_fields_change_as_a_whole() {
    let service = struct_named("core.v1.Service");
    let mut managers = Managers::default();
    let a = json!({"spec": {"selector": {"a": "1"}, "externalIPs": ["1"]}});
    let live = managers.apply(&json!({}), &a, service, &writer("a", T1), OnConflict::Fail).unwrap();
    let b = json!({"spec": {"selector": {"b": "1"}}});
    let refused =
        managers.apply(&live, &b, service, &writer("b", T2), OnConflict::Fail).unwrap_err();
    assert_eq!(conflict_lines(&refused), ["\"a\" .spec.selector"]);
    let forced = managers.apply(&live, &b, service, &writer("b", T2), OnConflict::Force).unwrap();
    assert_eq!(forced, json!({"spec": {"selector": {"b": "1"}, "externalIPs": ["1"]}}));
    assert_eq!(owner_lines(&managers), ["a Apply: .spec.externalIPs", "b Apply: .spec.selector"]);
}

#[test]
fn a_dropped_item_is_removed_with_its_defaults() {
    let deployment = struct_named("apps.v1.Deployment");
    let config = |containers: Value| {
        json!({"metadata": {"name": "d"}, "spec": {
        "strategy": {"type": "RollingUpdate"}, "template": {"spec": {"containers": containers}}}})
    };
    let mut managers = Managers::default();
    let two_containers =
        config(json!([{"name": "a"}, {"name": "b", "securityContext": {"privileged": true}}]));
    let mut live = managers
        .apply(&json!({}), &two_containers, deployment, &writer("me", T1), OnConflict::Fail)
        .unwrap();
    // Default values have no owner, so they are removed together with their parent.
    live["spec"]["template"]["spec"]["containers"][1]["imagePullPolicy"] = json!("Always");
    live["spec"]["strategy"]["rollingUpdate"] = json!({"maxSurge": 1});
    let one_container = json!({"metadata": {"name": "d"}, "spec": {"template": {"spec": {"containers": [{"name": "a"}]}}}});
    let left = managers
        .apply(&live, &one_container, deployment, &writer("me", T2), OnConflict::Fail)
        .unwrap();
    assert_eq!(left, one_container);
}

#[test]
fn an_item_stays_while_another_manager_owns_a_part_of_it() {
    let pod = struct_named("core.v1.Pod");
    let mut managers = Managers::default();
    let both =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a", "image": "i"}]}});
    let live = managers.apply(&json!({}), &both, pod, &writer("a", T1), OnConflict::Fail).unwrap();
    let more =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a", "tty": true}]}});
    let live = managers.apply(&live, &more, pod, &writer("b", T1), OnConflict::Fail).unwrap();
    let none = json!({"metadata": {"name": "p"}});
    let left = managers.apply(&live, &none, pod, &writer("a", T2), OnConflict::Fail).unwrap();
    assert_eq!(left["spec"]["containers"], json!([{"name": "a", "tty": true}]));
    let left = managers.apply(&left, &none, pod, &writer("b", T2), OnConflict::Fail).unwrap();
    assert_eq!(left, none);
}

#[test]
fn malformed_managed_fields_are_ignored_and_an_empty_entry_clears_them() {
    let live = json!([{"manager": "a", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
        "fieldsV1": {"f:data": {}}}]);
    let parsed = Managers::parse(&live).unwrap();
    let mut given = live.clone();
    given[0]["manager"] = json!("b");
    let entry = |change: fn(&mut Value)| {
        let mut entries = given.clone();
        change(&mut entries[0]);
        entries
    };
    let ignored = [
        json!(null),
        entry(|e| e["fieldsType"] = json!("FieldsV2")),
        entry(|e| e["operation"] = json!("Guess")),
        entry(|e| e["apiVersion"] = json!("")),
        entry(|e| e["fieldsV1"] = json!({"data": {}})),
    ];
    for given in ignored {
        assert_eq!(Managers::given_or_live(Some(&given), Some(&live)), parsed, "{given}");
    }
    assert_eq!(Managers::given_or_live(None, Some(&live)), parsed);
    let owned = owner_lines(&Managers::given_or_live(Some(&given), Some(&live)));
    assert_eq!(owned, ["b Update: .data"]);
    assert!(Managers::given_or_live(Some(&json!([{}])), Some(&live)).is_empty());
    assert!(Managers::given_or_live(Some(&json!([])), Some(&live)).is_empty());
}

#[test]
fn the_oldest_updaters_are_merged() {
    let config_map = struct_named("core.v1.ConfigMap");
    let mut managers = Managers::default();
    let mut live = config_map_with(json!({}));
    managers.create(&live, config_map, &writer("creator", T1), |_| {});
    for index in 0..20 {
        let mut new = live.clone();
        new["data"][format!("k{index:02}")] = json!("v");
        let name = format!("m{index:02}");
        let now = format!("2026-01-01T00:01:{index:02}Z");
        managers.update(compare(&live, &new, config_map), &writer(&name, &now));
        live = new;
    }
    let owners = owner_lines(&managers);
    assert_eq!(owners.len(), 10);
    assert!(
        owners[0].starts_with("ancient-changes Update: .data .data.k00 .data.k01"),
        "{owners:?}"
    );
    assert_eq!(owners[9], "m19 Update: .data.k19");
}

#[test]
fn server_side_apply_takes_over_from_client_side_apply() {
    let config_map = struct_named("core.v1.ConfigMap");
    let applied = config_map_with(json!({"a": "1", "b": "1"}));
    let mut live = applied.clone();
    live["metadata"]["annotations"] = json!({LAST_APPLIED: applied.to_string()});
    let mut managers = Managers::default();
    managers.create(&live, config_map, &writer("kubectl-client-side-apply", T1), |_| {});
    // Another client changes the key `b`.
    let mut changed = live.clone();
    changed["data"]["b"] = json!("edited");
    managers.update(compare(&live, &changed, config_map), &writer("edit", T1));

    let config = config_map_with(json!({"a": "2", "b": "2"}));
    let conflicts = managers
        .apply(&changed, &config, config_map, &writer(KUBECTL, T2), OnConflict::Fail)
        .unwrap_err();
    assert_eq!(conflicts.len(), 2);
    let left = allowed_conflicts(conflicts.clone(), &changed, config_map, Some);
    assert_eq!(conflict_lines(&left), ["\"edit\" using v1 .data.b"]);
    let all = allowed_conflicts(conflicts, &applied, config_map, Some);
    assert_eq!(all.len(), 2, "without the annotation nothing is allowed");

    let mut object = changed.clone();
    sync_last_applied(&mut object, &config);
    let text = object["metadata"]["annotations"][LAST_APPLIED].as_str().unwrap();
    assert_eq!(text, format!("{config}\n"));
    let mut plain = applied.clone();
    sync_last_applied(&mut plain, &config);
    assert_eq!(plain, applied, "no annotation is made");
}

#[test]
fn an_explicit_zero_value_conflicts_with_another_value() {
    let pod = struct_named("core.v1.Pod");
    let config = |host: Value| json!({"metadata": {"name": "p"}, "spec": {"hostNetwork": host}});
    let mut managers = Managers::default();
    let live =
        managers.apply(&json!({}), &config(json!(true)), pod, &writer("a", T1), OnConflict::Fail);
    let live = live.unwrap();
    let refused =
        managers.apply(&live, &config(json!(false)), pod, &writer("b", T2), OnConflict::Fail);
    assert_eq!(conflict_lines(&refused.unwrap_err()), [r#""a" .spec.hostNetwork"#]);
    managers.apply(&live, &config(json!(false)), pod, &writer("b", T2), OnConflict::Force).unwrap();
    assert_eq!(owner_lines(&managers), ["b Apply: .spec.hostNetwork"]);
}

/// Returns an equivalent configuration that is written differently: with explicit empty values, and
/// with quantities in other units.
fn with_other_notation(mut config: Value) -> Value {
    let spec = &mut config["spec"];
    spec["minReadySeconds"] = json!(0);
    spec["paused"] = json!(false);
    spec["strategy"] = json!({});
    let pod = &mut spec["template"]["spec"];
    pod["hostNetwork"] = json!(false);
    pod["hostname"] = json!("");
    pod["tolerations"] = json!([]);
    for container in pod["containers"].as_array_mut().into_iter().flatten() {
        container["stdin"] = json!(false);
        container["workingDir"] = json!("");
        container["env"] = json!([]);
        container["resources"] = json!({"limits": {"memory": " 536870912 ", "cpu": "1000m"}});
    }
    config
}

/// Random configurations of a Deployment, some of them invalid.
fn any_config() -> impl Strategy<Value = Value> {
    let name = || prop::sample::select(vec!["a", "b", "c"]);
    let text = prop::sample::select(vec!["1", "2"]);
    let labels = || prop::option::of(prop::collection::btree_map(name(), text.clone(), 0..3));
    let port = (80..82, prop::option::of(prop::sample::select(vec!["TCP", "UDP"])))
        .prop_map(|(port, protocol)| json!({"containerPort": port, "protocol": protocol}));
    let port = port.prop_map(|mut port| {
        if port["protocol"].is_null() {
            port.as_object_mut().unwrap().remove("protocol");
        }
        port
    });
    let container = (name(), prop::option::of(text.clone()), prop::collection::vec(port, 0..3))
        .prop_map(|(name, image, ports)| {
            let mut container = json!({"name": name, "image": image, "ports": ports});
            if image.is_none() {
                container.as_object_mut().unwrap().remove("image");
            }
            container
        });
    let containers = prop::collection::vec(container, 0..3);
    let finalizers = prop::collection::vec(name(), 0..3);
    (labels(), labels(), containers, finalizers, prop::option::of(0..2)).prop_map(
        |(labels, selector, containers, finalizers, replicas)| {
            let mut config = json!({
                "metadata": {"name": "d", "labels": labels, "finalizers": finalizers},
                "spec": {"replicas": replicas, "template": {"spec": {"containers": containers, "nodeSelector": selector}}},
            });
            prune_nulls(&mut config);
            config
        },
    )
}

fn prune_nulls(value: &mut Value) {
    if let Value::Object(map) = value {
        map.retain(|_, value| !value.is_null());
        map.values_mut().for_each(prune_nulls);
    }
}

/// Generates random Deployment configurations that server-side apply accepts.
fn any_valid_config() -> impl Strategy<Value = Value> {
    any_config().prop_filter("duplicates", |config| {
        check(config, struct_named("apps.v1.Deployment")).is_ok()
    })
}

/// Returns a Deployment in canonical form, without empty lists and maps.
fn without_empty_values(mut object: Value) -> Value {
    crate::shape::canonicalize(&mut object, struct_named("apps.v1.Deployment")).unwrap();
    fn drop_empty(value: &mut Value) {
        match value {
            Value::Object(map) => {
                map.values_mut().for_each(drop_empty);
                map.retain(|_, value| {
                    !value.as_object().is_some_and(|m| m.is_empty())
                        && !value.as_array().is_some_and(|a| a.is_empty())
                });
            }
            Value::Array(items) => items.iter_mut().for_each(drop_empty),
            _ => {}
        }
    }
    drop_empty(&mut object);
    object
}

proptest! {
    #[test]
    fn respelled_values_change_nothing(config in any_valid_config()) {
        let deployment = struct_named("apps.v1.Deployment");
        let mut config = config;
        config["spec"]["replicas"] = json!(1);
        let containers = config["spec"]["template"]["spec"]["containers"].as_array_mut().unwrap();
        containers.push(json!({"name": "last"}));
        for container in containers {
            container["resources"] = json!({"limits": {"memory": "512Mi", "cpu": "1"}});
        }
        let other = with_other_notation(config.clone());
        for (first, second) in [(&config, &other), (&other, &config)] {
            let mut managers = Managers::default();
            let mut live = managers.apply(&json!({}), first, deployment, &writer("me", T1), OnConflict::Fail).unwrap();
            crate::shape::canonicalize(&mut live, deployment).unwrap();
            let before = managers.clone();
            let mut again = managers.apply(&live, second, deployment, &writer("me", T2), OnConflict::Fail).unwrap();
            prop_assert_eq!(&managers, &before);
            crate::shape::canonicalize(&mut again, deployment).unwrap();
            prop_assert!(crate::shape::same(&live, &again, Shape::Struct(deployment)));
            // The other notation also causes no conflict when a different manager applies it.
            prop_assert!(managers.apply(&live, second, deployment, &writer("you", T2), OnConflict::Fail).is_ok());
        }
    }

    #[test]
    fn apply_is_idempotent(live in any_valid_config(), config in any_valid_config()) {
        let deployment = struct_named("apps.v1.Deployment");
        let mut managers = Managers::default();
        let once = managers.apply(&live, &config, deployment, &writer("me", T1), OnConflict::Force).unwrap();
        let before = managers.clone();
        let twice = managers.apply(&once, &config, deployment, &writer("me", T2), OnConflict::Fail).unwrap();
        prop_assert_eq!(&twice, &once);
        prop_assert_eq!(managers, before);
    }

    #[test]
    fn dropping_all_applied_fields_restores_the_object(live in any_valid_config(), config in any_valid_config()) {
        // Leave out empty values, because dropping them does not count as a change.
        let deployment = struct_named("apps.v1.Deployment");
        let config = without_empty_values(config);
        let mut managers = Managers::default();
        managers.create(&live, deployment, &writer("creator", T1), |_| {});
        let named = json!({"metadata": {"name": "d"}});
        let before = managers.clone();
        if let Ok(applied) = managers.apply(&live, &config, deployment, &writer("me", T1), OnConflict::Fail) {
            let back = managers.apply(&applied, &named, deployment, &writer("me", T2), OnConflict::Fail).unwrap();
            // Use `compare` instead of `==`, because the order of list items may have changed.
            let same = compare(&without_empty_values(live), &without_empty_values(back), deployment);
            prop_assert!(same.is_empty(), "{:?}", same);
            prop_assert_eq!(owner_lines(&managers), owner_lines(&before));
        }
    }

    #[test]
    fn the_object_contains_the_applied_configuration(live in any_valid_config(), config in any_valid_config()) {
        let deployment = struct_named("apps.v1.Deployment");
        let config = without_empty_values(config);
        let mut managers = Managers::default();
        let object = managers.apply(&live, &config, deployment, &writer("me", T1), OnConflict::Force).unwrap();
        let mut missing = fields(&config, deployment);
        missing.subtract(&fields(&object, deployment));
        prop_assert!(missing.is_empty(), "{:?}", missing.paths(usize::MAX));
        let changes = compare(&object, &merge::merge_configuration(object.clone(), &config, deployment.into()), deployment);
        prop_assert!(changes.is_empty());
    }

    #[test]
    fn comparison_is_symmetric(old in any_valid_config(), new in any_valid_config()) {
        let deployment = struct_named("apps.v1.Deployment");
        let changes = compare(&old, &new, deployment);
        prop_assert!(compare(&new, &new, deployment).is_empty());
        // The reverse comparison swaps written and removed fields.
        let back = compare(&new, &old, deployment);
        prop_assert_eq!(changes.removed.intersection(&back.written), changes.removed.clone());
        prop_assert_eq!(back.removed.intersection(&changes.written), back.removed);
    }

    #[test]
    fn parsing_managed_fields_never_panics(text in r#"\[\{("[a-z:.{}]{0,6}":(\{\}|"x"|1|null),?){0,3}\}\]"#) {
        if let Ok(value) = serde_json::from_str::<Value>(&text) {
            // Parsing may succeed or fail. The test only checks that it does not panic.
            let _ = Managers::parse(&value);
            let _ = FieldSet::parse(&value[0]);
        }
    }
}
