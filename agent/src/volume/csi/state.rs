//! The in-memory state of the node's CSI drivers and of the pods' CSI volumes. Tasks can wait for
//! changes of this state.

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
    /// The registered instances of each driver, by driver name. This covers the drivers that the
    /// agent has seen since it started. Calls are sent to the last instance.
    pub(super) drivers: BTreeMap<String, Vec<(Plugin, NodeInfo)>>,
    /// Whether the agent has run long enough for all drivers to register again.
    pub(super) is_grace_period_over: bool,
    pub(super) specs: Cache<CSIDriverSpec>,
    /// One entry for each use of a CSI volume by a pod. The key is the volume's directory for that
    /// pod. An entry exists from the first attempt to set the volume up until its teardown has
    /// finished.
    pub(super) users: BTreeMap<PathBuf, VolumeUser>,
    /// The unique names of the volumes that the Node lists as both in use and attached.
    pub(super) attached: BTreeSet<String>,
}

/// One pod's use of one CSI volume.
pub(super) struct VolumeUser {
    pub(super) pod_uid: String,
    pub(super) volume: CsiVolume,
    /// The volume's lock. All pods that use the same volume share this lock.
    pub(super) lock: VolumeLock,
    /// Whether a set-up or teardown of the volume has started, but has not succeeded yet.
    pub(super) is_waiting: bool,
    /// Dropping this guard stops the task that expands the volume.
    pub(super) expanding: Option<DropGuard>,
}

pub(super) type VolumeLock = Arc<Mutex<KnownVolumeState>>;

impl CsiState {
    pub(super) fn active_plugin(&self, driver: &str) -> Option<&Plugin> {
        self.drivers.get(driver)?.last().map(|(plugin, _)| plugin)
    }

    /// Returns the spec of the CSIDriver with this name, or the default spec if no such CSIDriver
    /// exists.
    pub(super) fn driver_spec(&self, driver: &str) -> CSIDriverSpec {
        let spec = self.specs.objects().and_then(|specs| specs.get(&Key::new("", driver)));
        spec.cloned().unwrap_or_default()
    }
}

impl Csi {
    /// Records that a pod is waiting for a volume, and returns the volume and its lock. If the
    /// pod's volume is already known, it keeps its existing record.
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
        // Waiting fails only if the channel has no sender. That cannot happen, because `self.state`
        // is a sender.
        let _ = self.state.subscribe().wait_for(condition).await;
    }

    /// Returns true if no other pod on this node can still have the CSI volume mounted. The driver
    /// can then also remove its node-wide mount of the volume.
    pub(super) fn is_last_pod_using_volume(&self, volume: &CsiVolume) -> bool {
        !self.state.borrow().users.values().any(|VolumeUser { volume: other, .. }| {
            other.staging == volume.staging
                && other.target != volume.target
                && other.target.has_vol_data_file()
        })
    }
}
