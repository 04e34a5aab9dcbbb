//! Places in objects that refer to others or repeat labels, as Kustomize knows them.
//!
//! A path is a JSON pointer without indexes: it goes through every item of a list.

use serde_json::Value;
use skiff_api::untyped::Place as _;

use super::text;

/// References in a pod's spec: the kind that is meant, and the path of its name.
const IN_PODS: [(&str, &str); 8] = [
    ("ServiceAccount", "serviceAccountName"),
    ("PriorityClass", "priorityClassName"),
    ("PersistentVolumeClaim", "volumes/persistentVolumeClaim/claimName"),
    ("ConfigMap", "volumes/configMap/name"),
    ("ConfigMap", "volumes/projected/sources/configMap/name"),
    ("Secret", "volumes/secret/secretName"),
    ("Secret", "volumes/projected/sources/secret/name"),
    ("Secret", "imagePullSecrets/name"),
];

/// The same in a container.
const IN_CONTAINERS: [(&str, &str); 4] = [
    ("ConfigMap", "envFrom/configMapRef/name"),
    ("ConfigMap", "env/valueFrom/configMapKeyRef/name"),
    ("Secret", "envFrom/secretRef/name"),
    ("Secret", "env/valueFrom/secretKeyRef/name"),
];

/// Other references: the kinds that have them, the kind that is meant, and the path.
#[rustfmt::skip]
const IN_OBJECTS: [(&str, &str, &str); 17] = [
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
    ("ValidatingAdmissionPolicyBinding", "ValidatingAdmissionPolicy", "spec/policyName"),
];

/// Labels that select pods, if they are there: the kinds that have them, and the path.
#[rustfmt::skip]
const SELECTORS: [(&str, &str); 10] = [
    ("Job PodDisruptionBudget", "spec/selector/matchLabels"),
    ("CronJob", "spec/jobTemplate/spec/selector/matchLabels"),
    ("NetworkPolicy", "spec/podSelector/matchLabels"),
    ("NetworkPolicy", "spec/ingress/from/podSelector/matchLabels"),
    ("NetworkPolicy", "spec/egress/to/podSelector/matchLabels"),
    ("Deployment StatefulSet", "spec/template/spec/topologySpreadConstraints/labelSelector/matchLabels"),
    ("Deployment StatefulSet", "spec/template/spec/affinity/podAffinity/requiredDuringSchedulingIgnoredDuringExecution/labelSelector/matchLabels"),
    ("Deployment StatefulSet", "spec/template/spec/affinity/podAffinity/preferredDuringSchedulingIgnoredDuringExecution/podAffinityTerm/labelSelector/matchLabels"),
    ("Deployment StatefulSet", "spec/template/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution/labelSelector/matchLabels"),
    ("Deployment StatefulSet", "spec/template/spec/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/podAffinityTerm/labelSelector/matchLabels"),
];

/// Calls `edit` with each value at `path`. Adds no missing fields.
pub(super) fn visit(value: &mut Value, path: &str, edit: &mut dyn FnMut(&mut Value)) {
    let (field, rest) = path.split_once('/').unwrap_or((path, ""));
    match value {
        Value::Null => {}
        Value::Array(items) => items.iter_mut().for_each(|item| visit(item, path, edit)),
        _ if path.is_empty() => edit(value),
        _ => {
            if let Some(inner) = value.get_mut(field.replace("~1", "/")) {
                visit(inner, rest, edit);
            }
        }
    }
}

/// Calls `edit` with each template of pods or Jobs.
pub(super) fn for_each_template(object: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
    for path in ["spec/template", "spec/jobTemplate", "spec/jobTemplate/spec/template"] {
        visit(object, path, &mut |template| {
            if template["spec"].is_object() {
                edit(template);
            }
        });
    }
}

/// Calls `edit` with the labels of each selector of pods. A missing main selector is added.
pub(super) fn for_each_selector(object: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
    if object["apiVersion"] == "v1" && is_one_of(object, "Service ReplicationController") {
        edit(object.place(&["spec", "selector"]));
    } else if is_one_of(object, "Deployment ReplicaSet StatefulSet DaemonSet") {
        edit(object.place(&["spec", "selector", "matchLabels"]));
    }
    for (kinds, path) in SELECTORS {
        if is_one_of(object, kinds) {
            visit(object, path, edit);
        }
    }
}

/// Calls `edit` with each container.
pub(super) fn for_each_container(object: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
    for_each_pod_spec(object, &mut |spec| {
        visit(spec, "initContainers", edit);
        visit(spec, "containers", edit);
    });
}

/// Calls `edit` with the kind, the namespace if it has one, and the name of each reference.
pub(super) fn for_each_reference(
    object: &mut Value,
    edit: &mut impl FnMut(&str, Option<&str>, &mut Value),
) {
    for_each_pod_spec(object, &mut |spec| {
        for (kind, path) in IN_PODS {
            visit(spec, path, &mut |name| edit(kind, None, name));
        }
    });
    for_each_container(object, &mut |container| {
        for (kind, path) in IN_CONTAINERS {
            visit(container, path, &mut |name| edit(kind, None, name));
        }
    });
    for (kinds, kind, path) in IN_OBJECTS {
        if is_one_of(object, kinds) {
            visit(object, path, &mut |name| edit(kind, None, name));
        }
    }
    // These state the kind that they mean.
    for path in ["subjects", "roleRef", "spec/scaleTargetRef"] {
        visit(object, path, &mut |reference| {
            let kind = text(&reference["kind"]);
            let namespace = reference["namespace"].as_str().map(str::to_owned);
            visit(reference, "name", &mut |name| edit(&kind, namespace.as_deref(), name));
        });
    }
}

fn for_each_pod_spec(object: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
    if object["kind"] == "Pod" {
        visit(object, "spec", edit);
    }
    for_each_template(object, &mut |template| visit(template, "spec", edit));
}

fn is_one_of(object: &Value, kinds: &str) -> bool {
    kinds.split(' ').any(|kind| object["kind"] == kind)
}
