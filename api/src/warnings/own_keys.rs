//! Warns about mistakes in Skiff's own labels and annotations: an unknown value, or a key in the
//! wrong place. Also warns about the TLS options of a listener that are not Skiff's.
//!
//! The code that reads such a key compares its value with exact words, but Kubernetes accepts any
//! value. Without a warning, a mistake such as `skiff.dev/mesh=true` would go unnoticed, and the
//! mesh would protect nothing.
//!
//! Left out: keys whose value is a name or a list, and keys that only Skiff's components use.

use serde_json::Value;

use super::Warnings;
use super::without_effect::for_each_value_at;
use crate::field::Path;
use crate::gateway::{self, authority};
use crate::volume_snapshot::{DEFAULT_PAUSE_LIMIT, PAUSE_LIMIT, parse_pause_limit};
use crate::{mesh, meta, node, volume};

/// Says where Skiff looks for one of its `skiff.dev/` settings in an object: in the labels, the
/// annotations or the TLS options.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyLocation {
    Label,
    Annotation,
    /// The map `tls.options` of a listener in a Gateway or ListenerSet.
    TlsOption,
}

/// One of Skiff's own labels, annotations or TLS options. It has a fixed set of valid values.
struct SkiffKey {
    name: &'static str,
    location: KeyLocation,
    /// The kinds of objects on which Skiff reads this label, annotation or TLS option.
    kinds: &'static [&'static str],
    accepted_values: &'static [&'static str],
    /// Says what happens if the value is not in `accepted_values`. The text becomes part of the
    /// warning about such a value.
    effect_of_other_values: &'static str,
}

const TRUE_OR_FALSE: &[&str] = &["true", "false"];

const SKIFF_KEYS: &[SkiffKey] = &[
    SkiffKey {
        name: mesh::LABEL,
        location: KeyLocation::Label,
        kinds: &["Namespace", "Pod"],
        accepted_values: &[mesh::ENABLED, mesh::DISABLED],
        effect_of_other_values: "the label neither adds pods to the mesh nor removes them from the mesh",
    },
    SkiffKey {
        name: gateway::NODE_LABEL,
        location: KeyLocation::Label,
        kinds: &["Node"],
        accepted_values: TRUE_OR_FALSE,
        effect_of_other_values: "the gateway may still run on this node",
    },
    SkiffKey {
        name: "skiff.dev/tunnel",
        location: KeyLocation::Label,
        kinds: &["Node"],
        accepted_values: TRUE_OR_FALSE,
        effect_of_other_values: "the label does not send the pod traffic of this node through the tunnel",
    },
    SkiffKey {
        name: node::HOLLOW,
        location: KeyLocation::Label,
        kinds: &["Node"],
        accepted_values: &["true"],
        effect_of_other_values: "the node counts as a hollow node, which does not really run its pods, until you \
             remove the label",
    },
    SkiffKey {
        name: "skiff.dev/istio",
        location: KeyLocation::Label,
        kinds: &["CustomResourceDefinition"],
        accepted_values: &["translated"],
        effect_of_other_values: "the mesh ignores the objects of this kind",
    },
    SkiffKey {
        name: gateway::NGINX_DEFAULTS,
        location: KeyLocation::Annotation,
        kinds: &["Namespace"],
        accepted_values: TRUE_OR_FALSE,
        effect_of_other_values: "the annotation does not turn on the defaults of ingress-nginx",
    },
    SkiffKey {
        name: "skiff.dev/service-type",
        location: KeyLocation::Annotation,
        kinds: &["Gateway", "IngressClass"],
        accepted_values: &["NodePort", "ClusterIP", "LoadBalancer"],
        effect_of_other_values: "the gateway cannot create or update its Service",
    },
    SkiffKey {
        name: authority::OPTION,
        location: KeyLocation::TlsOption,
        kinds: &["Gateway", "ListenerSet"],
        accepted_values: TRUE_OR_FALSE,
        effect_of_other_values: "the listener gets no certificate from the ingress CA",
    },
    SkiffKey {
        name: volume::BACKUP,
        location: KeyLocation::Annotation,
        kinds: &["PersistentVolumeClaim", "PersistentVolume"],
        accepted_values: TRUE_OR_FALSE,
        effect_of_other_values: "the annotation does not exclude the volume's files from backups",
    },
    SkiffKey {
        name: volume::SIZE_ENFORCED,
        location: KeyLocation::Annotation,
        kinds: &["PersistentVolume"],
        accepted_values: &["true", "pending"],
        effect_of_other_values: "the volume's capacity counts as a size limit as long as the annotation exists",
    },
    SkiffKey {
        name: volume::CREATED,
        location: KeyLocation::Annotation,
        kinds: &["PersistentVolume"],
        accepted_values: &["true"],
        effect_of_other_values: "the volume's directory counts as already created as long as the annotation exists",
    },
];

