//! The EndpointSlice controller, which lists the pods behind each Service in EndpointSlices.
//!
//! The proxy and the DNS server on every node must know the addresses behind each Service. If one
//! object listed all these addresses, the change of a single pod would send the whole list to every
//! node again. The list is therefore split into slices of up to 100 endpoints.
//!
//! Every node still receives each slice that changes, so a pass changes as few slices as it can:
//!
//! - An endpoint stays in the slice that already contains it.
//! - A new endpoint preferably goes into a slice that must be written anyway.
//! - Endpoints are never moved to balance the sizes of the slices.
//!
//! The controller reads Services, pods and the zones of nodes. It writes only the EndpointSlices of
//! Services that have a selector. The module `hints` adds topology hints, and the module `mirror`
//! handles Endpoints that a user wrote.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ObjectReference, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use skiff_util::ip::Family;

use super::backend::{Backend, BackendPort, is_headless, service_ip_families};
use super::{HEADLESS_LABEL, find_backends, hints, trigger_time};
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, is_namespace_terminating};
use crate::framework::expectations::Expectations;
use crate::framework::indexes::SERVICE_NAME_LABEL;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// The label that says which controller manages an EndpointSlice.
pub(super) const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// The value of the label [`MANAGED_BY`] on the slices that this controller manages.
const MANAGER: &str = "endpointslice-controller.k8s.io";
/// The maximum number of endpoints in one EndpointSlice.
const SLICE_CAPACITY: usize = 100;

/// The controller that keeps the EndpointSlices of each Service in line with the Service's pods.
pub(crate) struct EndpointSliceController {
    context: Context,
    /// Remembers the controller's writes and deletions of each Service's EndpointSlices, until the
    /// cache shows them. This keeps the controller from repeating a write.
    expectations: Expectations<Key>,
}

impl EndpointSliceController {
    /// Creates the controller and its work queue. Changes in the caches add Services to the queue.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = super::new_service_queue(context);
        super::watch_managed_slices(&queue, context, is_managed_slice);
        hints::watch_nodes(&queue, context);

        let controller = Self { context: context.clone(), expectations: Expectations::new() };
        (Arc::new(controller), queue)
    }
}

impl Controller for EndpointSliceController {
    type Key = Key;
    const NAME: &'static str = "endpointslice";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        // Read the cache's revision before the slices, so that the slices are at least as new as
        // this revision.
        let caches = &self.context.caches;
        let slice_cache_revision = caches.slices.revision();
        let Some(service) = caches.services.get(key) else {
            // The Service was deleted. The garbage collector deletes the Service's slices.
            self.expectations.forget(key);
            return Ok(NextReconcile::OnChange);
        };
        let mut observed = caches.slices.find_by_index_key(&key.to_string());
        observed.retain(|slice| is_managed_slice(slice) && !meta::is_deleting(&slice.metadata));

        // Wait until the cache shows the writes of the last pass, so that no write is repeated.
        let is_cached = |uid: &str| observed.iter().any(|slice| meta::uid(&slice.metadata) == uid);
        if let Some(delay) = self.expectations.time_to_wait(key, slice_cache_revision, is_cached) {
            return Ok(NextReconcile::After(delay));
        }

        // Find the pods that the slices must list.
        let Some(mut backends) = find_backends(caches, &service) else {
            return Ok(NextReconcile::OnChange);
        };
        hints::set_topology_hints(&service, &mut backends, || caches.nodes.all());

        // Plan the writes. Each written slice records the time of the change that caused the write.
        let changed_at = time_of_service_or_pod_change(&service, &backends, &observed);
        let mut plan = plan_slices(&service, &backends, observed);
        for slice in plan.create.iter_mut().chain(&mut plan.update) {
            trigger_time::set_trigger_time_annotation(&mut slice.metadata, changed_at);
        }

        apply_slice_plan(&self.context, &self.expectations, key, plan).await?;
        Ok(NextReconcile::OnChange)
    }
}

