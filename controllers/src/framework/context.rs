//! The parts that all controllers share: client, caches, event recorder and
//! configuration.
//!
//! The list under `caches!` declares every cache. A new one is one line there.

use std::sync::Arc;

use futures::FutureExt;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Event, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod,
    ReplicationController, ResourceQuota, Secret, Service, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass, VolumeAttachment};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::{ObjectMeta, PartialObjectMeta};
use kube::runtime::watcher;
use kube::{Client, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;
use skiff_client::Api;
use skiff_panics::{Work, subtask};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::Config;
use crate::framework::cache::{Cache, CacheOptions};
use crate::framework::countdown::Watched;
use crate::framework::error::{Doing, Error, ignore_not_found};
use crate::framework::events::{Recorder, Severity};
use crate::framework::meta::{self, Key};
use crate::framework::{indexes, pods};

/// The shared parts. Clones share them.
#[derive(Clone)]
pub(crate) struct Context {
    /// Client of the API server.
    pub(crate) client: Client,
    /// The cluster as the watches show it.
    pub(crate) caches: Arc<Caches>,
    pub(crate) events: Recorder,
    /// The configuration that `run` got.
    pub(crate) config: Arc<Config>,
    pub(crate) watched: Watched,
}

impl Context {
    /// Records an event about `object` in the name of `component`.
    pub(crate) fn record_event(
        &self,
        component: &'static str,
        object: &impl Resource<DynamicType = ()>,
        severity: Severity,
        reason: &'static str,
        message: String,
    ) {
        let reference = meta::object_reference(object);
        self.events.record(component, &reference, severity, reason, message);
    }

    /// The API of a cluster-scoped kind.
    pub(crate) fn api<K: Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.client.clone())
    }

    /// The API of a kind in one namespace.
    pub(crate) fn api_in<K: Resource<DynamicType = ()>>(&self, namespace: &str) -> Api<K> {
        Api::namespaced(self.client.clone(), namespace)
    }

    /// Deletes `object` on the preconditions [`meta::identity`] or [`meta::unchanged`].
    /// One that is gone already counts as deleted.
    pub(crate) async fn delete<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        preconditions: fn(&ObjectMeta) -> Preconditions,
    ) -> Result<(), kube::Error> {
        let api: Api<K> = Api::within(self.client.clone(), meta::namespace(object.meta()));
        let params = DeleteParams::default().preconditions(preconditions(object.meta()));
        let result = api.delete(meta::name(object.meta()), &params).await;
        ignore_not_found(result)?;
        Ok(())
    }

    /// Patches an object. The server refuses if it has changed meanwhile, and the next
    /// pass works on the new state.
    pub(crate) async fn patch<K: Resource<DynamicType = ()> + DeserializeOwned>(
        &self,
        object: &K,
        mut patch: Value,
        is_status_patch: bool,
    ) -> Result<K, Error> {
        // The uid and the revision in the patch act as preconditions for the write.
        let meta = object.meta();
        patch.put(&["metadata", "uid"], json!(meta.uid));
        patch.put(&["metadata", "resourceVersion"], json!(meta.resource_version));

        let api: Api<K> = Api::within(self.client.clone(), meta::namespace(meta));
        let name = meta::name(meta);
        let params = PatchParams::default();
        let patch = Patch::Merge(&patch);
        let patched = if is_status_patch {
            api.patch_status(name, &params, &patch).await
        } else {
            api.patch(name, &params, &patch).await
        };
        patched.doing(|| format!("update {} {}", K::plural(&()), Key::of(meta)))
    }

    /// Writes the status of `update`, the object at `key`. Errors call it `noun`.
    pub(crate) async fn write_status<K>(
        &self,
        noun: &str,
        key: &Key,
        update: &K,
    ) -> Result<K, Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Serialize
            + DeserializeOwned,
    {
        let api = self.api_in::<K>(&key.namespace);
        let updated = api.replace_status(&key.name, &PostParams::default(), update).await;
        updated.doing(|| format!("update status of {noun} {key}"))
    }
}

