//! Inter-pod affinity and anti-affinity: rules that place a pod near other pods, or away from them.
//!
//! This module compiles the terms (the single rules) once for each pod. `assessment.rs` then counts
//! the pods that each term selects in each topology domain, such as a zone.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PodAffinityTerm, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use skiff_api::selector::LabelSelector;

/// All inter-pod affinity and anti-affinity terms of one pod, with compiled selectors.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Terms {
    /// The required affinity terms. Another pod satisfies them only if it matches all terms at
    /// once.
    pub near: Vec<Term>,
    /// The required anti-affinity terms, which select the pods that this pod must not run near.
    pub apart: Vec<Term>,
    /// The affinity and anti-affinity terms that the pod prefers but does not require. Each term
    /// comes with its weight in a node's score. Anti-affinity terms have a negative weight.
    pub preferred: Vec<(Term, i64)>,
}

impl Terms {
    /// Compiles the terms in the `spec` of a pod that belongs to `namespace`. Returns `None` if the
    /// pod has neither `podAffinity` nor `podAntiAffinity`.
    pub(crate) fn from_pod_spec(spec: &PodSpec, namespace: &str) -> Option<Self> {
        let affinity = spec.affinity.as_ref()?;
        if affinity.pod_affinity.is_none() && affinity.pod_anti_affinity.is_none() {
            return None;
        }

        let compile_term = |term: &PodAffinityTerm| Term::from_api_term(term, namespace);
        let mut terms = Self::default();

        if let Some(rules) = &affinity.pod_affinity {
            let required = &rules.required_during_scheduling_ignored_during_execution;
            terms.near = required.iter().flatten().map(compile_term).collect();

            let preferred = &rules.preferred_during_scheduling_ignored_during_execution;
            for preference in preferred.iter().flatten() {
                let weight = i64::from(preference.weight);
                terms.preferred.push((compile_term(&preference.pod_affinity_term), weight));
            }
        }

        if let Some(rules) = &affinity.pod_anti_affinity {
            let required = &rules.required_during_scheduling_ignored_during_execution;
            terms.apart = required.iter().flatten().map(compile_term).collect();

            let preferred = &rules.preferred_during_scheduling_ignored_during_execution;
            for preference in preferred.iter().flatten() {
                let weight = -i64::from(preference.weight);
                terms.preferred.push((compile_term(&preference.pod_affinity_term), weight));
            }
        }

        Some(terms)
    }
}

/// One affinity or anti-affinity term (a `PodAffinityTerm`), with compiled label selectors.
#[derive(Debug, Clone, PartialEq)]
pub struct Term {
    /// The node label that defines the topology domains. Nodes with the same value of this label
    /// are in the same domain.
    pub topology_key: String,
    /// The namespace of the pod whose spec contains this pod affinity or anti-affinity term.
    own_namespace: String,
    /// The affinity term's field `namespaces`. The term looks for pods in these namespaces.
    namespaces: Vec<String>,
    /// The affinity term's `namespaceSelector`, which selects namespaces by label. The term looks
    /// for pods in these namespaces, in addition to those listed by name.
    ///
    /// `None` means that the term has no such selector, and `Some(None)` means that the selector is
    /// invalid.
    namespace_selector: Option<Option<LabelSelector>>,
    /// The selector for the labels of pods. If it is `None`, the term selects no pod.
    pod_selector: Option<LabelSelector>,
}

impl Term {
    /// Converts a `PodAffinityTerm` from a pod's spec, and compiles its label selectors.
    /// `own_namespace` is the namespace of that pod.
    fn from_api_term(term: &PodAffinityTerm, own_namespace: &str) -> Self {
        let namespace_selector = term.namespace_selector.as_ref();
        Self {
            topology_key: term.topology_key.clone(),
            own_namespace: own_namespace.to_owned(),
            namespaces: term.namespaces.clone().unwrap_or_default(),
            namespace_selector: namespace_selector.map(|selector| compile_selector(Some(selector))),
            pod_selector: compile_selector(term.label_selector.as_ref()),
        }
    }

