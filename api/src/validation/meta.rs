//! Validation of label selectors, and of the `metadata` that objects of every kind have.

use std::collections::{BTreeMap, HashSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    LabelSelector, LabelSelectorRequirement, ObjectMeta, OwnerReference,
};
use serde_json::Value;

use super::lists::validate_each;
use super::names::{self, NameForm, NameRule};
use crate::field::{Errors, FieldError, Path, json, list, text};

/// The maximum total size of all annotation keys and values of one object.
const ANNOTATIONS_MAX_BYTES: usize = 256 * 1024;

/// The rules for the name and namespace of a kind's objects.
#[derive(Clone, Copy)]
pub(crate) struct MetaRules {
    /// Whether objects of this kind belong to a namespace.
    pub namespaced: bool,
    /// The function that checks the names of this kind's objects.
    pub name: NameRule,
}

impl MetaRules {
    /// Returns the rules for a kind whose objects belong to a namespace.
    pub(crate) const fn namespaced(name: NameRule) -> Self {
        MetaRules { namespaced: true, name }
    }

    /// Returns the rules for a cluster-scoped kind, whose objects have no namespace.
    pub(crate) const fn cluster(name: NameRule) -> Self {
        MetaRules { namespaced: false, name }
    }
}

/// Checks the metadata of a new object, and then calls `validate_kind` for the rules of the
/// object's kind. Returns all errors.
pub(crate) fn check_create(
    meta: &ObjectMeta,
    rules: MetaRules,
    validate_kind: impl FnOnce(&mut Errors),
) -> Vec<FieldError> {
    let mut errors = Errors::new();
    validate_new_metadata(&mut errors, meta, rules);
    validate_kind(&mut errors);
    errors.into_vec()
}

/// Checks the change from the `old` to the `new` metadata of an object, and then calls
/// `validate_kind` for the rules of the object's kind. Returns all errors.
pub(crate) fn check_update(
    new: &ObjectMeta,
    old: &ObjectMeta,
    validate_kind: impl FnOnce(&mut Errors),
) -> Vec<FieldError> {
    let mut errors = Errors::new();
    validate_metadata_update(&mut errors, new, old);
    validate_kind(&mut errors);
    errors.into_vec()
}

/// Checks only the metadata of a new object. This is used for kinds that have no specific rules.
pub(crate) fn generic_create(meta: &ObjectMeta, rules: MetaRules) -> Vec<FieldError> {
    check_create(meta, rules, |_| {})
}

/// Checks only the metadata of an updated object. This is used for kinds that have no specific
/// rules.
pub(crate) fn generic_update(new: &ObjectMeta, old: &ObjectMeta) -> Vec<FieldError> {
    check_update(new, old, |_| {})
}

/// Checks the metadata of a new object. If the object uses `generateName`, its name must already
/// have been generated.
pub(crate) fn validate_new_metadata(errors: &mut Errors, meta: &ObjectMeta, rules: MetaRules) {
    let path = Path::root("metadata");
    let name = text(&meta.name);
    let prefix = text(&meta.generate_name);
    let namespace = text(&meta.namespace);
    if !prefix.is_empty() {
        let messages = (rules.name)(prefix, NameForm::Prefix);
        errors.invalid_each(&path.child("generateName"), prefix, messages);
    }
    if name.is_empty() {
        errors.required(&path.child("name"), "name or generateName is required");
    } else {
        errors.invalid_each(&path.child("name"), name, (rules.name)(name, NameForm::Complete));
    }
    if !rules.namespaced {
        if !namespace.is_empty() {
            errors.forbidden(&path.child("namespace"), "not allowed on this type");
        }
    } else if namespace.is_empty() {
        errors.required(&path.child("namespace"), "");
    } else {
        errors.check_format(&path.child("namespace"), namespace, names::dns1123_label);
    }
    validate_common_metadata(errors, meta, &path);
}

