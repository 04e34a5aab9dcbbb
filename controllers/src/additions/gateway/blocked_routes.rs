//! Records an Event for each Ingress or route whose backends a NetworkPolicy closes to the gateway.
//! For the server of the setting `global-auth-url`, the gateway's ConfigMap gets the Event.
//!
//! The gateway cannot do this itself, because it may read neither pods nor NetworkPolicies. The
//! controller has no cache of the routes' backends. So it lists the routes, but only after a change
//! in a cluster that has a NetworkPolicy.
//!
//! A watch of each kind of route would cost memory in every cluster. So these watches start only
//! when the gateway is used together with a NetworkPolicy.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{IngressClass, NetworkPolicy};
use kube::api::ListParams;
use kube::runtime::watcher::{self, Event};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skiff_api::gateway::{NAME, NAMESPACE, versions};
use skiff_client::{Api, watch_any_version};
use skiff_diagnosis::blocked_routes::{self, BlockedRoute, Objects, REASON, ROUTE_RESOURCES};
use tokio::sync::Notify;

use crate::framework::cache::{Cache, CacheOptions, RECONNECT_DELAYS};
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error};
use crate::framework::events::Severity::Warning;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;

/// The time between a change and the check. A user often applies a policy that denies everything
/// just before the policy that admits the gateway, and an Event cannot be withdrawn.
const CHECK_DELAY: Duration = Duration::from_secs(2);

pub(super) struct BlockedRoutes {
    pub(super) policies: Cache<NetworkPolicy>,
    /// Whether anything has changed since the last successful check.
    is_outdated: Arc<AtomicBool>,
    queue: Queue<&'static str>,
    /// Starts the watches in [`Self::watch_routes`].
    start_watches: Notify,
    /// The uid of the route and the message of each Event whose problem still exists.
    reported: Mutex<HashSet<(String, String)>>,
}

impl BlockedRoutes {
    /// Creates the checker, and lets it wake the controller's `queue`.
    pub(super) fn new(context: &Context, queue: &Queue<&'static str>) -> Self {
        let policies = Cache::<NetworkPolicy>::new(CacheOptions::default());
        let is_outdated = Arc::new(AtomicBool::new(false));
        let on_change = {
            let queue = queue.clone();
            let is_outdated = Arc::clone(&is_outdated);
            move || request_check(&is_outdated, &queue)
        };
        let on_policy_change = on_change.clone();
        policies.subscribe(move |_, _| on_policy_change());
        let known_policies = policies.clone();
        context.caches.slices.subscribe(move |old, new| {
            let has_pods = |slice: &&Arc<EndpointSlice>| !slice.endpoints.is_empty();
            if let (None, Some(slice)) = (old.filter(has_pods), new.filter(has_pods))
                && !known_policies.in_namespace(meta::namespace(&slice.metadata)).is_empty()
            {
                on_change();
            }
        });
        Self {
            policies,
            is_outdated,
            queue: queue.clone(),
            start_watches: Notify::new(),
            reported: Mutex::default(),
        }
    }

    /// Waits for the first check that finds a NetworkPolicy. From then on, requests a check
    /// whenever an Ingress, a route or the gateway's ConfigMap is written. Never returns.
    pub(super) async fn watch_routes(&self, context: &Context) {
        self.start_watches.notified().await;
        let watches = ROUTE_RESOURCES.map(|resource| {
            let apis = apis_of_all_versions(context, resource);
            watch_any_version(apis, watcher::Config::default(), RECONNECT_DELAYS)
        });
        let mut events = stream::select_all(watches);
        let only_settings = watcher::Config::default().fields(&format!("metadata.name={NAME}"));
        events.push(watch_any_version(
            vec![settings_api(context)],
            only_settings,
            RECONNECT_DELAYS,
        ));
        // After an error, a watch waits and then starts again by itself.
        while let Some(event) = events.next().await {
            if matches!(event, Ok(Event::Apply(_) | Event::InitApply(_))) {
                request_check(&self.is_outdated, &self.queue);
            }
        }
    }