const WORKLOADS: &[&str] =
    &["DaemonSet", "Deployment", "Job", "ReplicaSet", "ReplicationController", "StatefulSet"];

/// The places where objects contain templates. Each row has three columns: the kinds that contain
/// the template, the template's field path, and the kind that is created from the template.
const TEMPLATES: &[(&[&str], &str, &str)] = &[
    (WORKLOADS, "spec.template", "Pod"),
    (&["CronJob"], "spec.jobTemplate.spec.template", "Pod"),
    (&["PodTemplate"], "template", "Pod"),
    (&["StatefulSet"], "spec.volumeClaimTemplates[]", "PersistentVolumeClaim"),
    (&["Pod"], "spec.volumes[].ephemeral.volumeClaimTemplate", "PersistentVolumeClaim"),
];

/// Warns about Skiff's labels and annotations that have an unknown value or are in the wrong place.
/// Checks both the object and the templates that it contains.
pub(super) fn check_skiff_keys(kind: &str, object: &Value, warnings: &mut Warnings) {
    check_object(kind, object, None, warnings);
}

/// Checks the `skiff.dev/` labels, annotations and TLS options in a custom resource of the Gateway
/// API. Other custom resources are not checked.
pub(super) fn check_custom_resource(object: &Value, warnings: &mut Warnings) {
    if let Some(gvk) = meta::gvk(object)
        && gvk.group == gateway::GROUP
    {
        check_skiff_keys(gvk.kind, object, warnings);
        if matches!(gvk.kind, "Gateway" | "ListenerSet") {
            check_unknown_tls_options(object, warnings);
        }
    }
}

/// Warns about each TLS option of a listener that is not one of Skiff's keys. Such an option may
/// restrict access, so the gateway closes the listener.
fn check_unknown_tls_options(object: &Value, warnings: &mut Warnings) {
    const WARNING: &str = "Skiff's gateway does not know this option, so it rejects all requests \
        at this listener; remove the option, unless another controller serves the Gateway";
    let known = [authority::OPTION, authority::HOSTS_OPTION];
    let field = KeyLocation::TlsOption.field_path();
    for_each_value_at(object, field, None, &mut |options, path| {
        let keys = options.as_object().into_iter().flat_map(|options| options.keys());
        for key in keys.filter(|key| !known.contains(&key.as_str())) {
            warnings.add_for_field(&format!("{path}[{key}]"), WARNING);
        }
    });
}

/// Checks the `skiff.dev/` labels, annotations and TLS options in `object` and in its templates.
/// `path` is `None` for a whole object, or the field path if `object` is itself a template.
fn check_object(kind: &str, object: &Value, path: Option<&Path<'_>>, warnings: &mut Warnings) {
    for key in SKIFF_KEYS.iter().filter(|key| key.kinds.contains(&kind)) {
        key.warn_if_key_invalid_or_misplaced(object, path, warnings);
    }
    if kind == "PersistentVolumeClaim" {
        check_pause_limit(object, path, warnings);
    }
    for (_, field, template_kind) in TEMPLATES.iter().filter(|(kinds, ..)| kinds.contains(&kind)) {
        for_each_value_at(object, field, path, &mut |template, template_path| {
            check_object(template_kind, template, Some(template_path), warnings);
            if *template_kind == "Pod" {
                check_mesh_label(object, template, template_path, warnings);
            }
        });
    }
}

