//! Lists the fields where objects refer to other objects or repeat labels. Kustomize knows the same
//! fields.
//!
//! A path here is a JSON pointer without list indexes, so it covers every item of a list. If a kind
//! is written as `GROUP/KIND`, custom resources with the same kind name in another group do not
//! match.

use serde_json::Value;
use skiff_api::untyped::{Place as _, text};

use super::resource::group_and_version;

/// The kinds that have the field `spec.replicas`, separated by spaces.
pub(super) const SCALABLE_KINDS: &str = "Deployment StatefulSet ReplicaSet ReplicationController";

/// The references in a pod spec. Each entry has the referenced kind and the path of the field that
/// contains the name.
const POD_REFERENCES: [(&str, &str); 8] = [
    ("ServiceAccount", "serviceAccountName"),
    ("PriorityClass", "priorityClassName"),
    ("PersistentVolumeClaim", "volumes/persistentVolumeClaim/claimName"),
    ("ConfigMap", "volumes/configMap/name"),
    ("ConfigMap", "volumes/projected/sources/configMap/name"),
    ("Secret", "volumes/secret/secretName"),
    ("Secret", "volumes/projected/sources/secret/name"),
    ("Secret", "imagePullSecrets/name"),
];

/// The references in a container. Each entry has the referenced kind and the path of the field that
/// contains the name.
const CONTAINER_REFERENCES: [(&str, &str); 4] = [
    ("ConfigMap", "envFrom/configMapRef/name"),
    ("ConfigMap", "env/valueFrom/configMapKeyRef/name"),
    ("Secret", "envFrom/secretRef/name"),
    ("Secret", "env/valueFrom/secretKeyRef/name"),
];

/// The references outside pod specs. Each entry has the kinds that contain the reference, the
/// referenced kind, and the path of the reference.
#[rustfmt::skip]
const OBJECT_REFERENCES: [(&str, &str, &str); 27] = [
    ("MutatingWebhookConfiguration ValidatingWebhookConfiguration", "Service", "webhooks/clientConfig/service"),
    ("APIService", "Service", "spec/service/name"),
    ("Node", "ConfigMap", "spec/configSource/configMap"),
    ("serving.knative.dev/Service", "Secret", "spec/template/spec/containers/env/valueFrom/secretKeyRef/name"),
    ("StorageClass", "Secret", "parameters/secretName"),
    ("StorageClass", "Secret", "parameters/adminSecretName"),
    ("StorageClass", "Secret", "parameters/userSecretName"),
    ("StorageClass", "Secret", "parameters/secretRef"),
    ("PersistentVolume", "Secret", "spec/azureFile/secretName"),
    ("StatefulSet", "Service", "spec/serviceName"),
    ("StatefulSet", "StorageClass", "spec/volumeClaimTemplates/spec/storageClassName"),
    ("PersistentVolume PersistentVolumeClaim", "StorageClass", "spec/storageClassName"),
    ("PersistentVolumeClaim", "PersistentVolume", "spec/volumeName"),
    ("ServiceAccount", "Secret", "imagePullSecrets/name"),
    ("Role ClusterRole", "ConfigMap", "rules/resourceNames"),
    ("Role ClusterRole", "Secret", "rules/resourceNames"),
    ("ClusterRole", "PersistentVolume", "rules/resourceNames"),
    ("Ingress", "Service", "spec/defaultBackend/service/name"),
    ("Ingress", "Service", "spec/rules/http/paths/backend/service/name"),
    ("Ingress", "Service", "spec/backend/serviceName"),
    ("Ingress", "Service", "spec/rules/http/paths/backend/serviceName"),
    ("Ingress", "Secret", "spec/tls/secretName"),
    ("Ingress", "Secret", "metadata/annotations/ingress.kubernetes.io~1auth-secret"),
    ("Ingress", "Secret", "metadata/annotations/nginx.ingress.kubernetes.io~1auth-secret"),
    ("Ingress", "Secret", "metadata/annotations/nginx.ingress.kubernetes.io~1auth-tls-secret"),
    ("Ingress", "ConfigMap", "metadata/annotations/nginx.ingress.kubernetes.io~1fastcgi-params-configmap"),
    ("ValidatingAdmissionPolicyBinding", "ValidatingAdmissionPolicy", "spec/policyName"),
];

