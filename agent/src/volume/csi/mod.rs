//! The node's side of CSI, for volumes that an external driver mounts.
//!
//! A pod's volume first waits for its driver and its attachment (module `node`). Then the agent
//! describes the volume to the driver (`describe`), stages and publishes it (`operations`), and
//! expands it (`expand`). To *stage* a volume is to mount it once for the node, and to *publish* it
//! is to mount it for one pod. The records on disk (`files`) are enough to undo these steps, even
//! after a restart of the agent.
//!
//! Only one operation runs for a volume at a time. The operation runs in a separate task that holds
//! the volume's lock. So even if a pod terminates early, the unpublish call cannot overtake the
//! publish call.
//!
//! Left out: provisioning, attaching and snapshots. The sidecar containers of the drivers do that
//! work.
//!
//! There are two differences from the kubelet. First, deleting a volume's last pod waits until the
//! volume is unstaged. A failure then appears in the pod's Events. Second, a failed expansion does
//! not keep a pod from starting.

mod client;
mod describe;
pub(crate) mod down;
mod expand;
mod files;
mod node;
mod operations;
mod proto;
mod state;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use async_trait::async_trait;
use futures::FutureExt;
use kube::runtime::watcher;
use serde::de::DeserializeOwned;
use skiff_api::messages::DRIVER;
use skiff_api::reasons;
use skiff_client::{Api, Key, Reflector, chain};
use skiff_util::panics::{Work, subtask};
use tokio::sync::{Mutex, Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::driver::{
    Driver, MountedVolume, SetUpRequest, StorageUsage, VolumeLocation, VolumeSource,
};
use crate::events::{About, Recorder, Severity};
use crate::layout::Layout;
use client::DriverClient;
use describe::VolumeDescription;
use expand::VolumeExpander;
use files::{CsiVolume, DriverMountPoint, Record};
use proto::NodeFeature;
use state::{CsiState, VolumeLock};

pub(super) use files::keep_files_of_unmounted_volumes;

const API_TIMEOUT: Duration = Duration::from_secs(10);
/// The time to wait for a driver's registration before the driver is reported as missing. After a
/// restart, the agent discovers pods and driver sockets at the same time.
const DRIVER_WAIT: Duration = Duration::from_secs(1);
/// The time to wait for a volume's attachment before the set-up fails. If the attach controller
/// knows why the volume is not attached, it reports that earlier.
const ATTACH_WAIT: Duration = Duration::from_secs(60);
/// If a driver's operation takes longer than this, the pod gets a warning Event.
const SLOW_OPERATION_THRESHOLD: Duration = Duration::from_secs(10);
/// If a CSIDriver sets `requiresRepublish`, the agent calls `NodePublishVolume` for each volume
/// again at this interval. These calls give the driver fresh service account tokens. The interval
/// is short enough, because each token is valid for at least two more minutes when it is sent.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(60);

/// The volume driver for all `csi` volumes. It also handles the registration of CSI plug-ins.
/// Clones of this value share their state.
#[derive(Clone)]
pub(crate) struct Csi {
    api: kube::Client,
    node: String,
    layout: Layout,
    recorder: Recorder,
    /// Wakes the worker of the pod with the given UID, so that it retries the pod's volumes.
    wake_pod: Arc<dyn Fn(&str) + Send + Sync>,
    cancel: CancellationToken,
    state: watch::Sender<CsiState>,
    volumes_changed: Arc<Notify>,
    drivers_changed: Arc<Notify>,
    /// This lock is held while the list of drivers is written to the Node and the CSINode.
    driver_report_lock: Arc<Mutex<()>>,
}

#[async_trait]
impl Driver for Csi {
    fn plugin_name(&self) -> &'static str {
        files::PLUGIN
    }

    fn handles(&self, source: VolumeSource<'_>) -> bool {
        match source {
            VolumeSource::Inline(volume) => volume.csi.is_some(),
            VolumeSource::Persistent(_) => source.spec().is_some_and(|spec| spec.csi.is_some()),
        }
    }

    async fn set_up(&self, request: &SetUpRequest<'_>) -> Result<MountedVolume> {
        self.stage_and_publish(request).await
    }

    async fn tear_down(&self, place: &VolumeLocation) -> Result<()> {
        self.unpublish_and_unstage(place).await
    }

    async fn usage(&self, place: &VolumeLocation, path: &Path) -> Result<Option<StorageUsage>> {
        let Some(record) = Record::read(place)? else { return Ok(None) };
        let client = self.connect(&record.driver_name).await?;
        Ok(client.volume_usage(&record.volume_handle, path).await?)
    }
}