/// An update of the EndpointSlices is caused by a change to the Service or its pods. Returns the
/// time of that change, or `None` if the time is unknown. Proxies and DNS servers measure their
/// delay from this time.
fn time_of_service_or_pod_change(
    service: &Service,
    backends: &[Backend],
    observed: &[Arc<EndpointSlice>],
) -> Option<Timestamp> {
    let listed_pods = if observed.is_empty() { None } else { Some(listed_pod_readiness(observed)) };
    trigger_time::plan_trigger_time(service, backends, listed_pods)
}

/// Returns each pod that the slices list, together with `true` if the pod is listed as ready.
fn listed_pod_readiness(
    slices: &[Arc<EndpointSlice>],
) -> impl Iterator<Item = (&Option<ObjectReference>, bool)> {
    let endpoints = slices.iter().flat_map(|slice| &slice.endpoints);
    endpoints.map(|endpoint| {
        let ready = endpoint.conditions.as_ref().and_then(|conditions| conditions.ready);
        (&endpoint.target_ref, ready == Some(true))
    })
}

/// Returns true if the slice's label says that this controller manages the slice.
fn is_managed_slice(slice: &EndpointSlice) -> bool {
    meta::label(&slice.metadata, MANAGED_BY) == Some(MANAGER)
}

/// The EndpointSlices that must be created, updated and deleted for one Service.
#[derive(Debug, Default, PartialEq)]
pub(super) struct SlicePlan {
    pub(super) create: Vec<EndpointSlice>,
    pub(super) update: Vec<EndpointSlice>,
    pub(super) delete: Vec<Arc<EndpointSlice>>,
}

/// Sends the writes of `plan` to the API server, and records each write in `expectations`. `key`
/// identifies the slices' Service.
pub(super) async fn apply_slice_plan(
    context: &Context,
    expectations: &Expectations<Key>,
    key: &Key,
    plan: SlicePlan,
) -> Result<(), Error> {
    let api = context.api_in::<EndpointSlice>(&key.namespace);

    for slice in plan.update {
        let name = meta::name(&slice.metadata);
        let result = api.replace(name, &PostParams::default(), &slice).await;
        let updated = result
            .with_action_context(|| format!("update endpoint slice {}/{name}", key.namespace))?;
        expectations.expect_write(key, &updated.metadata);
    }

    for slice in plan.create {
        match api.create(&PostParams::default(), &slice).await {
            Ok(created) => expectations.expect_write(key, &created.metadata),
            // A terminating namespace accepts no new objects, so a retry would be useless.
            Err(err) if is_namespace_terminating(&err) => return Ok(()),
            Err(err) => {
                return Err(err)
                    .with_action_context(|| format!("create endpoint slice for service {key}"));
            }
        }
    }

    for slice in plan.delete {
        let name = meta::name(&slice.metadata);
        let uid = meta::uid(&slice.metadata);
        // Before sending the request, record that the slice should disappear from the cache. If the
        // request fails, remove that record again.
        expectations.expect_deletion(key, uid);
        if let Err(err) = context.delete(&*slice, meta::same_uid_preconditions).await {
            expectations.cancel_expected_deletion(key, uid);
            return Err(err)
                .with_action_context(|| format!("delete endpoint slice {}/{name}", key.namespace));
        }
    }
    Ok(())
}

/// The properties that all endpoints in one EndpointSlice must share.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EndpointGroupKey {
    family: Family,
    ports: Vec<BackendPort>,
}

/// The planned content of one EndpointSlice.
struct SliceDraft {
    /// The slice as it exists now, or `None` if the slice must be created.
    observed: Option<Arc<EndpointSlice>>,
    /// The endpoints that the slice will contain.
    endpoints: Vec<Endpoint>,
    /// True if the slice must be written, because it is new or its endpoints have changed.
    changed: bool,
}

/// Desired endpoints with the same IP family and ports. They are split into two parts: the
/// endpoints that an existing EndpointSlice already lists, and the new endpoints.
struct ExistingAndNewEndpoints {
    /// The planned content of each existing EndpointSlice. It has the slice's current endpoints
    /// that are still desired.
    drafts: Vec<SliceDraft>,
    /// The desired endpoints that no slice lists yet.
    unplaced: Vec<Endpoint>,
}