/// The pod selectors that an object may leave out. A kustomization adds its labels to such a
/// selector only if the object already has the selector. Each entry lists the kinds that can have
/// the selector, and the path of the selector's labels.
#[rustfmt::skip]
const OPTIONAL_SELECTORS: [(&str, &str); 10] = [
    ("batch/Job policy/PodDisruptionBudget", "spec/selector/matchLabels"),
    ("batch/CronJob", "spec/jobTemplate/spec/selector/matchLabels"),
    ("networking.k8s.io/NetworkPolicy", "spec/podSelector/matchLabels"),
    ("networking.k8s.io/NetworkPolicy", "spec/ingress/from/podSelector/matchLabels"),
    ("networking.k8s.io/NetworkPolicy", "spec/egress/to/podSelector/matchLabels"),
    ("apps/Deployment apps/StatefulSet", "spec/template/spec/topologySpreadConstraints/labelSelector/matchLabels"),
    ("apps/Deployment apps/StatefulSet", "spec/template/spec/affinity/podAffinity/requiredDuringSchedulingIgnoredDuringExecution/labelSelector/matchLabels"),
    ("apps/Deployment apps/StatefulSet", "spec/template/spec/affinity/podAffinity/preferredDuringSchedulingIgnoredDuringExecution/podAffinityTerm/labelSelector/matchLabels"),
    ("apps/Deployment apps/StatefulSet", "spec/template/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution/labelSelector/matchLabels"),
    ("apps/Deployment apps/StatefulSet", "spec/template/spec/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/podAffinityTerm/labelSelector/matchLabels"),
];

/// Calls `edit` with each value at `path`. Missing fields are skipped, not created.
pub(super) fn for_each_at_path(value: &mut Value, path: &str, edit: &mut dyn FnMut(&mut Value)) {
    let (field, remaining_path) = path.split_once('/').unwrap_or((path, ""));
    match value {
        Value::Null => {}
        Value::Array(items) => items.iter_mut().for_each(|item| for_each_at_path(item, path, edit)),
        _ if path.is_empty() => edit(value),
        _ => {
            if let Some(inner) = value.get_mut(field.replace("~1", "/")) {
                for_each_at_path(inner, remaining_path, edit);
            }
        }
    }
}

/// Calls `edit` with each pod template and Job template of a workload. A missing template is
/// created first.
pub(super) fn for_each_template(object: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
    let workloads =
        "Deployment ReplicaSet DaemonSet ReplicationController apps/StatefulSet batch/Job";
    if has_kind_in(object, workloads) {
        edit(object.place(&["spec", "template"]));
    } else if has_kind_in(object, "batch/CronJob") {
        edit(object.place(&["spec", "jobTemplate"]));
        edit(object.place(&["spec", "jobTemplate", "spec", "template"]));
    }
}

/// Calls `edit` with the labels of each pod selector in the object. For a Service, a Deployment and
/// similar kinds, a missing `spec.selector` is created first.
pub(super) fn for_each_selector(object: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
    if object["apiVersion"] == "v1" && has_kind_in(object, "Service ReplicationController") {
        edit(object.place(&["spec", "selector"]));
    } else if has_kind_in(object, "Deployment ReplicaSet apps/StatefulSet DaemonSet") {
        edit(object.place(&["spec", "selector", "matchLabels"]));
    }
    for (kinds, path) in OPTIONAL_SELECTORS {
        if has_kind_in(object, kinds) {
            for_each_at_path(object, path, edit);
        }
    }
}

