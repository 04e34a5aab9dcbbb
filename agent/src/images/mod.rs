//! Finds container images on this node, and pulls the images that are missing.
//!
//! A local image is used without contacting a registry, unless the pull policy is `Always`. Pods
//! that need the same image share one look-up and one pull. A pull continues even if the pod that
//! started it is deleted, because Docker discards an interrupted pull.
//!
//! The submodules do the related work:
//! - [`peers`] fetches an image from another node.
//! - `own` prefers an image that the user put on another node to a registry's image.
//! - [`pull_records`] records every pull.
//! - [`access`] lets a pod use a pulled image only if the registry has authorized the pod.
//! - [`garbage_collection`] removes pulled images when the disk is nearly full.

pub(crate) mod access;
mod credentials;
pub(crate) mod garbage_collection;
mod loaded;
mod name;
mod own;
pub(crate) mod peers;
pub(crate) mod pull_records;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Container;
use parking_lot::{Mutex, MutexGuard};
use skiff_api::messages::IF_NOT_PRESENT;
use skiff_api::reasons;
use skiff_util::panics::{Work, subtask};
use tokio::sync::{Mutex as AsyncMutex, Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use access::{Access, PullSecret};
use peers::{Alone, Offer, Peers};
use pull_records::{ImageSource, PullRecords};

pub(crate) use credentials::pull_secrets;
pub(crate) use name::{normalized, reference};

use crate::config::GcThresholds;
use crate::runtime::image_name::canonical;
use crate::runtime::{Credentials, Image, Progress, Runtime, RuntimeError, Tar};

/// The result of an image look-up is cached for this long. The time is short, because a user may
/// rebuild an image under the same name at any moment. But pods that start together can still share
/// one look-up.
const LOOK_UP_CACHE_TTL: Duration = Duration::from_secs(1);
/// The longest wait for the next piece of an image that another node sends. The timeout is long,
/// because Docker writes the whole image to disk before it sends the first byte.
const PEER_READ_TIMEOUT: Duration = Duration::from_secs(300);

/// The reasons why the agent cannot provide the image for a container.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ImageError {
    /// The image name is not valid.
    #[error(
        "Failed to apply default image tag \"{0}\": couldn't parse image name \"{0}\": invalid \
         reference format"
    )]
    InvalidName(String),
    /// The image is not on this node, and the pull policy `Never` forbids pulling it.
    #[error("Container image \"{0}\" is not present with pull policy of Never")]
    Never(String),
    /// The image is on this node, but it was pulled with a secret that the pod does not have. The
    /// pull policy `Never` forbids checking the pod's credentials with the registry.
    #[error(
        "Container image \"{0}\" is present with pull policy of Never, but was pulled with an \
         image pull secret that this pod does not have"
    )]
    Withheld(String),
    /// The registry or the runtime reported an error.
    #[error("{message}")]
    Pull {
        /// The runtime's message.
        message: String,
    },
}

impl ImageError {
    /// Returns the reason to show in the container's status, such as `ErrImagePull`.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::InvalidName(_) => reasons::INVALID_IMAGE_NAME,
            Self::Never(_) | Self::Withheld(_) => reasons::ERR_IMAGE_NEVER_PULL,
            Self::Pull { .. } => reasons::ERR_IMAGE_PULL,
        }
    }
}

/// The node's image manager, which finds, pulls, loads and removes container images.
#[derive(Clone)]
pub(crate) struct Images {
    runtime: Arc<dyn Runtime>,
    cache_slots: Arc<Mutex<HashMap<String, Arc<CacheSlot>>>>,
    running_pulls: Arc<Mutex<HashMap<String, AbortHandle>>>,
    peers: Arc<dyn Peers>,
    records: Arc<PullRecords>,
    /// The path of a Docker configuration file with registry credentials that all pods may use.
    node_logins_file: Option<PathBuf>,
    gc_thresholds: GcThresholds,
    /// Wakes the garbage collector after a new image has arrived, so that it checks the free disk
    /// space.
    image_added: Arc<Notify>,
}

/// An image that a pull has provided. It comes from the registry or from a node of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct ObtainedImage {
    pub(crate) image: Image,
    /// The node whose copy of the image is used. It is `None` if the registry provided the image.
    pub(crate) node_copy: Option<NodeCopy>,
}

