//! The interface between the schedule and the code that reads volumes and backup files. That code
//! is in the crate `skiff-lifecycle`, which depends on this crate.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use serde::{Deserialize, Serialize};
use skiff_util::files::room::Thresholds;

use crate::additions::master_reports::SavedVolume;

/// The error kind that [`Nodes::save`] returns if a backup with volumes fails before any volume was
/// copied. After this error, the backup is retried early. After any other error, the master waits
/// for the next scheduled time.
pub const NOT_STARTED: io::ErrorKind = io::ErrorKind::ResourceBusy;

/// The operations for scheduled backups that need access to the nodes, such as copying volumes.
pub trait Nodes: Sync {
    /// The eviction thresholds of this machine.
    fn thresholds(&self) -> BoxFuture<'_, Thresholds>;
    /// Whether the master should also make backups that include volumes.
    fn saves_volumes(&self) -> bool;
    /// Writes a backup with volumes, and deletes the older backups that are no longer needed.
    fn save(&self, job: Job) -> BoxFuture<'_, io::Result<Saved>>;
    /// Examines the backups with volumes in `files`, which is sorted with the newest backup first.
    fn survey(&self, files: Vec<(Timestamp, PathBuf)>) -> BoxFuture<'_, Survey>;
}

/// The order to write one backup with volumes.
pub struct Job {
    /// The path of the new backup.
    pub file: PathBuf,
    /// This master's earlier backups with volumes, newest first.
    pub older: Vec<PathBuf>,
    /// The start of the file names of this cluster's backups. All these files share one budget of
    /// disk space.
    pub cluster_prefix: String,
    /// The time between two scheduled backups.
    pub period: Duration,
    /// The master from which to fetch the volumes, or `None` to copy them from their nodes.
    pub source: Option<Source>,
}

/// Another master that has just copied the volumes.
pub struct Source {
    /// A client for that master.
    pub client: kube::Client,
    /// The content of that master's backup.
    pub saved: Saved,
    /// The URL path of each volume's archive, by the name of the PersistentVolume.
    pub paths: BTreeMap<String, String>,
}

/// Describes a backup with volumes that has been written and verified.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Saved {
    /// The path of the backup.
    #[serde(skip)]
    pub file: PathBuf,
    /// The position of each volume's archive in the file, by the name of the PersistentVolume.
    pub archives: BTreeMap<String, Range<u64>>,
    /// The reasons why volumes are missing. The backup is complete only if this list is empty.
    pub failures: Vec<Failure>,
    /// The bytes that the backup could use at most, if this was too little for all volumes.
    pub exhausted_budget: Option<u64>,
}

/// Explains why a backup lacks one or more volumes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Failure {
    /// The message for the user.
    pub reason: String,
    /// The claims that were not saved, by the name of their PersistentVolume.
    pub claims: BTreeMap<String, ObjectReference>,
}

/// What a master's backups with volumes contain.
#[derive(Debug, Default)]
pub struct Survey {
    /// The newest good copy of each volume, by the name of the PersistentVolume.
    pub volumes: BTreeMap<String, SavedVolume>,
    /// The backups that contain none of these copies.
    pub spare: Vec<PathBuf>,
    /// An old backup is kept if it contains the last copy of a volume. This list has one sentence
    /// about each such backup.
    pub last_copies: Vec<String>,
}
