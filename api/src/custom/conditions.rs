//! Computes the status of a CustomResourceDefinition (CRD): its accepted names and conditions.
//!
//! A kind is served only after all of its names are accepted. A name is accepted if no other kind
//! of the API group uses it. A CRD keeps its accepted names, even if another CRD requests them
//! later. If a requested name is in use, the CRD gets the name when it becomes free.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::definition::Names;
use super::{ESTABLISHED, NAMES_ACCEPTED, TERMINATING};
use crate::conditions;
use crate::untyped::Place as _;

const APPROVAL_CONDITION: &str = "KubernetesAPIApprovalPolicyConformant";

/// The annotation that shows whether the Kubernetes project has approved a CRD in one of the
/// project's own API groups.
pub(crate) const APPROVED: &str = "api-approved.kubernetes.io";

/// The resource names and kind names that a CRD cannot get, because other kinds in the same API
/// group already use them.
#[derive(Debug, Default)]
pub struct Taken {
    /// Names of resources: plural names such as `widgets`, singular names such as `widget`, and
    /// short names.
    pub resources: HashSet<String>,
    /// Names of kinds, such as `Widget`, and of their lists, such as `WidgetList`.
    pub kinds: HashSet<String>,
}

impl Taken {
    /// Marks the names in `names` as in use, so that no other CRD of the API group can get them.
    /// This covers the plural, the singular, the short names, the kind and the list kind.
    pub fn add(&mut self, names: &Names) {
        let resources = [&names.plural, &names.singular].into_iter().chain(&names.short_names);
        self.resources.extend(resources.filter(|name| !name.is_empty()).cloned());
        let kinds = [&names.kind, &names.list_kind].into_iter();
        self.kinds.extend(kinds.filter(|name| !name.is_empty()).cloned());
    }
}

/// Computes the status of a CRD. The status lists the CRD's conditions and its accepted names. A
/// requested name is accepted if no other kind in the API group uses it. A condition whose state
/// changes gets `now` as its `lastTransitionTime`.
///
/// Returns the new status, or `None` if the status is already up to date.
pub fn plan_status(definition: &Value, taken: &Taken, now: &str) -> Option<Value> {
    let names_at = |path: &str| -> Names {
        let names = definition.pointer(path).cloned().unwrap_or_default();
        serde_json::from_value(names).unwrap_or_default()
    };
    let wanted = names_at("/spec/names");
    let accepted = names_at("/status/acceptedNames");
    let is_available = |name: &str, current: &str, taken: &HashSet<String>| {
        name == current || !taken.contains(name)
    };
    let mut new_names = accepted.clone();
    let mut conflict: Option<(&str, String)> = None;
    let mut record_conflict = |reason, names: &[&str]| {
        let in_use: Vec<String> =
            names.iter().map(|name| format!("{name:?} is already in use")).collect();
        let message = match in_use.as_slice() {
            [single] => single.clone(),
            many => format!("[{}]", many.join(", ")),
        };
        conflict = Some((reason, message));
    };
    let resources = [
        ("PluralConflict", &wanted.plural, &mut new_names.plural, &taken.resources),
        ("SingularConflict", &wanted.singular, &mut new_names.singular, &taken.resources),
    ];
    for (reason, wanted, name, taken) in resources {
        if is_available(wanted, name, taken) {
            name.clone_from(wanted)
        } else {
            record_conflict(reason, &[wanted])
        }
    }
    let short_names_in_use: Vec<&str> = (wanted.short_names.iter())
        .filter(|name| !accepted.short_names.contains(name) && taken.resources.contains(*name))
        .map(String::as_str)
        .collect();
    if short_names_in_use.is_empty() {
        new_names.short_names.clone_from(&wanted.short_names);
    } else {
        record_conflict("ShortNamesConflict", &short_names_in_use);
    }
    let kinds = [
        ("KindConflict", &wanted.kind, &mut new_names.kind, &taken.kinds),
        ("ListKindConflict", &wanted.list_kind, &mut new_names.list_kind, &taken.kinds),
    ];
    for (reason, wanted, name, taken) in kinds {
        if is_available(wanted, name, taken) {
            name.clone_from(wanted)
        } else {
            record_conflict(reason, &[wanted])
        }
    }
    new_names.categories.clone_from(&wanted.categories);

    let mut status = definition.get("status").cloned().unwrap_or_else(|| json!({}));
    let before = status.clone();
    status.put(&["acceptedNames"], names_to_json(&new_names));
    match &conflict {
        Some((reason, message)) => {
            set(&mut status, NAMES_ACCEPTED, "False", reason, message, now);
            // A name that the CRD requests is in use. If the kind is already being served, it stays
            // available under the names that were accepted earlier. Otherwise, report that it is
            // not established.
            if !holds(&status, ESTABLISHED) {
                let message = "not all names are accepted";
                set(&mut status, ESTABLISHED, "False", "NotAccepted", message, now);
            }
        }
        None => {
            set(&mut status, NAMES_ACCEPTED, "True", "NoConflicts", "no conflicts found", now);
            if !holds(&status, ESTABLISHED) {
                let reason = "InitialNamesAccepted";
                let message = "the initial names have been accepted";
                set(&mut status, ESTABLISHED, "True", reason, message, now);
            }
        }
    }
    if let Some((state, reason, message)) = approval_condition(definition) {
        set(&mut status, APPROVAL_CONDITION, state, reason, &message, now);
    }
    (status != before).then_some(status)
}

