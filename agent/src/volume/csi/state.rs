//! The node's drivers and the pods' volumes in memory. Tasks wait for changes of this state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::storage::v1::CSIDriverSpec;
use skiff_client::{Cache, Key};
use tokio::sync::Mutex;
use tokio_util::sync::DropGuard;

use super::Csi;
use super::files::{CsiVolume, Record};
use super::operations::KnownVolumeState;
use super::proto::NodeInfo;
use crate::plugins::Plugin;
use crate::volume::driver::VolumeLocation;

#[derive(Default)]
pub(super) struct CsiState {
    /// The registered instances of each driver that this agent has seen. The last one serves.
    pub(super) drivers: BTreeMap<String, Vec<(Plugin, NodeInfo)>>,
    /// Whether the drivers have had time to register with this agent.
    pub(super) is_grace_period_over: bool,
    pub(super) specs: Cache<CSIDriverSpec>,
    /// Pods' volumes from the first attempt to the end of the teardown, by directory.
    pub(super) users: BTreeMap<PathBuf, VolumeUser>,
    /// Volumes that the Node lists as both in use and attached.
    pub(super) attached: BTreeSet<String>,
}

pub(super) struct VolumeUser {
    pub(super) pod_uid: String,
    pub(super) volume: CsiVolume,
    /// The same for all users of a volume.
    pub(super) lock: VolumeLock,
    /// Whether a set-up or teardown has begun and not succeeded.
    pub(super) is_waiting: bool,
    /// Stops the task that expands the volume.
    pub(super) expanding: Option<DropGuard>,
}

pub(super) type VolumeLock = Arc<Mutex<KnownVolumeState>>;

impl CsiState {
    pub(super) fn active_plugin(&self, driver: &str) -> Option<&Plugin> {
        self.drivers.get(driver)?.last().map(|(plugin, _)| plugin)
    }

    /// The spec of a CSIDriver, or the defaults if there is none.
    pub(super) fn driver_spec(&self, driver: &str) -> CSIDriverSpec {
        let spec = self.specs.objects().and_then(|specs| specs.get(&Key::new("", driver)));
        spec.cloned().unwrap_or_default()
    }
}

impl Csi {
    /// Marks a pod's volume as waiting. A known one keeps its record.
    pub(super) fn add_volume_user(
        &self,
        place: &VolumeLocation,
        record: Record,
    ) -> (CsiVolume, VolumeLock) {
        let name = record.unique_name();
        let mut volume = CsiVolume::new(&self.layout, place, record);
        let mut lock = VolumeLock::default();
        self.state.send_modify(|CsiState { users, .. }| {
            if let Some(other) =
                users.values().find(|user| user.volume.record.unique_name() == name)
            {
                lock = other.lock.clone();
            }
            let user = users.entry(place.dir.clone()).or_insert_with(|| VolumeUser {
                pod_uid: place.pod_uid.clone(),
                volume: volume.clone(),
                lock: lock.clone(),
                is_waiting: true,
                expanding: None,
            });
            user.is_waiting = true;
            volume = user.volume.clone();
        });
        (volume, lock)
    }

    pub(super) fn update_user(&self, place: &VolumeLocation, change: impl FnOnce(&mut VolumeUser)) {
        self.state.send_if_modified(|state| state.users.get_mut(&place.dir).map(change).is_some());
    }

    pub(super) fn wake_waiting_pods(&self) {
        let waiting = |user: &VolumeUser| user.is_waiting.then(|| user.pod_uid.clone());
        let pods: BTreeSet<_> = self.state.borrow().users.values().filter_map(waiting).collect();
        pods.iter().for_each(|uid| (self.wake_pod)(uid));
    }

    pub(super) async fn wait_until(&self, condition: impl FnMut(&CsiState) -> bool) {
        // It fails only without a sender, and `self` is one.
        let _ = self.state.subscribe().wait_for(condition).await;
    }

    /// Whether no other pod may have published the volume from its staging path.
    pub(super) fn is_last_user(&self, volume: &CsiVolume) -> bool {
        !self.state.borrow().users.values().any(|VolumeUser { volume: other, .. }| {
            other.staging == volume.staging
                && other.target != volume.target
                && other.target.is_recorded()
        })
    }
}
