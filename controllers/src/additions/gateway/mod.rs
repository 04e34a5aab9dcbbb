//! Gateway controller: runs the gateway's pods while an Ingress or Gateway asks for them.
//!
//! Reads Ingresses, Gateways, their classes, Nodes, pods, Services and their slices. Writes the
//! gateway's DaemonSet, ServiceAccount and Secret, two annotations of its pods, and the status of
//! GatewayClasses, which users await before any pod runs. The pods write every other status.
//! An Ingress whose class does not exist gets an Event from here, since no pod may run for it.

mod addresses;
mod authority;
mod class;
mod host_ports;
mod pods;
mod users;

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

use self::addresses::Named;
pub(crate) use self::authority::Authority;
use crate::additions::daemon::Daemon;
use crate::framework::cache::{Cache, RECONNECT, Shape};
use crate::framework::context::Context;
use crate::framework::error::{Doing, Error, ignore_not_found, is_not_found};
use crate::framework::events::Severity::Warning;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};

const NETWORKING: &str = "networking.k8s.io";

/// The controller. Its kinds may be missing, so it has caches of its own, for which no
/// other controller waits.
pub(crate) struct Gateways {
    context: Context,
    ingresses: Cache<DynamicObject>,
    ingress_classes: Cache<DynamicObject>,
    gateways: Cache<DynamicObject>,
    gateway_classes: Cache<DynamicObject>,
    listener_sets: Cache<DynamicObject>,
    named: Named,
    /// The uids and classes of the Ingresses that have their Event.
    warned: Mutex<BTreeSet<(Option<String>, String)>>,
    daemon: Daemon,
}

impl Gateways {
    /// The controller and its queue, which has one key.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<&'static str>) {
        let queue = Queue::new();
        let classes = || {
            let cache = Cache::<DynamicObject>::new(Shape::default());
            queue.watches(&cache, |_, _| Some(NAME));
            cache
        };
        let users = || {
            let cache = Cache::new(Shape { strip: users::strip, ..Shape::default() });
            let counts = Mutex::default();
            queue.watches(&cache, move |old, new| {
                let mut counts = counts.lock();
                let [old, new] =
                    [old, new].map(|user| user.map(|user| format!("{:?}", users::class(user))));
                count_class(&mut counts, old, new).then_some(NAME)
            });
            cache
        };
        queue.watches(&context.caches.pods, |old, new| {
            old.into_iter().chain(new).any(|pod| host_ports::matters(pod)).then_some(NAME)
        });
        let ingresses = users();
        let ingress_classes = classes();
        let known = ingress_classes.clone();
        queue.watches(&ingresses, move |_, new| missing_class(new?, &known).map(|_| NAME));
        let controller = Self {
            context: context.clone(),
            ingresses,
            ingress_classes,
            warned: Mutex::default(),
            gateways: users(),
            gateway_classes: classes(),
            listener_sets: Cache::new(Shape { strip: users::strip, ..Shape::default() }),
            named: Named::watch(&queue, &context.caches),
            daemon: Daemon::new(NAME, pods::objects, context, &queue),
        };
        (Arc::new(controller), queue)
    }

    /// Feeds the caches until cancelled.
    pub(crate) async fn watch(self: Arc<Self>, cancel: CancellationToken) -> anyhow::Result<()> {
        let feeds = self.caches().map(|(group, plural, cache)| {
            let api =
                |version| Api::of_resource(self.context.client.clone(), group, version, plural, "");
            let apis = skiff_api::gateway::versions(group, "v1").into_iter().map(api).collect();
            let events = watch_any_version(apis, watcher::Config::default(), RECONNECT);
            cache.clone().feed(plural, events, cancel.clone())
        });
        futures::future::join_all(feeds).await;
        Ok(())
    }

    fn caches(&self) -> [(&'static str, &'static str, &Cache<DynamicObject>); 5] {
        [
            (NETWORKING, "ingresses", &self.ingresses),
            (NETWORKING, "ingressclasses", &self.ingress_classes),
            (GROUP, "gateways", &self.gateways),
            (GROUP, "gatewayclasses", &self.gateway_classes),
            (GROUP, "listenersets", &self.listener_sets),
        ]
    }

    fn api(&self, group: &str, version: &str, plural: &str, namespace: &str) -> Api<Value> {
        Api::of_resource(self.context.client.clone(), group, version, plural, namespace)
    }

    async fn synced(&self) {
        for (_, _, cache) in self.caches() {
            cache.synced().await;
        }
    }

    /// The hosts that get a certificate from the ingress CA.
    fn hosts(&self) -> BTreeSet<String> {
        let gateways = self.own_gateways();
        let mut sets = self.listener_sets.all();
        let keys = BTreeSet::from_iter(gateways.iter().map(|it| Key::of(&it.metadata).to_string()));
        sets.retain(|set| users::class(set).is_some_and(|parent| keys.contains(parent)));
        let all = [self.own_ingresses(), gateways, sets];
        let named = all.iter().flatten().flat_map(|user| {
            let namespace = user.metadata.namespace.as_deref().unwrap_or_default();
            users::hosts(user).map(move |host| (namespace, host))
        });
        users::uncovered(&Vec::from_iter(named))
    }

    fn own_classes(&self) -> Vec<Arc<DynamicObject>> {
        let mut classes = self.gateway_classes.all();
        classes.retain(|class| class.data["spec"]["controllerName"] == CONTROLLER);
        classes
    }

    fn own_gateways(&self) -> Vec<Arc<DynamicObject>> {
        let classes = self.own_classes();
        let mut all = self.gateways.all();
        all.retain(|it| classes.iter().any(|of| of.metadata.name.as_deref() == users::class(it)));
        all
    }

    fn own_ingresses(&self) -> Vec<Arc<DynamicObject>> {
        let objects = self.ingress_classes.all();
        let classes =
            Vec::from_iter(
                objects.iter().map(|class| IngressClass {
                    name: class.metadata.name.as_deref().unwrap_or_default(),
                    controller: class.data["spec"]["controller"].as_str().unwrap_or_default(),
                    is_default: class
                        .annotations()
                        .get(DEFAULT_CLASS_ANNOTATION)
                        .is_some_and(|is| is == "true"),
                }),
            );
        let mut all = self.ingresses.all();
        all.retain(|ingress| serves_ingress(users::class(ingress), &classes));
        all
    }

    fn warn_of_missing_classes(&self) {
        let mut warned = self.warned.lock();
        let before = std::mem::take(&mut *warned);
        for ingress in self.ingresses.all() {
            let Some(class) = missing_class(&ingress, &self.ingress_classes) else { continue };
            let case = (ingress.metadata.uid.clone(), class.to_owned());
            if !before.contains(&case) {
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
            warned.insert(case);
        }
    }

    async fn annotate_pods(&self) -> Result<(), Error> {
        let api = self.api("", "v1", "pods", NAMESPACE);
        let params = PatchParams::default();
        let addresses = self.named.annotation(&self.context.caches);
        let pods = self.context.caches.pods.all();
        let ports = host_ports::plan_annotations(&pods).into_iter();
        let mut outdated = Vec::from_iter(ports.map(|(name, ports)| (name, HOST_PORTS, ports)));
        for pod in pods.iter().filter(|pod| host_ports::is_gateway(pod)) {
            if meta::annotation(&pod.metadata, POD_ADDRESSES) != addresses.as_deref() {
                outdated.push((meta::name(&pod.metadata), POD_ADDRESSES, addresses.clone()));
            }
        }
        for (name, key, value) in outdated {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {key: value}}}));
            ignore_not_found(api.patch(name, &params, &patch).await)
                .doing(|| format!("annotate pod {NAMESPACE}/{name}"))?;
        }
        Ok(())
    }
}

