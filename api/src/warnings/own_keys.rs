//! Warnings about values of Skiff's own labels and annotations that Skiff does not understand.
//!
//! The code that reads such a key compares its value with exact words. Any other value is valid
//! in Kubernetes, so without a warning `skiff.dev/mesh=true` would silently protect nothing.
//!
//! Left out: keys whose value is a name or a list, and keys that only Skiff's components use.

use serde_json::Value;

use super::Warnings;
use super::without_effect::find;
use crate::field::Path;
use crate::gateway::{self, authority};
use crate::{mesh, meta, node, volume};

/// The map that a key belongs in.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Label,
    Annotation,
    /// `tls.options` of a listener.
    TlsOption,
}

/// One of Skiff's keys that has a fixed set of values.
struct OwnKey {
    name: &'static str,
    place: Place,
    /// The kinds on which Skiff reads the key.
    kinds: &'static [&'static str],
    accepted: &'static [&'static str],
    /// What happens with any other value.
    otherwise: &'static str,
}

const TRUE_OR_FALSE: &[&str] = &["true", "false"];

const KEYS: &[OwnKey] = &[
    OwnKey {
        name: mesh::LABEL,
        place: Place::Label,
        kinds: &["Namespace", "Pod"],
        accepted: &[mesh::ENABLED, mesh::DISABLED],
        otherwise: "it neither adds pods to the mesh nor takes them out",
    },
    OwnKey {
        name: gateway::NODE_LABEL,
        place: Place::Label,
        kinds: &["Node"],
        accepted: TRUE_OR_FALSE,
        otherwise: "the gateway may still run on this node",
    },
    OwnKey {
        name: "skiff.dev/tunnel",
        place: Place::Label,
        kinds: &["Node"],
        accepted: TRUE_OR_FALSE,
        otherwise: "it does not send the pod traffic of this node through the tunnel",
    },
    OwnKey {
        name: node::HOLLOW,
        place: Place::Label,
        kinds: &["Node"],
        accepted: &["true"],
        otherwise: "the node counts as hollow until you remove the label",
    },
    OwnKey {
        name: "skiff.dev/istio",
        place: Place::Label,
        kinds: &["CustomResourceDefinition"],
        accepted: &["translated"],
        otherwise: "the mesh does not obey the objects of this kind",
    },
    OwnKey {
        name: gateway::NGINX_DEFAULTS,
        place: Place::Annotation,
        kinds: &["Namespace"],
        accepted: TRUE_OR_FALSE,
        otherwise: "it does not turn on the defaults of ingress-nginx",
    },
    OwnKey {
        name: "skiff.dev/service-type",
        place: Place::Annotation,
        kinds: &["Gateway", "IngressClass"],
        accepted: &["NodePort", "ClusterIP", "LoadBalancer"],
        otherwise: "the gateway cannot create or update its Service",
    },
    OwnKey {
        name: authority::OPTION,
        place: Place::TlsOption,
        kinds: &["Gateway", "ListenerSet"],
        accepted: TRUE_OR_FALSE,
        otherwise: "the listener gets no certificate from the ingress CA",
    },
    OwnKey {
        name: volume::BACKUP,
        place: Place::Annotation,
        kinds: &["PersistentVolumeClaim", "PersistentVolume"],
        accepted: TRUE_OR_FALSE,
        otherwise: "it does not leave the volume's files out of backups",
    },
    OwnKey {
        name: volume::SIZE_ENFORCED,
        place: Place::Annotation,
        kinds: &["PersistentVolume"],
        accepted: &["true", "pending"],
        otherwise: "the capacity counts as a limit as long as the annotation exists",
    },
    OwnKey {
        name: volume::CREATED,
        place: Place::Annotation,
        kinds: &["PersistentVolume"],
        accepted: &["true"],
        otherwise: "the directory counts as created as long as the annotation exists",
    },
];

const WORKLOADS: &[&str] =
    &["DaemonSet", "Deployment", "Job", "ReplicaSet", "ReplicationController", "StatefulSet"];

