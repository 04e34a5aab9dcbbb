use serde_json::{Value, json};

use crate::catalogue::{Part, find};

fn widgets_crd() -> Value {
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.a.example", "uid": "u", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {
            "group": "a.example", "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {
                    "spec": {"type": "object", "properties": {"size": {"type": "integer", "minimum": 1.0}}}}}}}],
        },
    })
}

/// Decodes a CRD, sets its defaults and prepares it for creation. Returns the CRD and the paths of
/// its unknown fields.
fn decode_and_prepare(mut object: Value) -> (Value, Vec<String>) {
    let kind = find("apiextensions.k8s.io", "v1", "customresourcedefinitions").unwrap();
    let unknown = kind.decode(&mut object).unwrap();
    kind.behaviour.default(&mut object);
    kind.behaviour.prepare_create(&mut object);
    (object, unknown)
}

fn validation_errors(object: &Value) -> Vec<String> {
    let kind = find("apiextensions.k8s.io", "v1", "customresourcedefinitions").unwrap();
    let errors = kind.behaviour.validate_create(object);
    errors.into_iter().map(|error| format!("{}: {}", error.field, error.detail)).collect()
}

#[test]
fn definitions_get_names_and_a_stored_version() {
    let (object, unknown) = decode_and_prepare(widgets_crd());
    assert_eq!((validation_errors(&object), unknown), (Vec::<String>::new(), Vec::new()));
    assert_eq!(object["spec"]["names"]["singular"], "widget");
    assert_eq!(object["spec"]["names"]["listKind"], "WidgetList");
    assert_eq!(object["spec"]["conversion"], json!({"strategy": "None"}));
    assert_eq!(object["status"], json!({"storedVersions": ["v1"]}));
    // Go serializes a whole number without a decimal point, so `1.0` must become `1`.
    let schema = &object["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    assert_eq!(schema["properties"]["spec"]["properties"]["size"]["minimum"].to_string(), "1");
}

#[test]
fn unknown_fields_are_found_in_all_parts_of_a_schema() {
    let mut object = widgets_crd();
    let schema = &mut object["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    schema["properties"]["spec"]["properties"] = json!({
        "list": {"type": "array", "items": {"type": "string", "typo": 1}},
        "map": {"type": "object", "additionalProperties": {"type": "string", "typo": 1}},
        "any": {"type": "object", "additionalProperties": true},
    });
    let (object, unknown) = decode_and_prepare(object);
    let prefix = "spec.versions[0].schema.openAPIV3Schema.properties.spec.properties";
    let expected =
        [format!("{prefix}.list.items.typo"), format!("{prefix}.map.additionalProperties.typo")];
    assert_eq!(unknown, expected);
    assert_eq!(validation_errors(&object), Vec::<String>::new());
}

#[test]
fn broken_definitions_are_refused() {
    let schema_path = "spec.validation.openAPIV3Schema";
    #[rustfmt::skip]
    let cases = [
        ("/metadata/name", json!("x.a.example"), r#"metadata.name: must be spec.names.plural+"."+spec.group"#.to_owned()),
        ("/spec/scope", json!("World"), r#"spec.scope: supported values: "Cluster", "Namespaced""#.to_owned()),
        ("/spec/versions/0/storage", json!(false), "spec.versions: must have exactly one version marked as storage version".to_owned()),
        ("/spec/versions/0/schema/openAPIV3Schema/type", json!(""), format!("{schema_path}.type: must not be empty at the root")),
        ("/spec/versions/0/schema/openAPIV3Schema/properties/spec/type", json!(""), format!("{schema_path}.properties[spec].type: must not be empty for specified object fields")),
        ("/spec/versions/0/schema", json!(null), "spec.versions[0].schema.openAPIV3Schema: schemas are required".to_owned()),
        ("/spec/names/listKind", json!("Widget"), "spec.names.listKind: kind and listKind may not be the same".to_owned()),
        ("/spec/conversion", json!({"strategy": "Webhook"}), "spec.conversion.webhookClientConfig: required when strategy is set to Webhook".to_owned()),
        ("/spec/versions/0/additionalPrinterColumns", json!([{"name": "A", "type": "string", "jsonPath": "spec"}]), "spec.additionalPrinterColumns[0].JSONPath: must be a simple json path starting with .".to_owned()),
        ("/spec/versions/0/selectableFields", json!([{"jsonPath": ".spec.colour"}]), "spec.selectableFields[0].jsonPath: is an invalid path: does not refer to a valid field".to_owned()),
        ("/spec/versions/0/subresources", json!({"scale": {"specReplicasPath": ".status.x", "statusReplicasPath": ".status.y"}}), "spec.subresources.scale.specReplicasPath: should be a json path under .spec".to_owned()),
        ("/spec/preserveUnknownFields", json!(true), "spec.preserveUnknownFields: cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead".to_owned()),
    ];
    for (pointer, value, expected) in cases {
        let mut object = widgets_crd();
        let (parent, name) = pointer.rsplit_once('/').unwrap();
        object.pointer_mut(parent).unwrap()[name] = value;
        let (object, _) = decode_and_prepare(object);
        assert!(
            validation_errors(&object).contains(&expected),
            "{pointer}: {:?}",
            validation_errors(&object)
        );
    }
}

#[test]
fn kinds_of_kubernetes_need_an_approval() {
    let mut object = widgets_crd();
    object["metadata"]["name"] = json!("widgets.x.k8s.io");
    object["spec"]["group"] = json!("x.k8s.io");
    let (mut object, _) = decode_and_prepare(object);
    assert!(
        validation_errors(&object)[0]
            .starts_with("metadata.annotations[api-approved.kubernetes.io]: ")
    );
    for (annotation, errors) in [("unapproved, a test", 0), ("https://a.example", 0), ("yes", 1)] {
        object["metadata"]["annotations"] = json!({"api-approved.kubernetes.io": annotation});
        assert_eq!(validation_errors(&object).len(), errors, "{annotation}");
    }
}

#[test]
fn what_storage_depends_on_is_immutable() {
    let kind = find("apiextensions.k8s.io", "v1", "customresourcedefinitions").unwrap();
    let (mut old, _) = decode_and_prepare(widgets_crd());
    old["status"]["conditions"] = json!([{"type": "Established", "status": "True"}]);
    let mut new = old.clone();
    new["spec"]["scope"] = json!("Cluster");
    new["spec"]["versions"][0]["name"] = json!("v2");
    kind.behaviour.prepare_update(&mut new, &old, Part::Main);
    assert_eq!(new["metadata"]["generation"], 2);
    assert_eq!(new["status"]["storedVersions"], json!(["v1", "v2"]));
    let errors = kind.behaviour.validate_update(&new, &old, Part::Main);
    let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
    assert_eq!(fields, ["status.storedVersions[0]", "spec.scope"]);
}

#[test]
fn a_deletion_waits_for_the_objects() {
    let kind = find("apiextensions.k8s.io", "v1", "customresourcedefinitions").unwrap();
    let (mut object, _) = decode_and_prepare(widgets_crd());
    kind.behaviour.prepare_delete(&mut object, "2026-01-01T00:00:00Z");
    let finalizers = json!(["customresourcecleanup.apiextensions.k8s.io"]);
    assert_eq!(object["metadata"]["finalizers"], finalizers);
    assert_eq!(object["status"]["conditions"][0]["reason"], "InstanceDeletionPending");
}