/// Plans the writes that make the Service's slices list exactly the `backends`. `observed` contains
/// the slices that exist now.
fn plan_slices(
    service: &Service,
    backends: &[Backend],
    mut observed: Vec<Arc<EndpointSlice>>,
) -> SlicePlan {
    let mut plan = SlicePlan::default();

    // Group the endpoints, because one slice has only one IP family and one list of ports.
    for (group, desired) in group_endpoints(service, backends) {
        // Remove from `observed` the existing slices that have the IP family and the ports of
        // `group`.
        let ports = to_endpoint_ports(&group.ports);
        let group_slices = observed.extract_if(.., |slice| {
            is_owned_by_service(slice, service)
                && slice.address_type == group.family.as_str()
                && slice.ports.as_deref().unwrap_or_default() == ports
        });

        // Keep each endpoint in its current slice. Then find room for the new endpoints.
        let mut placement = keep_endpoints_in_their_slices(group_slices, desired);
        add_new_endpoints(&mut placement.drafts, placement.unplaced);

        // Plan a write only for the slices whose planned content differs from their current
        // content.
        plan_slice_writes(service, group.family, &ports, placement.drafts, &mut plan);
    }

    // Delete the slices that remain in `observed`. No desired endpoint has their IP family and
    // ports, or the Service does not own them.
    plan.delete.extend(observed);
    reuse_obsolete_slices(service, &mut plan);

    // A finalizer can keep a terminating Service for a long time, so its slices are still
    // updated. But create no new slices, because they would delay the Service's deletion.
    if meta::is_deleting(&service.metadata) {
        plan.create.clear();
        plan.delete.retain(|slice| is_owned_by_service(slice, service));
    }
    plan
}

/// Returns true if `service` owns the slice. A slice can instead belong to an earlier Service with
/// the same name. Such a slice is never reused. Either this controller or the garbage collector
/// deletes it.
fn is_owned_by_service(slice: &EndpointSlice, service: &Service) -> bool {
    meta::is_controlled_by(&slice.metadata, meta::uid(&service.metadata))
}

/// If the plan creates one slice and deletes another, updates the obsolete slice instead. The
/// proxies then see one change instead of two.
fn reuse_obsolete_slices(service: &Service, plan: &mut SlicePlan) {
    let new_slices = std::mem::take(&mut plan.create);
    for mut slice in new_slices {
        // An update cannot change the address type of a slice.
        let is_reusable = |obsolete: &Arc<EndpointSlice>| {
            obsolete.address_type == slice.address_type && is_owned_by_service(obsolete, service)
        };
        let Some(position) = plan.delete.iter().position(is_reusable) else {
            plan.create.push(slice);
            continue;
        };

        // The new slice takes over all metadata of the obsolete slice, except for the labels.
        let obsolete = plan.delete.swap_remove(position);
        let mut metadata = Arc::unwrap_or_clone(obsolete).metadata;
        metadata.labels = slice.metadata.labels.take();
        slice.metadata = metadata;
        plan.update.push(slice);
    }
}

/// Builds the endpoints for `backends`, and groups the endpoints that can share a slice.
fn group_endpoints(
    service: &Service,
    backends: &[Backend],
) -> BTreeMap<EndpointGroupKey, Vec<Endpoint>> {
    let mut groups: BTreeMap<EndpointGroupKey, Vec<Endpoint>> = BTreeMap::new();
    for family in service_ip_families(service) {
        for backend in backends {
            let Some(address) = backend.address(family) else { continue };
            let key = EndpointGroupKey { family, ports: backend.ports.clone() };
            groups.entry(key).or_default().push(endpoint_for_backend(service, backend, address));
        }

        // An IP family without endpoints gets one empty slice. Without this slice, a reader could
        // not tell whether the Service has no endpoints or the slices are not written yet.
        let family_has_group = groups.keys().any(|key| key.family == family);
        if !family_has_group {
            groups.insert(EndpointGroupKey { family, ports: Vec::new() }, Vec::new());
        }
    }
    groups
}

