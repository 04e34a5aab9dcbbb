//! The node's drivers and the pods' volumes in memory. Tasks wait for changes of this state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::storage::v1::CSIDriverSpec;
use skiff_client::{Cache, Key};
use tokio::sync::Mutex;
use tokio_util::sync::DropGuard;

use super::Csi;
use super::files::{Record, Volume};
use super::operations::Progress;
use super::proto::NodeInfo;
use crate::plugins::Plugin;
use crate::volume::driver::Place;

#[derive(Default)]
pub(super) struct State {
    /// The registered instances of each driver that this agent has seen. The last one serves.
    pub(super) drivers: BTreeMap<String, Vec<(Plugin, NodeInfo)>>,
    /// Whether the drivers have had time to register with this agent.
    pub(super) is_settled: bool,
    pub(super) specs: Cache<CSIDriverSpec>,
    /// Pods' volumes from the first attempt to the end of the teardown, by directory.
    pub(super) users: BTreeMap<PathBuf, User>,
    /// Volumes that the Node lists as both in use and attached.
    pub(super) attached: BTreeSet<String>,
}

pub(super) struct User {
    pub(super) pod_uid: String,
    pub(super) volume: Volume,
    /// The same for all users of a volume.
    pub(super) lock: Lock,
    /// Whether a set-up or teardown has begun and not succeeded.
    pub(super) is_waiting: bool,
    /// Stops the task that expands the volume.
    pub(super) expanding: Option<DropGuard>,
}

pub(super) type Lock = Arc<Mutex<Progress>>;

impl State {
    pub(super) fn plugin(&self, driver: &str) -> Option<&Plugin> {
        self.drivers.get(driver)?.last().map(|(plugin, _)| plugin)
    }

    /// The spec of a CSIDriver, or the defaults if there is none.
    pub(super) fn spec(&self, driver: &str) -> CSIDriverSpec {
        let found = self.specs.objects().and_then(|all| all.get(&Key::new("", driver)));
        found.cloned().unwrap_or_default()
    }
}

impl Csi {
    /// Marks a pod's volume as waiting. A known one keeps its record.
    pub(super) fn add_user(&self, place: &Place, record: Record) -> (Volume, Lock) {
        let name = record.unique_name();
        let mut volume = Volume::new(&self.layout, place, record);
        let mut lock = Lock::default();
        self.state.send_modify(|State { users, .. }| {
            if let Some(other) = users.values().find(|one| one.volume.record.unique_name() == name)
            {
                lock = other.lock.clone();
            }
            let user = users.entry(place.dir.clone()).or_insert_with(|| User {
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

    pub(super) fn update(&self, place: &Place, change: impl FnOnce(&mut User)) {
        self.state.send_if_modified(|state| state.users.get_mut(&place.dir).map(change).is_some());
    }

    pub(super) fn wake_waiting(&self) {
        let waiting = |user: &User| user.is_waiting.then(|| user.pod_uid.clone());
        let pods: BTreeSet<_> = self.state.borrow().users.values().filter_map(waiting).collect();
        pods.iter().for_each(|uid| (self.wake)(uid));
    }

    pub(super) async fn until(&self, holds: impl FnMut(&State) -> bool) {
        // It fails only without a sender, and `self` is one.
        let _ = self.state.subscribe().wait_for(holds).await;
    }

    /// Whether no other pod may have published the volume from its staging path.
    pub(super) fn is_last(&self, volume: &Volume) -> bool {
        !self.state.borrow().users.values().any(|User { volume: other, .. }| {
            other.staging == volume.staging
                && other.target != volume.target
                && other.target.is_recorded()
        })
    }
}
