//! Finds and pulls images, each pull once.
//!
//! A local image is used without asking a registry unless the policy is `Always`. Pods
//! that need the same image share one look-up and one pull. A pull belongs to the node: it
//! outlasts the pod that began it, because Docker discards an interrupted one. An image that no registry
//! provides is fetched from another node ([`peers`]). Every pull is recorded
//! ([`pull_records`]), its image is available only to pods that its registry authorized
//! ([`access`]), and it is removed when the disk is full ([`garbage_collection`]).

pub mod access;
mod credentials;
pub mod garbage_collection;
mod loaded;
mod name;
pub mod peers;
pub mod pull_records;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::StreamExt as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Container;
use parking_lot::{Mutex, MutexGuard};
use skiff_api::messages::IF_NOT_PRESENT;
use skiff_api::reasons;
use skiff_panics::{Work, subtask};
use tokio::sync::{Mutex as AsyncMutex, Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use access::{Access, PullSecret};
use peers::{Alone, Peers};
use pull_records::{Origin, PullRecords};

pub use credentials::pull_secrets;
pub use name::{normalized, reference};

use crate::config::GcThresholds;
use crate::runtime::image_name::canonical;
use crate::runtime::{Credentials, Image, Progress, Runtime, RuntimeError, Tar};

/// Lifetime of a cached look-up. Short, because an image may be rebuilt under the same
/// name at any time; long enough for pods that start together.
const LOOK_UP_CACHE_TTL: Duration = Duration::from_secs(1);
/// Time-out for data from another node. Docker writes the whole image to disk before it
/// sends the first byte.
const PEER_READ_TIMEOUT: Duration = Duration::from_secs(300);

/// Reasons why a container has no image.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// Invalid image name.
    #[error(
        "Failed to apply default image tag \"{0}\": couldn't parse image name \"{0}\": invalid reference format"
    )]
    InvalidName(String),
    /// The image is missing, and the policy forbids to pull it.
    #[error("Container image \"{0}\" is not present with pull policy of Never")]
    Never(String),
    /// The local image requires credentials, and the policy forbids to ask the
    /// registry.
    #[error(
        "Container image \"{0}\" is present with pull policy of Never, but came with an image pull secret that this pod does not bring"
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
    /// The reason that the container's status shows.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::InvalidName(_) => reasons::INVALID_IMAGE_NAME,
            Self::Never(_) | Self::Withheld(_) => reasons::ERR_IMAGE_NEVER_PULL,
            Self::Pull { .. } => reasons::ERR_IMAGE_PULL,
        }
    }
}

/// Finds and pulls images.
#[derive(Clone)]
pub struct Images {
    runtime: Arc<dyn Runtime>,
    cache_slots: Arc<Mutex<HashMap<String, Arc<CacheSlot>>>>,
    running_pulls: Arc<Mutex<HashMap<String, AbortHandle>>>,
    peers: Arc<dyn Peers>,
    records: Arc<PullRecords>,
    /// Docker configuration with credentials for all pods.
    node_logins_file: Option<PathBuf>,
    gc_thresholds: GcThresholds,
    /// Notified after a pull, to check the disk.
    image_added: Arc<Notify>,
}

/// A pulled image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pulled {
    /// The image.
    pub image: Image,
    /// The node that provided it; `None` for a registry.
    pub node: Option<String>,
}

/// A pulled image with its origin.
#[derive(Clone)]
pub(crate) struct ObtainedImage {
    pub(crate) image: Image,
    /// Set if the registry has failed.
    pub(crate) fallback: Option<RegistryFallback>,
}

/// The use of another image than the registry's.
#[derive(Clone)]
pub(crate) struct RegistryFallback {
    /// The registry's error.
    pub(crate) error: String,
    /// Another node that has an image of this name.
    pub(crate) node: String,
    /// Whether this node has kept its own image instead.
    pub(crate) is_kept: bool,
}

/// One image name. The lock is held during a look-up or pull, so others wait
/// for the result instead of asking again.
type CacheSlot = AsyncMutex<Option<CachedImage>>;