/// Assigns each `desired` endpoint to the `observed` EndpointSlice that already lists it. Returns
/// the planned content of each slice, and the endpoints that no slice lists yet. The planned
/// content has the desired state of each endpoint, and omits endpoints that are no longer desired.
fn keep_endpoints_in_their_slices(
    observed: impl Iterator<Item = Arc<EndpointSlice>>,
    desired: Vec<Endpoint>,
) -> ExistingAndNewEndpoints {
    // Index the desired endpoints by their identity. The map has no order, so keep a list too.
    let identities: Vec<String> = desired.iter().map(endpoint_identity).collect();
    let mut unplaced_by_identity = HashMap::with_capacity(desired.len());
    for (identity, endpoint) in identities.iter().zip(desired) {
        unplaced_by_identity.insert(identity.clone(), endpoint);
    }

    // For each existing slice, move the endpoints that it already lists from `unplaced_by_identity`
    // into the slice's planned content.
    let mut drafts = Vec::new();
    for slice in observed {
        let mut endpoints: Vec<Endpoint> = Vec::new();
        for listed in &slice.endpoints {
            if let Some(endpoint) = unplaced_by_identity.remove(&endpoint_identity(listed)) {
                endpoints.push(endpoint);
            }
        }
        let changed = endpoints != slice.endpoints;
        drafts.push(SliceDraft { observed: Some(slice), endpoints, changed });
    }

    // The endpoints that remain in `unplaced_by_identity` are in no slice yet. Return them in their
    // original order.
    let mut unplaced = Vec::new();
    for identity in &identities {
        if let Some(endpoint) = unplaced_by_identity.remove(identity) {
            unplaced.push(endpoint);
        }
    }
    ExistingAndNewEndpoints { drafts, unplaced }
}

/// Adds `new_endpoints` to the planned EndpointSlices (`drafts`) that have room, and plans more
/// slices if necessary. Afterwards, `drafts` always contains at least one slice.
fn add_new_endpoints(drafts: &mut Vec<SliceDraft>, new_endpoints: Vec<Endpoint>) {
    let mut remaining = new_endpoints.into_iter();

    // Add the new endpoints to the existing EndpointSlices. Prefer slices that already have other
    // changes, because those slices must be written anyway.
    drafts.sort_by_key(|draft| !draft.changed);
    for draft in drafts.iter_mut() {
        let size_before = draft.endpoints.len();
        let room = SLICE_CAPACITY.saturating_sub(size_before);
        draft.endpoints.extend(remaining.by_ref().take(room));
        if draft.endpoints.len() > size_before {
            draft.changed = true;
        }
    }

    // If the existing slices had no room for some endpoints, create new slices for these endpoints.
    while remaining.len() > 0 || drafts.is_empty() {
        let endpoints = remaining.by_ref().take(SLICE_CAPACITY).collect();
        drafts.push(SliceDraft { observed: None, endpoints, changed: true });
    }
}

/// Compares the planned content of EndpointSlices (`drafts`) with their current content. Adds each
/// slice that must be created, updated or deleted to `plan`. All these slices have the same
/// `family` and `ports`.
fn plan_slice_writes(
    service: &Service,
    family: Family,
    ports: &[EndpointPort],
    drafts: Vec<SliceDraft>,
    plan: &mut SlicePlan,
) {
    let group_is_empty = drafts.iter().all(|draft| draft.endpoints.is_empty());
    for (index, draft) in drafts.into_iter().enumerate() {
        // Delete empty slices. But if all slices of the group are empty, keep the first slice.
        let is_placeholder = group_is_empty && index == 0;
        if draft.endpoints.is_empty() && !is_placeholder {
            plan.delete.extend(draft.observed);
            continue;
        }

        // Create the slice if it does not exist yet.
        let Some(observed) = draft.observed else {
            plan.create.push(new_slice(service, family, ports, draft.endpoints));
            continue;
        };

        // Update an existing slice only if its endpoints or its labels are outdated.
        let labels = desired_slice_labels(service);
        let labels_changed = observed.metadata.labels.as_ref() != Some(&labels);
        if draft.changed || labels_changed {
            let mut slice = Arc::unwrap_or_clone(observed);
            slice.endpoints = draft.endpoints;
            slice.metadata.labels = Some(labels);
            plan.update.push(slice);
        }
    }
}

