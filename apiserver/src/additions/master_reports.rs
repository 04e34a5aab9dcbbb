//! Serves `GET /skiff/v1/masters`, which returns each master's report about its disk and its
//! backups.
//!
//! The reports are not kept in the store, because a slow disk must not cause further writes.
//! Instead, the master that receives the request fetches the reports from the other masters. It
//! leaves out the masters that do not respond.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skiff_store::Store;
use skiff_util::metrics::Family;

use crate::masters;
use crate::pki::Pki;

/// The URL path that returns each master's report about its disk and its backups.
pub const PATH: &str = "/skiff/v1/masters";

/// The time-out for fetching the report of another master.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// A slow disk sync appears in the master's report for this long after the sync has ended.
const SLOW_SYNC_MAX_AGE: Duration = Duration::from_secs(300);

/// One master's report about its disk and its scheduled backups.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The master's name, or its address if the cluster uses etcd.
    pub name: String,
    /// The absolute path of the master's data directory, which commands on that master need. A
    /// master of 0.1.6 leaves this field out.
    pub data_dir: Option<String>,
    /// The master's latest slow disk sync, if there was one in the last five minutes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slow_sync: Option<SlowSync>,
    /// The state of the master's scheduled backups that contain only objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backups: Option<Backups>,
    /// The state of the master's scheduled backups that also contain volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_backups: Option<Backups>,
    /// The time of the newest revocation that the master has applied. A master of 0.1.6 cannot
    /// refuse revoked credentials, and leaves this field out.
    pub newest_revocation: Option<Timestamp>,
}

/// A slow write to a master's disk.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SlowSync {
    /// The duration of the write, in seconds.
    pub seconds: f32,
    /// The number of seconds since this slow disk write ended.
    pub seconds_ago: u32,
}

/// State of a master's scheduled backups.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Backups {
    /// The path of the latest complete backup.
    pub file: Option<String>,
    /// The time of the latest complete backup.
    pub time: Option<Timestamp>,
    /// The error of the most recent attempt to make a backup, if that attempt failed.
    pub error: Option<String>,
    /// The fingerprint of the recovery key that opens the latest backup of objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery_key: Option<String>,
    /// An old backup is not deleted while it contains the last copy of a volume. This list explains
    /// each such backup to the administrator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last_copies: Vec<String>,
    /// The newest good copy of each volume in this master's backups, by the name of the
    /// PersistentVolume.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, SavedVolume>,
}

/// The copy of a volume in a scheduled backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SavedVolume {
    /// The path of the backup on its master.
    pub file: String,
    /// The time of the backup.
    pub time: Timestamp,
    /// Whether the backup is on another disk than the volume.
    pub is_on_other_disk: bool,
    /// The time of the newest backup that has saved the volume, if the volume had no files then
    /// and this copy is therefore an older copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub empty_at: Option<Timestamp>,
}

/// Each master reports on its slow disk writes and its scheduled backups. This type creates the
/// report of this master, and fetches the reports of the other masters.
pub(crate) struct MasterReports {
    store: Store,
    pki: Arc<Pki>,
    local_address: SocketAddr,
    /// The state of the two kinds of scheduled backups. Index 0 is for backups that contain only
    /// API objects. Index 1 is for backups that also contain the data of volumes.
    backups: Mutex<[Option<Backups>; 2]>,
    newest_revocation: Mutex<Timestamp>,
}

impl MasterReports {
    pub(crate) fn new(store: Store, pki: Arc<Pki>, local_address: SocketAddr) -> Self {
        Self {
            store,
            pki,
            local_address,
            backups: Mutex::default(),
            newest_revocation: Mutex::default(),
        }
    }

    pub(crate) fn set_newest_revocation(&self, time: Timestamp) {
        *self.newest_revocation.lock() = time;
    }

    pub(crate) fn set_backups(&self, has_volumes: bool, backups: Backups) {
        self.backups.lock()[usize::from(has_volumes)] = Some(backups);
    }

    pub(crate) fn backup_metrics(&self) -> [Family; 2] {
        let mut failed =
            Family::gauge("skiff_backup_failed", "Whether the latest scheduled backup has failed.");
        let mut time = Family::gauge(
            "skiff_backup_last_success_timestamp_seconds",
            "Time of the last complete scheduled backup, 0 for none.",
        );
        for (kind, backups) in ["objects", "volumes"].into_iter().zip(self.backups.lock().clone()) {
            let Some(backups) = backups else { continue };
            failed.add(&[("kind", kind)], u64::from(backups.error.is_some()));
            time.add(&[("kind", kind)], backups.time.map_or(0, |time| time.as_second() as u64));
        }
        [failed, time]
    }

    pub(crate) fn local_report(&self) -> Report {
        let id = self.store.stats().member;
        let member = self.store.members().into_iter().find(|member| member.id == id);
        let slow_sync =
            self.store.slow_sync().filter(|sync| sync.ended.elapsed() < SLOW_SYNC_MAX_AGE);
        let [backups, volume_backups] = self.backups.lock().clone();
        let data_dir = std::path::absolute(self.pki.data_dir()).ok();
        Report {
            name: member
                .map_or_else(|| self.local_address.to_string(), |member| member.contact.name),
            data_dir: data_dir.map(|dir| dir.display().to_string()),
            slow_sync: slow_sync.map(|sync| SlowSync {
                seconds: sync.took.as_secs_f32(),
                seconds_ago: sync.ended.elapsed().as_secs() as u32,
            }),
            backups,
            volume_backups,
            newest_revocation: Some(*self.newest_revocation.lock()),
        }
    }

    /// Returns the reports of this master and of all other masters that respond.
    pub(crate) async fn collect_reports_from_all_masters(&self) -> Vec<Report> {
        let local_id = self.store.stats().member;
        let other_masters =
            masters::known_masters(&self.store).into_iter().filter(|(id, ..)| *id != local_id);
        let requests = other_masters.map(|(_, address, _)| self.fetch_report(address));
        let reports = join_all(Vec::from_iter(requests)).await;
        std::iter::once(self.local_report()).chain(reports.into_iter().flatten()).collect()
    }

    async fn fetch_report(&self, master: SocketAddr) -> Option<Report> {
        let request = http::Request::get(masters::OWN_REPORT_PATH).body(Vec::new()).ok()?;
        let client = self.pki.master_client(master).ok()?;
        let text =
            tokio::time::timeout(FETCH_TIMEOUT, client.request_text(request)).await.ok()?.ok()?;
        serde_json::from_str(&text).ok()
    }
}