/// Describes a pull that uses the image of a node of the cluster instead of the registry's image.
#[derive(Debug, Clone)]
pub(crate) struct NodeCopy {
    /// The error of the failed pull from the registry. It is `None` if the registry was not asked,
    /// because the other node has its own image of this name.
    pub(crate) registry_error: Option<String>,
    /// Another node that has an image of this name.
    pub(crate) node: String,
    /// Whether this node kept its local image instead of downloading the other node's image.
    pub(crate) is_kept: bool,
}

/// The cache entry for one image name. A task holds the lock during a look-up or pull. Other tasks
/// then wait for the result instead of repeating the request.
type CacheSlot = AsyncMutex<Option<CachedImage>>;

/// The cached result of the last look-up or pull of an image name.
struct CachedImage {
    image: Image,
    cached_at: Instant,
    pull: Option<FinishedPull>,
}

/// The details of a finished pull, which decide whether a waiting pod may share the result.
struct FinishedPull {
    began: Instant,
    /// The image pull secrets that the pull used. A pod with the same secrets may use the pulled
    /// image without a pull of its own. Any other pod must authenticate to the registry itself.
    secrets: Vec<PullSecret>,
    node_copy: Option<NodeCopy>,
}

/// A container's image pull policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Policy {
    /// Pulls the image before every start of the container.
    Always,
    /// Pulls the image only if it is not on the node.
    IfNotPresent,
    /// Never pulls the image.
    Never,
}

impl Policy {
    /// Returns the image pull policy that applies to `container`.
    pub(crate) fn of(container: &Container) -> Self {
        let image = container.image.as_deref().unwrap_or_default();
        Self::new(container.image_pull_policy.as_deref(), image)
    }

    /// Parses `name`, the value of `imagePullPolicy`. If no policy is set, an image with the tag
    /// `latest` or without a tag gets `Always`, and other images get `IfNotPresent`.
    pub(crate) fn new(name: Option<&str>, image: &str) -> Self {
        match name {
            Some("Always") => Self::Always,
            Some("Never") => Self::Never,
            Some(_) => Self::IfNotPresent,
            None => match normalized(image) {
                Some(name) if name.ends_with(":latest") => Self::Always,
                _ => Self::IfNotPresent,
            },
        }
    }
}

impl Images {
    /// Creates an image manager for `runtime`. The manager knows no other nodes, and keeps its pull
    /// records only in memory.
    pub(crate) fn new(runtime: Arc<dyn Runtime>) -> Self {
        Self {
            runtime,
            cache_slots: Arc::default(),
            running_pulls: Arc::default(),
            peers: Arc::new(Alone),
            records: Arc::default(),
            node_logins_file: None,
            gc_thresholds: GcThresholds::default(),
            image_added: Arc::default(),
        }
    }

    /// Sets the disk usage thresholds for image garbage collection.
    pub(crate) fn with_gc_thresholds(self, thresholds: GcThresholds) -> Self {
        Self { gc_thresholds: thresholds, ..self }
    }

    /// Sets the other nodes that can provide images, and the records that store pulls.
    pub(crate) fn with_peers(self, peers: Arc<dyn Peers>, records: PullRecords) -> Self {
        Self { peers, records: Arc::new(records), ..self }
    }

    /// Sets the file with the node's own registry credentials.
    pub(crate) fn with_registry_credentials_file(self, file: PathBuf) -> Self {
        Self { node_logins_file: Some(file), ..self }
    }

    /// Returns the image `name` if it is on this node. The result may come from a short-lived
    /// cache.
    pub(crate) async fn local(&self, name: &str) -> Result<Option<Image>, RuntimeError> {
        self.records.used(name, Timestamp::now());
        let slot = self.cache_slot(name);
        // Lock this image's entry in the cache of image look-ups. A pull of the image for another
        // pod may hold the lock for minutes. In that case, skip the cache and query the container
        // runtime directly.
        let Ok(mut slot) = tokio::time::timeout(LOOK_UP_CACHE_TTL, slot.lock()).await else {
            return self.runtime.image(name).await;
        };
        if let Some(cached) = slot.as_ref()
            && cached.cached_at.elapsed() < LOOK_UP_CACHE_TTL
        {
            return Ok(Some(cached.image.clone()));
        }
        let image = self.runtime.image(name).await?;
        *slot =
            image.clone().map(|image| CachedImage { image, cached_at: Instant::now(), pull: None });
        Ok(image)
    }

