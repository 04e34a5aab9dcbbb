//! Tests that the list of fields without effect matches the schemas and the manual, and that the
//! fields cause warnings.

use serde_json::json;

use super::*;
use crate::kinds::ALL;
use crate::shape::Shape;

fn built_in_kinds() -> impl Iterator<Item = &'static Resource> {
    ALL.iter().copied().flatten()
}

fn kind_named(name: &str) -> &'static Resource {
    built_in_kinds().find(|kind| kind.kind == name).expect(name)
}

fn shapes_of_kind_or_part(place: &str) -> Vec<Shape> {
    let mut shapes = Vec::new();
    for (_, within, field) in SHARED_PARTS.iter().filter(|(part, ..)| *part == place) {
        let outer_shapes = within.iter().flat_map(|outer| shapes_of_kind_or_part(outer));
        shapes.extend(outer_shapes.map(|shape| shape_at(shape, field)));
    }
    if shapes.is_empty() {
        let name = KIND_VARIANTS
            .iter()
            .find(|variant| variant.0 == place)
            .map_or(place, |variant| variant.1);
        shapes.push(Shape::Struct(kind_named(name).behaviour.shape().unwrap()));
    }
    shapes
}

fn shape_at(shape: Shape, field: &str) -> Shape {
    if field.is_empty() {
        return shape;
    }
    let Shape::Struct(shape) = shape else { panic!("no struct has {field}") };
    let (name, key, rest) = split_first_path_step(field);
    match (shape.field(name).expect(field).shape(), key) {
        (Shape::List(item), Some("")) | (Shape::Map(item), Some(_)) => shape_at(item.shape(), rest),
        (shape, None) => shape_at(shape, rest),
        _ => panic!("wrong brackets in {field}"),
    }
}

#[test]
fn every_field_is_in_the_schema() {
    for (places, fields, _) in FIELDS_WITHOUT_EFFECT {
        let built_in = places.iter().filter(|place| !GATEWAY_KINDS.contains(place));
        for shape in built_in.flat_map(|place| shapes_of_kind_or_part(place)) {
            for field in *fields {
                shape_at(shape, split_path_and_value(field).0);
            }
        }
    }
}

#[test]
fn the_manual_shows_the_list() {
    let page = include_str!("../../../../docs/reference/api.md");
    let rows = FIELDS_WITHOUT_EFFECT.iter().map(|(places, fields, outcome)| {
        format!("| {} | `{}` | {outcome} |\n", places.join(", "), fields.join("`, `"))
    });
    let table = format!("|---|---|---|\n{}\n", rows.collect::<String>());
    assert!(page.contains(&table), "docs/reference/api.md needs this table:\n{table}");
}

#[test]
fn used_fields_cause_warnings_but_defaults_do_not() {
    let pod = json!({"spec": {"containers": [{"name": "c"}], "volumes": [{"name": "a", "nfs": {}}, {"name": "b", "fc": {}}]}});
    let cases = [
        ("Pod", pod.clone(), "spec.volumes[1].fc"),
        (
            "CronJob",
            json!({"spec": {"jobTemplate": {"spec": {"template": pod}}}}),
            "spec.jobTemplate.spec.template.spec.volumes[1].fc",
        ),
        ("Pod", json!({"spec": {"hostUsers": false}}), "spec.hostUsers=false"),
        ("Pod", json!({"spec": {"hostUsers": true, "os": {"name": "linux"}}}), ""),
        (
            "Pod",
            json!({"metadata": {"annotations": {"kubernetes.io/egress-bandwidth": "1M"}}}),
            "metadata.annotations[kubernetes.io/egress-bandwidth]",
        ),
        ("PersistentVolume", json!({"spec": {"local": {"path": "/a"}}}), ""),
        ("PersistentVolume", json!({"spec": {"csi": {}}}), ""),
        (
            "IngressClass",
            json!({"spec": {"controller": crate::gateway::CONTROLLER, "parameters": {"name": "a"}}}),
            "spec.parameters",
        ),
        (
            "IngressClass",
            json!({"spec": {"controller": "example.com/x", "parameters": {"name": "a"}}}),
            "",
        ),
    ];
    for (name, mut object, expected) in cases {
        kind_named(name).behaviour.default(&mut object);
        let warnings = Warnings::about_write(kind_named(name), &object, None);
        let fields = warnings
            .iter()
            .filter_map(|warning| warning.strip_prefix("nothing acts on ")?.split(':').next());
        assert_eq!(fields.collect::<String>(), expected, "{object}");
        assert!(Warnings::about_write(kind_named(name), &object, Some(&object)).is_empty());
    }
}

#[test]
fn only_gateway_api_custom_resources_cause_warnings() {
    let spec = json!({
        "parentRefs": [{"kind": "Gateway"}, {"kind": "Service"}],
        "listeners": [{"tls": {"options": {"skiff.dev/ingress-ca": "true"}}}, {"tls": {"options": {"a": "b"}}}],
        "options": {"a": "b"},
        "hostUsers": false,
    });
    let cases = [
        ("HTTPRoute", ""),
        ("UDPRoute", "nothing acts on spec.parentRefs[1].kind=Service"),
        ("Gateway", "spec.listeners[1].tls.options[a]"),
        ("BackendTLSPolicy", "nothing acts on spec.options[a]"),
        ("Pod", ""),
    ];
    for (name, expected) in cases {
        let object_in_version =
            |version: &str| json!({"apiVersion": version, "kind": name, "spec": spec});
        let object = object_in_version("gateway.networking.k8s.io/v1");
        let warnings = Warnings::about_custom_write(&object, None);
        let starts = warnings.iter().filter_map(|warning| warning.split(':').next());
        assert_eq!(starts.collect::<String>(), expected);
        assert!(Warnings::about_custom_write(&object, Some(&object)).is_empty());
        assert!(
            Warnings::about_custom_write(&object_in_version("example.com/v1"), None).is_empty()
        );
    }
}

#[test]
fn only_new_ephemeral_containers_draw_warnings() {
    let container = json!({"resources": {"claims": [{"name": "v"}]}});
    let old = json!({"spec": {"ephemeralContainers": [container]}});
    let new = json!({"spec": {"ephemeralContainers": [container, container]}});
    let field = "spec.ephemeralContainers[1].resources.claims";
    assert_eq!(
        Warnings::about_ephemeral_containers(&new, Some(&old)),
        [format!("nothing acts on {field}: the container gets no device")]
    );
}
