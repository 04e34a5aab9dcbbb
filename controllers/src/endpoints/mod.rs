//! Publishes the addresses of the pods behind each Service.
//!
//! A Service selects pods by their labels, but proxies and DNS servers need IP addresses. These
//! addresses change whenever pods are created or deleted. The controllers in this module therefore
//! keep an up-to-date list of endpoints for each Service.
//!
//! - `backend` collects the pods of a Service.
//! - `slices` writes these pods to EndpointSlices, which the proxies read.
//! - `legacy` writes the same pods to the older kind Endpoints.
//! - `mirror` handles Services without a selector. It copies the Endpoints that a user wrote to
//!   EndpointSlices.

mod backend;
mod hints;
mod kubelet_dns;
mod legacy;
mod mirror;
mod slices;
mod trigger_time;

#[cfg(test)]
mod fixtures;

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use self::backend::{Backend, plan_backends};
pub(crate) use self::kubelet_dns::KubeletDnsController;
pub use self::kubelet_dns::MasterDns;
pub(crate) use self::legacy::LegacyEndpointsController;
pub(crate) use self::mirror::EndpointSliceMirroringController;
pub(crate) use self::slices::EndpointSliceController;
use crate::framework::context::{Caches, Context};
use crate::framework::indexes::service_of;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::triggers::find_objects_whose_selector_matches;

/// The label on the EndpointSlices and Endpoints of a headless Service, which has no cluster IP.
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";

/// Creates a work queue of Services. A Service is queued when it changes. It is also queued when a
/// change of one of its pods affects the endpoints.
fn new_service_queue(context: &Context) -> Queue<Key> {
    let queue = Queue::new();
    let caches = &context.caches;
    queue.reconciles(&caches.services);

    let services = caches.services.clone();
    queue.watches(&caches.pods, move |old, new| {
        if let Some(old_pod) = old
            && let Some(new_pod) = new
            && !change_affects_endpoints(old_pod, new_pod)
        {
            return Vec::new();
        }
        // Queue the Services that select the pod before or after the change.
        find_objects_whose_selector_matches(&services, old, new, service_selects_pod)
    });
    queue
}

/// Makes `queue` receive the key of a Service whenever one of the Service's EndpointSlices changes.
/// A slice counts only if `is_managed` returns true for it.
fn watch_managed_slices(
    queue: &Queue<Key>,
    context: &Context,
    is_managed: fn(&EndpointSlice) -> bool,
) {
    queue.watches(&context.caches.slices, move |old, new| {
        let before_and_after = old.into_iter().chain(new);
        let managed = before_and_after.filter(|slice| is_managed(slice));
        managed.filter_map(|slice| service_of(slice)).collect::<Vec<_>>()
    });
}

/// Returns true if the pod changed in a field that affects its endpoints. Most changes of a pod do
/// not affect the endpoints.
fn change_affects_endpoints(old: &Pod, new: &Pod) -> bool {
    fn fields_used_by_endpoints(pod: &Pod) -> impl PartialEq {
        let status = pod.status.as_ref();
        (
            meta::uid(&pod.metadata),
            meta::labels(&pod.metadata),
            meta::is_deleting(&pod.metadata),
            crate::framework::pods::is_ready(pod),
            crate::framework::pods::is_terminal(pod),
            status.and_then(|status| status.pod_ip.as_deref()),
            status.and_then(|status| status.pod_ips.as_deref()),
            crate::framework::pods::node_name(pod),
        )
    }
    fields_used_by_endpoints(old) != fields_used_by_endpoints(new)
}

/// Returns true if the pod has all labels in the Service's selector. A Service without a selector
/// selects no pods.
fn service_selects_pod(service: &Service, pod: &Pod) -> bool {
    let Some(selector) = pod_selector(service) else { return false };
    let labels = meta::labels(&pod.metadata);
    selector.iter().all(|(name, value)| labels.get(name) == Some(value))
}

/// Returns the labels that the Service uses to select pods. Returns `None` if the Service has no
/// selector or has the type `ExternalName`. No endpoints are computed from pods for such a Service.
fn pod_selector(service: &Service) -> Option<&std::collections::BTreeMap<String, String>> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    spec.selector.as_ref().filter(|selector| !selector.is_empty())
}

/// Finds the Service's backends in the caches. Returns `None` if the Service does not select pods,
/// because then another client writes the Service's endpoints.
fn find_backends(caches: &Caches, service: &Service) -> Option<Vec<Backend>> {
    // Return early if the Service has no selector.
    pod_selector(service)?;

    let mut pods = caches.pods.in_namespace(meta::namespace(&service.metadata));
    pods.retain(|pod| service_selects_pod(service, pod));

    let find_node = |name: &str| caches.nodes.get(&Key::new("", name));
    Some(plan_backends(service, &pods, find_node))
}
