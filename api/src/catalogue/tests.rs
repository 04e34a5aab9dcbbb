//! Tests that apply to all kinds in the catalogue.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::*;

#[test]
fn names_are_unique() {
    let mut seen = HashSet::new();
    for resource in all() {
        assert!(
            seen.insert((resource.group, resource.version, resource.plural)),
            "{}/{} {}",
            resource.group,
            resource.version,
            resource.plural
        );
        assert!(
            !resource.kind.is_empty() && !resource.plural.is_empty() && !resource.verbs.is_empty(),
            "{}",
            resource.kind
        );
        assert!(resource.verbs.is_sorted(), "{} verbs", resource.plural);
    }
}

#[test]
fn views_point_to_entries() {
    for resource in all() {
        let Some(legacy) = resource.legacy else { continue };
        let (group, version, plural) = legacy.current;
        assert!(
            find(group, version, plural).is_some_and(|stored| stored.legacy.is_none()),
            "{}",
            resource.api_version()
        );
        assert_eq!(resource.stored().namespaced, resource.namespaced, "{}", resource.plural);
        // A removed API version must have no category, or `kubectl get all` would show its objects
        // twice.
        assert!(legacy.warning.is_none() || resource.categories.is_empty(), "{}", resource.plural);
    }
}

#[test]
fn current_groups_come_first() {
    let groups: Vec<_> = groups().iter().map(|(group, _)| *group).collect();
    let position = |group| groups.iter().position(|g| *g == group);
    assert_eq!(position(""), Some(0));
    assert!(position("apps") < position("extensions"));
    assert!(position("networking.k8s.io") < position("extensions"));
    assert_eq!(super::groups()[1].0, "apiregistration.k8s.io");
    assert_eq!(super::groups()[2], ("apps", vec!["v1", "v1beta2", "v1beta1", "v1alpha1"]));
    assert_eq!(
        super::groups().iter().find(|(g, _)| *g == "autoscaling").unwrap().1,
        vec!["v2", "v1", "v2beta2", "v2beta1"]
    );
}

#[test]
fn entries_have_the_names_of_their_types() {
    for resource in all() {
        // Skip views that borrow the type of the stored version, and kinds that cannot be created,
        // because neither has a type of its own.
        if resource.legacy.is_some_and(|legacy| !legacy.own_type)
            || !resource.verbs.contains(&"create")
        {
            continue;
        }
        let mut object = json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": {"name": "x"}});
        assert_eq!(
            resource.behaviour.normalize(&mut object).map_err(|error| error.to_string()),
            Ok(Vec::new()),
            "{} {}",
            resource.api_version(),
            resource.kind
        );
        assert_eq!(object["kind"], resource.kind);
        assert_eq!(object["metadata"]["name"], "x");
    }
}

#[test]
fn meaningful_empty_values_are_kept() {
    let cases = [
        (
            "",
            "v1",
            "pods",
            "/spec/volumes/0/emptyDir",
            json!({"spec": {"containers": [], "volumes": [{"name": "v", "emptyDir": {}}]}}),
        ),
        (
            "networking.k8s.io",
            "v1",
            "networkpolicies",
            "/spec/ingress/0",
            json!({"spec": {"podSelector": {}, "ingress": [{}]}}),
        ),
        (
            "networking.k8s.io",
            "v1",
            "networkpolicies",
            "/spec/ingress/0/from/0/namespaceSelector",
            json!({"spec": {"podSelector": {}, "ingress": [{"from": [{"namespaceSelector": {}}]}]}}),
        ),
        (
            "policy",
            "v1",
            "poddisruptionbudgets",
            "/spec/selector",
            json!({"spec": {"selector": {}}}),
        ),
        ("", "v1", "secrets", "/data/empty", json!({"data": {"empty": ""}})),
        ("", "v1", "configmaps", "/data/empty", json!({"data": {"empty": ""}})),
        (
            "apps",
            "v1",
            "deployments",
            "/spec/replicas",
            json!({"spec": {"replicas": 0, "selector": {}, "template": {}}}),
        ),
        (
            "",
            "v1",
            "pods",
            "/spec/securityContext",
            json!({"spec": {"containers": [], "securityContext": {}}}),
        ),
        (
            "",
            "v1",
            "pods",
            "/spec/automountServiceAccountToken",
            json!({"spec": {"containers": [], "automountServiceAccountToken": false}}),
        ),
    ];
    for (group, version, plural, pointer, object) in cases {
        let resource = find(group, version, plural).unwrap();
        let mut normal = object.clone();
        assert_eq!(resource.behaviour.normalize(&mut normal).unwrap(), [""; 0], "{plural}");
        assert_eq!(normal.pointer(pointer), object.pointer(pointer), "{plural} {pointer}");
    }
}

#[test]
fn unknown_fields_are_named_and_dropped() {
    let deployments = find("apps", "v1", "deployments").unwrap();
    let mut object = json!({"spec": {
        "replcias": 1,
        "selector": {},
        "template": {"spec": {"containers": [{"name": "a", "imag": "x"}], "volumes": [{"name": "v", "emptyDir": {"x": 1}}]}},
    }, "foo": {"bar": 1}});
    let mut unknown = deployments.behaviour.normalize(&mut object).unwrap();
    unknown.sort();
    let expected = [
        "foo",
        "spec.replcias",
        "spec.template.spec.containers[0].imag",
        "spec.template.spec.volumes[0].emptyDir.x",
    ];
    assert_eq!(unknown, expected);
    assert!(object.get("foo").is_none());
}