impl Controller for Gateways {
    type Key = &'static str;
    const NAME: &'static str = "gateway";

    async fn pass(&self, _: &&'static str) -> Result<Next, Error> {
        self.synced().await;
        self.warn_of_missing_classes();
        let is_used = !self.own_gateways().is_empty() || !self.own_ingresses().is_empty();
        let next = self.daemon.ensure(is_used).await?;
        for class in self.own_classes() {
            let Some(status) = class::plan_status(&class, jiff::Timestamp::now()) else { continue };
            let name = class.name_any();
            let patch = json!({"status": status});
            let params = PatchParams::default();
            let mut written = Ok(Value::Null);
            for version in skiff_api::gateway::versions(GROUP, "v1") {
                let api = self.api(GROUP, version, "gatewayclasses", "");
                written = api.patch_status(&name, &params, &Patch::Merge(&patch)).await;
                if !written.as_ref().is_err_and(is_not_found) {
                    break;
                }
            }
            written.doing(|| format!("write the status of gateway class {name}"))?;
        }
        if is_used {
            self.annotate_pods().await?;
        }
        Ok(next)
    }
}

/// The class of an Ingress, if it has no IngressClass and Skiff does not stand in for it.
fn missing_class<'a>(
    ingress: &'a DynamicObject,
    classes: &Cache<DynamicObject>,
) -> Option<&'a str> {
    users::class(ingress).filter(|name| {
        !serves_ingress(Some(name), &[]) && classes.get(&Key::new("", name)).is_none()
    })
}

/// Moves an object between classes. Returns whether a class got its first object or lost
/// its last; other changes need no pass.
fn count_class(
    counts: &mut HashMap<String, usize>,
    old: Option<String>,
    new: Option<String>,
) -> bool {
    let before = counts.len();
    if let Some(class) = new {
        *counts.entry(class).or_default() += 1;
    }
    let most = counts.len();
    if let Some(count) = old.and_then(|class| counts.get_mut(&class)) {
        *count -= 1;
    }
    counts.retain(|_, count| *count > 0);
    before < most || counts.len() < most
}