    /// Returns `true` if the term selects a pod that has this `namespace` and these `labels`.
    ///
    /// `namespace_labels` looks up the labels of that namespace. It is called only if the term's
    /// namespace selector needs the labels.
    pub(crate) fn selects_pod<'a>(
        &self,
        namespace: &String,
        labels: &BTreeMap<String, String>,
        namespace_labels: impl FnOnce() -> Option<&'a BTreeMap<String, String>>,
    ) -> bool {
        if !self.applies_to_namespace(namespace, namespace_labels) {
            return false;
        }
        self.pod_selector.as_ref().is_some_and(|selector| selector.matches_labels(Some(labels)))
    }

    /// Returns `true` if this pod affinity or anti-affinity term can select pods in `namespace`.
    fn applies_to_namespace<'a>(
        &self,
        namespace: &String,
        namespace_labels: impl FnOnce() -> Option<&'a BTreeMap<String, String>>,
    ) -> bool {
        if self.namespaces.contains(namespace) {
            return true;
        }
        match &self.namespace_selector {
            // A term that specifies no namespaces at all applies to the namespace of its own pod.
            None => self.namespaces.is_empty() && *namespace == self.own_namespace,
            // An invalid selector matches no namespace.
            Some(None) => false,
            // An empty selector matches all namespaces.
            Some(Some(selector)) if selector.is_empty() => true,
            Some(Some(selector)) => {
                namespace_labels().is_some_and(|labels| selector.matches_labels(Some(labels)))
            }
        }
    }
}

/// Compiles a label selector. Returns `None` if the selector is missing or invalid, and callers
/// then match nothing. Invalid selectors are not expected, because the API server rejects them.
pub(crate) fn compile_selector(selector: Option<&meta::LabelSelector>) -> Option<LabelSelector> {
    LabelSelector::from_object(selector?).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::Term;
    use crate::testing::{cluster, from_json, place, pod, pod_with_labels};

    /// Returns a pod spec with one required term, which selects the pods of `app` on the same node.
    /// `kind` is `podAffinity` or `podAntiAffinity`.
    fn spec_with_required_term(kind: &str, app: &str) -> Value {
        json!({"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [
            {"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": "kubernetes.io/hostname"}]}}})
    }

    #[test]
    fn the_first_of_a_group_may_go_anywhere() {
        let spec = spec_with_required_term("podAffinity", "web");
        assert_eq!(
            place(&pod("p", spec.clone()), &cluster(&[("a", json!({}))], vec![])),
            Ok("a".into())
        );
        let cluster_with_first_pod =
            cluster(&[("a", json!({})), ("b", json!({}))], vec![(pod("first", spec.clone()), "b")]);
        assert_eq!(place(&pod("p", spec), &cluster_with_first_pod), Ok("b".into()));
    }

    #[test]
    fn anti_affinity_ignores_pods_that_it_does_not_select() {
        let existing_pod = pod("guard", spec_with_required_term("podAntiAffinity", "db"));
        let single_node_cluster = cluster(&[("a", json!({}))], vec![(existing_pod, "a")]);
        assert_eq!(
            place(
                &pod("p", spec_with_required_term("podAntiAffinity", "db")),
                &single_node_cluster
            ),
            Ok("a".into())
        );
    }

    #[test]
    fn a_nominee_repels_pods_but_attracts_none() {
        let mut single_node_cluster = cluster(&[("a", json!({}))], vec![]);
        single_node_cluster
            .nominate(Arc::new(pod_with_labels("db", json!({"app": "db"}), json!({}))), "a");
        for kind in ["podAffinity", "podAntiAffinity"] {
            assert!(
                place(&pod("p", spec_with_required_term(kind, "db")), &single_node_cluster)
                    .is_err(),
                "{kind}"
            );
        }
    }

    #[test]
    fn a_term_selects_pods_of_its_namespaces() {
        let selector_for_b = json!({"matchLabels": {"name": "b"}});
        for (namespaces, selector, expected) in [
            (json!(null), json!(null), [true, false, false]),
            (json!(["a"]), json!(null), [false, true, false]),
            (json!(null), json!({}), [true, true, true]),
            (json!(["a"]), selector_for_b, [false, true, true]),
        ] {
            let term_json = json!({"topologyKey": "k", "labelSelector": {}, "namespaces": namespaces,
                "namespaceSelector": selector});
            let term = Term::from_api_term(&from_json(term_json.clone()), "home");
            let selected = ["home", "a", "b"].map(|name| {
                let labels = from_json(json!({"name": name}));
                term.selects_pod(&name.to_owned(), &labels, || Some(&labels))
            });
            assert_eq!(selected, expected, "{term_json}");
        }
    }
}
