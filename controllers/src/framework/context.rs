//! The context, which gives a controller access to the cluster.
//!
//! Many controllers read the same kinds, such as pods. A separate watch and cache for each
//! controller would waste memory and load the API server. All controllers therefore share one
//! `Context`. It contains the caches for reading, the API client for writing, the recorder of
//! Events and the configuration.
//!
//! The call of `caches!` near the end of this file declares every cache. To add a cache, add one
//! line there.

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
use skiff_util::panics::{Work, subtask};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::Config;
use crate::framework::cache::{Cache, CacheOptions};
use crate::framework::error::{ApiErrorContext, Error, ignore_not_found};
use crate::framework::events::{Recorder, Severity};
use crate::framework::meta::{self, Key};
use crate::framework::{indexes, pods};

/// The client, caches and settings that all controllers share. A clone refers to the same caches.
#[derive(Clone)]
pub(crate) struct Context {
    /// The client that sends requests to the API server.
    pub(crate) client: Client,
    /// The local copies of the cluster's objects, which watches keep up to date.
    pub(crate) caches: Arc<Caches>,
    /// The recorder that writes Events.
    pub(crate) events: Recorder,
    /// The configuration with which the controllers were started.
    pub(crate) config: Arc<Config>,
}

impl Context {
    /// Records an Event about `object`. `component` appears as the source of the Event.
    pub(crate) fn record_event(
        &self,
        component: &'static str,
        object: &impl Resource<DynamicType = ()>,
        severity: Severity,
        reason: &'static str,
        message: String,
    ) {
        let reference = meta::reference_to_object(object);
        self.events.record(component, &reference, severity, reason, message);
    }

    /// Returns whether the object dates from Skiff 0.1.0. See [`skiff_api::upgrade`].
    pub(crate) fn is_inherited(&self, object: &ObjectMeta) -> bool {
        let system = self.caches.namespaces.get(&Key::new("", "kube-system"));
        system.is_none_or(|system| skiff_api::upgrade::is_inherited(object, &system.metadata))
    }

    /// Returns the API client for a cluster-scoped kind.
    pub(crate) fn api<K: Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.client.clone())
    }

    /// Returns the API client for the objects of one kind in `namespace`.
    pub(crate) fn api_in<K: Resource<DynamicType = ()>>(&self, namespace: &str) -> Api<K> {
        Api::namespaced(self.client.clone(), namespace)
    }

    /// Deletes `object`. If the object no longer exists, the deletion counts as successful.
    ///
    /// The argument `preconditions` is either [`meta::same_uid_preconditions`] or
    /// [`meta::same_version_preconditions`].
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

    /// Applies a merge patch to `object`.
    ///
    /// The API server rejects the patch if the object has changed since it was read. The controller
    /// then reconciles the object again, using its new state.
    pub(crate) async fn patch<K: Resource<DynamicType = ()> + DeserializeOwned>(
        &self,
        object: &K,
        patch: Value,
    ) -> Result<K, Error> {
        let meta = object.meta();
        let patch = conditional_merge_patch(meta, patch);
        let api: Api<K> = Api::within(self.client.clone(), meta::namespace(meta));
        let patched = api.patch(meta::name(meta), &PatchParams::default(), &patch).await;
        patched.with_action_context(|| format!("update {} {}", K::plural(&()), Key::of(meta)))
    }

    /// Works like [`Self::patch`], but sends the patch to the object's status subresource.
    pub(crate) async fn patch_status<K: Resource<DynamicType = ()> + DeserializeOwned>(
        &self,
        object: &K,
        patch: Value,
    ) -> Result<K, Error> {
        let meta = object.meta();
        let patch = conditional_merge_patch(meta, patch);
        let api: Api<K> = Api::within(self.client.clone(), meta::namespace(meta));
        let patched = api.patch_status(meta::name(meta), &PatchParams::default(), &patch).await;
        patched.with_action_context(|| format!("update {} {}", K::plural(&()), Key::of(meta)))
    }

    /// Replaces the status of the object at `key` with the status in `update`. `noun` is the word
    /// for the object's kind in error messages.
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
        updated.with_action_context(|| format!("update status of {noun} {key}"))
    }
}

/// Adds the object's uid and revision to a merge patch. They act as preconditions for the write.
fn conditional_merge_patch(meta: &ObjectMeta, mut patch: Value) -> Patch<Value> {
    patch.put(&["metadata", "uid"], json!(meta.uid));
    patch.put(&["metadata", "resourceVersion"], json!(meta.resource_version));
    Patch::Merge(patch)
}

