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
const LOOK_UP_LIFE: Duration = Duration::from_secs(1);
/// Time-out for data from another node. Docker writes the whole image to disk before it
/// sends the first byte.
const SILENCE: Duration = Duration::from_secs(300);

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
    slots: Arc<Mutex<HashMap<String, Arc<Slot>>>>,
    running: Arc<Mutex<HashMap<String, AbortHandle>>>,
    peers: Arc<dyn Peers>,
    records: Arc<PullRecords>,
    /// Docker configuration with credentials for all pods.
    logins: Option<PathBuf>,
    marks: GcThresholds,
    /// Notified after a pull, to check the disk.
    came: Arc<Notify>,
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
pub(crate) struct Obtained {
    pub(crate) image: Image,
    /// Set if the registry has failed.
    pub(crate) fallback: Option<Fallback>,
}

/// The use of another image than the registry's.
#[derive(Clone)]
pub(crate) struct Fallback {
    /// The registry's error.
    pub(crate) error: String,
    /// Another node that has an image of this name.
    pub(crate) node: String,
    /// Whether this node has kept its own image instead.
    pub(crate) is_kept: bool,
}

/// One image name. The lock is held during a look-up or pull, so others wait
/// for the result instead of asking again.
type Slot = AsyncMutex<Option<Known>>;

/// Cached result of the last look-up or pull.
struct Known {
    image: Image,
    at: Instant,
    pull: Option<Pull>,
}

