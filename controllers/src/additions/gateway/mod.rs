//! Gateway controller, which runs the gateway's pods for as long as an Ingress or a Gateway needs
//! them.
//!
//! The controller reads Ingresses, Gateways, their classes, Nodes, pods, Services and
//! EndpointSlices. It writes the gateway's DaemonSet, ServiceAccount and Secret, and two
//! annotations of the gateway's pods. It also writes the status of GatewayClasses, because users
//! wait for that status before any gateway pod runs. The gateway's pods write all other statuses.
//!
//! If an Ingress refers to a class that does not exist, this controller records the Event. There
//! may be no running gateway pod that could record it. The module `blocked_routes` records the
//! Events about NetworkPolicies that keep the gateway out.

mod addresses;
pub(crate) mod authority;
mod blocked_routes;
mod class;
mod host_ports;
mod pods;
pub(crate) mod users;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::ResourceExt as _;
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::runtime::watcher;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skiff_api::gateway::{
    CONTROLLER, DEFAULT_CLASS_ANNOTATION, GROUP, HOST_PORTS, IngressClass, NAME, NAMESPACE,
    POD_ADDRESSES, serves_ingress, unknown_class,
};
use skiff_client::{Api, watch_any_version};
use tokio_util::sync::CancellationToken;

use self::addresses::ManualEndpointAddresses;
pub(crate) use self::authority::IngressCaController;
use self::blocked_routes::BlockedRoutes;
use crate::additions::daemon::ManagedDaemonSet;
use crate::framework::cache::{Cache, CacheOptions, RECONNECT_DELAYS};
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, ignore_not_found, is_not_found};
use crate::framework::events::Severity::Warning;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

const NETWORKING: &str = "networking.k8s.io";

/// The gateway controller. The kinds that it reads may not be installed in the cluster. It
/// therefore has its own caches, so that no other controller waits for them.
pub(crate) struct GatewayController {
    context: Context,
    ingresses: Cache<DynamicObject>,
    ingress_classes: Cache<DynamicObject>,
    gateways: Cache<DynamicObject>,
    gateway_classes: Cache<DynamicObject>,
    listener_sets: Cache<DynamicObject>,
    referenced_addresses: ManualEndpointAddresses,
    /// The uid and the class name of each Ingress that already got the Event `UnknownClass`.
    warned: Mutex<BTreeSet<(Option<String>, String)>>,
    blocked_routes: BlockedRoutes,
    daemon: ManagedDaemonSet,
}