/// Declares the struct [`Caches`], with one field for each line of this form:
///
/// ```text
/// name: Kind where "field selector" { strip: …, index: … }
/// ```
///
/// The `where` clause and the braces are optional. The braces contain fields of `CacheOptions`.
macro_rules! caches {
    ($(
        $(#[$doc:meta])*
        $cache:ident: $kind:ty $(where $fields:literal)? $({ $($part:ident: $value:expr),+ })?
    ),+ $(,)?) => {
        /// The caches that all controllers share. Each cache contains one kind and has its own
        /// watch.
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

            /// Starts one task for each cache, which fills the cache from a watch. Controllers must
            /// subscribe to the caches before this call, or they miss the first list.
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

            /// Waits until every cache has received its first complete list.
            pub(crate) async fn synced(&self) {
                $(self.$cache.wait_until_synced().await;)+
            }
        }
    };
}

caches! {
    /// Pods, without the fields that no controller reads.
    pods: Pod { strip: pods::strip_unused_fields, index: pods::pod_index_keys },
    replica_sets: ReplicaSet,
    replication_controllers: ReplicationController,
    deployments: Deployment,
    services: Service,
    /// EndpointSlices, indexed by the key of their Service.
    slices: EndpointSlice { index: indexes::endpoint_slice_index_keys },
    endpoints: Endpoints,
    namespaces: Namespace,
    /// Nodes, without their list of images, and indexed by the volumes that are attached to them.
    nodes: Node { strip: strip_images, index: indexes::attached_volumes },
    /// Leases. The Leases in the namespace `kube-node-lease` are the heartbeats of the nodes.
    leases: Lease,
    /// Only the metadata of Events, because the controllers need nothing but the age of an Event.
    events: PartialObjectMeta<Event> { strip: strip_unneeded_event_metadata },
    /// The Secrets that contain bootstrap tokens. Nodes use these tokens to join the cluster.
    bootstrap_tokens: Secret where "type=bootstrap.kubernetes.io/token",
    signing_requests: CertificateSigningRequest,
    daemon_sets: DaemonSet,
    stateful_sets: StatefulSet,
    /// ControllerRevisions, which store the pod templates of DaemonSets and StatefulSets. They are
    /// indexed by their controller, or by their namespace if they have no controller.
    controller_revisions: ControllerRevision {
        index: |revision| vec![pods::index_key_from_owner_reference(&revision.metadata)]
    },
    /// Jobs, indexed by their controller, or by their namespace if they have no controller.
    jobs: Job { index: |job| vec![pods::index_key_from_owner_reference(&job.metadata)] },
    cron_jobs: CronJob,
    /// The ConfigMap that records when the schedules of CronJobs were changed.
    schedule_changes: ConfigMap
        where "metadata.namespace=kube-system,metadata.name=skiff-schedule-changes",
    autoscalers: HorizontalPodAutoscaler,
    resource_quotas: ResourceQuota,
    disruption_budgets: PodDisruptionBudget,
    /// PersistentVolumes, indexed by the claim that they refer to. CSI volumes are also indexed by
    /// their unique name.
    volumes: PersistentVolume { index: indexes::volume_index_keys },
    claims: PersistentVolumeClaim,
    storage_classes: StorageClass,
    csi_drivers: CSIDriver,
    attachments: VolumeAttachment { index: indexes::volume_attachment_index_keys },
    /// The ConfigMap with the settings for load balancers.
    balancer_settings: ConfigMap
        where "metadata.namespace=kube-system,metadata.name=skiff-load-balancer",
    /// The Secret that contains the certificate authority (CA) for Ingresses.
    ingress_ca: Secret where "metadata.namespace=kube-system,metadata.name=skiff-ingress-ca",
    /// The ConfigMap that publishes the certificate of the ingress CA.
    ingress_ca_map: ConfigMap where "metadata.namespace=kube-public,metadata.name=skiff-ingress-ca",
    /// The Secrets with the certificates that the ingress CA has signed.
    host_certificates: Secret
        where "metadata.namespace=kube-system,type=skiff.dev/host-certificates",
    accounts: ServiceAccount,
    /// The Secrets that contain long-lived tokens, indexed by the key of their ServiceAccount.
    token_secrets: Secret where "type=kubernetes.io/service-account-token" {
        index: |secret| vec![indexes::service_account_key(secret).to_string()]
    },
    /// The ConfigMap `kube-root-ca.crt` of every namespace.
    root_ca_maps: ConfigMap where "metadata.name=kube-root-ca.crt",
}

/// Removes the list of images from a Node before it is cached, to save memory.
fn strip_images(node: &mut Node) {
    if let Some(status) = &mut node.status {
        status.images = None;
    }
}

/// Removes the metadata that is not needed to decide when an Event expires.
fn strip_unneeded_event_metadata(event: &mut PartialObjectMeta<Event>) {
    event.types = None;
    event.metadata.annotations = None;
    event.metadata.labels = None;
}