impl Csi {
    /// Creates the CSI volume driver. Reads the volume records from before the agent's restart.
    /// This ensures that those volumes are never removed from the Node's `volumesInUse`.
    pub(crate) fn open(
        config: &crate::config::Config,
        api: kube::Client,
        recorder: Recorder,
        wake: impl Fn(&str) + Send + Sync + 'static,
        cancel: CancellationToken,
    ) -> Self {
        let csi = Self {
            api,
            node: config.node_name.clone(),
            layout: Layout::of(&config.data_dir),
            recorder,
            wake_pod: Arc::new(wake),
            cancel,
            state: watch::Sender::default(),
            volumes_changed: Arc::default(),
            drivers_changed: Arc::default(),
            driver_report_lock: Arc::default(),
        };
        for place in files::list_volume_locations(&csi.layout) {
            match Record::read(&place) {
                Ok(Some(record)) => drop(csi.add_volume_user(&place, record)),
                Ok(None) => {}
                Err(error) => warn!(
                    error = format!("{error:#}"),
                    "cannot read the record of a CSI volume from before the restart"
                ),
            }
        }
        csi
    }

    async fn stage_and_publish(&self, request: &SetUpRequest<'_>) -> Result<MountedVolume> {
        let place = request.place;
        let description =
            VolumeDescription::from_request(request).context("the volume has no CSI source")?;
        let record = description.to_record(&place.name, &self.node);
        let (mut volume, lock) = self.add_volume_user(place, record.clone());
        // Wait for the driver, its CSIDriver object and the attachment.
        let client = self.connect(&record.driver_name).await?;
        let listed = timeout(API_TIMEOUT, self.wait_until(|state| state.specs.objects().is_some()));
        listed.await.context("the API server did not list the CSIDrivers in time")?;
        description.check_lifecycle_mode(&self.state.borrow().driver_spec(&client.name))?;
        if !description.is_inline {
            volume.record.attachment = self.wait_for_attachment(place, &record).await?;
        }
        let spec = self.state.borrow().driver_spec(&client.name);
        let requests = description
            .build_csi_mount_requests(&self.api, &client, &spec, &volume, request)
            .await?;
        let republishes = spec.requires_republish == Some(true);
        let mounted = MountedVolume {
            path: volume.target.path.clone(),
            read_only: description.read_only,
            needs_fs_group: description.agent_applies_fs_group(&client, &spec),
            relabel: !description.read_only && !description.is_block,
            renew_at: republishes
                .then(|| skiff_util::clock::later(skiff_util::clock::now(), REPUBLISH_INTERVAL)),
        };

        // Before the containers start, let the driver mount the volume for the node (stage) and for
        // the pod (publish). Then expand the volume if its claim needs that.
        let expander = self.create_expander(request, &client, &volume, description);
        let mut progress = self.warn_if_slow(request, &record, lock.lock_owned()).await;
        let csi = self.clone();
        let owned_place = place.clone();
        let operation = self.spawn_csi_operation(place, async move {
            operations::set_up_volume(&client, &volume, &mut progress, requests).await?;
            if let Some(expander) = expander {
                expander.try_expand_volume(&mut progress).await;
                csi.spawn_volume_expander(&owned_place, expander);
            }
            Ok(())
        });
        self.warn_if_slow(request, &record, operation).await??;
        self.update_user(place, |user| user.is_waiting = false);
        self.warn_if_not_mounted(request, &DriverMountPoint::in_pod(place)).await;
        Ok(mounted)
    }

