//! EndpointSlice controller: writes the pods behind each service to slices of up to
//! a hundred endpoints.
//!
//! Reads Services, pods and the zones of nodes. Writes EndpointSlices of
//! services that have a selector, nothing else.
//!
//! Every proxy and every DNS server on every node receives each slice that
//! changes, so a pass changes as few of them as it can: endpoints stay in the
//! slice they are in, new ones fill slices that change anyway before others,
//! and slices are never rebalanced.
//!
//! `hints` adds topology hints. Hand-made Endpoints are `mirror`'s.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ObjectReference, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use skiff_ip::Family;

use super::backend::{Backend, Port, families, is_headless};
use super::{HEADLESS, backends_of, hints, trigger_time};
use crate::framework::context::Context;
use crate::framework::error::{Doing, Error, is_namespace_terminating};
use crate::framework::expectations::Expectations;
use crate::framework::indexes::SERVICE_NAME;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};

/// Label that names the controller of a slice.
pub(super) const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// Our value of it.
const MANAGER: &str = "endpointslice-controller.k8s.io";
/// Largest number of endpoints in a slice.
const SLICE_CAPACITY: usize = 100;

/// The EndpointSlice controller.
pub(crate) struct Slices {
    context: Context,
    expectations: Expectations<Key>,
}

impl Slices {
    /// The controller and the queue that the caches feed.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = super::queue(context);
        super::owns_slices(&queue, context, is_ours);
        hints::watch_nodes(&queue, context);
        (Arc::new(Self { context: context.clone(), expectations: Expectations::new() }), queue)
    }
}

impl Controller for Slices {
    type Key = Key;
    const NAME: &'static str = "endpointslice";

    async fn pass(&self, key: &Key) -> Result<Next, Error> {
        let caches = &self.context.caches;
        let revision = caches.slices.revision();
        let Some(service) = caches.services.get(key) else {
            // The garbage collector deletes the slices with their owner.
            self.expectations.forget(key);
            return Ok(Next::OnChange);
        };
        let mut observed = caches.slices.indexed(&key.to_string());
        observed.retain(|slice| is_ours(slice) && !meta::is_deleting(&slice.metadata));
        let stays = |uid: &str| observed.iter().any(|slice| meta::uid(&slice.metadata) == uid);
        if let Some(wait) = self.expectations.wait(key, revision, stays) {
            return Ok(Next::After(wait));
        }
        let Some(mut backends) = backends_of(caches, &service) else { return Ok(Next::OnChange) };
        hints::add(&service, &mut backends, || caches.nodes.all());
        let shown = (!observed.is_empty()).then(|| readiness(&observed));
        let time = trigger_time::plan(&service, &backends, shown);
        let mut plan = plan_slices(&service, &backends, observed);
        for slice in plan.create.iter_mut().chain(&mut plan.update) {
            trigger_time::annotate(&mut slice.metadata, time);
        }
        apply(&self.context, &self.expectations, key, plan).await?;
        Ok(Next::OnChange)
    }
}

/// The pods in the slices, and whether each is listed as ready.
fn readiness(
    slices: &[Arc<EndpointSlice>],
) -> impl Iterator<Item = (&Option<ObjectReference>, bool)> {
    slices.iter().flat_map(|slice| &slice.endpoints).map(|endpoint| {
        let ready = endpoint.conditions.as_ref().and_then(|conditions| conditions.ready);
        (&endpoint.target_ref, ready == Some(true))
    })
}

fn is_ours(slice: &EndpointSlice) -> bool {
    meta::label(&slice.metadata, MANAGED_BY) == Some(MANAGER)
}

/// The slices to write and delete.
#[derive(Debug, Default, PartialEq)]
pub(super) struct SlicePlan {
    pub(super) create: Vec<EndpointSlice>,
    pub(super) update: Vec<EndpointSlice>,
    pub(super) delete: Vec<Arc<EndpointSlice>>,
}