    /// Returns the access rule of an image on this node. The rule allows either all pods, or only
    /// pods with certain image pull secrets.
    pub(crate) fn access(&self, image: &Image) -> Access {
        self.records.access(image)
    }

    /// The agent keeps a file that lists the images that it has pulled. Returns the error message
    /// if that file could not be read.
    pub(crate) fn unreadable_records_error(&self) -> Option<&str> {
        self.records.unreadable_file_error()
    }

    /// Pulls the image `name`. Tries the own images of the other nodes, then the registry with each
    /// set of credentials, and then any image of the other nodes. Reports progress to
    /// `on_progress`, unless another task is already pulling the image.
    ///
    /// If the registry fails but a node of the cluster has the image, the result also contains the
    /// registry's error. A pull that has begun continues even if the caller drops this future.
    pub(crate) async fn pull(
        &self,
        name: &str,
        policy: Policy,
        secrets: &[PullSecret],
        on_progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<ObtainedImage, ImageError> {
        let requested_at = Instant::now();
        let mut slot = self.cache_slot(name).lock_owned().await;
        // Reuse the result if another task pulled the image while this task waited for the lock.
        // With the policy `Always`, that pull must not have begun much earlier than this request.
        // An earlier pull may have missed a push to the registry. That pull must also have asked
        // the registry.
        if let Some(CachedImage { image, cached_at: at, pull: Some(pull) }) = slot.as_ref()
            && *at > requested_at
            && (policy != Policy::Always
                || (requested_at.duration_since(pull.began) < LOOK_UP_CACHE_TTL
                    && pull.node_copy.as_ref().is_none_or(|copy| copy.registry_error.is_some())))
            && pull.secrets == secrets
        {
            return Ok(ObtainedImage { image: image.clone(), node_copy: pull.node_copy.clone() });
        }
        let (progress_tx, mut progress_rx) = watch::channel(None);
        let images = self.clone();
        let task_name = format!("pull of {name}");
        let key = canonical(name);
        let name = name.to_owned();
        let secrets = secrets.to_vec();
        let mut pull = tokio::spawn(subtask(Work::Pod, move || task_name.clone(), async move {
            let began = Instant::now();
            let publish = |progress| _ = progress_tx.send_replace(Some(progress));
            let obtained =
                images.pull_from_registry_or_peer(&name, policy, &secrets, &publish).await?;
            let pull = Some(FinishedPull { began, secrets, node_copy: obtained.node_copy.clone() });
            *slot = Some(CachedImage {
                image: obtained.image.clone(),
                cached_at: Instant::now(),
                pull,
            });
            Ok(obtained)
        }));
        self.lock_running_pulls().insert(key, pull.abort_handle());
        let task_result = loop {
            tokio::select! {
                biased;
                Ok(()) = progress_rx.changed() => progress_rx.borrow().iter().copied().for_each(on_progress),
                task_result = &mut pull => break task_result,
            }
        };
        task_result.unwrap_or_else(|error| match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => {
                let message = "the image was loaded or removed during its pull".to_owned();
                Err(ImageError::Pull { message })
            }
        })
    }