#[test]
fn type_errors_have_upstreams_messages() {
    let deployments = find("apps", "v1", "deployments").unwrap();
    let cases = [
        (
            json!({"spec": {"replicas": "three"}}),
            "json: cannot unmarshal string into Go struct field Deployment.spec.replicas of type \
             int32",
        ),
        (
            json!({"spec": {"template": {"spec": {"containers": [{"image": 1}]}}}}),
            "json: cannot unmarshal number into Go struct field \
             Deployment.spec.template.spec.containers[0].image of type string",
        ),
        (
            json!({"spec": {"template": {"spec": {"hostNetwork": "yes"}}}}),
            "json: cannot unmarshal string into Go struct field \
             Deployment.spec.template.spec.hostNetwork of type bool",
        ),
    ];
    for (mut object, expected) in cases {
        assert_eq!(deployments.behaviour.normalize(&mut object).unwrap_err().to_string(), expected);
    }
}

#[test]
fn dropped_versions_are_decoded_into_current_kinds() {
    let old = find("extensions", "v1beta1", "deployments").unwrap();
    let mut object = json!({"apiVersion": "extensions/v1beta1", "kind": "Deployment", "metadata": {"name": "d"},
        "spec": {"bogus": 1, "template": {"metadata": {"labels": {"app": "x"}}, "spec": {"containers": []}}}});
    assert_eq!(old.decode(&mut object).unwrap(), ["spec.bogus"]);
    assert_eq!(object["apiVersion"], "apps/v1");
    assert_eq!(object["spec"]["selector"]["matchLabels"]["app"], "x");
    old.encode(&mut object);
    assert_eq!(object["apiVersion"], "extensions/v1beta1");
}

#[test]
fn fields_can_be_selected_by() {
    let pods = find("", "v1", "pods").unwrap();
    let pod = json!({"spec": {"nodeName": "n"}});
    assert_eq!(pods.behaviour.selectable(&pod, "spec.nodeName").as_deref(), Some("n"));
    assert_eq!(pods.behaviour.selectable(&pod, "status.phase").as_deref(), Some(""));
    assert_eq!(pods.behaviour.selectable(&pod, "spec.bogus"), None);
}

#[test]
fn event_source_is_selected_from_either_field() {
    let events = find("", "v1", "events").unwrap();
    let cases = [
        (json!({"source": {"component": "kubelet"}, "reportingComponent": "other"}), "kubelet"),
        (json!({"source": {"component": ""}, "reportingComponent": "scheduler"}), "scheduler"),
        (json!({"source": {}, "reportingComponent": "scheduler"}), "scheduler"),
        (json!({}), ""),
    ];
    for (event, expected) in cases {
        let found = events.behaviour.selectable(&event, "source");
        assert_eq!(found.as_deref(), Some(expected), "{event}");
    }
}

#[test]
fn null_means_a_missing_value() {
    let pods = find("", "v1", "pods").unwrap();
    let mut pod = json!({
        "metadata": {"name": "p", "creationTimestamp": null, "labels": {"a": null, "b": "c"}, "annotations": null},
        "spec": {"containers": [{"name": "c", "command": ["x", null], "env": [{"name": "E", "value": null}, null]}], "volumes": null, "bogus": null},
    });
    assert_eq!(pods.behaviour.normalize(&mut pod).unwrap(), ["spec.bogus"]);
    assert_eq!(pod["metadata"], json!({"name": "p", "labels": {"a": "", "b": "c"}}));
    assert_eq!(
        pod["spec"],
        json!({"containers": [{"name": "c", "command": ["x", ""], "env": [{"name": "E"}, {"name": ""}]}]})
    );
}

#[test]
fn the_number_of_unknown_fields_is_limited() {
    let fields: serde_json::Map<String, Value> =
        (0..1000).map(|n| (format!("x{n}"), json!(1))).collect();
    let unknown = find("", "v1", "configmaps")
        .unwrap()
        .behaviour
        .normalize(&mut Value::Object(fields))
        .unwrap();
    assert_eq!(unknown.len(), 100);
}

#[test]
fn kinds_come_and_go_by_replacing_the_catalogue() {
    static WIDGETS: Resource = Resource {
        group: "example.org",
        version: "v1alpha1",
        kind: "Widget",
        plural: "widgets",
        singular: "widget",
        ..Resource::BASE
    };
    let before = Catalogue::built_in();
    let with_widgets = Catalogue::new(before.all().chain([&WIDGETS]));
    for found in [
        with_widgets.find("example.org", "v1alpha1", "widgets"),
        with_widgets.find_kind("example.org", "v1alpha1", "Widget"),
    ] {
        assert_eq!(found.map(|r| r.singular), Some("widget"));
    }
    assert_eq!(with_widgets.groups().last().unwrap(), &("example.org", vec!["v1alpha1"]));
    assert_eq!(with_widgets.groups().len(), before.groups().len() + 1);
    assert!(before.find("example.org", "v1alpha1", "widgets").is_none());
    let without_widgets = Catalogue::new(with_widgets.all().filter(|r| r.group != "example.org"));
    assert_eq!(without_widgets.groups(), before.groups());
}
