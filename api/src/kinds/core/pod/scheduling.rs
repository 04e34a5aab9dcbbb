//! Validation of the pod fields that influence scheduling: affinity, tolerations and topology
//! spread constraints.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{
    Affinity, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm,
    PodAffinityTerm, Toleration, TopologySpreadConstraint, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::field::{Errors, Path, json, list, text};
use crate::validation::lists::validate_each;
use crate::validation::{meta, names};

pub(crate) const TAINT_EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// Checks node affinity, pod affinity and pod anti-affinity.
pub(super) fn validate_affinity(errors: &mut Errors, affinity: Option<&Affinity>, path: &Path<'_>) {
    let Some(affinity) = affinity else { return };
    if let Some(node) = &affinity.node_affinity {
        validate_node_affinity(errors, node, &path.child("nodeAffinity"));
    }
    if let Some(pod) = &affinity.pod_affinity {
        validate_pod_affinity(
            errors,
            list(&pod.required_during_scheduling_ignored_during_execution),
            list(&pod.preferred_during_scheduling_ignored_during_execution),
            &path.child("podAffinity"),
        );
    }
    if let Some(pod) = &affinity.pod_anti_affinity {
        validate_pod_affinity(
            errors,
            list(&pod.required_during_scheduling_ignored_during_execution),
            list(&pod.preferred_during_scheduling_ignored_during_execution),
            &path.child("podAntiAffinity"),
        );
    }
}

fn validate_node_affinity(errors: &mut Errors, affinity: &NodeAffinity, path: &Path<'_>) {
    if let Some(selector) = &affinity.required_during_scheduling_ignored_during_execution {
        let path = path.child("requiredDuringSchedulingIgnoredDuringExecution");
        validate_node_selector(errors, selector, &path);
    }
    let path = path.child("preferredDuringSchedulingIgnoredDuringExecution");
    let terms = list(&affinity.preferred_during_scheduling_ignored_during_execution);
    for (index, term) in terms.iter().enumerate() {
        let path = path.index(index);
        validate_weight(errors, term.weight, &path);
        validate_node_selector_term(errors, &term.preference, &path.child("preference"));
    }
}

fn validate_weight(errors: &mut Errors, weight: i32, path: &Path<'_>) {
    if !(1..=100).contains(&weight) {
        errors.invalid(&path.child("weight"), weight, "must be in the range 1-100");
    }
}

/// Checks a node selector, which must have at least one term.
pub(crate) fn validate_node_selector(
    errors: &mut Errors,
    selector: &NodeSelector,
    path: &Path<'_>,
) {
    let path = path.child("nodeSelectorTerms");
    if selector.node_selector_terms.is_empty() {
        errors.required(&path, "must have at least one node selector term");
    }
    for (index, term) in selector.node_selector_terms.iter().enumerate() {
        let path = path.index(index);
        validate_node_selector_term(errors, term, &path);
        // Only required terms must contain valid label values. Preferred terms may contain any
        // values, so this check is not shared with them.
        let path = path.child("matchExpressions");
        for (index, requirement) in list(&term.match_expressions).iter().enumerate() {
            for (value_index, value) in list(&requirement.values).iter().enumerate() {
                errors.check_format(
                    &path.index(index).child("values").index(value_index),
                    value,
                    names::label_value,
                );
            }
        }
    }
}

fn validate_node_selector_term(errors: &mut Errors, term: &NodeSelectorTerm, path: &Path<'_>) {
    validate_each(
        errors,
        list(&term.match_expressions),
        &path.child("matchExpressions"),
        validate_node_label_requirement,
    );
    validate_each(
        errors,
        list(&term.match_fields),
        &path.child("matchFields"),
        validate_node_field_requirement,
    );
}

fn validate_node_label_requirement(
    errors: &mut Errors,
    requirement: &NodeSelectorRequirement,
    path: &Path<'_>,
) {
    let values = list(&requirement.values);
    match requirement.operator.as_str() {
        "Gt" | "Lt" if values.len() != 1 => {
            let detail = "must be specified single value when `operator` is 'Lt' or 'Gt'";
            errors.required(&path.child("values"), detail);
        }
        "Gt" | "Lt" => {}
        operator => meta::validate_set_based_operator(errors, operator, values, path),
    }
    meta::label_key(errors, &requirement.key, &path.child("key"));
}

