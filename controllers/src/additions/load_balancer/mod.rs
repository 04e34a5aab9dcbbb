//! Load balancer controller: assigns addresses to Services of type LoadBalancer.
//!
//! The controller reads Services, Nodes, EndpointSlices, the host ports of pods, and the ConfigMap
//! `kube-system/skiff-load-balancer`. It writes only `status.loadBalancer` and one condition of
//! Services. It also tells an account that nodes ignore the `externalIPs` of its Service.
//!
//! The Services' statuses are the only record of the addresses in use, so no second record can
//! disagree with them. No address is assigned twice, for two reasons. Each pass handles all
//! Services, and a pass waits until the cache shows the writes of the previous pass.

mod nodes;
mod plan;
mod pool;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams};
use parking_lot::Mutex;
use serde_json::json;
use skiff_api::account::{NO_EXTERNAL_IPS, external_ips, is_account};
use skiff_api::load_balancer::{condition, is_excluded, is_local, node_addresses, reserved};
use skiff_api::node::is_ready;

use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, ignore_not_found};
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::indexes::service_of;
use crate::framework::meta::{self, Key};
use crate::framework::pods::host_ports;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};
use plan::{AddressAssignment, ClusterSnapshot, is_load_balancer, plan_addresses, plan_status};
use settings::LoadBalancerSettings;

const COMPONENT: &str = "service-controller";
/// The retry delay if the Service cache does not show the controller's last write yet.
const STALE_CACHE_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct LoadBalancerController {
    context: Context,
    /// The revision of this controller's newest write to a Service.
    last_written_revision: AtomicU64,
    /// The UIDs of the Services that already have the Event about their ignored `externalIPs`.
    warned_services: Mutex<BTreeSet<String>>,
}