impl GatewayController {
    /// Creates the controller and its work queue. The queue has only one key, because each pass
    /// handles the whole cluster.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<&'static str>) {
        let queue = Queue::new();
        let new_class_cache = || {
            let cache = Cache::<DynamicObject>::new(CacheOptions::default());
            queue.watches(&cache, |_, _| Some(NAME));
            cache
        };
        let new_class_user_cache = || {
            let cache = Cache::new(CacheOptions {
                strip: users::strip_to_class_and_hosts,
                ..CacheOptions::default()
            });
            let counts = Mutex::default();
            queue.watches(&cache, move |old, new| {
                let mut counts = counts.lock();
                let [old, new] = [old, new].map(|user| {
                    user.map(|user| format!("{:?}", users::class_name_or_parent_gateway(user)))
                });
                update_ingress_or_gateway_class_counts(&mut counts, old, new).then_some(NAME)
            });
            cache
        };
        queue.watches(&context.caches.pods, |old, new| {
            old.into_iter()
                .chain(new)
                .any(|pod| host_ports::affects_host_ports_annotation(pod))
                .then_some(NAME)
        });
        let ingresses = new_class_user_cache();
        let ingress_classes = new_class_cache();
        let known_classes = ingress_classes.clone();
        queue.watches(&ingresses, move |_, new| {
            missing_ingress_class(new?, &known_classes).map(|_| NAME)
        });
        let controller = Self {
            context: context.clone(),
            blocked_routes: BlockedRoutes::new(context, &queue),
            ingresses,
            ingress_classes,
            warned: Mutex::default(),
            gateways: new_class_user_cache(),
            gateway_classes: new_class_cache(),
            listener_sets: Cache::new(CacheOptions {
                strip: users::strip_to_class_and_hosts,
                ..CacheOptions::default()
            }),
            referenced_addresses: ManualEndpointAddresses::new_with_watches(
                &queue,
                &context.caches,
            ),
            daemon: ManagedDaemonSet::new(
                NAME,
                pods::gateway_daemon_set_templates,
                context,
                &queue,
            ),
        };
        (Arc::new(controller), queue)
    }

    /// Runs the watches that fill this controller's caches, until `cancel` is cancelled.
    pub(crate) async fn run_watches(
        self: Arc<Self>,
        cancel: CancellationToken,
    ) -> anyhow::Result<()> {
        let feeds = self.caches_with_resources().map(|(group, plural, cache)| {
            let api =
                |version| Api::of_resource(self.context.client.clone(), group, version, plural, "");
            let apis = skiff_api::gateway::versions(group, "v1").into_iter().map(api).collect();
            let events = watch_any_version(apis, watcher::Config::default(), RECONNECT_DELAYS);
            cache.clone().update_cache_from_watch(plural, events, cancel.clone())
        });
        let policies = &self.blocked_routes.policies;
        let policy_feed = policies.run(&self.context.client, watcher::Config::default(), &cancel);
        let route_watches =
            cancel.run_until_cancelled(self.blocked_routes.watch_routes(&self.context));
        tokio::join!(futures::future::join_all(feeds), policy_feed, route_watches);
        Ok(())
    }

    fn caches_with_resources(&self) -> [(&'static str, &'static str, &Cache<DynamicObject>); 5] {
        [
            (NETWORKING, "ingresses", &self.ingresses),
            (NETWORKING, "ingressclasses", &self.ingress_classes),
            (GROUP, "gateways", &self.gateways),
            (GROUP, "gatewayclasses", &self.gateway_classes),
            (GROUP, "listenersets", &self.listener_sets),
        ]
    }

    fn untyped_api(&self, group: &str, version: &str, plural: &str, namespace: &str) -> Api<Value> {
        Api::of_resource(self.context.client.clone(), group, version, plural, namespace)
    }

    async fn wait_for_caches(&self) {
        for (_, _, cache) in self.caches_with_resources() {
            cache.wait_until_synced().await;
        }
    }

    /// Returns the host names that get a certificate from the ingress CA.
    fn certificate_hosts(&self) -> BTreeSet<String> {
        let gateways = self.served_gateways();
        let mut listener_sets = self.listener_sets.all();
        let gateway_keys = BTreeSet::from_iter(
            gateways.iter().map(|gateway| Key::of(&gateway.metadata).to_string()),
        );
        listener_sets.retain(|listener_set| {
            users::class_name_or_parent_gateway(listener_set)
                .is_some_and(|parent| gateway_keys.contains(parent))
        });
        let objects = [self.served_ingresses(), gateways, listener_sets];
        let namespaced_hosts = objects.iter().flatten().flat_map(|object| {
            let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
            users::certificate_hosts(object).map(move |host| (namespace, host))
        });
        users::hosts_not_covered_by_wildcards(&Vec::from_iter(namespaced_hosts))
    }

    fn skiff_gateway_classes(&self) -> Vec<Arc<DynamicObject>> {
        let mut classes = self.gateway_classes.all();
        classes.retain(|class| class.data["spec"]["controllerName"] == CONTROLLER);
        classes
    }

    fn served_gateways(&self) -> Vec<Arc<DynamicObject>> {
        let classes = self.skiff_gateway_classes();
        let mut gateways = self.gateways.all();
        gateways.retain(|gateway| {
            classes.iter().any(|class| {
                class.metadata.name.as_deref() == users::class_name_or_parent_gateway(gateway)
            })
        });
        gateways
    }

    fn served_ingresses(&self) -> Vec<Arc<DynamicObject>> {
        let objects = self.ingress_classes.all();
        let classes = Vec::from_iter(objects.iter().map(|class| {
            IngressClass {
                name: class.metadata.name.as_deref().unwrap_or_default(),
                controller: class.data["spec"]["controller"].as_str().unwrap_or_default(),
                is_default: class
                    .annotations()
                    .get(DEFAULT_CLASS_ANNOTATION)
                    .is_some_and(|value| value == "true"),
            }
        }));
        let mut ingresses = self.ingresses.all();
        ingresses.retain(|ingress| {
            serves_ingress(users::class_name_or_parent_gateway(ingress), &classes)
        });
        ingresses
    }

    fn warn_of_missing_classes(&self) {
        let mut warned = self.warned.lock();
        let warned_before = std::mem::take(&mut *warned);
        for ingress in self.ingresses.all() {
            let Some(class) = missing_ingress_class(&ingress, &self.ingress_classes) else {
                continue;
            };
            let uid_and_class = (ingress.metadata.uid.clone(), class.to_owned());
            if !warned_before.contains(&uid_and_class) {
                let regarding = ObjectReference {
                    api_version: Some(format!("{NETWORKING}/v1")),
                    kind: Some("Ingress".into()),
                    namespace: ingress.metadata.namespace.clone(),
                    name: ingress.metadata.name.clone(),
                    uid: ingress.metadata.uid.clone(),
                    ..ObjectReference::default()
                };
                let message = unknown_class(class);
                self.context.events.record(NAME, &regarding, Warning, "UnknownClass", message);
            }
            warned.insert(uid_and_class);
        }
    }

    async fn annotate_gateway_pods(&self) -> Result<(), Error> {
        let api = self.untyped_api("", "v1", "pods", NAMESPACE);
        let params = PatchParams::default();
        let addresses =
            self.referenced_addresses.desired_pod_addresses_annotation(&self.context.caches);
        let pods = self.context.caches.pods.all();
        let ports = host_ports::plan_annotations(&pods).into_iter();
        let mut outdated = Vec::from_iter(ports.map(|(name, ports)| (name, HOST_PORTS, ports)));
        for pod in pods.iter().filter(|pod| host_ports::is_gateway_pod(pod)) {
            if meta::annotation(&pod.metadata, POD_ADDRESSES) != addresses.as_deref() {
                outdated.push((meta::name(&pod.metadata), POD_ADDRESSES, addresses.clone()));
            }
        }
        for (name, key, value) in outdated {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {key: value}}}));
            ignore_not_found(api.patch(name, &params, &patch).await)
                .with_action_context(|| format!("annotate pod {NAMESPACE}/{name}"))?;
        }
        Ok(())
    }
}

