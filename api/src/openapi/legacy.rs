//! Builds OpenAPI schemas for API versions that Kubernetes has removed, but that Skiff still
//! serves.
//!
//! Such a schema starts as the schema of the current version, and is edited where the two versions
//! differ. Old clients validate a manifest against the schema before they send it. The schema must
//! therefore allow everything that `versions::convert` accepts. Examples are a workload without a
//! selector, and the old form of an Ingress backend. A type with many differences is described as
//! an object without fields. Clients accept any content for such an object.
//!
//! The old versions of the device API are left out, because clients of that time already leave
//! validation to the server.

use serde_json::{Map, Value, json};

use crate::catalogue::Resource;
use crate::untyped::Place as _;

/// Describes how the schemas of a removed API version differ from those of the current version.
struct SchemaDifference {
    /// The short names of the types that differ between the removed and the current API version.
    /// The list also includes all types that refer to those types.
    types: &'static [&'static str],
    /// Converts a type's schema from the current API version to the removed API version. It is
    /// called with a name and a schema: for the kind itself, and for each type in `types`.
    edit: fn(&str, &mut Value),
}

fn difference_from_current_version(resource: &Resource) -> Option<SchemaDifference> {
    let differs = |types, edit| Some(SchemaDifference { types, edit });
    match (resource.group, resource.version, resource.kind) {
        (_, "v1beta1", "Ingress") => differs(
            &[
                "IngressSpec",
                "IngressRule",
                "HTTPIngressRuleValue",
                "HTTPIngressPath",
                "IngressBackend",
            ],
            convert_ingress_schema_to_v1beta1,
        ),
        ("apps" | "extensions", "v1beta1" | "v1alpha1", kind) => match kind {
            "DaemonSet" => differs(&["DaemonSetSpec"], edit_legacy_workload),
            "Deployment" => differs(&["DeploymentSpec"], edit_legacy_workload),
            "ReplicaSet" => differs(&["ReplicaSetSpec"], edit_legacy_workload),
            "StatefulSet" | "PetSet" => differs(&["StatefulSetSpec"], edit_legacy_workload),
            "HorizontalPodAutoscaler" => {
                differs(&["HorizontalPodAutoscalerSpec"], edit_legacy_autoscaler)
            }
            "Job" => differs(&["JobSpec"], add_legacy_fields),
            _ => None,
        },
        (_, "v2beta1", "HorizontalPodAutoscaler") => differs(
            &[
                "HorizontalPodAutoscalerSpec",
                "HorizontalPodAutoscalerStatus",
                "MetricSpec",
                "MetricStatus",
            ],
            edit_legacy_metrics,
        ),
        ("admissionregistration.k8s.io", "v1beta1", "MutatingWebhookConfiguration") => {
            differs(&["MutatingWebhook"], make_v1_required_fields_optional)
        }
        ("admissionregistration.k8s.io", "v1beta1", "ValidatingWebhookConfiguration") => {
            differs(&["ValidatingWebhook"], make_v1_required_fields_optional)
        }
        (_, "v1beta1", "CertificateSigningRequest") => differs(
            &[
                "CertificateSigningRequestSpec",
                "CertificateSigningRequestStatus",
                "CertificateSigningRequestCondition",
            ],
            make_v1_required_fields_optional,
        ),
        (_, "v1beta1", "SubjectAccessReview" | "LocalSubjectAccessReview") => {
            differs(&["SubjectAccessReviewSpec"], add_legacy_fields)
        }
        (_, "v1beta1", "EndpointSlice") => differs(&["Endpoint"], add_legacy_fields),
        (_, "v1beta1", "Event") => differs(&[], convert_event_schema_to_v1beta1),
        (_, "v1beta1" | "v1beta2", "PriorityLevelConfiguration") => differs(
            &["PriorityLevelConfigurationSpec", "LimitedPriorityLevelConfiguration"],
            add_legacy_fields,
        ),
        (_, "v1alpha1", "ClusterRoleBinding" | "RoleBinding") => {
            differs(&["Subject"], add_legacy_fields)
        }
        (_, "v1alpha1", "RuntimeClass") => differs(&[], edit_legacy_runtime_class),
        _ => None,
    }
}