/// Cached result of the last look-up or pull.
struct CachedImage {
    image: Image,
    cached_at: Instant,
    pull: Option<FinishedPull>,
}

/// A finished pull.
struct FinishedPull {
    began: Instant,
    /// Pods with the same secrets share the result; others must authenticate
    /// themselves.
    secrets: Vec<PullSecret>,
    fallback: Option<RegistryFallback>,
}

/// A container's image pull policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// Pull before every start.
    Always,
    /// Pull if the image is missing.
    IfNotPresent,
    /// Never pull it.
    Never,
}

impl Policy {
    /// The policy of a container.
    pub fn of(container: &Container) -> Self {
        let image = container.image.as_deref().unwrap_or_default();
        Self::new(container.image_pull_policy.as_deref(), image)
    }

    /// The policy of this name. Without one, the tag `latest` means `Always`.
    pub fn new(name: Option<&str>, image: &str) -> Self {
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
    /// Images of one runtime.
    pub fn new(runtime: Arc<dyn Runtime>) -> Self {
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

    /// Sets the thresholds of garbage collection.
    pub fn within(self, thresholds: GcThresholds) -> Self {
        Self { gc_thresholds: thresholds, ..self }
    }

    /// Sets the nodes to fetch images from, and the pull records.
    pub fn with(self, peers: Arc<dyn Peers>, records: PullRecords) -> Self {
        Self { peers, records: Arc::new(records), ..self }
    }

    /// Sets the file with the node's own registry credentials.
    pub(crate) fn with_node_logins(self, file: PathBuf) -> Self {
        Self { node_logins_file: Some(file), ..self }
    }

    /// The image, if it is local.
    pub async fn local(&self, name: &str) -> Result<Option<Image>, RuntimeError> {
        self.records.used(name, Timestamp::now());
        let slot = self.cache_slot(name);
        // Another pod's pull may take minutes.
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

    /// The pods that may use a local image.
    pub fn access(&self, image: &Image) -> Access {
        self.records.access(image)
    }

    /// The error, if the pull records are unreadable.
    pub(crate) fn unreadable_records_error(&self) -> Option<&str> {
        self.records.unreadable_file_error()
    }

    /// Pulls the image: tries each login, then the other nodes of the cluster. `told`
    /// gets the progress, unless another task is already pulling it.
    pub async fn pull(
        &self,
        name: &str,
        secrets: &[PullSecret],
        on_progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<Pulled, ImageError> {
        let ObtainedImage { image, fallback } =
            self.pull_with_policy(name, Policy::IfNotPresent, secrets, on_progress).await?;
        Ok(Pulled { image, node: fallback.map(|fallback| fallback.node) })
    }

    /// Like [`Self::pull`], with the registry's error after a fallback. A pull that has begun
    /// goes on if the caller is dropped.
    pub(crate) async fn pull_with_policy(
        &self,
        name: &str,
        policy: Policy,
        secrets: &[PullSecret],
        on_progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<ObtainedImage, ImageError> {
        let requested_at = Instant::now();
        let mut slot = self.cache_slot(name).lock_owned().await;
        // Another task pulled it while this one waited for the lock. For `Always`, a pull that
        // began much earlier may have missed a push.
        if let Some(CachedImage { image, cached_at: at, pull: Some(pull) }) = slot.as_ref()
            && *at > requested_at
            && (policy != Policy::Always
                || requested_at.duration_since(pull.began) < LOOK_UP_CACHE_TTL)
            && pull.secrets == secrets
        {
            return Ok(ObtainedImage { image: image.clone(), fallback: pull.fallback.clone() });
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
            let obtained = images.pull_from_registry_or_peer(&name, &secrets, &publish).await?;
            let pull = Some(FinishedPull { began, secrets, fallback: obtained.fallback.clone() });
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

    /// The pulls in progress, by canonical name.
    fn lock_running_pulls(&self) -> MutexGuard<'_, HashMap<String, AbortHandle>> {
        let mut running = self.running_pulls.lock();
        running.retain(|_, pull| !pull.is_finished());
        running
    }

    async fn pull_from_registry_or_peer(
        &self,
        name: &str,
        secrets: &[PullSecret],
        on_progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<ObtainedImage, ImageError> {
        // Without this answer the user's own image would pass for a pulled one.
        let before = self.runtime.image(name).await;
        let before = before.map_err(|error| ImageError::Pull { message: error.to_string() })?;
        let verified_image =
            before.as_ref().filter(|image| !self.records.is_from_unfinished_pull(name, image));
        let verified_id = verified_image.map(|image| &image.id);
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
                self.record_private_pull_start(name, &access)?;
                self.runtime.pull(name, credentials.as_ref(), on_progress).await
            };
            match pull.await {
                Ok(image) => {
                    self.record_obtained_image(name, &image, verified_id, access);
                    self.records.record_origin(&image.id, Origin::Registry);
                    return Ok(ObtainedImage { image, fallback: None });
                }
                Err(error) => errors.push(error.to_string()),
            }
        }
        errors.dedup();
        let pod_access = Access::of(secrets);
        let error = errors.join("; ");
        // Another node's copy may be older than a built, loaded or pulled image.
        let image_to_keep = preloaded_image
            .or(verified_image.filter(|image| self.records.is_from_registry_or_loaded(image)));
        // The user may have built a new image with this name during the requests to the registry.
        // Try other nodes only if the local image is still the same.
        let current_id = self.runtime.image(name).await.map(|local| local.map(|image| image.id));
        let id_before = before.as_ref().map(|image| &image.id);
        if current_id.is_ok_and(|current_id| current_id.as_ref() == id_before)
            && let Some((image, node, access)) =
                self.fetch_from_peers(name, &pod_access, image_to_keep, &mut errors).await
        {
            self.record_obtained_image(name, &image, verified_id, access);
            if image_to_keep.is_none() {
                self.records.record_origin(&image.id, Origin::Node);
            }
            let fallback = Some(RegistryFallback { error, node, is_kept: image_to_keep.is_some() });
            return Ok(ObtainedImage { image, fallback });
        }
        // Docker may have finished a pull whose answer was lost.
        match self.runtime.image(name).await {
            Ok(Some(image)) if Some(&image.id) != verified_id => errors.push(format!(
                "an image {name} is on this node, perhaps from an interrupted pull with a secret; \
                 `skiffctl image load` makes it available to all pods"
            )),
            Ok(_) => self.records.failed(name),
            Err(_) => {}
        }
        if verified_image.is_some_and(|image| self.access(image).permits(&pod_access)) {
            // Common with images that were built on this machine.
            errors
                .push(format!("an image {name} is on this node; to use it, set {IF_NOT_PRESENT}"));
        }
        Err(ImageError::Pull { message: errors.join("; ") })
    }

    /// Credentials to try, with the access that each gives: the pod's, then the node's.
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

    /// Records that a private image may arrive. No pod may use it before the pull has
    /// succeeded, since nobody has checked the secret yet.
    fn record_private_pull_start(&self, name: &str, access: &Access) -> Result<(), RuntimeError> {
        if *access == Access::Everybody {
            return Ok(());
        }
        self.records.begins(name, &Access::of([]), Timestamp::now());
        let Some(file) = self.records.file_if_write_failed() else { return Ok(()) };
        let file = file.display();
        Err(RuntimeError::Refused(format!("cannot record the pull in {file}; is its disk full?")))
    }

    /// Fetches the image from another node that has it for `pod_access`. Returns it with that node
    /// and its access; appends errors to `errors`. Only names with a tag: only registries can
    /// resolve a digest. After a broken transfer the next node is tried. A local image that must
    /// be `image_to_keep` stands in for the other node's.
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
        let mut offers = self.peers.offers(name, pod_access).await;
        loop {
            let offer = match offers.next().await? {
                Ok(offer) => offer,
                Err(peer_error) => {
                    errors.push(peer_error);
                    continue;
                }
            };
            if let Some(image) = image_to_keep {
                return Some((image.clone(), offer.node, Access::of([])));
            }
            self.record_private_pull_start(name, &offer.access)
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
                    // A local error, such as a full disk: other nodes would not help.
                    errors.push(format!("from node {}: {error}", offer.node));
                    return None;
                }
                (Ok(None), None) => {
                    errors.push(format!("node {} sent another image than {name}", offer.node));
                }
            }
        }
    }

    /// Records an image that is new here, or that more pods may use now.
    fn record_obtained_image(
        &self,
        name: &str,
        image: &Image,
        previous_id: Option<&String>,
        access: Access,
    ) {
        // A digest may outlive the tag by which Skiff pulled the image.
        let is_new_digest = name.contains('@')
            && self.records.get(name).is_none_or(|record| record.id != image.id)
            && self.records.all().values().any(|record| record.id == image.id);
        // In a lab, another node may have pulled it with other secrets.
        let was_pulled_by_neighbour =
            self.records.get(name).is_none_or(|record| record.id != image.id)
                && self.records.is_restricted_by_neighbour(name, &image.id);
        if previous_id == Some(&image.id) && !is_new_digest && !was_pulled_by_neighbour {
            self.records.opened(&image.id, &access);
            self.records.used(name, Timestamp::now());
            self.records.failed(name);
        } else {
            self.records.brought(name, &image.id, access, Timestamp::now());
            self.image_added.notify_one();
        }
    }

    /// All images on this machine.
    pub async fn all(&self) -> Result<Vec<Image>, RuntimeError> {
        self.runtime.images().await
    }

    /// Loads a tar of `docker save`. Returns the names of its images.
    pub async fn load(&self, tar: Tar) -> Result<Vec<String>, RuntimeError> {
        // One damaged image can fail the list, and a load may be its repair.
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
                self.records.record_origin(&image.id, Origin::Loaded);
            }
        }
        Ok(names)
    }