fn validate_metadata_update(errors: &mut Errors, new: &ObjectMeta, old: &ObjectMeta) {
    let path = Path::root("metadata");
    if old.deletion_timestamp.is_some() {
        reject_new_finalizers(errors, new, old, &path.child("finalizers"));
    }
    if new.generation.unwrap_or_default() < old.generation.unwrap_or_default() {
        let generation = new.generation.unwrap_or_default();
        errors.invalid(&path.child("generation"), generation, "must not be decremented");
    }
    errors.immutable(&path.child("name"), &new.name, &old.name);
    errors.immutable(&path.child("namespace"), &new.namespace, &old.namespace);
    errors.immutable(&path.child("uid"), &new.uid, &old.uid);
    errors.immutable(
        &path.child("creationTimestamp"),
        &new.creation_timestamp,
        &old.creation_timestamp,
    );
    errors.immutable(
        &path.child("deletionTimestamp"),
        &new.deletion_timestamp,
        &old.deletion_timestamp,
    );
    errors.immutable(
        &path.child("deletionGracePeriodSeconds"),
        &new.deletion_grace_period_seconds,
        &old.deletion_grace_period_seconds,
    );
    validate_common_metadata(errors, new, &path);
}

/// Checks the labels and annotations of a pod template. The template's name is not checked, because
/// it is not used.
pub(crate) fn template_meta(errors: &mut Errors, meta: Option<&ObjectMeta>, path: &Path<'_>) {
    if let Some(meta) = meta {
        labels(errors, meta.labels.as_ref(), &path.child("labels"));
        validate_annotations(errors, meta.annotations.as_ref(), &path.child("annotations"));
    }
}

/// Checks the metadata of a PersistentVolumeClaim template, which may contain only labels and
/// annotations.
pub(crate) fn validate_claim_template_metadata(
    errors: &mut Errors,
    meta: Option<&ObjectMeta>,
    path: &Path<'_>,
) {
    template_meta(errors, meta, path);
    for (field, _) in json(&meta).as_object().into_iter().flatten() {
        if !matches!(field.as_str(), "labels" | "annotations") {
            errors.forbidden(&path.child(field), "cannot be set");
        }
    }
}

fn validate_common_metadata(errors: &mut Errors, meta: &ObjectMeta, path: &Path<'_>) {
    errors.non_negative(&path.child("generation"), meta.generation.unwrap_or_default());
    labels(errors, meta.labels.as_ref(), &path.child("labels"));
    validate_annotations(errors, meta.annotations.as_ref(), &path.child("annotations"));
    validate_owner_references(errors, list(&meta.owner_references), &path.child("ownerReferences"));
    validate_finalizer_names(errors, list(&meta.finalizers), &path.child("finalizers"));
}

/// Checks the keys and values of a set of labels.
pub fn labels(errors: &mut Errors, labels: Option<&BTreeMap<String, String>>, path: &Path<'_>) {
    for (key, value) in labels.into_iter().flatten() {
        label_key(errors, key, path);
        errors.check_format(path, value, names::label_value);
    }
}

/// Checks that a label key has the format `[prefix/]name`.
pub(crate) fn label_key(errors: &mut Errors, key: &str, path: &Path<'_>) {
    errors.check_format(path, key, names::qualified_name);
}

fn validate_annotations(
    errors: &mut Errors,
    annotations: Option<&BTreeMap<String, String>>,
    path: &Path<'_>,
) {
    let mut total_bytes = 0;
    for (key, value) in annotations.into_iter().flatten() {
        // Unlike a label key, an annotation key may have upper-case letters in its prefix.
        errors.invalid_each(path, key, names::qualified_name(&key.to_lowercase()));
        total_bytes += key.len() + value.len();
    }
    errors.check_max_bytes(path, total_bytes, ANNOTATIONS_MAX_BYTES);
}