impl Controller for GatewayController {
    type Key = &'static str;
    const NAME: &'static str = "gateway";

    async fn pass(&self, _: &&'static str) -> Result<NextReconcile, Error> {
        self.wait_for_caches().await;
        self.warn_of_missing_classes();
        let is_used = !self.served_gateways().is_empty() || !self.served_ingresses().is_empty();
        let next = self.daemon.ensure_deployed_while_used(is_used).await?;
        for class in self.skiff_gateway_classes() {
            let Some(status) = class::plan_status(&class, jiff::Timestamp::now()) else { continue };
            let name = class.name_any();
            let patch = json!({"status": status});
            let params = PatchParams::default();
            let mut written = Ok(Value::Null);
            for version in skiff_api::gateway::versions(GROUP, "v1") {
                let api = self.untyped_api(GROUP, version, "gatewayclasses", "");
                written = api.patch_status(&name, &params, &Patch::Merge(&patch)).await;
                if !written.as_ref().is_err_and(is_not_found) {
                    break;
                }
            }
            written.with_action_context(|| format!("write the status of gateway class {name}"))?;
        }
        if is_used {
            self.annotate_gateway_pods().await?;
            self.blocked_routes.report(&self.context).await?;
        }
        Ok(next)
    }
}

/// Returns the name of the Ingress's class if that class is missing. A class is missing if no
/// IngressClass has its name. Skiff's own class and the class `nginx` are never missing, because
/// Skiff serves them even without an IngressClass.
fn missing_ingress_class<'a>(
    ingress: &'a DynamicObject,
    classes: &Cache<DynamicObject>,
) -> Option<&'a str> {
    users::class_name_or_parent_gateway(ingress).filter(|name| {
        !serves_ingress(Some(name), &[]) && classes.get(&Key::new("", name)).is_none()
    })
}

/// `counts` contains the number of Ingresses or Gateways that use each IngressClass or
/// GatewayClass. This function updates it after one object has moved from the class `old` to the
/// class `new`.
///
/// Returns true if a class got its first object or lost its last object. Only then does the
/// controller have to run again.
fn update_ingress_or_gateway_class_counts(
    counts: &mut HashMap<String, usize>,
    old: Option<String>,
    new: Option<String>,
) -> bool {
    let classes_before = counts.len();
    if let Some(class) = new {
        *counts.entry(class).or_default() += 1;
    }
    let classes_after_adding = counts.len();
    if let Some(count) = old.and_then(|class| counts.get_mut(&class)) {
        *count -= 1;
    }
    counts.retain(|_, count| *count > 0);
    classes_before < classes_after_adding || counts.len() < classes_after_adding
}