/// Warns if a claim's limit for pauses is not a duration.
fn check_pause_limit(claim: &Value, path: Option<&Path<'_>>, warnings: &mut Warnings) {
    let field = KeyLocation::Annotation.field_path();
    for_each_value_at(claim, field, path, &mut |annotations, annotations_path| {
        let Some(value) = annotations.get(PAUSE_LIMIT).and_then(Value::as_str) else { return };
        if parse_pause_limit(value).is_none() {
            let problem = format!(
                "{value:?} is not a duration, so the limit remains {DEFAULT_PAUSE_LIMIT:?}; use a \
                 value such as \"30s\""
            );
            warnings.add_for_field(&format!("{annotations_path}[{PAUSE_LIMIT}]"), &problem);
        }
    });
}

/// Warns if a workload has the mesh label, but its pod template does not. This is a likely mistake
/// after `kubectl label deployment`, because pods do not inherit the workload's labels.
fn check_mesh_label(
    workload: &Value,
    template: &Value,
    template_path: &Path<'_>,
    warnings: &mut Warnings,
) {
    let has_label = |object: &Value| meta::label(object, mesh::LABEL).is_some();
    if has_label(workload) && !has_label(template) {
        let advice =
            format!("pods do not inherit this label; set it in {template_path}.metadata.labels");
        warnings.add_for_field(&format!("metadata.labels[{}]", mesh::LABEL), &advice);
    }
}

impl KeyLocation {
    /// Returns the field path of the map, such as `metadata.labels`.
    fn field_path(self) -> &'static str {
        match self {
            Self::Label => "metadata.labels",
            Self::Annotation => "metadata.annotations",
            Self::TlsOption => "spec.listeners[].tls.options",
        }
    }
}

impl SkiffKey {
    fn warn_if_key_invalid_or_misplaced(
        &self,
        object: &Value,
        path: Option<&Path<'_>>,
        warnings: &mut Warnings,
    ) {
        let name = self.name;
        let right_field = self.location.field_path();
        let mut is_in_right_place = false;
        for_each_value_at(object, right_field, path, &mut |map, map_path| {
            let Some(value) = map.get(name).and_then(Value::as_str) else { return };
            is_in_right_place = true;
            if let Some(problem) = self.unknown_value_warning(value) {
                warnings.add_for_field(&format!("{map_path}[{name}]"), &problem);
            }
        });
        if is_in_right_place {
            return;
        }

        let wrong_place = match self.location {
            KeyLocation::Label | KeyLocation::TlsOption => KeyLocation::Annotation,
            KeyLocation::Annotation => KeyLocation::Label,
        };
        for_each_value_at(object, wrong_place.field_path(), path, &mut |map, map_path| {
            if map.get(name).is_some() {
                let choices = self.format_accepted_values();
                let problem = format!(
                    "Skiff ignores this key here; set it in {right_field} instead, with the \
                     value {choices}"
                );
                warnings.add_for_field(&format!("{map_path}[{name}]"), &problem);
            }
        });
    }

    fn unknown_value_warning(&self, value: &str) -> Option<String> {
        if self.accepted_values.contains(&value) {
            return None;
        }
        let outcome = self.effect_of_other_values;
        Some(format!(
            "Skiff does not know the value {value:?}, so {outcome}; use {}",
            self.format_accepted_values()
        ))
    }