fn validate_owner_references(errors: &mut Errors, owners: &[OwnerReference], path: &Path<'_>) {
    let mut first_controller: Option<String> = None;
    for owner in owners {
        let version = owner.api_version.rsplit('/').next().unwrap_or_default();
        if version.is_empty() || owner.api_version.matches('/').count() > 1 {
            let value = owner.api_version.as_str();
            errors.invalid(&path.child("apiVersion"), value, "version must not be empty");
        }
        for (field, value) in [("kind", &owner.kind), ("name", &owner.name), ("uid", &owner.uid)] {
            if value.is_empty() {
                errors.invalid(&path.child(field), "", "must not be empty");
            }
        }
        if owner.api_version == "v1" && owner.kind == "Event" {
            let detail = "/v1, Kind=Event is disallowed from being an owner";
            errors.invalid(path, json(owner), detail);
        }
        if owner.controller == Some(true) {
            let current = format!("{}/{}", owner.kind, owner.name);
            match &first_controller {
                None => first_controller = Some(current),
                Some(first) => errors.invalid(
                    path,
                    json(owners),
                    format!(
                        "Only one reference can have Controller set to true. Found \"true\" in \
                         references for {first} and {current}"
                    ),
                ),
            }
        }
    }
}

/// Checks a list of finalizers. Each finalizer must be a qualified name. Only the standard
/// finalizers, such as `kubernetes`, may omit the domain prefix.
pub fn finalizers(errors: &mut Errors, finalizers: &[String], path: &Path<'_>) {
    validate_finalizer_names(errors, finalizers, path);
    for finalizer in finalizers.iter().filter(|name| lacks_required_domain(name)) {
        errors.invalid(path, finalizer.as_str(), MISSING_DOMAIN_MESSAGE);
    }
}

const MISSING_DOMAIN_MESSAGE: &str =
    "name is neither a standard finalizer name nor is it fully qualified";

/// Whether a finalizer needs a domain prefix but has none. Only the standard finalizers need no
/// prefix.
fn lacks_required_domain(finalizer: &str) -> bool {
    !finalizer.contains('/') && !matches!(finalizer, "kubernetes" | "orphan" | "foregroundDeletion")
}

/// Rejects finalizers that lack a domain prefix. Kubernetes does not apply this rule to all
/// built-in kinds, so the same kinds are exempt here.
pub(crate) fn validate_finalizer_domains(
    errors: &mut Errors,
    meta: &ObjectMeta,
    group: &str,
    kind: &str,
) {
    const EXEMPT_GROUPS: [&str; 5] = [
        "admissionregistration.k8s.io",
        "apiregistration.k8s.io",
        "coordination.k8s.io",
        "node.k8s.io",
        "policy",
    ];
    if EXEMPT_GROUPS.contains(&group) || (group, kind) == ("", "Event") {
        return;
    }
    let path = Path::root("metadata.finalizers");
    for (index, finalizer) in list(&meta.finalizers).iter().enumerate() {
        if lacks_required_domain(finalizer) {
            errors.invalid(&path.index(index), finalizer.as_str(), MISSING_DOMAIN_MESSAGE);
        }
    }
}

/// Returns a warning for each finalizer without a domain prefix that a write adds to a custom
/// resource. Returns at most 100 warnings.
pub fn finalizer_warnings(object: &Value, old: &Value) -> Vec<String> {
    let old_finalizers: HashSet<&str> = crate::meta::finalizers(old).collect();
    let added = crate::meta::finalizers(object).filter(|name| !old_finalizers.contains(name));
    let warning = |name: &str| {
        let hint = if name.contains('.') { " including a path (/)" } else { "" };
        format!(
            "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{hint} to \
             avoid accidental conflicts with other finalizer writers"
        )
    };
    added.filter(|name| lacks_required_domain(name)).map(warning).take(100).collect()
}

fn validate_finalizer_names(errors: &mut Errors, finalizers: &[String], path: &Path<'_>) {
    for finalizer in finalizers {
        errors.check_format(path, finalizer, names::qualified_name);
    }
    let has = |name: &str| finalizers.iter().any(|finalizer| finalizer == name);
    if has("orphan") && has("foregroundDeletion") {
        let detail = "finalizer orphan and foregroundDeletion cannot be both set";
        errors.invalid(path, json(finalizers), detail);
    }
}