    /// Records the missing Events, if anything has changed since the last call.
    pub(super) async fn report(&self, context: &Context) -> Result<(), Error> {
        if !self.is_outdated.swap(false, Relaxed) {
            return Ok(());
        }
        self.check_routes(context).await.inspect_err(|_| self.is_outdated.store(true, Relaxed))
    }

    async fn check_routes(&self, context: &Context) -> Result<(), Error> {
        let policies = self.policies.all();
        if policies.is_empty() {
            self.reported.lock().clear();
            return Ok(());
        }
        self.start_watches.notify_one();
        let routes = list_routes(context).await?;
        let classes = context.api::<IngressClass>().list(&ListParams::default()).await;
        let classes = classes.with_action_context(|| "list ingress classes".to_owned())?;
        let settings = settings_api(context).get_opt(NAME).await;
        let settings = settings.with_action_context(|| "read the gateway's settings".to_owned())?;
        let caches = &context.caches;
        let namespaces =
            BTreeSet::from_iter(policies.iter().map(|policy| meta::namespace(&policy.metadata)));
        let pods =
            Vec::from_iter(namespaces.iter().flat_map(|name| caches.pods.in_namespace(name)));
        let deployments = caches.deployments.all();
        let services = caches.services.all();
        let nodes = caches.nodes.all();
        let objects = Objects {
            routes: &routes,
            ingress_classes: &classes,
            services: &Vec::from_iter(services.iter().map(Arc::as_ref)),
            pods: &Vec::from_iter(pods.iter().map(Arc::as_ref)),
            deployments: &Vec::from_iter(deployments.iter().map(Arc::as_ref)),
            nodes: &Vec::from_iter(nodes.iter().map(Arc::as_ref)),
            policies: &Vec::from_iter(policies.iter().map(|policy| json!(**policy))),
            gateway_namespace: &json!(caches.namespaces.get(&Key::new("", NAMESPACE)).as_deref()),
            settings: &settings.unwrap_or_default(),
        };

        let mut reported = self.reported.lock();
        let reported_before = std::mem::take(&mut *reported);
        for BlockedRoute { route, problem, advice } in blocked_routes::find(&objects) {
            let entry = (skiff_api::meta::uid(route).to_owned(), format!("{problem}; {advice}"));
            if !reported_before.contains(&entry) {
                context.events.record(NAME, &reference_to(route), Warning, REASON, entry.1.clone());
            }
            reported.insert(entry);
        }
        Ok(())
    }
}

fn request_check(is_outdated: &AtomicBool, queue: &Queue<&'static str>) {
    is_outdated.store(true, Relaxed);
    queue.add_after(NAME, CHECK_DELAY);
}

/// Returns a client for the ConfigMap with the gateway's settings.
fn settings_api(context: &Context) -> Api<Value> {
    Api::of_resource(context.client.clone(), "", "v1", "configmaps", NAMESPACE)
}

/// Returns a client for each version of an entry of [`ROUTE_RESOURCES`].
fn apis_of_all_versions(
    context: &Context,
    (group, preferred, plural): (&'static str, &'static str, &'static str),
) -> Vec<Api<Value>> {
    let api = |version| Api::of_resource(context.client.clone(), group, version, plural, "");
    versions(group, preferred).into_iter().map(api).collect()
}

async fn list_routes(context: &Context) -> Result<Vec<Value>, Error> {
    let mut routes = Vec::new();
    for resource @ (_, _, plural) in ROUTE_RESOURCES {
        let listed = Api::<Value>::list_any_version(apis_of_all_versions(context, resource)).await;
        routes.extend(listed.with_action_context(|| format!("list {plural}"))?);
    }
    Ok(routes)
}

fn reference_to(route: &Value) -> ObjectReference {
    let field = |name| route.get(name)?.as_str().map(str::to_owned);
    ObjectReference {
        api_version: field("apiVersion"),
        kind: field("kind"),
        namespace: Some(skiff_api::meta::namespace(route).to_owned()),
        name: Some(skiff_api::meta::name(route).to_owned()),
        uid: Some(skiff_api::meta::uid(route).to_owned()),
        ..ObjectReference::default()
    }
}