    /// Formats the accepted values for a warning, such as `"true" or "false"`.
    fn format_accepted_values(&self) -> String {
        let quoted = self.accepted_values.iter().map(|value| format!("{value:?}"));
        Vec::from_iter(quoted).join(" or ")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::catalogue;

    fn warnings_about(kind: &str, object: &Value) -> Vec<String> {
        let mut warnings = Warnings::default();
        check_skiff_keys(kind, object, &mut warnings);
        warnings.0
    }

    #[test]
    fn every_key_warns_of_unknown_values_only() {
        for key in SKIFF_KEYS {
            let object_with = |value: &str| match key.location {
                KeyLocation::Label => json!({"metadata": {"labels": {key.name: value}}}),
                KeyLocation::Annotation => json!({"metadata": {"annotations": {key.name: value}}}),
                KeyLocation::TlsOption => {
                    json!({"spec": {"listeners": [{"tls": {"options": {key.name: value}}}]}})
                }
            };
            for kind in key.kinds {
                for value in key.accepted_values {
                    assert_eq!(warnings_about(kind, &object_with(value)), [""; 0]);
                }
                for value in ["True", "yes", ""] {
                    let warnings = warnings_about(kind, &object_with(value));
                    assert_eq!(warnings.len(), 1, "{}={value} on a {kind}", key.name);
                }
            }
        }
    }

    #[test]
    fn templates_and_misplaced_keys_are_found() {
        let pod = json!({"metadata": {"labels": {mesh::LABEL: "true"}}});
        let claim = json!({"metadata": {"annotations": {"skiff.dev/backup": "no"}}});
        let volume = json!({"ephemeral": {"volumeClaimTemplate": claim}});
        let cases = [
            ("Deployment", json!({"spec": {"template": pod}}), "spec.template.metadata.labels["),
            (
                "CronJob",
                json!({"spec": {"jobTemplate": {"spec": {"template": pod}}}}),
                "spec.jobTemplate.spec.template.metadata.labels[",
            ),
            (
                "StatefulSet",
                json!({"spec": {"volumeClaimTemplates": [claim]}}),
                "spec.volumeClaimTemplates[0].metadata.annotations[",
            ),
            (
                "PersistentVolumeClaim",
                json!({"metadata": {"annotations": {PAUSE_LIMIT: "long"}}}),
                "is not a duration, so the limit remains 5s",
            ),
            ("Pod", json!({"spec": {"volumes": [volume]}}), "spec.volumes[0].ephemeral."),
            (
                "Deployment",
                json!({"metadata": {"labels": {mesh::LABEL: "enabled"}}, "spec": {"template": {}}}),
                "set it in spec.template.metadata.labels",
            ),
            (
                "Namespace",
                json!({"metadata": {"annotations": {mesh::LABEL: "enabled"}}}),
                "set it in metadata.labels",
            ),
        ];
        for (kind, object, expected) in cases {
            let warnings = warnings_about(kind, &object);
            assert!(matches!(&warnings[..], [only] if only.contains(expected)), "{warnings:?}");
        }
    }

    #[test]
    fn a_write_warns_when_it_sets_the_value() {
        let namespaces = catalogue::find("", "v1", "namespaces").unwrap();
        let plain = json!({"metadata": {}});
        let labelled = json!({"metadata": {"labels": {mesh::LABEL: "true"}}});
        let expected = "metadata.labels[skiff.dev/mesh]: Skiff does not know the value \"true\", so the \
             label neither adds pods to the mesh nor removes them from the mesh; use \
             \"enabled\" or \"disabled\"";
        assert_eq!(Warnings::about_write(namespaces, &labelled, None), [expected]);
        assert_eq!(Warnings::about_write(namespaces, &labelled, Some(&plain)), [expected]);

        let gateway = json!({
            "apiVersion": "gateway.networking.k8s.io/v1",
            "kind": "Gateway",
            "metadata": {"annotations": {"skiff.dev/service-type": "loadbalancer"}},
        });
        assert_eq!(Warnings::about_custom_write(&gateway, None).len(), 1);
    }
}