/// Applies a plan for the service `key`.
pub(super) async fn apply(
    context: &Context,
    expectations: &Expectations<Key>,
    key: &Key,
    plan: SlicePlan,
) -> Result<(), Error> {
    let api = context.api_in::<EndpointSlice>(&key.namespace);
    for slice in plan.update {
        let name = meta::name(&slice.metadata);
        let written = api.replace(name, &PostParams::default(), &slice).await;
        let written =
            written.doing(|| format!("update endpoint slice {}/{name}", key.namespace))?;
        expectations.wrote(key, &written.metadata);
    }
    for slice in plan.create {
        match api.create(&PostParams::default(), &slice).await {
            Ok(written) => expectations.wrote(key, &written.metadata),
            Err(err) if is_namespace_terminating(&err) => return Ok(()),
            Err(err) => {
                return Err(err).doing(|| format!("create endpoint slice for service {key}"));
            }
        }
    }
    for slice in plan.delete {
        let name = meta::name(&slice.metadata);
        let uid = meta::uid(&slice.metadata);
        expectations.deleting(key, uid);
        if let Err(err) = context.delete(&*slice, meta::identity).await {
            expectations.kept(key, uid);
            return Err(err).doing(|| format!("delete endpoint slice {}/{name}", key.namespace));
        }
    }
    Ok(())
}

/// A slice in the making.
struct Draft {
    observed: Option<Arc<EndpointSlice>>,
    endpoints: Vec<Endpoint>,
    changed: bool,
}

/// Compares the slices that `backends` need with those `observed`.
fn plan_slices(
    service: &Service,
    backends: &[Backend],
    mut observed: Vec<Arc<EndpointSlice>>,
) -> SlicePlan {
    let mut plan = SlicePlan::default();
    // Group the endpoints: a slice has one address family and one list of ports.
    for ((family, ports), desired) in group_endpoints(service, backends) {
        let ports = slice_ports(&ports);
        let own = observed.extract_if(.., |slice| {
            is_owned(slice, service)
                && slice.address_type == family.as_str()
                && slice.ports.as_deref().unwrap_or_default() == ports
        });
        // Keep each endpoint in its slice, then find room for the new ones.
        let (mut drafts, new) = keep_endpoints(own, desired);
        add_endpoints(&mut drafts, new);
        // Write the slices that differ.
        plan_writes(service, family, &ports, drafts, &mut plan);
    }
    // Delete the slices of groups that no longer exist.
    plan.delete.extend(observed);
    reuse_slices(service, &mut plan);
    // A finalizer may keep the service for long, but new slices would hold up its deletion.
    if meta::is_deleting(&service.metadata) {
        plan.create.clear();
        plan.delete.retain(|slice| is_owned(slice, service));
    }
    plan
}

/// False for a slice of an earlier service of this name, which the garbage collector deletes.
fn is_owned(slice: &EndpointSlice, service: &Service) -> bool {
    meta::is_controlled_by(&slice.metadata, meta::uid(&service.metadata))
}

/// Turns pairs of a creation and a deletion into updates, so that proxies see one change.
fn reuse_slices(service: &Service, plan: &mut SlicePlan) {
    for mut new in std::mem::take(&mut plan.create) {
        let fits = |old: &Arc<EndpointSlice>| {
            old.address_type == new.address_type && is_owned(old, service)
        };
        let Some(at) = plan.delete.iter().position(fits) else {
            plan.create.push(new);
            continue;
        };
        let old = Arc::unwrap_or_clone(plan.delete.swap_remove(at));
        new.metadata = ObjectMeta { labels: new.metadata.labels.take(), ..old.metadata };
        plan.update.push(new);
    }
}

fn group_endpoints(
    service: &Service,
    backends: &[Backend],
) -> BTreeMap<(Family, Vec<Port>), Vec<Endpoint>> {
    let mut groups: BTreeMap<_, Vec<Endpoint>> = BTreeMap::new();
    for family in families(service) {
        for backend in backends {
            if let Some(address) = backend.address(family) {
                let group = groups.entry((family, backend.ports.clone())).or_default();
                group.push(endpoint(service, backend, address));
            }
        }
        // An empty slice tells readers that the service has no endpoints; a missing
        // one could still come.
        if !groups.keys().any(|(known, _)| *known == family) {
            groups.insert((family, Vec::new()), Vec::new());
        }
    }
    groups
}