    /// Warns if the driver has provided a plain directory instead of a mount for a persistent
    /// volume. CSI allows that, so the pod still starts.
    async fn warn_if_not_mounted(&self, request: &SetUpRequest<'_>, target: &DriverMountPoint) {
        if request.source.spec().is_some() && target.is_plain_directory().await.unwrap_or(false) {
            let message = format!(
                "the CSI driver has mounted nothing at {}, so the pod writes to the node's disk \
                 and not to volume {}; the driver's pod needs mountPropagation: Bidirectional there",
                target.path.display(),
                request.place.name
            );
            // Write the warning to the log as well as to an Event. Events expire, but the pod keeps
            // writing to the node's disk for as long as it runs.
            warn!(pod = request.pod.metadata.name, "{message}");
            self.recorder.pod(request.pod, None, Severity::Warning, "VolumeNotMounted", message);
        }
    }

    async fn unpublish_and_unstage(&self, place: &VolumeLocation) -> Result<()> {
        // Take the volume's lock even if the volume has no `vol_data.json` yet. An earlier
        // operation may still be mounting the volume for this pod, and may still write that file.
        let known_lock = self.state.borrow().users.get(&place.dir).map(|user| user.lock.clone());
        let lock = match (known_lock, Record::read(place)?) {
            (None, Some(record)) => self.add_volume_user(place, record).1,
            (known_lock, _) => known_lock.unwrap_or_default(),
        };
        let mut progress = lock.lock_owned().await;
        self.update_user(place, |user| {
            user.is_waiting = true;
            user.expanding = None;
        });
        let csi = self.clone();
        let owned_place = place.clone();
        let operation = self.spawn_csi_operation(place, async move {
            if let Some(record) = Record::read(&owned_place)? {
                let client = csi.connect(&record.driver_name).await?;
                let volume = CsiVolume::new(&csi.layout, &owned_place, record);
                operations::tear_down_volume(
                    &client,
                    &volume,
                    &mut progress,
                    csi.is_last_pod_using_volume(&volume),
                )
                .await?;
            } else {
                operations::remove_mount_point_and_vol_data(&DriverMountPoint::in_pod(
                    &owned_place,
                ))
                .await?;
            }
            csi.state.send_modify(|state| drop(state.users.remove(&owned_place.dir)));
            csi.volumes_changed.notify_one();
            Ok(())
        });
        operation.await?
    }

    /// Returns a client for the driver with this name. Fails unless the driver is registered and
    /// responds.
    async fn connect(&self, driver: &str) -> Result<DriverClient> {
        let _ =
            timeout(DRIVER_WAIT, self.wait_until(|state| state.active_plugin(driver).is_some()))
                .await;
        let client = self
            .state
            .borrow()
            .active_plugin(driver)
            .map(|plugin| DriverClient::new(plugin, &self.layout));
        let client = client.with_context(|| {
            format!(
                "{DRIVER} name {driver} not found in the list of registered CSI drivers; install \
                 it, or check its pod on node {} and the node's Events",
                self.node
            )
        })?;
        Ok(client.fetch_features().await?)
    }

    /// Reports the volume as in use, and waits until it is attached to this node. Returns the name
    /// of the VolumeAttachment, or an empty string if the driver needs no attachment.
    async fn wait_for_attachment(&self, place: &VolumeLocation, record: &Record) -> Result<String> {
        let Record { driver_name: driver, volume_handle, .. } = record;
        let is_needed = |state: &CsiState| state.driver_spec(driver).attach_required != Some(false);
        let name = skiff_api::csi::attachment_name(driver, volume_handle, &self.node);
        let record_needed_attachment = || {
            let name = if is_needed(&self.state.borrow()) { name.clone() } else { String::new() };
            self.update_user(place, |user| {
                if std::mem::replace(&mut user.volume.record.attachment, name.clone()) != name {
                    self.volumes_changed.notify_one();
                }
            });
            name
        };
        let unique_name = record.unique_name();
        // Wait until the volume is attached to this node. Check in each iteration whether the
        // driver still requires that. The CSIDriver object may be created meanwhile, and may set
        // `attachRequired: false`.
        while !record_needed_attachment().is_empty() {
            if self.state.borrow().attached.contains(&unique_name) {
                return Ok(name.clone());
            }
            let done =
                self.wait_until(|state| state.attached.contains(&unique_name) || !is_needed(state));
            ensure!(
                timeout(ATTACH_WAIT, done).await.is_ok(),
                "the volume is not attached to this node; check VolumeAttachment {name} and the \
                 attacher of {driver}, or set attachRequired: false in the CSIDriver if there \
                 is no attacher"
            );
        }
        Ok(String::new())
    }