/// Calls `edit` with the image of each volume, and of each container at any depth.
pub(super) fn for_each_image(object: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
    fn for_each_container_image(value: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
        match value {
            Value::Array(items) => {
                items.iter_mut().for_each(|item| for_each_container_image(item, edit))
            }
            Value::Object(fields) => {
                for (field, inner) in fields {
                    if inner.is_array() && (field == "containers" || field == "initContainers") {
                        for_each_at_path(inner, "image", edit);
                    }
                    for_each_container_image(inner, edit);
                }
            }
            _ => {}
        }
    }
    if object["kind"] != "CustomResourceDefinition" {
        for_each_container_image(object, edit);
        for_each_at_path(object, "spec/volumes/image/reference", edit);
        for_each_at_path(object, "spec/template/spec/volumes/image/reference", edit);
    }
}

/// Calls `edit` for each reference to another object. `edit` receives the referenced kind and the
/// reference itself.
pub(super) fn for_each_reference(object: &mut Value, edit: &mut impl FnMut(&str, &mut Value)) {
    let in_containers = ["containers/", "initContainers/"]
        .into_iter()
        .flat_map(|list| CONTAINER_REFERENCES.map(|reference| (list, reference)));
    for (list, (kind, path)) in in_containers.chain(POD_REFERENCES.map(|reference| ("", reference)))
    {
        if let Some(spec) = pod_spec_path(object, kind) {
            for_each_at_path(object, &format!("{spec}/{list}{path}"), &mut |name| edit(kind, name));
        }
    }
    for (kinds, kind, path) in OBJECT_REFERENCES {
        if has_kind_in(object, kinds) {
            for_each_at_path(object, path, &mut |name| edit(kind, name));
        }
    }
    // Some references have their own `kind` field, which says what type of object they point to. An
    // example is the `roleRef` of a RoleBinding. For a binding's `subjects`, `edit` receives the
    // whole subject instead of only its name, because the subject also has a namespace.
    for (kinds, referenced_kinds, path, name_path) in [
        ("RoleBinding ClusterRoleBinding", "ServiceAccount", "subjects", ""),
        ("RoleBinding ClusterRoleBinding", "Role ClusterRole", "roleRef", "name"),
        ("HorizontalPodAutoscaler", SCALABLE_KINDS, "spec/scaleTargetRef", "name"),
    ] {
        if has_kind_in(object, kinds) {
            for_each_at_path(object, path, &mut |reference| {
                if let Some(kind) =
                    referenced_kinds.split(' ').find(|kind| reference["kind"] == *kind)
                {
                    for_each_at_path(reference, name_path, &mut |name| edit(kind, name));
                }
            });
        }
    }
}

/// Returns the path of the object's pod spec. Returns `None` if the object has no pod spec, or if
/// Kustomize does not update references to `referenced_kind` in it.
fn pod_spec_path(object: &Value, referenced_kind: &str) -> Option<&'static str> {
    match (text(&object["kind"]), matches!(referenced_kind, "ConfigMap" | "Secret")) {
        ("Pod", _) => Some("spec"),
        ("PodTemplate", true) => Some("template/spec"),
        ("CronJob", _) => Some("spec/jobTemplate/spec/template/spec"),
        ("Deployment" | "StatefulSet" | "DaemonSet" | "Job", _)
        | ("ReplicaSet", true)
        | ("ReplicationController", false) => Some("spec/template/spec"),
        _ => None,
    }
}

/// Returns whether the object's kind is in `kinds`, which is a list separated by spaces.
pub(super) fn has_kind_in(object: &Value, kinds: &str) -> bool {
    let (group, _) = group_and_version(object);
    let kind = text(&object["kind"]);
    kinds.split(' ').any(|listed| match listed.split_once('/') {
        Some((listed_group, listed_kind)) => listed_group == group && listed_kind == kind,
        None => listed == kind,
    })
}