/// Adapts the OpenAPI schema of a kind to an API version that Kubernetes has removed.
///
/// `schema` is the kind's schema, and `name` is that schema's name. `definitions` contains the
/// types that the schema refers to. Some of these types were different in the removed version. Each
/// of them is replaced by an edited copy, whose name belongs to the removed version.
///
/// Returns a pair for each replaced type: the name of the copy, and the name of the current type.
pub(super) fn adapt_schemas_to_removed_version(
    resource: &Resource,
    name: &str,
    schema: &mut Value,
    definitions: &mut Map<String, Value>,
) -> Vec<(String, String)> {
    let Some(difference) = difference_from_current_version(resource) else { return Vec::new() };
    let Some(shape) = resource.behaviour.shape() else { return Vec::new() };
    let current_kind_name = shape.full_name();
    let prefix = |name: &str| match name.rfind('.') {
        Some(dot) => name[..=dot].to_owned(),
        None => String::new(),
    };
    let legacy_prefix = prefix(name);
    let current_prefix = prefix(&current_kind_name);
    (difference.edit)(resource.kind, schema);
    let mut names = Vec::new();
    for short_name in difference.types {
        let legacy_name = format!("{legacy_prefix}{short_name}");
        let current_name = format!("{current_prefix}{short_name}");
        if let Some(mut definition) = definitions.remove(&current_name) {
            (difference.edit)(short_name, &mut definition);
            definitions.insert(legacy_name.clone(), definition);
            names.push((legacy_name, current_name));
        }
    }
    redirect_references(schema, &names);
    definitions.values_mut().for_each(|definition| redirect_references(definition, &names));
    names
}

/// Replaces each `$ref` to a current type with a `$ref` to the removed version's copy of that type.
fn redirect_references(schema: &mut Value, names: &[(String, String)]) {
    match schema {
        Value::Array(items) => items.iter_mut().for_each(|item| redirect_references(item, names)),
        Value::Object(map) => {
            if let Some(Value::String(reference)) = map.get_mut("$ref")
                && let Some(target) = reference.strip_prefix("#/$defs/")
                && let Some((old, _)) = names.iter().find(|(_, current)| current == target)
            {
                *reference = format!("#/$defs/{old}");
            }
            map.values_mut().for_each(|value| redirect_references(value, names));
        }
        _ => {}
    }
}

/// Edits the schema of an old workload. The selector is optional, because it can be derived from
/// the pod template. The fields `rollbackTo` and `templateGeneration` are accepted but ignored.
fn edit_legacy_workload(name: &str, schema: &mut Value) {
    make_optional(schema, "selector");
    let properties = schema.place(&["properties"]);
    match name {
        "DeploymentSpec" => {
            properties.put(
                &["rollbackTo"],
                json!({
                    "description": "Ignored. Rolling back is a change of the template.",
                    "type": "object",
                    "properties": {"revision": {
                        "description": "The revision to roll back to.",
                        "type": "integer",
                        "format": "int64",
                    }},
                }),
            );
        }
        "DaemonSetSpec" => {
            properties.put(
                &["templateGeneration"],
                json!({
                    "description": "Ignored. ControllerRevisions count the templates.",
                    "type": "integer",
                    "format": "int64",
                }),
            );
        }
        _ => {}
    }
}

/// Edits the schemas of an old Ingress. A backend has `serviceName` and `servicePort`, and
/// `pathType` is optional.
fn convert_ingress_schema_to_v1beta1(name: &str, schema: &mut Value) {
    match name {
        "IngressSpec" => {
            if let Some(properties) = schema.place(&["properties"]).as_object_mut()
                && let Some(mut backend) = properties.remove("defaultBackend")
            {
                backend.put(&["description"], "The backend for requests that match no rule.");
                properties.insert("backend".into(), backend);
            }
        }
        "HTTPIngressPath" => make_optional(schema, "pathType"),
        "IngressBackend" => {
            if let Some(properties) = schema.place(&["properties"]).as_object_mut() {
                properties.remove("service");
                if let Some(resource) = properties.get_mut("resource") {
                    resource.put(
                        &["description"],
                        "An object of the same namespace, in place of a service.",
                    );
                }
                let name = json!({
                    "description": "Name of the service.",
                    "type": "string",
                });
                let port = json!({
                    "description": "Number or name of the port of the service.",
                    "$ref": "#/$defs/io.k8s.apimachinery.pkg.util.intstr.IntOrString",
                });
                properties.insert("serviceName".into(), name);
                properties.insert("servicePort".into(), port);
            }
        }
        _ => {}
    }
}