/// Returns a text that identifies an endpoint by its pod's UID and its addresses. The text stays
/// the same when the endpoint's readiness changes.
fn endpoint_identity(endpoint: &Endpoint) -> String {
    let pod = endpoint.target_ref.as_ref();
    let pod_uid = pod.and_then(|pod| pod.uid.as_deref()).unwrap_or_default();
    format!("{pod_uid}/{}", endpoint.addresses.join(","))
}

/// Builds the entry of an EndpointSlice for one `address` of a backend.
fn endpoint_for_backend(service: &Service, backend: &Backend, address: &str) -> Endpoint {
    Endpoint {
        addresses: vec![address.to_owned()],
        conditions: Some(EndpointConditions {
            ready: Some(backend.is_ready(service)),
            serving: Some(backend.serving),
            terminating: Some(backend.terminating),
        }),
        hostname: backend.hostname.clone(),
        node_name: backend.node.clone(),
        zone: backend.zone.clone(),
        hints: backend.hints.clone(),
        target_ref: Some(backend.target.clone()),
        ..Endpoint::default()
    }
}

/// Converts a backend's ports into the type that an EndpointSlice uses for its ports.
pub(super) fn to_endpoint_ports(ports: &[BackendPort]) -> Vec<EndpointPort> {
    let to_endpoint_port = |port: &BackendPort| EndpointPort {
        name: Some(port.name.clone()),
        port: Some(port.number),
        protocol: Some(port.protocol.clone()),
        app_protocol: port.app_protocol.clone(),
    };
    ports.iter().map(to_endpoint_port).collect()
}

/// Returns the labels that each slice of the Service must have. These are the Service's own labels,
/// plus the labels that this controller sets.
fn desired_slice_labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = meta::labels(&service.metadata).clone();
    labels.remove(HEADLESS_LABEL);
    if is_headless(service) {
        labels.insert(HEADLESS_LABEL.into(), String::new());
    }
    labels.insert(SERVICE_NAME_LABEL.into(), meta::name(&service.metadata).to_owned());
    labels.insert(MANAGED_BY.into(), MANAGER.into());
    labels
}

