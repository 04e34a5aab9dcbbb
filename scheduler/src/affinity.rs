//! Terms of inter-pod affinity and anti-affinity, compiled once per pod.
//!
//! `assessment.rs` counts the pods that they select by topology domain.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PodAffinityTerm, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use skiff_api::selector::LabelSelector;

/// All terms of a pod.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Terms {
    /// Required affinity. A pod must match all terms at once.
    pub near: Vec<Term>,
    /// Required anti-affinity.
    pub apart: Vec<Term>,
    /// Preferred affinity with its weights, negative for anti-affinity.
    pub preferred: Vec<(Term, i64)>,
}

impl Terms {
    /// Compiles the terms of a pod in `namespace`; `None` if it has none.
    pub(crate) fn of(spec: &PodSpec, namespace: &str) -> Option<Self> {
        let affinity = spec.affinity.as_ref()?;
        let near = affinity.pod_affinity.as_ref();
        let apart = affinity.pod_anti_affinity.as_ref();
        if near.is_none() && apart.is_none() {
            return None;
        }
        let all = |terms: Option<&Vec<PodAffinityTerm>>| {
            terms.into_iter().flatten().map(|term| Term::of(term, namespace)).collect()
        };
        let liked = near
            .and_then(|near| near.preferred_during_scheduling_ignored_during_execution.as_ref());
        let disliked = apart
            .and_then(|apart| apart.preferred_during_scheduling_ignored_during_execution.as_ref());
        let weighted = (liked.into_iter().flatten().map(|term| (term, 1)))
            .chain(disliked.into_iter().flatten().map(|term| (term, -1)));
        Some(Self {
            near: all(near.and_then(|near| {
                near.required_during_scheduling_ignored_during_execution.as_ref()
            })),
            apart: all(apart.and_then(|apart| {
                apart.required_during_scheduling_ignored_during_execution.as_ref()
            })),
            preferred: weighted
                .map(|(term, sign)| {
                    let weight = sign * i64::from(term.weight);
                    (Term::of(&term.pod_affinity_term, namespace), weight)
                })
                .collect(),
        })
    }
}

/// A term with compiled selectors.
#[derive(Debug, Clone, PartialEq)]
pub struct Term {
    /// Label of nodes whose values are the domains.
    pub topology_key: String,
    /// Namespace of the pod that has the term.
    home: String,
    namespaces: Vec<String>,
    /// Outer `None`: not set; inner `None`: invalid.
    namespace_selector: Option<Option<LabelSelector>>,
    selector: Option<LabelSelector>,
}

impl Term {
    fn of(term: &PodAffinityTerm, home: &str) -> Self {
        Self {
            topology_key: term.topology_key.clone(),
            home: home.to_owned(),
            namespaces: term.namespaces.clone().unwrap_or_default(),
            namespace_selector: term
                .namespace_selector
                .as_ref()
                .map(|selector| compile(Some(selector))),
            selector: compile(term.label_selector.as_ref()),
        }
    }

    /// Whether the term selects a pod with this namespace and these labels. Without
    /// namespaces and namespace selector it applies to its own namespace; with an empty
    /// namespace selector, to all.
    pub(crate) fn selects<'a>(
        &self,
        namespace: &String,
        labels: &BTreeMap<String, String>,
        namespace_labels: impl FnOnce() -> Option<&'a BTreeMap<String, String>>,
    ) -> bool {
        let matches = |selector: &Option<LabelSelector>, labels| {
            selector.as_ref().is_some_and(|selector| selector.matches_labels(Some(labels)))
        };
        let in_scope = match &self.namespace_selector {
            None if self.namespaces.is_empty() => *namespace == self.home,
            None => self.namespaces.contains(namespace),
            Some(selector) => {
                self.namespaces.contains(namespace)
                    || selector.as_ref().is_some_and(|selector| selector.is_empty())
                    || namespace_labels().is_some_and(|labels| matches(selector, labels))
            }
        };
        in_scope && matches(&self.selector, labels)
    }
}

/// Compiles a selector. `None`, which matches nothing, if there is none or it
/// is invalid (the API server refuses invalid ones).
pub(crate) fn compile(selector: Option<&meta::LabelSelector>) -> Option<LabelSelector> {
    LabelSelector::from_object(selector?).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::Term;
    use crate::place::place;
    use crate::testing::{cluster, labelled, pod, typed};

    /// A spec with a required term of this kind, for the pods of `app` on the same node.
    fn requiring(kind: &str, app: &str) -> Value {
        json!({"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [
            {"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": "kubernetes.io/hostname"}]}}})
    }

    #[test]
    fn the_first_of_a_group_may_go_anywhere() {
        let own = requiring("podAffinity", "web");
        assert_eq!(
            place(&pod("p", own.clone()), &cluster(&[("a", json!({}))], vec![])),
            Ok("a".into())
        );
        let second =
            cluster(&[("a", json!({})), ("b", json!({}))], vec![(pod("first", own.clone()), "b")]);
        assert_eq!(place(&pod("p", own), &second), Ok("b".into()));
    }

    #[test]
    fn anti_affinity_lets_other_pods_be() {
        let guard = pod("guard", requiring("podAntiAffinity", "db"));
        let one = cluster(&[("a", json!({}))], vec![(guard, "a")]);
        assert_eq!(place(&pod("p", requiring("podAntiAffinity", "db")), &one), Ok("a".into()));
    }

    #[test]
    fn a_nominee_repels_pods_but_attracts_none() {
        let mut one = cluster(&[("a", json!({}))], vec![]);
        one.nominate(Arc::new(labelled("db", json!({"app": "db"}), json!({}))), "a");
        for kind in ["podAffinity", "podAntiAffinity"] {
            assert!(place(&pod("p", requiring(kind, "db")), &one).is_err(), "{kind}");
        }
    }

    #[test]
    fn a_term_selects_pods_of_its_namespaces() {
        let of_b = json!({"matchLabels": {"name": "b"}});
        for (namespaces, selector, expected) in [
            (json!(null), json!(null), [true, false, false]),
            (json!(["a"]), json!(null), [false, true, false]),
            (json!(null), json!({}), [true, true, true]),
            (json!(["a"]), of_b, [false, true, true]),
        ] {
            let written = json!({"topologyKey": "k", "labelSelector": {}, "namespaces": namespaces,
                "namespaceSelector": selector});
            let term = Term::of(&typed(written.clone()), "home");
            let selected = ["home", "a", "b"].map(|name| {
                let labels = typed(json!({"name": name}));
                term.selects(&name.to_owned(), &labels, || Some(&labels))
            });
            assert_eq!(selected, expected, "{written}");
        }
    }
}
