//! Tracks the selectors of Services. The scheduler uses them to spread pods behind the same
//! Services over nodes and zones, in the same way as replicas.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;
use skiff_client::Change;

use crate::pod_info::{Labels, PodInfo};

/// The selector of each Service, by the Service's namespace and then by its name.
///
/// The selectors affect only the scores of nodes, so the scheduler does not wait until all Services
/// are listed.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServiceSelectors(HashMap<String, HashMap<String, Vec<(String, String)>>>);

impl ServiceSelectors {
    /// Applies a change from the watch of Services.
    pub(crate) fn apply(&mut self, change: Change<Service>) {
        let (service, exists) = match change {
            Change::Put(service) => (service, true),
            Change::Delete(service) => (service, false),
            Change::Listing => return self.0.clear(),
            Change::Listed(_) => return,
        };
        let namespace = service.namespace().unwrap_or_default();
        let name = service.name_any();
        let selector = if exists { service.spec.and_then(|spec| spec.selector) } else { None };

        let selectors = self.0.entry(namespace.clone()).or_default();
        if let Some(selector) = selector {
            selectors.insert(name, selector.into_iter().collect());
        } else {
            selectors.remove(&name);
        }
        if selectors.is_empty() {
            self.0.remove(&namespace);
        }
    }

    /// Merges the selectors of all Services that select `pod`, and returns the merged labels.
    pub(crate) fn merged_selector_for(&self, pod: &PodInfo) -> Labels {
        let pod_has_label = |(key, value): &(String, String)| pod.labels.get(key) == Some(value);
        let selectors = self.0.get(&pod.namespace).into_iter().flat_map(HashMap::values);
        let matching_selectors = selectors.filter(|selector| selector.iter().all(pod_has_label));
        matching_selectors.flatten().cloned().collect()
    }
}