/// The `observed` slices with those of their endpoints that are `desired`, as they should be
/// now, and the endpoints that are in no slice.
fn keep_endpoints(
    observed: impl Iterator<Item = Arc<EndpointSlice>>,
    desired: Vec<Endpoint>,
) -> (Vec<Draft>, Vec<Endpoint>) {
    let order: Vec<String> = desired.iter().map(identity).collect();
    let mut missing: HashMap<String, Endpoint> = order.iter().cloned().zip(desired).collect();
    let drafts = Vec::from_iter(observed.map(|slice| {
        let kept = slice.endpoints.iter().filter_map(|known| missing.remove(&identity(known)));
        let endpoints: Vec<Endpoint> = kept.collect();
        Draft { changed: endpoints != slice.endpoints, endpoints, observed: Some(slice) }
    }));
    (drafts, order.iter().filter_map(|identity| missing.remove(identity)).collect())
}

/// Fills the slices that are written anyway, then the others, then new ones.
fn add_endpoints(drafts: &mut Vec<Draft>, new: Vec<Endpoint>) {
    let mut new = new.into_iter();
    drafts.sort_by_key(|draft| !draft.changed);
    for draft in drafts.iter_mut() {
        let before = draft.endpoints.len();
        draft.endpoints.extend(new.by_ref().take(SLICE_CAPACITY.saturating_sub(before)));
        draft.changed |= draft.endpoints.len() != before;
    }
    while new.len() > 0 || drafts.is_empty() {
        let endpoints = new.by_ref().take(SLICE_CAPACITY).collect();
        drafts.push(Draft { observed: None, endpoints, changed: true });
    }
}

fn plan_writes(
    service: &Service,
    family: Family,
    ports: &[EndpointPort],
    drafts: Vec<Draft>,
    plan: &mut SlicePlan,
) {
    let has_endpoints = drafts.iter().any(|draft| !draft.endpoints.is_empty());
    for (index, draft) in drafts.into_iter().enumerate() {
        // One empty slice stays if there is no other.
        if draft.endpoints.is_empty() && (has_endpoints || index > 0) {
            plan.delete.extend(draft.observed);
            continue;
        }
        let labels = slice_labels(service);
        match draft.observed {
            None => plan.create.push(new_slice(service, family, ports, draft.endpoints)),
            Some(slice) if draft.changed || slice.metadata.labels.as_ref() != Some(&labels) => {
                let mut slice = Arc::unwrap_or_clone(slice);
                slice.endpoints = draft.endpoints;
                slice.metadata.labels = Some(labels);
                plan.update.push(slice);
            }
            Some(_) => {}
        }
    }
}

/// Identity of an endpoint: pod and addresses, whatever its state.
fn identity(endpoint: &Endpoint) -> String {
    let uid =
        endpoint.target_ref.as_ref().and_then(|target| target.uid.as_deref()).unwrap_or_default();
    format!("{uid}/{}", endpoint.addresses.join(","))
}