/// The kinds that contain a template, the template's field, and the kind that is made from it.
const TEMPLATES: &[(&[&str], &str, &str)] = &[
    (WORKLOADS, "spec.template", "Pod"),
    (&["CronJob"], "spec.jobTemplate.spec.template", "Pod"),
    (&["PodTemplate"], "template", "Pod"),
    (&["StatefulSet"], "spec.volumeClaimTemplates[]", "PersistentVolumeClaim"),
    (&["Pod"], "spec.volumes[].ephemeral.volumeClaimTemplate", "PersistentVolumeClaim"),
];

/// Warns about Skiff's keys in an object, and in the templates that the object contains.
pub(super) fn warn(kind: &str, object: &Value, warnings: &mut Warnings) {
    check_object(kind, object, None, warnings);
}

/// Warns about a custom object, if its kind is one of the Gateway API.
pub(super) fn custom(object: &Value, warnings: &mut Warnings) {
    if let Some(gvk) = meta::gvk(object)
        && gvk.group == gateway::GROUP
    {
        warn(gvk.kind, object, warnings);
    }
}

/// Checks a whole object, or the template at `path`.
fn check_object(kind: &str, object: &Value, path: Option<&Path<'_>>, warnings: &mut Warnings) {
    for key in KEYS.iter().filter(|key| key.kinds.contains(&kind)) {
        key.check(object, path, warnings);
    }
    for (_, field, template_kind) in TEMPLATES.iter().filter(|(kinds, ..)| kinds.contains(&kind)) {
        find(object, field, path, &mut |template, template_path| {
            check_object(template_kind, template, Some(template_path), warnings);
            if *template_kind == "Pod" {
                check_mesh_label(object, template, template_path, warnings);
            }
        });
    }
}

/// `kubectl label deployment` is a likely mistake, because pods do not inherit that label.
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
        warnings.at(&format!("metadata.labels[{}]", mesh::LABEL), &advice);
    }
}

impl Place {
    /// The field of the map.
    fn field(self) -> &'static str {
        match self {
            Self::Label => "metadata.labels",
            Self::Annotation => "metadata.annotations",
            Self::TlsOption => "spec.listeners[].tls.options",
        }
    }
}

impl OwnKey {
    fn check(&self, object: &Value, path: Option<&Path<'_>>, warnings: &mut Warnings) {
        let name = self.name;
        let right_field = self.place.field();
        let mut is_in_right_place = false;
        find(object, right_field, path, &mut |map, map_path| {
            let Some(value) = map.get(name).and_then(Value::as_str) else { return };
            is_in_right_place = true;
            if let Some(problem) = self.problem_with(value) {
                warnings.at(&format!("{map_path}[{name}]"), &problem);
            }
        });
        if is_in_right_place {
            return;
        }

        let wrong_place = match self.place {
            Place::Label | Place::TlsOption => Place::Annotation,
            Place::Annotation => Place::Label,
        };
        find(object, wrong_place.field(), path, &mut |map, map_path| {
            if map.get(name).is_some() {
                let choices = self.choices();
                let problem =
                    format!("Skiff ignores this key here; set it in {right_field}, to {choices}");
                warnings.at(&format!("{map_path}[{name}]"), &problem);
            }
        });
    }

    fn problem_with(&self, value: &str) -> Option<String> {
        if self.accepted.contains(&value) {
            return None;
        }
        let outcome = self.otherwise;
        Some(format!(
            "Skiff does not know the value {value:?}, so {outcome}; use {}",
            self.choices()
        ))
    }

    /// The accepted values, such as `"true" or "false"`.
    fn choices(&self) -> String {
        let quoted = self.accepted.iter().map(|value| format!("{value:?}"));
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
        warn(kind, object, &mut warnings);
        warnings.0
    }

    #[test]
    fn every_key_warns_of_unknown_values_only() {
        for key in KEYS {
            let object_with = |value: &str| match key.place {
                Place::Label => json!({"metadata": {"labels": {key.name: value}}}),
                Place::Annotation => json!({"metadata": {"annotations": {key.name: value}}}),
                Place::TlsOption => {
                    json!({"spec": {"listeners": [{"tls": {"options": {key.name: value}}}]}})
                }
            };
            for kind in key.kinds {
                for value in key.accepted {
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
        let expected = "metadata.labels[skiff.dev/mesh]: Skiff does not know the value \"true\", so \
            it neither adds pods to the mesh nor takes them out; use \"enabled\" or \"disabled\"";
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