    /// The image, if it is local, without the cache.
    pub async fn now(&self, name: &str) -> Result<Option<Image>, RuntimeError> {
        self.runtime.image(name).await
    }

    /// The image as a tar of `docker save`.
    pub async fn save(&self, name: &str) -> Result<Tar, RuntimeError> {
        self.runtime.save(name).await
    }

    /// Removes an image by name, and ends its pull; fails while a container uses it.
    pub async fn remove(&self, name: &str) -> Result<(), RuntimeError> {
        self.runtime.remove_image(name).await?;
        self.abort_pull(name);
        self.records.gone(name);
        self.clear_cached_look_up(name);
        Ok(())
    }

    /// Whether the image is being pulled.
    pub(crate) fn is_pulling(&self, name: &str) -> bool {
        self.lock_running_pulls().contains_key(&canonical(name))
    }

    /// Ends a pull that would take this name.
    fn abort_pull(&self, name: &str) {
        self.lock_running_pulls().remove(&canonical(name)).iter().for_each(AbortHandle::abort);
    }

    /// Removes the image from the cache.
    fn clear_cached_look_up(&self, name: &str) {
        // A look-up in progress replaces the entry itself.
        if let Ok(mut cached) = self.cache_slot(name).try_lock() {
            *cached = None;
        }
    }

    fn cache_slot(&self, name: &str) -> Arc<CacheSlot> {
        let mut slots = self.cache_slots.lock();
        // Removes unused names once there are many.
        if slots.len() > 256 {
            slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        }
        slots.entry(canonical(name)).or_default().clone()
    }
}

/// Passes a tar on and keeps the error that interrupted it, since the runtime reports
/// only an incomplete tar. Too long a pause counts as an error as well.
fn track_transfer_error(tar: Tar) -> (Tar, Arc<OnceLock<RuntimeError>>) {
    let transfer_error = Arc::new(OnceLock::new());
    let first_error = transfer_error.clone();
    let pieces = tokio_stream::StreamExt::timeout(tar, PEER_READ_TIMEOUT).map(move |piece| {
        let timed_out = |_| Err(RuntimeError::Refused("it went silent".into()));
        piece.unwrap_or_else(timed_out).inspect_err(|error| {
            // Keeps only the first error.
            let _ = first_error.set(error.clone());
        })
    });
    (Box::pin(pieces), transfer_error)
}

#[cfg(test)]
mod tests;