/// A finished pull.
struct Pull {
    began: Instant,
    /// Pods with the same secrets share the result; others must authenticate
    /// themselves.
    secrets: Vec<PullSecret>,
    fallback: Option<Fallback>,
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
            slots: Arc::default(),
            running: Arc::default(),
            peers: Arc::new(Alone),
            records: Arc::default(),
            logins: None,
            marks: GcThresholds::default(),
            came: Arc::default(),
        }
    }

    /// Sets the thresholds of garbage collection.
    pub fn within(self, marks: GcThresholds) -> Self {
        Self { marks, ..self }
    }

    /// Sets the nodes to fetch images from, and the pull records.
    pub fn with(self, peers: Arc<dyn Peers>, records: PullRecords) -> Self {
        Self { peers, records: Arc::new(records), ..self }
    }

    /// Sets the file with the node's own registry credentials.
    pub(crate) fn with_logins(self, file: PathBuf) -> Self {
        Self { logins: Some(file), ..self }
    }

    /// The image, if it is local.
    pub async fn local(&self, name: &str) -> Result<Option<Image>, RuntimeError> {
        self.records.used(name, Timestamp::now());
        let slot = self.slot(name);
        // Another pod's pull may take minutes.
        let Ok(mut slot) = tokio::time::timeout(LOOK_UP_LIFE, slot.lock()).await else {
            return self.runtime.image(name).await;
        };
        if let Some(known) = slot.as_ref()
            && known.at.elapsed() < LOOK_UP_LIFE
        {
            return Ok(Some(known.image.clone()));
        }
        let found = self.runtime.image(name).await?;
        *slot = found.clone().map(|image| Known { image, at: Instant::now(), pull: None });
        Ok(found)
    }

    /// The pods that may use a local image.
    pub fn access(&self, image: &Image) -> Access {
        self.records.access(image)
    }

    /// The error, if the pull records are unreadable.
    pub(crate) fn damage(&self) -> Option<&str> {
        self.records.damage()
    }

    /// Pulls the image: tries each login, then the other nodes of the cluster. `told`
    /// gets the progress, unless another task is already pulling it.
    pub async fn pull(
        &self,
        name: &str,
        secrets: &[PullSecret],
        on_progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<Pulled, ImageError> {
        let Obtained { image, fallback } =
            self.obtain(name, Policy::IfNotPresent, secrets, on_progress).await?;
        Ok(Pulled { image, node: fallback.map(|fallback| fallback.node) })
    }

    /// Like [`Self::pull`], with the registry's error after a fallback. A pull that has begun
    /// goes on if the caller is dropped.
    pub(crate) async fn obtain(
        &self,
        name: &str,
        policy: Policy,
        secrets: &[PullSecret],
        on_progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<Obtained, ImageError> {
        let asked = Instant::now();
        let mut slot = self.slot(name).lock_owned().await;
        // Another task pulled it while this one waited for the lock. For `Always`, a pull that
        // began much earlier may have missed a push.
        if let Some(Known { image, at, pull: Some(pull) }) = slot.as_ref()
            && *at > asked
            && (policy != Policy::Always || asked.duration_since(pull.began) < LOOK_UP_LIFE)
            && pull.secrets == secrets
        {
            return Ok(Obtained { image: image.clone(), fallback: pull.fallback.clone() });
        }
        let (progress_tx, mut progress_rx) = watch::channel(None);
        let images = self.clone();
        let task_name = format!("pull of {name}");
        let key = canonical(name);
        let name = name.to_owned();
        let secrets = secrets.to_vec();
        let mut pull = tokio::spawn(subtask(Work::Pod, move || task_name.clone(), async move {
            let began = Instant::now();
            let publish = |now| _ = progress_tx.send_replace(Some(now));
            let obtained = images.pull_now(&name, &secrets, &publish).await?;
            let pull = Some(Pull { began, secrets, fallback: obtained.fallback.clone() });
            *slot = Some(Known { image: obtained.image.clone(), at: Instant::now(), pull });
            Ok(obtained)
        }));
        self.running().insert(key, pull.abort_handle());
        let ended = loop {
            tokio::select! {
                biased;
                Ok(()) = progress_rx.changed() => progress_rx.borrow().iter().copied().for_each(on_progress),
                ended = &mut pull => break ended,
            }
        };
        ended.unwrap_or_else(|error| match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => {
                let message = "the image was loaded or removed during its pull".to_owned();
                Err(ImageError::Pull { message })
            }
        })
    }

    /// The pulls in progress, by canonical name.
    fn running(&self) -> MutexGuard<'_, HashMap<String, AbortHandle>> {
        let mut running = self.running.lock();
        running.retain(|_, pull| !pull.is_finished());
        running
    }

    async fn pull_now(
        &self,
        name: &str,
        secrets: &[PullSecret],
        on_progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<Obtained, ImageError> {
        // Without this answer the user's own image would pass for a pulled one.
        let before = self.runtime.image(name).await;
        let before = before.map_err(|error| ImageError::Pull { message: error.to_string() })?;
        let known = before.as_ref().filter(|image| !self.records.is_unverified(name, image));
        let known_id = known.map(|image| &image.id);
        let own = known.filter(|image| self.records.get(name).is_none_or(|one| one.id != image.id));
        if let Some(own) = own
            && !secrets.is_empty()
            && self.access(own) == Access::Everybody
        {
            self.records.preloaded(name, &own.id, Timestamp::now());
        }
        let mut why = Vec::new();
        for (credentials, access) in self.attempts(name, secrets).await {
            let pull = async {
                self.begin(name, &access)?;
                self.runtime.pull(name, credentials.as_ref(), on_progress).await
            };
            match pull.await {
                Ok(image) => {
                    self.note(name, &image, known_id, access);
                    self.records.note_origin(&image.id, Origin::Registry);
                    return Ok(Obtained { image, fallback: None });
                }
                Err(error) => why.push(error.to_string()),
            }
        }
        why.dedup();
        let pod = Access::of(secrets);
        let error = why.join("; ");
        // Another node's copy may be older than a built, loaded or pulled image.
        let kept = own.or(known.filter(|image| self.records.is_original(image)));
        // The user may have built one while the registry was asked.
        let now = self.runtime.image(name).await.map(|now| now.map(|image| image.id));
        if now.is_ok_and(|now| now.as_ref() == before.as_ref().map(|image| &image.id))
            && let Some((image, node, access)) = self.fetch(name, &pod, kept, &mut why).await
        {
            self.note(name, &image, known_id, access);
            if kept.is_none() {
                self.records.note_origin(&image.id, Origin::Node);
            }
            let fallback = Some(Fallback { error, node, is_kept: kept.is_some() });
            return Ok(Obtained { image, fallback });
        }
        // Docker may have finished a pull whose answer was lost.
        match self.runtime.image(name).await {
            Ok(Some(image)) if Some(&image.id) != known_id => why.push(format!(
                "an image {name} is on this node, perhaps from an interrupted pull with a secret; \
                 `skiffctl image load` makes it available to all pods"
            )),
            Ok(_) => self.records.failed(name),
            Err(_) => {}
        }
        if known.is_some_and(|image| self.access(image).permits(&pod)) {
            // Common with images that were built on this machine.
            why.push(format!("an image {name} is on this node; to use it, set {IF_NOT_PRESENT}"));
        }
        Err(ImageError::Pull { message: why.join("; ") })
    }

    /// Credentials to try, with the access that each gives: the pod's, then the node's.
    async fn attempts(
        &self,
        name: &str,
        secrets: &[PullSecret],
    ) -> Vec<(Option<Credentials>, Access)> {
        let of_pod = secrets.iter().map(|one| (Some(one.credentials.clone()), Access::of([one])));
        let mut attempts: Vec<_> = of_pod.collect();
        if let Some(file) = &self.logins
            && let Ok(config) = tokio::fs::read(file).await
        {
            let of_node = credentials::matching(name, &config, true).into_iter();
            attempts.extend(of_node.map(|one| (Some(one), Access::Everybody)));
        }
        if attempts.is_empty() {
            attempts.push((None, Access::Everybody));
        }
        attempts
    }

    /// Records that a private image may arrive. No pod may use it before the pull has
    /// succeeded, since nobody has checked the secret yet.
    fn begin(&self, name: &str, access: &Access) -> Result<(), RuntimeError> {
        if *access == Access::Everybody {
            return Ok(());
        }
        self.records.begins(name, &Access::of([]), Timestamp::now());
        let Some(file) = self.records.unsaved() else { return Ok(()) };
        let file = file.display();
        Err(RuntimeError::Refused(format!("cannot record the pull in {file}; is its disk full?")))
    }

    /// Fetches the image from another node that has it for `pod`. Returns it with that node
    /// and its access; appends errors to `why`. Only names with a tag: only registries can
    /// resolve a digest. After a broken transfer the next node is tried. A local image that must
    /// be `kept` stands in for the other node's.
    async fn fetch(
        &self,
        name: &str,
        pod: &Access,
        kept: Option<&Image>,
        why: &mut Vec<String>,
    ) -> Option<(Image, String, Access)> {
        if name.contains('@') || kept.is_some_and(|image| !self.access(image).permits(pod)) {
            return None;
        }
        let mut offers = self.peers.offers(name, pod).await;
        loop {
            let offer = match offers.next().await? {
                Ok(offer) => offer,
                Err(silent) => {
                    why.push(silent);
                    continue;
                }
            };
            if let Some(image) = kept {
                return Some((image.clone(), offer.node, Access::of([])));
            }
            self.begin(name, &offer.access).map_err(|error| why.push(error.to_string())).ok()?;
            let (tar, broken) = watched(offer.tar);
            let loaded = match self.runtime.load_stream(tar).await {
                Ok(_) => self.runtime.image(name).await,
                Err(error) => Err(error),
            };
            match (loaded, broken.get()) {
                (Ok(Some(image)), _) => {
                    return Some((image, offer.node, offer.access));
                }
                (_, Some(error)) => why.push(format!("from node {}: {error}", offer.node)),
                (Err(RuntimeError::NotFound(what)), None) => {
                    why.push(format!("from node {}: {what}", offer.node))
                }
                (Err(error), None) => {
                    // A local error, such as a full disk: other nodes would not help.
                    why.push(format!("from node {}: {error}", offer.node));
                    return None;
                }
                (Ok(None), None) => {
                    why.push(format!("node {} sent another image than {name}", offer.node));
                }
            }
        }
    }

    /// Records an image that is new here, or that more pods may use now.
    fn note(&self, name: &str, image: &Image, before: Option<&String>, access: Access) {
        // A digest may outlive the tag by which Skiff pulled the image.
        let is_new_digest = name.contains('@')
            && self.records.get(name).is_none_or(|one| one.id != image.id)
            && self.records.all().values().any(|one| one.id == image.id);
        // In a lab, another node may have pulled it with other secrets.
        let is_neighbours = self.records.get(name).is_none_or(|one| one.id != image.id)
            && self.records.is_restricted_by_neighbour(name, &image.id);
        if before == Some(&image.id) && !is_new_digest && !is_neighbours {
            self.records.opened(&image.id, &access);
            self.records.used(name, Timestamp::now());
            self.records.failed(name);
        } else {
            self.records.brought(name, &image.id, access, Timestamp::now());
            self.came.notify_one();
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
            self.end_pull(name);
            self.forget(name);
            let is_named = |tag: &String| canonical(tag) == canonical(name);
            let known = before.iter().find(|image| image.tags.iter().any(is_named));
            if let Some(image) = self.runtime.image(name).await? {
                self.note(name, &image, known.map(|image| &image.id), Access::Everybody);
                self.records.note_origin(&image.id, Origin::Loaded);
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
        self.end_pull(name);
        self.records.gone(name);
        self.forget(name);
        Ok(())
    }

    /// Whether the image is being pulled.
    pub(crate) fn is_pulling(&self, name: &str) -> bool {
        self.running().contains_key(&canonical(name))
    }

    /// Ends a pull that would take this name.
    fn end_pull(&self, name: &str) {
        self.running().remove(&canonical(name)).iter().for_each(AbortHandle::abort);
    }

    /// Removes the image from the cache.
    fn forget(&self, name: &str) {
        // A look-up in progress replaces the entry itself.
        if let Ok(mut known) = self.slot(name).try_lock() {
            *known = None;
        }
    }

    fn slot(&self, name: &str) -> Arc<Slot> {
        let mut slots = self.slots.lock();
        // Removes unused names once there are many.
        if slots.len() > 256 {
            slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        }
        slots.entry(canonical(name)).or_default().clone()
    }
}

/// Passes a tar on and keeps the error that interrupted it, since the runtime reports
/// only an incomplete tar. Too long a pause counts as an error as well.
fn watched(tar: Tar) -> (Tar, Arc<OnceLock<RuntimeError>>) {
    let broken = Arc::new(OnceLock::new());
    let seen = broken.clone();
    let pieces = tokio_stream::StreamExt::timeout(tar, SILENCE).map(move |piece| {
        let silent = |_| Err(RuntimeError::Refused("it went silent".into()));
        piece.unwrap_or_else(silent).inspect_err(|error| {
            // Keeps only the first error.
            let _ = seen.set(error.clone());
        })
    });
    (Box::pin(pieces), broken)
}

#[cfg(test)]
mod tests;