/// Checks one entry of `matchFields`, which selects nodes by a field. Only the field
/// `metadata.name` is supported.
fn validate_node_field_requirement(
    errors: &mut Errors,
    requirement: &NodeSelectorRequirement,
    path: &Path<'_>,
) {
    let values = list(&requirement.values);
    let values_path = path.child("values");
    match requirement.operator.as_str() {
        "In" | "NotIn" => {
            if values.len() != 1 {
                let detail = "must be only one value when `operator` is 'In' or 'NotIn' for node \
                              field selector";
                errors.required(&values_path, detail);
            }
        }
        operator => {
            errors.invalid(&path.child("operator"), operator, "not a valid selector operator");
        }
    }
    if requirement.key != "metadata.name" {
        let detail = "not a valid field selector key";
        errors.invalid(&path.child("key"), requirement.key.as_str(), detail);
        return;
    }
    for (index, value) in values.iter().enumerate() {
        errors.check_format(&values_path.index(index), value, names::dns1123_subdomain);
    }
}

fn validate_pod_affinity(
    errors: &mut Errors,
    required: &[PodAffinityTerm],
    preferred: &[WeightedPodAffinityTerm],
    path: &Path<'_>,
) {
    let required_path = path.child("requiredDuringSchedulingIgnoredDuringExecution");
    validate_each(errors, required, &required_path, validate_pod_affinity_term);
    let preferred_path = path.child("preferredDuringSchedulingIgnoredDuringExecution");
    for (index, term) in preferred.iter().enumerate() {
        let path = preferred_path.index(index);
        validate_weight(errors, term.weight, &path);
        validate_pod_affinity_term(errors, &term.pod_affinity_term, &path.child("podAffinityTerm"));
    }
}

fn validate_pod_affinity_term(errors: &mut Errors, term: &PodAffinityTerm, path: &Path<'_>) {
    meta::label_selector(errors, term.label_selector.as_ref(), &path.child("labelSelector"));
    let namespace_selector_path = path.child("namespaceSelector");
    meta::label_selector(errors, term.namespace_selector.as_ref(), &namespace_selector_path);
    for name in list(&term.namespaces) {
        errors.check_format(&path.child("namespace"), name, names::dns1123_label);
    }
    let match_keys = list(&term.match_label_keys);
    let mismatch_keys = list(&term.mismatch_label_keys);
    errors.check_portability_rules(|errors| {
        validate_match_label_keys(
            errors,
            match_keys,
            mismatch_keys,
            term.label_selector.as_ref(),
            path,
        )
    });
    let path = path.child("topologyKey");
    if term.topology_key.is_empty() {
        errors.required(&path, "can not be empty");
    }
    meta::label_key(errors, &term.topology_key, &path);
}

pub(crate) fn validate_tolerations(
    errors: &mut Errors,
    tolerations: &[Toleration],
    path: &Path<'_>,
) {
    validate_each(errors, tolerations, path, validate_toleration);
}

fn validate_toleration(errors: &mut Errors, toleration: &Toleration, path: &Path<'_>) {
    let key = text(&toleration.key);
    let operator = text(&toleration.operator);
    let value = text(&toleration.value);
    let effect = text(&toleration.effect);
    if !key.is_empty() {
        meta::label_key(errors, key, &path.child("key"));
    } else if operator != "Exists" {
        let detail = "operator must be Exists when `key` is empty, which means \"match all values \
                      and all keys\"";
        errors.invalid(&path.child("operator"), operator, detail);
    }
    if toleration.toleration_seconds.is_some() && effect != "NoExecute" {
        let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
        errors.invalid(&path.child("effect"), effect, detail);
    }
    let operator_path = path.child("operator");
    match operator {
        "" | "Equal" => errors.check_format(&operator_path, value, names::label_value),
        "Exists" if !value.is_empty() => {
            let detail = "value must be empty when `operator` is 'Exists'";
            errors.invalid(&operator_path, json(toleration), detail);
        }
        "Exists" => {}
        other => errors.not_supported(&operator_path, other, &["Equal", "Exists"]),
    }
    if !effect.is_empty() {
        errors.one_of(&path.child("effect"), Some(effect), &TAINT_EFFECTS);
    }
}