fn endpoint(service: &Service, backend: &Backend, address: &str) -> Endpoint {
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

pub(super) fn slice_ports(ports: &[Port]) -> Vec<EndpointPort> {
    let port = |port: &Port| EndpointPort {
        name: Some(port.name.clone()),
        port: Some(port.number),
        protocol: Some(port.protocol.clone()),
        app_protocol: port.app_protocol.clone(),
    };
    ports.iter().map(port).collect()
}

fn slice_labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = meta::labels(&service.metadata).clone();
    labels.remove(HEADLESS);
    if is_headless(service) {
        labels.insert(HEADLESS.into(), String::new());
    }
    labels.insert(SERVICE_NAME.into(), meta::name(&service.metadata).to_owned());
    labels.insert(MANAGED_BY.into(), MANAGER.into());
    labels
}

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
            labels: Some(slice_labels(service)),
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

    fn backends(service: &Service, pods: &[Pod]) -> Vec<Backend> {
        let pods: Vec<Arc<Pod>> = pods.iter().cloned().map(Arc::new).collect();
        plan_backends(service, &pods, |_| None)
    }

    fn many(range: std::ops::Range<u32>) -> Vec<Pod> {
        range
            .map(|n| pod(&format!("web-{n:04}"), &Ipv4Addr::from(0x0a00_0000 + n).to_string()))
            .collect()
    }

    /// The slices as they are after the plan, with names and revisions.
    fn after(plan: &SlicePlan, mut observed: Vec<Arc<EndpointSlice>>) -> Vec<Arc<EndpointSlice>> {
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

    fn shape(plan: &SlicePlan) -> (usize, usize, usize) {
        (plan.create.len(), plan.update.len(), plan.delete.len())
    }

    #[test]
    fn few_slices_change() {
        let service = service(80, None);
        let plan = plan_slices(&service, &[], vec![]);
        assert_eq!(shape(&plan), (1, 0, 0), "an empty slice for an empty service");
        let slices = after(&plan, vec![]);
        assert_eq!(
            shape(&plan_slices(&service, &[], slices.clone())),
            (0, 0, 0),
            "and nothing twice"
        );

        let plan = plan_slices(&service, &backends(&service, &many(0..250)), slices.clone());
        assert_eq!(shape(&plan), (2, 1, 0), "the empty one is used again");
        let slices = after(&plan, slices);
        assert_eq!(
            slices.iter().map(|slice| slice.endpoints.len()).collect::<Vec<_>>(),
            [100, 100, 50]
        );
        assert_eq!(
            shape(&plan_slices(&service, &backends(&service, &many(0..250)), slices.clone())),
            (0, 0, 0)
        );

        let plan = plan_slices(&service, &backends(&service, &many(0..251)), slices.clone());
        assert_eq!(shape(&plan), (0, 1, 0), "a new pod goes where there is room");
        let plan = plan_slices(&service, &backends(&service, &many(1..251)), slices.clone());
        assert_eq!(shape(&plan), (0, 1, 0), "a pod that replaces another takes its place");
        let plan = plan_slices(&service, &backends(&service, &many(0..200)), slices.clone());
        assert_eq!(shape(&plan), (0, 0, 1), "an empty slice goes");
    }

    #[test]
    fn a_pod_that_turns_unready_is_one_update() {
        let service = service(80, None);
        let mut pods = many(0..3);
        let slices = after(&plan_slices(&service, &backends(&service, &pods), vec![]), vec![]);
        pods[1].status.as_mut().unwrap().conditions.as_mut().unwrap()[0].status = "False".into();
        let plan = plan_slices(&service, &backends(&service, &pods), slices);
        assert_eq!(shape(&plan), (0, 1, 0));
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
        let pods = backends(&service, &many(0..2));
        let slices = after(&plan_slices(&service, &pods, vec![]), vec![]);
        let mut successor = service.clone();
        successor.metadata.uid = Some("another".into());
        assert_eq!(shape(&plan_slices(&successor, &pods, slices.clone())), (1, 0, 1));
        service.metadata.deletion_timestamp = service.metadata.creation_timestamp.clone();
        assert_eq!(shape(&plan_slices(&service, &[], slices)), (0, 1, 0));
        assert_eq!(shape(&plan_slices(&service, &pods, vec![])), (0, 0, 0));
    }

    #[test]
    fn labels_follow_the_service() {
        let mut service = service(80, None);
        service.spec.as_mut().unwrap().cluster_ip = Some("None".into());
        service.metadata.labels = crate::testing::labels(&[("team", "shop")]);
        let plan = plan_slices(&service, &[], vec![]);
        let labels = plan.create[0].metadata.labels.clone().unwrap();
        let expected =
            [(MANAGED_BY, MANAGER), (SERVICE_NAME, "web"), (HEADLESS, ""), ("team", "shop")];
        assert_eq!(Some(labels), crate::testing::labels(&expected));
    }
}