/// Builds a new EndpointSlice that `service` owns. The API server completes the slice's name.
fn new_slice(
    service: &Service,
    family: Family,
    ports: &[EndpointPort],
    endpoints: Vec<Endpoint>,
) -> EndpointSlice {
    EndpointSlice {
        metadata: ObjectMeta {
            generate_name: Some(format!("{}-", meta::name(&service.metadata))),
            namespace: service.metadata.namespace.clone(),
            labels: Some(desired_slice_labels(service)),
            owner_references: Some(vec![meta::controller_reference(service)]),
            ..ObjectMeta::default()
        },
        address_type: family.as_str().to_owned(),
        endpoints,
        ports: Some(ports.to_vec()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use k8s_openapi::api::core::v1::Pod;

    use super::*;
    use crate::endpoints::backend::plan_backends;
    use crate::endpoints::fixtures::{pod, service};

    fn backends_for_pods(service: &Service, pods: &[Pod]) -> Vec<Backend> {
        let pods: Vec<Arc<Pod>> = pods.iter().cloned().map(Arc::new).collect();
        plan_backends(service, &pods, |_| None)
    }

    fn numbered_pods(range: std::ops::Range<u32>) -> Vec<Pod> {
        range
            .map(|n| pod(&format!("web-{n:04}"), &Ipv4Addr::from(0x0a00_0000 + n).to_string()))
            .collect()
    }

    /// Returns the slices that exist after `plan` is applied to `observed`. New slices get a name.
    fn slices_after_plan(
        plan: &SlicePlan,
        mut observed: Vec<Arc<EndpointSlice>>,
    ) -> Vec<Arc<EndpointSlice>> {
        observed.retain(|slice| !plan.delete.contains(slice));
        for update in &plan.update {
            let position = observed
                .iter()
                .position(|slice| slice.metadata.name == update.metadata.name)
                .unwrap();
            observed[position] = Arc::new(update.clone());
        }
        for create in &plan.create {
            let mut slice = create.clone();
            slice.metadata.name = Some(format!("web-slice-{}", observed.len()));
            observed.push(Arc::new(slice));
        }
        observed
    }

    /// Returns the numbers of slices that the plan creates, updates and deletes, in this order.
    fn count_writes(plan: &SlicePlan) -> (usize, usize, usize) {
        (plan.create.len(), plan.update.len(), plan.delete.len())
    }

    #[test]
    fn few_slices_change() {
        let service = service(80, None);
        let plan = plan_slices(&service, &[], vec![]);
        assert_eq!(count_writes(&plan), (1, 0, 0), "an empty slice for an empty service");
        let slices = slices_after_plan(&plan, vec![]);
        assert_eq!(
            count_writes(&plan_slices(&service, &[], slices.clone())),
            (0, 0, 0),
            "a second pass writes nothing"
        );

        let plan_for_pods = |numbers: std::ops::Range<u32>, observed: &[Arc<EndpointSlice>]| {
            let backends = backends_for_pods(&service, &numbered_pods(numbers));
            plan_slices(&service, &backends, observed.to_vec())
        };

        let plan = plan_for_pods(0..250, &slices);
        assert_eq!(count_writes(&plan), (2, 1, 0), "the empty slice is reused");
        let slices = slices_after_plan(&plan, slices);
        assert_eq!(
            slices.iter().map(|slice| slice.endpoints.len()).collect::<Vec<_>>(),
            [100, 100, 50]
        );
        assert_eq!(count_writes(&plan_for_pods(0..250, &slices)), (0, 0, 0));

        let plan = plan_for_pods(0..251, &slices);
        assert_eq!(count_writes(&plan), (0, 1, 0), "a new pod goes where there is room");
        let plan = plan_for_pods(1..251, &slices);
        assert_eq!(count_writes(&plan), (0, 1, 0), "a pod that replaces another takes its place");
        let plan = plan_for_pods(0..200, &slices);
        assert_eq!(count_writes(&plan), (0, 0, 1), "a slice that becomes empty is deleted");
    }

    #[test]
    fn a_pod_that_turns_unready_is_one_update() {
        let service = service(80, None);
        let mut pods = numbered_pods(0..3);
        let slices = slices_after_plan(
            &plan_slices(&service, &backends_for_pods(&service, &pods), vec![]),
            vec![],
        );
        pods[1].status.as_mut().unwrap().conditions.as_mut().unwrap()[0].status = "False".into();
        let plan = plan_slices(&service, &backends_for_pods(&service, &pods), slices);
        assert_eq!(count_writes(&plan), (0, 1, 0));
        let ready: Vec<Option<bool>> = plan.update[0]
            .endpoints
            .iter()
            .map(|endpoint| endpoint.conditions.as_ref().unwrap().ready)
            .collect();
        assert_eq!(ready, [Some(true), Some(false), Some(true)]);
    }

    #[test]
    fn slices_follow_the_life_of_their_service() {
        let mut service = service(80, None);
        let pods = backends_for_pods(&service, &numbered_pods(0..2));
        let slices = slices_after_plan(&plan_slices(&service, &pods, vec![]), vec![]);
        let mut successor = service.clone();
        successor.metadata.uid = Some("another".into());
        assert_eq!(count_writes(&plan_slices(&successor, &pods, slices.clone())), (1, 0, 1));
        service.metadata.deletion_timestamp = service.metadata.creation_timestamp.clone();
        assert_eq!(count_writes(&plan_slices(&service, &[], slices)), (0, 1, 0));
        assert_eq!(count_writes(&plan_slices(&service, &pods, vec![])), (0, 0, 0));
    }

    #[test]
    fn labels_follow_the_service() {
        let mut service = service(80, None);
        service.spec.as_mut().unwrap().cluster_ip = Some("None".into());
        service.metadata.labels = crate::testing::labels(&[("team", "shop")]);
        let plan = plan_slices(&service, &[], vec![]);
        let labels = plan.create[0].metadata.labels.clone().unwrap();
        let expected = [
            (MANAGED_BY, MANAGER),
            (SERVICE_NAME_LABEL, "web"),
            (HEADLESS_LABEL, ""),
            ("team", "shop"),
        ];
        assert_eq!(Some(labels), crate::testing::labels(&expected));
    }
}
