//! Caches the ConfigMaps, Secrets and Services that pods refer to.
//!
//! A node may read only the ConfigMaps and Secrets that its pods use, so each of these objects has
//! its own watch. The watch starts when the first pod needs the object, and stops when the last
//! such pod is removed. When an object changes, the workers of the pods that use it are woken.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use futures::FutureExt;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret, Service};
use kube::runtime::watcher;
use kube::{Client, Resource};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use skiff_api::selector::LabelSelector;
use skiff_client::{Api, Cache, Change, Key, Reflector};
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// A caller waits this long for a new watch to deliver its first list.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// A callback that wakes the worker of the pod with the given UID.
pub(crate) type Wake = Arc<dyn Fn(&str) + Send + Sync>;

/// Caches of the ConfigMaps, Secrets and Services that this node's pods use.
pub(crate) struct Objects {
    /// The ConfigMaps that the pods use.
    pub config_maps: Watched<ConfigMap>,
    /// The Secrets that the pods use.
    pub secrets: Watched<Secret>,
    services_rx: watch::Receiver<Cache<Arc<Service>>>,
}

impl Objects {
    /// Creates the caches. Also returns the task that watches all Services, which the caller must
    /// run.
    pub(crate) fn new(
        client: Client,
        wake: Wake,
        cancel: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (services_tx, services_rx) = watch::channel(Cache::default());
        let watch_config = watcher::Config::default().any_semantic();
        let mut services = Reflector::new(Api::all(client.clone()), watch_config);
        let task = async move {
            while let Some(change) = cancel.run_until_cancelled(services.next()).await {
                services_tx.send_if_modified(|cache| {
                    cache.apply(change, |service| Some(Arc::new(service)))
                });
            }
        };
        let config_maps = Watched::new(client.clone(), wake.clone());
        (Self { config_maps, secrets: Watched::new(client, wake), services_rx }, task)
    }

    /// Returns the Services that appear in the environment variables of containers in this
    /// namespace. These are the Services of the namespace, and the Service `kubernetes` of the
    /// namespace `default`.
    ///
    /// The list is empty if the first list of Services does not arrive in time.
    pub(crate) async fn services(&self, namespace: &str) -> Vec<Arc<Service>> {
        if !self.wait_for_services_synced().await {
            return Vec::new();
        }
        let mut services = Vec::from_iter(self.services_rx.borrow().values().cloned());
        services.retain(|service| {
            let service_namespace = service.metadata.namespace.as_deref();
            let is_api_service = service_namespace == Some("default")
                && service.metadata.name.as_deref() == Some("kubernetes");
            service_namespace == Some(namespace) || is_api_service
        });
        // Sort by name. This namespace may have its own Service called `kubernetes`. That Service
        // comes last, so that its variables override those of the Service in `default`.
        services.sort_by_cached_key(|service| {
            let is_in_namespace = service.metadata.namespace.as_deref() == Some(namespace);
            (service.metadata.name.clone(), is_in_namespace)
        });
        services
    }

    /// Waits for the first list of Services, but at most for `INITIAL_SYNC_TIMEOUT`. Returns
    /// whether the list has arrived.
    pub(super) async fn wait_for_services_synced(&self) -> bool {
        let mut services_rx = self.services_rx.clone();
        let synced = services_rx.wait_for(|cache| cache.objects().is_some());
        matches!(tokio::time::timeout(INITIAL_SYNC_TIMEOUT, synced).await, Ok(Ok(_)))
    }

    /// Whether any Service selects the pod. Until the first list of Services has arrived, the
    /// result is always true.
    pub(crate) fn is_served(&self, pod: &Pod) -> bool {
        let namespace = &pod.metadata.namespace;
        let labels = pod.metadata.labels.as_ref();
        let cache = self.services_rx.borrow();
        let Some(services) = cache.objects() else { return true };
        services.values().any(|service| {
            service.metadata.namespace == *namespace && service_selects_labels(service, labels)
        })
    }

    /// Records that the pod with this UID no longer needs its ConfigMaps and Secrets. Watches that
    /// no other pod needs are stopped.
    pub(crate) fn release(&self, uid: &str) {
        self.config_maps.release(uid);
        self.secrets.release(uid);
    }
}

/// Whether the Service has a selector, and that selector matches a pod with these labels.
fn service_selects_labels(service: &Service, labels: Option<&BTreeMap<String, String>>) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_some_and(|selector| {
        !selector.is_empty() && LabelSelector::from_labels(selector).matches_labels(labels)
    })
}

/// A cache for objects of one kind, in which each object has its own watch.
pub(crate) struct Watched<K> {
    client: Client,
    wake: Wake,
    /// The running watches, by the namespace and name of their object.
    watches: Mutex<HashMap<(String, String), ObjectWatch<K>>>,
}

