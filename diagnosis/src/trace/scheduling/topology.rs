//! Compares the topology spread constraints and topology keys of a pod with the nodes' labels.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::TopologySpreadConstraint;

use super::{HOSTNAME_LABEL, Placement, labels_of};
use crate::object::Object;
use crate::trace::advice::contains_any_phrase;
use crate::trace::correction::Correction;
use crate::trace::foreign::scheduler;

impl Placement<'_> {
    /// Returns advice if a required spread constraint or pod affinity has a `topologyKey` that no
    /// node has.
    pub(super) fn correct_topology_key(&self) -> Option<String> {
        if self.nodes.is_empty() {
            return None;
        }
        let spread_keys = self.required_spread_constraints().map(|spread| &spread.topology_key);
        let affinity_keys = self.required_affinity_terms().iter().map(|term| &term.topology_key);
        let mut keys = spread_keys.chain(affinity_keys);
        let key = keys.find(|key| domains_of(&self.nodes, key).is_empty())?;

        let existing_keys = labels_of(&self.nodes, key).into_iter().map(|(existing, _)| existing);
        let problem = format!("No node has the label {key}.");
        Some(match Correction::find_similar(key, existing_keys) {
            Some(correction) => format!("{problem} {}.", correction.advise("the topologyKey")),
            None => format!(
                "{problem} Change the topologyKey from {key} to {HOSTNAME_LABEL}, which every \
                 node has. If you need other groups of nodes, give each node the label {key}."
            ),
        })
    }

    /// Returns advice for a spread constraint that counts an empty topology domain in which the pod
    /// can never run. Such a domain limits all other domains to `maxSkew` pods.
    pub(super) fn correct_spread_domains(&self, scheduler_message: &str) -> Option<String> {
        if self.nodes.is_empty() || !contains_any_phrase(scheduler_message, scheduler::SPREAD) {
            return None;
        }
        let selected_nodes = self.selected_nodes();
        let mut usable_nodes = selected_nodes.clone();
        usable_nodes.retain(|node| self.tolerates_node(node));

        for constraint in self.required_spread_constraints() {
            let key = &constraint.topology_key;
            let domains = domains_of(&selected_nodes, key);
            let min_domains = usize::try_from(constraint.min_domains.unwrap_or(0)).unwrap_or(0);
            if min_domains > domains.len() {
                return Some(format!(
                    "Change minDomains from {min_domains} to {}, which is the number of values \
                     that the nodes have for {key}.",
                    domains.len()
                ));
            }

            let usable_domains = domains_of(&usable_nodes, key);
            let honors_taints = constraint.node_taints_policy.as_deref() == Some("Honor");
            if !honors_taints && let Some(domain) = domains.difference(&usable_domains).next() {
                return Some(format!(
                    "The spread constraint also counts {key}={domain}, where a taint keeps the \
                     pod away. Change its nodeTaintsPolicy from Ignore to Honor."
                ));
            }
        }
        None
    }

    fn required_spread_constraints(&self) -> impl Iterator<Item = &TopologySpreadConstraint> {
        let constraints = self.spec.topology_spread_constraints.iter().flatten();
        constraints.filter(|constraint| constraint.when_unsatisfiable == "DoNotSchedule")
    }
}

/// Returns the different values that the `nodes` have for the label `key`. Each value is one
/// topology domain, such as a zone.
pub(super) fn domains_of<'a>(nodes: &[&'a Object], key: &str) -> BTreeSet<&'a str> {
    nodes.iter().filter_map(|node| node.metadata.labels.get(key)).map(String::as_str).collect()
}