/// Whether the condition of the given type is `True` in a CRD's status.
pub fn holds(status: &Value, r#type: &str) -> bool {
    conditions::is_true(conditions::of(status), r#type)
}

/// Sets the condition of the given `type` in a CRD's `status`. The condition's `lastTransitionTime`
/// becomes `now` only if its state changes.
pub fn set(status: &mut Value, r#type: &str, state: &str, reason: &str, message: &str, now: &str) {
    let condition = json!({
        "type": r#type, "status": state, "reason": reason, "message": message, "lastTransitionTime": now,
    });
    conditions::set(conditions::of_mut(status), condition);
}

/// Sets the condition `Terminating` on a CRD whose deletion has just been requested.
pub(crate) fn terminate(definition: &mut Value, now: &str) {
    let message =
        "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
    let status = definition.place(&["status"]);
    set(status, TERMINATING, "True", "InstanceDeletionPending", message, now);
}

fn names_to_json(names: &Names) -> Value {
    let mut value = Map::new();
    for (name, text) in [
        ("plural", &names.plural),
        ("singular", &names.singular),
        ("kind", &names.kind),
        ("listKind", &names.list_kind),
    ] {
        if !text.is_empty() || matches!(name, "plural" | "kind") {
            value.insert(name.to_owned(), json!(text));
        }
    }
    for (name, list) in [("shortNames", &names.short_names), ("categories", &names.categories)] {
        if !list.is_empty() {
            value.insert(name.to_owned(), json!(list));
        }
    }
    Value::Object(value)
}

/// Whether an API group is reserved for the Kubernetes project: `k8s.io`, `kubernetes.io` and their
/// subdomains.
pub(crate) fn is_protected(group: &str) -> bool {
    ["k8s.io", "kubernetes.io"]
        .iter()
        .any(|domain| group == *domain || group.ends_with(&format!(".{domain}")))
}

/// Returns the state, reason and message of the condition that shows whether a CRD is approved.
/// Returns `None` if the CRD's group is not protected, and therefore needs no approval.
fn approval_condition(definition: &Value) -> Option<(&'static str, &'static str, String)> {
    let group = definition.pointer("/spec/group").and_then(Value::as_str).unwrap_or_default();
    if !is_protected(group) {
        return None;
    }
    let annotation = crate::meta::annotation(definition, APPROVED).unwrap_or_default();
    Some(if annotation.is_empty() {
        let message = format!(
            "protected groups must have approval annotation {APPROVED:?}, see \
             https://github.com/kubernetes/enhancements/pull/1111"
        );
        ("False", "MissingAnnotation", message)
    } else if annotation.starts_with("unapproved") {
        ("False", "UnapprovedAnnotation", format!("not approved: {annotation:?}"))
    } else {
        ("True", "ApprovedAnnotation", format!("approved in {annotation}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: &str = "2026-01-01T00:00:00Z";

    fn widget_crd() -> Value {
        json!({"metadata": {"name": "widgets.a.example"}, "spec": {"group": "a.example", "names": {
            "plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList", "shortNames": ["w"]}}})
    }

    fn state_and_reason(status: &Value, r#type: &str) -> String {
        let conditions = status["conditions"].as_array().unwrap();
        let condition = conditions.iter().find(|condition| condition["type"] == r#type).unwrap();
        format!(
            "{} {}",
            condition["status"].as_str().unwrap(),
            condition["reason"].as_str().unwrap()
        )
    }

    #[test]
    fn free_names_establish_a_kind() {
        let mut definition = widget_crd();
        let status = plan_status(&definition, &Taken::default(), NOW).unwrap();
        assert_eq!(status["acceptedNames"], definition["spec"]["names"]);
        assert_eq!(state_and_reason(&status, ESTABLISHED), "True InitialNamesAccepted");
        definition["status"] = status;
        assert_eq!(plan_status(&definition, &Taken::default(), "later"), None);
    }

    #[test]
    fn taken_names_are_refused_until_they_are_free() {
        let mut other = Taken::default();
        other.add(&Names {
            plural: "wagons".into(),
            short_names: vec!["w".into()],
            kind: "Widget".into(),
            ..Names::default()
        });
        let mut definition = widget_crd();
        let status = plan_status(&definition, &other, NOW).unwrap();
        assert_eq!(state_and_reason(&status, NAMES_ACCEPTED), "False KindConflict");
        assert_eq!(state_and_reason(&status, ESTABLISHED), "False NotAccepted");
        assert_eq!(status["conditions"][0]["message"], "\"Widget\" is already in use");
        assert_eq!(status["acceptedNames"]["plural"], "widgets");
        definition["status"] = status;
        let status = plan_status(&definition, &Taken::default(), "later").unwrap();
        assert_eq!(state_and_reason(&status, ESTABLISHED), "True InitialNamesAccepted");
        assert_eq!(status["conditions"][0]["lastTransitionTime"], "later");

        // An established kind keeps its names and stays established.
        definition["status"] = status;
        definition["spec"]["names"]["shortNames"] = json!(["x"]);
        other.resources.insert("x".into());
        let status = plan_status(&definition, &other, NOW).unwrap();
        assert_eq!(state_and_reason(&status, NAMES_ACCEPTED), "False ShortNamesConflict");
        assert_eq!(state_and_reason(&status, ESTABLISHED), "True InitialNamesAccepted");
        assert_eq!(status["acceptedNames"]["shortNames"], json!(["w"]));
    }
}