/// The watch of a single object, with the pods that use the object.
struct ObjectWatch<K> {
    /// The newest state of the object. It is `None` before the API server's first response, and
    /// `Some(None)` if the object does not exist.
    newest_rx: watch::Receiver<Option<Option<Arc<K>>>>,
    /// The UIDs of the pods that use the object.
    pod_uids: Arc<Mutex<BTreeSet<String>>>,
    _watch: AbortOnDropHandle<()>,
}

impl<K> Watched<K>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + DeserializeOwned
        + Send
        + Sync
        + 'static,
{
    fn new(client: Client, wake: Wake) -> Self {
        Self { client, wake, watches: Mutex::default() }
    }

    /// Returns the current object, or `Ok(None)` if it does not exist. From now on, the worker of
    /// the pod with this `uid` is woken whenever the object changes.
    pub(crate) async fn get(
        &self,
        namespace: &str,
        name: &str,
        uid: &str,
    ) -> anyhow::Result<Option<Arc<K>>> {
        let mut newest_rx = self.subscribe(namespace, name, uid);
        let first_response = newest_rx.wait_for(Option::is_some);
        let result = tokio::time::timeout(INITIAL_SYNC_TIMEOUT, first_response).await;
        let kind = K::kind(&()).to_lowercase();
        match result {
            Ok(Ok(newest)) => Ok(newest.clone().flatten()),
            Ok(Err(_)) | Err(_) => Err(anyhow!(
                "failed to sync {kind} {namespace}/{name}: the API server did not respond"
            )),
        }
    }

    /// Registers the pod with this `uid` as a user of the object, and starts a watch if the object
    /// has none.
    fn subscribe(
        &self,
        namespace: &str,
        name: &str,
        uid: &str,
    ) -> watch::Receiver<Option<Option<Arc<K>>>> {
        let mut watches = self.watches.lock();
        let key = (namespace.to_owned(), name.to_owned());
        let entry = watches.entry(key).or_insert_with(|| self.start_watch(namespace, name));
        entry.pod_uids.lock().insert(uid.to_owned());
        entry.newest_rx.clone()
    }

    fn start_watch(&self, namespace: &str, name: &str) -> ObjectWatch<K> {
        let (newest_tx, newest_rx) = watch::channel(None);
        let pod_uids = Arc::<Mutex<BTreeSet<String>>>::default();
        let api = Api::<K>::namespaced(self.client.clone(), namespace);
        let config = watcher::Config::default().fields(&format!("metadata.name={name}"));
        let pods_to_wake = pod_uids.clone();
        let wake = self.wake.clone();
        let task =
            async move { watch_single_object(api, config, newest_tx, &pods_to_wake, &wake).await };
        ObjectWatch {
            newest_rx,
            pod_uids,
            _watch: AbortOnDropHandle::new(tokio::spawn(task.boxed())),
        }
    }

    fn release(&self, uid: &str) {
        self.watches.lock().retain(|_, entry| {
            let mut pod_uids = entry.pod_uids.lock();
            pod_uids.remove(uid);
            !pod_uids.is_empty()
        });
    }
}

/// Watches one object until the task is aborted. Sends each new version of the object to
/// `newest_tx`, and wakes the pods that use it.
async fn watch_single_object<K>(
    api: Api<K>,
    config: watcher::Config,
    newest_tx: watch::Sender<Option<Option<Arc<K>>>>,
    pod_uids: &Mutex<BTreeSet<String>>,
    wake: &Wake,
) where
    K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static,
{
    let mut reflector = Reflector::new(api, config).keyed(Key::of_object);
    let mut newest = None;
    loop {
        // The list contains at most one object, so it is complete as soon as that object arrives.
        match reflector.next().await {
            Change::Listing => continue,
            Change::Put(object) => newest = Some(Arc::new(object)),
            Change::Delete(_) => newest = None,
            Change::Listed(keys) => newest = newest.filter(|_| !keys.is_empty()),
        }
        let version_of = |object: &Option<Arc<K>>| {
            object.as_ref().and_then(|object| object.meta().resource_version.clone())
        };
        // Skip the update if this `resourceVersion` of the object was the last one sent to
        // `newest_tx`. `published_version` is `None` if nothing has been sent yet.
        let published_version = newest_tx.borrow().as_ref().map(version_of);
        if published_version.as_ref() == Some(&version_of(&newest)) {
            continue;
        }
        newest_tx.send_replace(Some(newest.clone()));
        // The first response wakes no workers, because they are already waiting for it in `get`.
        if published_version.is_some() {
            let pods_to_wake = pod_uids.lock().clone();
            for uid in &pods_to_wake {
                wake(uid);
            }
        }
    }
}
