//! The messages with which a backup, an export or a clone gets a *snapshot*: a temporary copy of
//! some volumes that shows one instant.
//!
//! The caller sends each involved node an [`Assignment`], and keeps that request open. It then
//! leads the nodes through the [`Step`]s, and finally reads the archives of the volumes. When the
//! first request ends, for whatever reason, the node resumes its pods and deletes its copy.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Annotation of a claim with the longest time for which a snapshot may pause the claim's pods.
pub const PAUSE_LIMIT: &str = "skiff.dev/pause-limit";
/// The longest pause of a pod whose claims have no valid annotation [`PAUSE_LIMIT`].
pub const DEFAULT_PAUSE_LIMIT: Duration = Duration::from_secs(5);

/// Parses a value of the annotation [`PAUSE_LIMIT`], such as `30s`. A bare number means seconds.
pub fn parse_pause_limit(text: &str) -> Option<Duration> {
    let seconds = text.trim().parse().ok().map(Duration::from_secs);
    seconds.or_else(|| skiff_text::duration::parse_lenient(text.trim()))
}

/// One node's part of a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Assignment {
    /// The names of the PersistentVolumes that the node stores and must copy.
    pub volumes: Vec<String>,
    /// The UIDs of the node's pods that write to a volume of the snapshot.
    pub writers: Vec<String>,
    /// The node resumes its pods by itself after this time.
    pub pause_limit: Duration,
    /// The disk space that the temporary copy may use, if the caller needs the same disk.
    pub max_bytes: Option<u64>,
}

/// One step of a snapshot on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Step {
    /// Wait until no writer is starting or stopping a container, so that `Pause` need not wait.
    /// Other snapshots of these writers then wait in this step, until this snapshot has resumed.
    WaitForWriters,
    /// Pause the writers.
    Pause,
    /// Send the writers' cached writes to the nodes that store their volumes over NFS.
    Flush,
    /// Copy the files that have changed since the previous `Copy`.
    Copy,
    /// Let the writers run again.
    Resume,
}

/// The result of some steps on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Outcome {
    /// Whether a `Copy` has found a change.
    pub has_changes: bool,
    /// The time that a `Copy` took, without the work that it leaves out during a pause.
    pub copy_time: Duration,
    /// Whether the pause has ended before the copy was complete.
    pub is_too_late: bool,
}

/// Returns the API server's path for the snapshot `id` on a node.
pub fn url(node: &str, id: &str) -> String {
    format!("/api/v1/nodes/{node}/proxy/snapshots/{id}")
}