impl LoadBalancerController {
    /// Creates the controller and its work queue. The queue has only one key, because each pass
    /// handles all Services.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<()>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.watches(&caches.balancer_settings, |_, _| Some(()));
        queue.watches(&caches.services, |old, new| {
            let is_exposed = |service: &Arc<Service>| {
                let spec = service.spec.as_ref();
                condition(service).is_some()
                    || spec.is_some_and(|spec| spec.external_traffic_policy.is_some())
            };
            old.into_iter().chain(new).any(is_exposed).then_some(())
        });
        queue.watches(&caches.namespaces, |old, new| {
            let [was_account, is_account] = [old, new].map(|namespace| {
                namespace.is_some_and(|namespace| is_account(&namespace.metadata))
            });
            (was_account != is_account).then_some(())
        });
        queue.watches(&caches.nodes, |old, new| {
            let offer = |node: Option<&Arc<Node>>| {
                let node = node.filter(|node| !reserved(node).is_empty())?;
                let is_usable = is_ready(node) && !is_excluded(node);
                Some((reserved(node).to_owned(), is_usable, node_addresses(node)))
            };
            (offer(old) != offer(new)).then_some(())
        });
        queue.watches(&caches.pods, |old, new| {
            old.into_iter().chain(new).any(|pod| host_ports(pod).next().is_some()).then_some(())
        });
        let services = caches.services.clone();
        queue.watches(&caches.slices, move |old, new| {
            let service = services.get(&service_of(new.or(old)?)?)?;
            (is_load_balancer(&service) && is_local(&service)).then_some(())
        });
        (
            Arc::new(Self {
                context: context.clone(),
                last_written_revision: AtomicU64::new(0),
                warned_services: Mutex::default(),
            }),
            queue,
        )
    }

    /// Reads the settings from the cached ConfigMap. If they are invalid, records a warning Event
    /// and returns `None`.
    fn read_settings(&self) -> Option<LoadBalancerSettings> {
        let Some(map) = self.context.caches.balancer_settings.all().pop() else {
            return Some(LoadBalancerSettings::default());
        };
        let report = |why| {
            let message = format!("{why}; load balancers are not updated until this is corrected");
            self.context.record_event(COMPONENT, &*map, Warning, "InvalidSettings", message);
        };
        LoadBalancerSettings::from_config_map_data(map.data.iter().flatten()).map_err(report).ok()
    }

    /// Records one Event for each Service of an account that has `externalIPs`.
    fn warn_about_external_ips_of_accounts(&self, services: &[Arc<Service>]) {
        let mut warned = self.warned_services.lock();
        let warned_before = std::mem::take(&mut *warned);
        for service in services.iter().filter(|service| !external_ips(service).is_empty()) {
            let key = Key::new("", meta::namespace(&service.metadata));
            let namespace = self.context.caches.namespaces.get(&key);
            if !namespace.is_some_and(|namespace| is_account(&namespace.metadata)) {
                continue;
            }
            let uid = meta::uid(&service.metadata);
            warned.insert(uid.to_owned());
            if !warned_before.contains(uid) {
                let message = NO_EXTERNAL_IPS.to_owned();
                self.context.record_event(
                    COMPONENT,
                    &**service,
                    Warning,
                    "ExternalIPsIgnored",
                    message,
                );
            }
        }
    }

    fn has_ready_endpoint_on_node(&self, service: &Service, node: &str) -> bool {
        let slices =
            self.context.caches.slices.find_by_index_key(&Key::of(&service.metadata).to_string());
        slices.iter().flat_map(|slice| slice.endpoints.iter()).any(|endpoint| {
            endpoint.node_name.as_deref() == Some(node)
                && endpoint.conditions.as_ref().and_then(|state| state.ready) != Some(false)
        })
    }

    async fn write_addresses_to_service_status(
        &self,
        service: &Service,
        assignment: Option<AddressAssignment>,
    ) -> Result<(), Error> {
        let Some(status) = plan_status(service, assignment.as_ref(), meta::now()) else {
            return Ok(());
        };
        let namespace = meta::namespace(&service.metadata);
        let name = meta::name(&service.metadata);
        let version = &service.metadata.resource_version;
        let patch = json!({"metadata": {"resourceVersion": version}, "status": status});
        let api = self.context.api_in::<Service>(namespace);
        let params = PatchParams::default();
        let patch = Patch::Merge(&patch);
        let written = ignore_not_found(api.patch_status_for_metadata(name, &params, &patch).await)
            .with_action_context(|| format!("write the addresses of service {namespace}/{name}"))?;
        self.last_written_revision
            .fetch_max(written.as_ref().map_or(0, meta::revision), Ordering::Relaxed);
        let Some(assignment) = assignment else { return Ok(()) };
        let (severity, reason) = match (&assignment.addresses[..], &assignment.obstacle) {
            ([], None) => (Normal, "EnsuringLoadBalancer"),
            ([], Some(_)) => (Warning, "SyncLoadBalancerFailed"),
            _ => (Normal, "EnsuredLoadBalancer"),
        };
        self.context.record_event(
            COMPONENT,
            service,
            severity,
            reason,
            assignment.status_message(),
        );
        Ok(())
    }
}

impl Controller for LoadBalancerController {
    type Key = ();
    const NAME: &'static str = "load-balancers";

    async fn pass(&self, (): &()) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        if caches.services.revision() < self.last_written_revision.load(Ordering::Relaxed) {
            return Ok(NextReconcile::After(STALE_CACHE_DELAY));
        }
        let services = caches.services.all();
        self.warn_about_external_ips_of_accounts(&services);
        let Some(settings) = self.read_settings() else { return Ok(NextReconcile::OnChange) };
        if !services.iter().any(|service| is_load_balancer(service) || condition(service).is_some())
        {
            return Ok(NextReconcile::OnChange);
        }
        let namespaces = caches.namespaces.all().into_iter();
        let user_namespaces = namespaces
            .filter(|namespace| is_account(&namespace.metadata))
            .map(|namespace| namespace.name_any())
            .collect();
        let cluster = ClusterSnapshot {
            services,
            nodes: caches.nodes.all(),
            pods: caches.pods.all(),
            user_namespaces,
        };
        let plan = plan_addresses(&cluster, &settings, &|service, node| {
            self.has_ready_endpoint_on_node(service, node)
        });
        let mut outcome = Ok(NextReconcile::OnChange);
        for (service, assignment) in plan {
            // Write the addresses to the Service's status. If that fails, remember the error and
            // continue with the other Services.
            if let Err(err) = self.write_addresses_to_service_status(service, assignment).await {
                outcome = Err(err);
            }
        }
        outcome
    }
}
