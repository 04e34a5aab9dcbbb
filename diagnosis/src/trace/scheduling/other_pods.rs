//! Compares a pod's required pod affinity with the labels of the pods that exist.

use k8s_openapi::api::core::v1::PodAffinityTerm;
use skiff_api::selector::LabelSelector;

use super::Placement;
use crate::kind::Kind;
use crate::object::Object;
use crate::trace::labels::correct_selector;

impl Placement<'_> {
    /// Returns advice if a term of the required pod affinity selects no pod.
    pub(super) fn correct_pod_affinity(&self) -> Option<String> {
        self.required_affinity_terms().iter().find_map(|term| self.correct_affinity_term(term))
    }

    pub(super) fn required_affinity_terms(&self) -> &[PodAffinityTerm] {
        let rules = self.spec.affinity.as_ref().and_then(|affinity| affinity.pod_affinity.as_ref());
        let terms = rules
            .and_then(|rules| rules.required_during_scheduling_ignored_during_execution.as_deref());
        terms.unwrap_or_default()
    }

    fn correct_affinity_term(&self, term: &PodAffinityTerm) -> Option<String> {
        // A trace cannot see the pods of other namespaces.
        let lists_namespaces = term.namespaces.as_ref().is_some_and(|names| !names.is_empty());
        if lists_namespaces || term.namespace_selector.is_some() {
            return None;
        }
        let selector = LabelSelector::from_object(term.label_selector.as_ref()?).ok()?;
        let namespace = &self.object.metadata.namespace;
        let mut pods: Vec<&Object> = self.cluster.list(Kind::Pod, namespace).collect();
        if pods.iter().any(|pod| selector.matches_labels(Some(&pod.metadata.labels))) {
            return None;
        }

        // The pod wants to run near another application, so do not suggest its own labels.
        let workload = self.cluster.top_level_owner(self.object);
        pods.retain(|pod| !std::ptr::eq(self.cluster.top_level_owner(pod), workload));
        let change = match correct_selector(&selector, &pods) {
            Some(correction) => correction.advise_or("the pod affinity", "start such a pod"),
            None => "Remove the pod affinity, or start such a pod".to_owned(),
        };
        Some(format!(
            "No pod in namespace {namespace} matches {selector}. {change}. If that pod runs in \
             another namespace, list that namespace in the term's field namespaces."
        ))
    }
}