/// Checks topology spread constraints. No two constraints may have both the same `topologyKey` and
/// the same `whenUnsatisfiable`.
pub(super) fn validate_topology_spread(
    errors: &mut Errors,
    constraints: &[TopologySpreadConstraint],
    path: &Path<'_>,
) {
    let mut seen = HashSet::new();
    for (index, constraint) in constraints.iter().enumerate() {
        let path = path.index(index);
        if constraint.max_skew <= 0 {
            let detail = "must be greater than zero";
            errors.invalid(&path.child("maxSkew"), constraint.max_skew, detail);
        }
        if constraint.topology_key.is_empty() {
            errors.required(&path.child("topologyKey"), "can not be empty");
        }
        let action = constraint.when_unsatisfiable.as_str();
        errors.one_of(
            &path.child("whenUnsatisfiable"),
            Some(action),
            &["DoNotSchedule", "ScheduleAnyway"],
        );
        let identity = (constraint.topology_key.as_str(), action);
        if !seen.insert(identity) {
            let pair = format!("{{{}, {}}}", identity.0, identity.1);
            errors.duplicate(&path.child("{topologyKey, whenUnsatisfiable}"), pair);
        }
        validate_min_domains(errors, constraint, &path);
        for (field, policy) in [
            ("nodeAffinityPolicy", &constraint.node_affinity_policy),
            ("nodeTaintsPolicy", &constraint.node_taints_policy),
        ] {
            errors.one_of(&path.child(field), policy.as_deref(), &["Ignore", "Honor"]);
        }
        let selector = constraint.label_selector.as_ref();
        meta::label_selector(errors, selector, &path.child("labelSelector"));
        let keys = list(&constraint.match_label_keys);
        errors.check_portability_rules(|errors| {
            validate_match_label_keys(errors, keys, &[], selector, &path)
        });
    }
}

/// Checks `matchLabelKeys` and `mismatchLabelKeys`.
///
/// Before validation, a pod's label selector gets one expression for each of these keys. So a key
/// conflicts with the selector only if the selector uses the key more than once.
fn validate_match_label_keys(
    errors: &mut Errors,
    match_keys: &[String],
    mismatch_keys: &[String],
    selector: Option<&LabelSelector>,
    path: &Path<'_>,
) {
    for (field, keys) in [("matchLabelKeys", match_keys), ("mismatchLabelKeys", mismatch_keys)] {
        let path = path.child(field);
        if selector.is_none() && !keys.is_empty() {
            errors.forbidden(&path, "must not be specified when labelSelector is not set");
        }
        for (index, key) in keys.iter().enumerate() {
            meta::label_key(errors, key, &path.index(index));
        }
    }
    let Some(selector) = selector else { return };
    let mut use_counts = HashMap::new();
    let label_keys = selector.match_labels.iter().flat_map(|labels| labels.keys());
    let expression_keys =
        list(&selector.match_expressions).iter().map(|expression| &expression.key);
    for key in label_keys.chain(expression_keys) {
        *use_counts.entry(key).or_insert(0_usize) += 1;
    }
    let mismatch_keys: HashSet<_> = mismatch_keys.iter().collect();
    for (index, key) in match_keys.iter().enumerate() {
        if use_counts.get(key).is_some_and(|count| *count > 1) {
            let detail = "exists in both matchLabelKeys and labelSelector";
            errors.invalid(&path.index(index), key.as_str(), detail);
        }
        if mismatch_keys.contains(key) {
            let detail = "exists in both matchLabelKeys and mismatchLabelKeys";
            errors.invalid(&path.child("matchLabelKeys").index(index), key.as_str(), detail);
        }
    }
}

fn validate_min_domains(
    errors: &mut Errors,
    constraint: &TopologySpreadConstraint,
    path: &Path<'_>,
) {
    let Some(domains) = constraint.min_domains else { return };
    let path = path.child("minDomains");
    if domains <= 0 {
        errors.invalid(&path, domains, "must be greater than zero");
    }
    let action = constraint.when_unsatisfiable.as_str();
    if action != "DoNotSchedule" {
        let detail =
            format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {action}");
        errors.invalid(&path, domains, detail);
    }
}