/// Declares [`Caches`] from lines of the form
/// `name: Kind where "field selector" { strip: …, index: … }`. The last two parts
/// may be left out; `Shape` explains the braces.
macro_rules! caches {
    ($(
        $(#[$doc:meta])*
        $cache:ident: $kind:ty $(where $fields:literal)? $({ $($part:ident: $value:expr),+ })?
    ),+ $(,)?) => {
        /// One cache, and with it one watch, per kind.
        pub(crate) struct Caches {
            $($(#[$doc])* pub(crate) $cache: Cache<$kind>,)+
        }

        impl Caches {
            /// Creates empty caches.
            #[allow(clippy::needless_update, reason = "some caches set every option")]
            pub(crate) fn new() -> Self {
                Self {
                    $($cache: Cache::new(CacheOptions {
                        $($($part: $value,)+)?
                        ..CacheOptions::default()
                    }),)+
                }
            }

            /// Starts the watches. Subscribe first.
            pub(crate) fn start(
                &self,
                client: &Client,
                tasks: &mut JoinSet<anyhow::Result<()>>,
                cancel: &CancellationToken,
            ) {
                let feeds = [$({
                    let config = watcher::Config::default()$(.fields($fields))?;
                    (stringify!($cache), self.$cache.run(client, config, cancel))
                }),+];
                for (cache, feed) in feeds {
                    let name = move || format!("cache of {cache}");
                    tasks.spawn(subtask(Work::Controller, name, feed).map(Ok).boxed());
                }
            }

            /// Waits until all caches hold their first list.
            pub(crate) async fn synced(&self) {
                for cache in [$(&self.$cache.untyped),+] {
                    cache.synced().await;
                }
            }
        }
    };
}

caches! {
    /// Pods, without the fields that only the kubelet reads.
    pods: Pod { strip: pods::strip_unused_fields, index: pods::index_terms },
    replica_sets: ReplicaSet,
    replication_controllers: ReplicationController,
    deployments: Deployment,
    services: Service,
    /// EndpointSlices, indexed by the key of their service.
    slices: EndpointSlice { index: indexes::slice_index_terms },
    endpoints: Endpoints,
    namespaces: Namespace,
    /// Nodes, without their list of images.
    nodes: Node { strip: strip_images, index: indexes::attached_volumes },
    /// Leases. Those in `kube-node-lease` are the heartbeats of nodes.
    leases: Lease,
    /// Metadata of Events: only their age matters.
    events: PartialObjectMeta<Event> { strip: strip_event },
    /// Bootstrap tokens, with which nodes join.
    bootstrap_tokens: Secret where "type=bootstrap.kubernetes.io/token",
    signing_requests: CertificateSigningRequest,
    daemon_sets: DaemonSet,
    stateful_sets: StatefulSet,
    /// ControllerRevisions, the templates of DaemonSets and StatefulSets, indexed like
    /// pods by their controller or, without one, by namespace.
    controller_revisions: ControllerRevision {
        index: |revision| vec![pods::owner_term(&revision.metadata)]
    },
    /// Jobs, indexed like pods by their controller or, without one, by namespace.
    jobs: Job { index: |job| vec![pods::owner_term(&job.metadata)] },
    cron_jobs: CronJob,
    autoscalers: HorizontalPodAutoscaler,
    resource_quotas: ResourceQuota,
    disruption_budgets: PodDisruptionBudget,
    /// PersistentVolumes, indexed by the claim that they refer to and by their unique name.
    volumes: PersistentVolume { index: indexes::volume_index_terms },
    claims: PersistentVolumeClaim,
    storage_classes: StorageClass,
    csi_drivers: CSIDriver,
    attachments: VolumeAttachment { index: indexes::attachment_index_terms },
    /// The settings of load balancers.
    balancer_settings: ConfigMap
        where "metadata.namespace=kube-system,metadata.name=skiff-load-balancer",
    /// The ingress CA, its published certificate, and the certificates that it has signed.
    ingress_ca: Secret where "metadata.namespace=kube-system,metadata.name=skiff-ingress-ca",
    ingress_ca_map: ConfigMap where "metadata.namespace=kube-public,metadata.name=skiff-ingress-ca",
    host_certificates: Secret
        where "metadata.namespace=kube-system,type=skiff.dev/host-certificates",
    accounts: ServiceAccount,
    /// Secrets with long-lived tokens, indexed by the key of their account.
    token_secrets: Secret where "type=kubernetes.io/service-account-token" {
        index: |secret| vec![indexes::service_account_key(secret).to_string()]
    },
    /// The ConfigMap `kube-root-ca.crt` of every namespace.
    root_ca_maps: ConfigMap where "metadata.name=kube-root-ca.crt",
}

fn strip_images(node: &mut Node) {
    if let Some(status) = &mut node.status {
        status.images = None;
    }
}

/// Drops the metadata that the expiry of an event does not need.
fn strip_event(event: &mut PartialObjectMeta<Event>) {
    event.types = None;
    event.metadata.annotations = None;
    event.metadata.labels = None;
}