fn reject_new_finalizers(errors: &mut Errors, new: &ObjectMeta, old: &ObjectMeta, path: &Path<'_>) {
    let old_finalizers: HashSet<&String> = list(&old.finalizers).iter().collect();
    let added: Vec<&String> = list(&new.finalizers)
        .iter()
        .filter(|finalizer| !old_finalizers.contains(finalizer))
        .collect();
    if !added.is_empty() {
        let added = added.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ");
        errors.forbidden(
            path,
            format!(
                "no new finalizers can be added if the object is being deleted, found new \
                 finalizers []string{{{added}}}"
            ),
        );
    }
}

/// Whether a label selector has no requirements, and therefore matches every object.
pub(crate) fn selector_is_empty(selector: &LabelSelector) -> bool {
    selector.match_labels.as_ref().is_none_or(BTreeMap::is_empty)
        && list(&selector.match_expressions).is_empty()
}

/// Checks the `matchLabels` and `matchExpressions` of a label selector. A missing selector is
/// valid.
pub(crate) fn label_selector(
    errors: &mut Errors,
    selector: Option<&LabelSelector>,
    path: &Path<'_>,
) {
    let Some(selector) = selector else { return };
    labels(errors, selector.match_labels.as_ref(), &path.child("matchLabels"));
    let path = path.child("matchExpressions");
    validate_each(errors, list(&selector.match_expressions), &path, validate_selector_requirement);
}

fn validate_selector_requirement(
    errors: &mut Errors,
    requirement: &LabelSelectorRequirement,
    path: &Path<'_>,
) {
    let values = list(&requirement.values);
    validate_set_based_operator(errors, &requirement.operator, values, path);
    label_key(errors, &requirement.key, &path.child("key"));
    let values_path = path.child("values");
    for (index, value) in values.iter().enumerate() {
        errors.check_format(&values_path.index(index), value, names::label_value);
    }
}

/// Checks the operator of a set-based selector requirement. `In` and `NotIn` need values, and
/// `Exists` and `DoesNotExist` may not have values.
pub(crate) fn validate_set_based_operator(
    errors: &mut Errors,
    operator: &str,
    values: &[String],
    path: &Path<'_>,
) {
    match operator {
        "In" | "NotIn" if values.is_empty() => {
            let detail = "must be specified when `operator` is 'In' or 'NotIn'";
            errors.required(&path.child("values"), detail);
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let detail = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
            errors.forbidden(&path.child("values"), detail);
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        _ => errors.invalid(&path.child("operator"), operator, "not a valid selector operator"),
    }
}

/// Whether `labels` satisfy all requirements of `selector`. A requirement with an invalid operator
/// is never satisfied.
pub(crate) fn selector_matches(
    selector: &LabelSelector,
    labels: &BTreeMap<String, String>,
) -> bool {
    let has_label = |(key, value): (&String, &String)| labels.get(key) == Some(value);
    let is_satisfied = |requirement: &LabelSelectorRequirement| {
        let value = labels.get(&requirement.key);
        let is_listed = value.is_some_and(|value| list(&requirement.values).contains(value));
        match requirement.operator.as_str() {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            _ => false,
        }
    };
    selector.match_labels.iter().flatten().all(has_label)
        && list(&selector.match_expressions).iter().all(is_satisfied)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn custom_objects_take_finalizers_without_a_domain_with_one_warning() {
        let object =
            json!({"metadata": {"name": "a", "finalizers": ["longhorn.io", "a.b/c", "orphan"]}});
        let meta = serde_json::from_value(object["metadata"].clone()).unwrap();
        assert_eq!(generic_create(&meta, MetaRules::cluster(names::subdomain_name)), []);
        assert_eq!(finalizer_warnings(&object, &Value::Null).len(), 1);
        assert!(finalizer_warnings(&object, &object).is_empty());
    }
}
