//! Endpoints: the pods behind each service.
//!
//! `backend` collects the pods of a service. `slices` writes them to EndpointSlices,
//! which the proxies read, and `legacy` to Endpoints. For services without a
//! selector, `mirror` copies hand-made Endpoints to EndpointSlices.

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
pub(crate) use self::mirror::MirroringController;
pub(crate) use self::slices::EndpointSliceController;
use crate::framework::context::{Caches, Context};
use crate::framework::indexes::service_of;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::triggers::keys_of_selecting_objects;

/// Label of endpoints whose service has no virtual address.
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";

/// A queue of services, triggered by changes of services, and of pods in the fields
/// that endpoints show.
fn new_service_queue(context: &Context) -> Queue<Key> {
    let queue = Queue::new();
    let caches = &context.caches;
    queue.reconciles(&caches.services);

    let services = caches.services.clone();
    queue.watches(&caches.pods, move |old, new| {
        if let (Some(old_pod), Some(new_pod)) = (old, new)
            && !change_affects_endpoints(old_pod, new_pod)
        {
            return Vec::new();
        }
        // Queue the Services that select the pod before or after the change.
        keys_of_selecting_objects(&services, old, new, service_selects_pod)
    });
    queue
}

/// Queues the service of each changed EndpointSlice for which `is_managed` holds.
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

/// Whether the pod changed in a field that endpoints show. Most changes of pods are
/// in others.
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

fn service_selects_pod(service: &Service, pod: &Pod) -> bool {
    let Some(selector) = pod_selector(service) else { return false };
    let labels = meta::labels(&pod.metadata);
    selector.iter().all(|(name, value)| labels.get(name) == Some(value))
}

/// The selector of a service whose endpoints these controllers write.
fn pod_selector(service: &Service) -> Option<&std::collections::BTreeMap<String, String>> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    spec.selector.as_ref().filter(|selector| !selector.is_empty())
}

/// The backends of a service, `None` when another client writes its endpoints.
fn find_backends(caches: &Caches, service: &Service) -> Option<Vec<Backend>> {
    // Return early if the Service has no selector.
    pod_selector(service)?;

    let mut pods = caches.pods.in_namespace(meta::namespace(&service.metadata));
    pods.retain(|pod| service_selects_pod(service, pod));

    let find_node = |name: &str| caches.nodes.get(&Key::new("", name));
    Some(plan_backends(service, &pods, find_node))
}