/// Edits the schema of the oldest HorizontalPodAutoscalers, which have the fields of
/// `autoscaling/v1` under different names.
fn edit_legacy_autoscaler(name: &str, schema: &mut Value) {
    if name == "HorizontalPodAutoscalerSpec" {
        for field in ["behavior", "metrics", "scaleTargetRef"] {
            remove_property(schema, field);
        }
        schema.put(&["properties", "scaleRef"], json!({"type": "object"}));
        schema.put(&["properties", "cpuUtilization"], json!({"type": "object"}));
    }
}

/// Allows any fields in the metrics of `autoscaling/v2beta1`, because their names differ from the
/// current ones.
fn edit_legacy_metrics(name: &str, schema: &mut Value) {
    if matches!(name, "MetricSpec" | "MetricStatus") {
        for source in ["containerResource", "external", "object", "pods", "resource"] {
            schema.put(&["properties", source], json!({"type": "object"}));
        }
    }
}

/// Makes fields optional if only version `v1` requires them.
fn make_v1_required_fields_optional(_: &str, schema: &mut Value) {
    for field in ["admissionReviewVersions", "sideEffects", "signerName", "status"] {
        make_optional(schema, field);
    }
}

/// Adds the fields that exist in a removed API version but not in the current types.
fn add_legacy_fields(name: &str, schema: &mut Value) {
    let (field, shape) = match name {
        "Endpoint" => {
            ("topology", json!({"type": "object", "additionalProperties": {"type": "string"}}))
        }
        "JobSpec" => ("autoSelector", json!({"type": "boolean"})),
        "LimitedPriorityLevelConfiguration" => {
            ("assuredConcurrencyShares", json!({"type": "integer", "format": "int32"}))
        }
        "Subject" => ("apiVersion", json!({"type": "string"})),
        "SubjectAccessReviewSpec" => {
            ("group", json!({"type": "array", "items": {"type": "string"}}))
        }
        _ => return,
    };
    schema.put(&["properties", field], shape);
}

/// Edits the schema of a `v1beta1` Event, whose field names differ from those of a core Event.
fn convert_event_schema_to_v1beta1(_: &str, schema: &mut Value) {
    for field in ["involvedObject", "message", "reportingComponent", "source"] {
        remove_property(schema, field);
    }
    for field in ["deprecatedSource", "regarding"] {
        schema.put(&["properties", field], json!({"type": "object"}));
    }
    for field in
        ["deprecatedFirstTimestamp", "deprecatedLastTimestamp", "note", "reportingController"]
    {
        schema.put(&["properties", field], json!({"type": "string"}));
    }
    schema.put(&["properties", "deprecatedCount"], json!({"type": "integer", "format": "int32"}));
}

/// Edits the schema of a `v1alpha1` RuntimeClass, which has its fields inside a `spec`.
fn edit_legacy_runtime_class(_: &str, schema: &mut Value) {
    for field in ["handler", "overhead", "scheduling"] {
        remove_property(schema, field);
    }
    schema.put(&["properties", "spec"], json!({"type": "object"}));
}

fn remove_property(schema: &mut Value, field: &str) {
    make_optional(schema, field);
    if let Some(properties) = schema.place(&["properties"]).as_object_mut() {
        properties.remove(field);
    }
}

/// Removes a field from the schema's list of `required` fields.
fn make_optional(schema: &mut Value, field: &str) {
    let Some(map) = schema.as_object_mut() else { return };
    if let Some(Value::Array(required)) = map.get_mut("required") {
        required.retain(|name| name != field);
        if required.is_empty() {
            map.remove("required");
        }
    }
}