    /// Locks and returns the pulls that are in progress. The key is the canonical image name.
    fn lock_running_pulls(&self) -> MutexGuard<'_, HashMap<String, AbortHandle>> {
        let mut running = self.running_pulls.lock();
        running.retain(|_, pull| !pull.is_finished());
        running
    }

    /// Pulls the image from its registry, unless another node has its own image of this name. If
    /// the registry fails, tries any image of the other nodes.
    async fn pull_from_registry_or_peer(
        &self,
        name: &str,
        policy: Policy,
        secrets: &[PullSecret],
        on_progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<ObtainedImage, ImageError> {
        // Look up which local image has this name now, and give up if the look-up fails. Comparing
        // the image IDs later shows whether the pull downloaded a new image. Without that
        // comparison, an image that the user put on this node could be recorded as pulled by Skiff.
        let before = self.runtime.image(name).await;
        let before = before.map_err(|error| ImageError::Pull { message: error.to_string() })?;
        if before.is_none()
            && policy != Policy::Always
            && let Some(obtained) = self.fetch_own_image_of_peer(name).await?
        {
            return Ok(obtained);
        }
        let verified_image =
            before.as_ref().filter(|image| !self.records.is_from_unfinished_pull(name, image));
        let verified_id = verified_image.map(|image| &image.id);
        // A preloaded image is one that the user put on this node. The local image counts as
        // preloaded if Skiff has no record of pulling this image ID under this name.
        let preloaded_image = verified_image
            .filter(|image| self.records.get(name).is_none_or(|record| record.id != image.id));
        if let Some(preloaded_image) = preloaded_image
            && !secrets.is_empty()
            && self.access(preloaded_image) == Access::Everybody
        {
            self.records.record_preloaded_image(name, &preloaded_image.id, Timestamp::now());
        }
        let mut errors = Vec::new();
        for (credentials, access) in self.credentials_to_try(name, secrets).await {
            let pull = async {
                self.record_start_of_pull_with_secret(name, &access)?;
                self.runtime.pull(name, credentials.as_ref(), on_progress).await
            };
            match pull.await {
                Ok(image) => {
                    self.record_obtained_image(name, &image, verified_id, access);
                    self.records.record_origin(&image.id, ImageSource::Registry);
                    return Ok(ObtainedImage { image, node_copy: None });
                }
                Err(error) => errors.push(error.to_string()),
            }
        }
        errors.dedup();
        let pod_access = Access::of(secrets);
        let error = errors.join("; ");
        // Decide whether to keep the local image instead of downloading another node's copy, which
        // may be older. Keep it if it was built on this node, loaded by the user, or pulled from a
        // registry.
        let image_to_keep = preloaded_image
            .or(verified_image.filter(|image| self.records.is_from_registry_or_loaded(image)));
        // Try to get the image from another node, but only if the local image of this name has not
        // changed. The user may have built a new image with this name during the requests to the
        // registry.
        let current_id = self.runtime.image(name).await.map(|local| local.map(|image| image.id));
        let id_before = before.as_ref().map(|image| &image.id);
        if current_id.is_ok_and(|current_id| current_id.as_ref() == id_before)
            && let Some((image, node, access)) =
                self.fetch_from_peers(name, &pod_access, image_to_keep, &mut errors).await
        {
            self.record_obtained_image(name, &image, verified_id, access);
            if image_to_keep.is_none() {
                self.records.record_origin(&image.id, ImageSource::Node);
            }
            let is_kept = image_to_keep.is_some();
            let node_copy = Some(NodeCopy { registry_error: Some(error), node, is_kept });
            return Ok(ObtainedImage { image, node_copy });
        }
        // Docker may have finished a pull although its response was lost, so look for a new local
        // image.
        match self.runtime.image(name).await {
            Ok(Some(image)) if Some(&image.id) != verified_id => errors.push(format!(
                "an image {name} is on this node, perhaps from an interrupted pull with a secret; \
                 `skiffctl image load` makes it available to all pods"
            )),
            Ok(_) => self.records.failed(name),
            Err(_) => {}
        }
        if verified_image.is_some_and(|image| self.access(image).permits(&pod_access)) {
            // The pull failed, but the node has an image of this name, so tell the user how to use
            // that image. This often happens with images that were built on this machine and are in
            // no registry.
            errors
                .push(format!("an image {name} is on this node; to use it, set {IF_NOT_PRESENT}"));
        }
        Err(ImageError::Pull { message: errors.join("; ") })
    }

    /// Lists the registry credentials to try: first the pod's, then the node's. Each entry also
    /// says which pods may use the image if that pull succeeds. If there are no credentials, the
    /// list has one entry for an anonymous pull.
    async fn credentials_to_try(
        &self,
        name: &str,
        secrets: &[PullSecret],
    ) -> Vec<(Option<Credentials>, Access)> {
        let pod_attempts =
            secrets.iter().map(|secret| (Some(secret.credentials.clone()), Access::of([secret])));
        let mut attempts: Vec<_> = pod_attempts.collect();
        if let Some(file) = &self.node_logins_file
            && let Ok(config) = tokio::fs::read(file).await
        {
            let node_logins = credentials::credentials_for_image(name, &config, true).into_iter();
            attempts.extend(node_logins.map(|login| (Some(login), Access::Everybody)));
        }
        if attempts.is_empty() {
            attempts.push((None, Access::Everybody));
        }
        attempts
    }

    /// Saves to disk that the image's pull is starting, if `access` restricts the image to pods
    /// with a pull secret. Fails if this cannot be saved. No pod may use the image until the pull
    /// has succeeded. Only the success proves that the pod's secret is valid.
    fn record_start_of_pull_with_secret(
        &self,
        name: &str,
        access: &Access,
    ) -> Result<(), RuntimeError> {
        if *access == Access::Everybody {
            return Ok(());
        }
        self.records.begins(name, &Access::of([]), Timestamp::now());
        let Some(file) = self.records.file_if_write_failed() else { return Ok(()) };
        let file = file.display();
        Err(RuntimeError::Refused(format!("cannot record the pull in {file}; is its disk full?")))
    }

    /// Downloads the image from another node. A node sends a private image only if the pod's pull
    /// secrets (`pod_access`) give access to that image.
    ///
    /// Returns the image, the name of the sending node, and which pods may use the image. Appends
    /// each failure to `errors`. If a transfer is interrupted, the next node is tried.
    ///
    /// A name with a digest is never fetched, because only a registry can resolve a digest. If
    /// `image_to_keep` is set, the function returns that local image instead of downloading the
    /// other node's image.
    async fn fetch_from_peers(
        &self,
        name: &str,
        pod_access: &Access,
        image_to_keep: Option<&Image>,
        errors: &mut Vec<String>,
    ) -> Option<(Image, String, Access)> {
        if name.contains('@')
            || image_to_keep.is_some_and(|image| !self.access(image).permits(pod_access))
        {
            return None;
        }
        let offers = self.peers.offers(name, pod_access).await;
        self.load_first_offer(name, offers, image_to_keep, errors).await
    }

    /// Loads the image from the first of the `offers` whose transfer succeeds. The other parameters
    /// and the result are those of [`Self::fetch_from_peers`].
    async fn load_first_offer(
        &self,
        name: &str,
        mut offers: BoxStream<'_, anyhow::Result<Offer>>,
        image_to_keep: Option<&Image>,
        errors: &mut Vec<String>,
    ) -> Option<(Image, String, Access)> {
        loop {
            let offer = match offers.next().await? {
                Ok(offer) => offer,
                Err(peer_error) => {
                    errors.push(peer_error.to_string());
                    continue;
                }
            };
            if let Some(image) = image_to_keep {
                return Some((image.clone(), offer.node, Access::of([])));
            }
            self.record_start_of_pull_with_secret(name, &offer.access)
                .map_err(|error| errors.push(error.to_string()))
                .ok()?;
            let (tar, transfer_error) = track_transfer_error(offer.tar);
            let loaded = match self.runtime.load_stream(tar).await {
                Ok(_) => self.runtime.image(name).await,
                Err(error) => Err(error),
            };
            match (loaded, transfer_error.get()) {
                (Ok(Some(image)), _) => {
                    return Some((image, offer.node, offer.access));
                }
                (_, Some(error)) => errors.push(format!("from node {}: {error}", offer.node)),
                (Err(RuntimeError::NotFound(message)), None) => {
                    errors.push(format!("from node {}: {message}", offer.node))
                }
                (Err(error), None) => {
                    // The error happened on this node, for example because the disk is full. Trying
                    // other nodes would not help.
                    errors.push(format!("from node {}: {error}", offer.node));
                    return None;
                }
                (Ok(None), None) => {
                    errors.push(format!("node {} sent a different image than {name}", offer.node));
                }
            }
        }
    }

    /// Updates the pull records after a pull or load. A new image gets a new record. If the image
    /// was already on this node, the pods in `access` may now use it too.
    fn record_obtained_image(
        &self,
        name: &str,
        image: &Image,
        previous_id: Option<&String>,
        access: Access,
    ) {
        // Check whether this is the first request by digest for an image that Skiff pulled earlier.
        // The digest then gets its own pull record, because the image can keep the digest after its
        // tag has been removed.
        let is_new_digest = name.contains('@')
            && self.records.get(name).is_none_or(|record| record.id != image.id)
            && self.records.all().values().any(|record| record.id == image.id);
        // Check whether another node has pulled this image with its own pull secrets. This can
        // happen in a lab (a cluster simulated on one computer), because all its nodes share one
        // Docker.
        let was_pulled_by_neighbour =
            self.records.get(name).is_none_or(|record| record.id != image.id)
                && self.records.is_restricted_by_other_lab_node(name, &image.id);
        if previous_id == Some(&image.id) && !is_new_digest && !was_pulled_by_neighbour {
            self.records.opened(&image.id, &access);
            self.records.used(name, Timestamp::now());
            self.records.failed(name);
        } else {
            self.records.brought(name, &image.id, access, Timestamp::now());
            self.image_added.notify_one();
        }
    }

    /// Lists all images on this machine.
    pub(crate) async fn all(&self) -> Result<Vec<Image>, RuntimeError> {
        self.runtime.images().await
    }

    /// Imports the container images from a tar archive into the container runtime, and returns
    /// their names. The archive must have the format of `docker save`.
    pub(crate) async fn load(&self, tar: Tar) -> Result<Vec<String>, RuntimeError> {
        // List the images that exist before the archive is imported. A single damaged image can
        // make the listing fail. Ignore that error, because importing the archive may repair that
        // image.
        let before = self.runtime.images().await.unwrap_or_default();
        let names = self.runtime.load_stream(tar).await?;
        for name in &names {
            self.abort_pull(name);
            self.clear_cached_look_up(name);
            let is_named = |tag: &String| canonical(tag) == canonical(name);
            let previous_image = before.iter().find(|image| image.tags.iter().any(is_named));
            if let Some(image) = self.runtime.image(name).await? {
                self.record_obtained_image(
                    name,
                    &image,
                    previous_image.map(|image| &image.id),
                    Access::Everybody,
                );
                self.records.record_origin(&image.id, ImageSource::Loaded);
            }
        }
        Ok(names)
    }

    /// Returns the image `name` if it is on this node. Always queries the runtime, and never uses
    /// the cache.
    pub(crate) async fn now(&self, name: &str) -> Result<Option<Image>, RuntimeError> {
        self.runtime.image(name).await
    }

    /// Exports the image as a tar archive in the format of `docker save`.
    pub(crate) async fn save(&self, name: &str) -> Result<Tar, RuntimeError> {
        self.runtime.save(name).await
    }

    /// Removes the image `name`, and aborts any running pull of that name. Fails if a container
    /// uses the image.
    pub(crate) async fn remove(&self, name: &str) -> Result<(), RuntimeError> {
        self.runtime.remove_image(name).await?;
        self.abort_pull(name);
        self.records.gone(name);
        self.clear_cached_look_up(name);
        Ok(())
    }

    /// Returns whether a pull of the image `name` is in progress.
    pub(crate) fn is_pulling(&self, name: &str) -> bool {
        self.lock_running_pulls().contains_key(&canonical(name))
    }

    /// Aborts the running pull of the image `name`, if there is such a pull.
    fn abort_pull(&self, name: &str) {
        self.lock_running_pulls().remove(&canonical(name)).iter().for_each(AbortHandle::abort);
    }

    /// Removes the cached look-up result for the image `name`.
    fn clear_cached_look_up(&self, name: &str) {
        // Clear the image's cached result only if no other task has locked it. If it is locked, a
        // look-up is in progress and will replace the result anyway.
        if let Ok(mut cached) = self.cache_slot(name).try_lock() {
            *cached = None;
        }
    }

    fn cache_slot(&self, name: &str) -> Arc<CacheSlot> {
        let mut slots = self.cache_slots.lock();
        // When the cache has grown large, remove the entries that no task is using.
        if slots.len() > 256 {
            slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        }
        slots.entry(canonical(name)).or_default().clone()
    }
}

/// Wraps the stream of a tar archive, so that the first error of the transfer is saved in the
/// returned `OnceLock`. A pause longer than `PEER_READ_TIMEOUT` also counts as an error.
///
/// The saved error explains why an import has failed. The container runtime only reports that the
/// archive is incomplete.
fn track_transfer_error(tar: Tar) -> (Tar, Arc<OnceLock<RuntimeError>>) {
    let transfer_error = Arc::new(OnceLock::new());
    let first_error = transfer_error.clone();
    let pieces = tokio_stream::StreamExt::timeout(tar, PEER_READ_TIMEOUT).map(move |piece| {
        let timed_out = |_| {
            Err(RuntimeError::Refused(
                "the transfer timed out because the node stopped sending data".into(),
            ))
        };
        piece.unwrap_or_else(timed_out).inspect_err(|error| {
            // The cell keeps the first error and ignores later errors.
            let _ = first_error.set(error.clone());
        })
    });
    (Box::pin(pieces), transfer_error)
}

#[cfg(test)]
mod tests;