    /// Creates the expander. It grows the volume on this node when the claim requests more space.
    /// Returns `None` if the volume has no claim, the driver cannot expand volumes, or an expander
    /// is already running.
    fn create_expander(
        &self,
        request: &SetUpRequest<'_>,
        client: &DriverClient,
        volume: &CsiVolume,
        description: VolumeDescription,
    ) -> Option<VolumeExpander> {
        let claim = request.source.spec()?.claim_ref.as_ref()?;
        let claim = Key::new(claim.namespace.as_deref()?, claim.name.as_deref()?);
        let is_running = self.state.borrow().users.get(&request.place.dir)?.expanding.is_some();
        let csi = self.clone();
        let volume = volume.clone();
        let pod = About::pod(request.pod, None);
        let is_needed = client.has_feature(NodeFeature::Expand) && !is_running;
        is_needed.then_some(VolumeExpander { csi, volume, description, claim, pod })
    }

    fn spawn_volume_expander(&self, place: &VolumeLocation, expander: VolumeExpander) {
        self.update_user(place, |user| {
            let stop = CancellationToken::new();
            let following = expander.watch_and_expand(user.lock.clone(), stop.clone());
            user.expanding = Some(stop.drop_guard());
            self.spawn_csi_operation(place, following.map(Ok));
        });
    }

    /// Runs `work` in a separate task. The task continues if the caller is dropped, and it is
    /// cancelled only when the agent stops.
    fn spawn_csi_operation(
        &self,
        place: &VolumeLocation,
        work: impl Future<Output = Result<()>> + Send + 'static,
    ) -> JoinHandle<Result<()>> {
        let name = place.name.clone();
        let work = self.cancel.clone().run_until_cancelled_owned(Box::pin(work));
        let work = async { work.await.context("the agent is stopping")? };
        tokio::spawn(subtask(Work::Pod, move || format!("CSI volume {name}"), work).boxed())
    }

    /// Awaits `work`, and records a warning Event for the pod if that takes long.
    async fn warn_if_slow<F: Future>(
        &self,
        request: &SetUpRequest<'_>,
        record: &Record,
        work: F,
    ) -> F::Output {
        let mut work = std::pin::pin!(work);
        if let Ok(done) = timeout(SLOW_OPERATION_THRESHOLD, &mut work).await {
            return done;
        }
        let Record { name, driver_name, .. } = record;
        let message = format!(
            "CSI {DRIVER} {driver_name} has not responded for volume {name:?} within \
             {SLOW_OPERATION_THRESHOLD:?}; Skiff is still waiting, check the driver's pod on \
             this node"
        );
        self.recorder.pod(request.pod, None, Severity::Warning, reasons::FAILED_MOUNT, message);
        work.await
    }
}

/// Awaits a request to the API server, and fails if it takes longer than `API_TIMEOUT`.
async fn with_api_timeout<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T> {
    let response =
        timeout(API_TIMEOUT, request).await.context("the API server did not respond in time")?;
    response.map_err(|error| anyhow!(chain(&error)))
}

/// Watches the single object `name`. For most kinds, a node is not authorized to watch all objects.
fn watch_single_object<K>(api: Api<K>, name: &str) -> Reflector<K>
where
    K: kube::Resource<DynamicType = ()> + DeserializeOwned + Send + 'static,
{
    Reflector::new(api, watcher::Config::default().fields(&format!("metadata.name={name}")))
}
