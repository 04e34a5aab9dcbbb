//! Describes transfers of data into local and shared volumes: moves, clones, imports and restores.
//!
//! The state of a transfer is stored in annotations of the PersistentVolume, so it survives the
//! restart of any process. While the annotation [`TRANSFER`] is set, no pod starts on the volume.
//! During that time, agents write to the volume only for requests that contain the annotation's
//! current value. A new attempt has a new value, so earlier attempts can no longer write.

use std::fmt;

use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};

use crate::volume::volume_annotation;
use crate::volume_snapshot::Outcome;

/// Annotation of a volume with an unfinished move, import, clone or restore. It keeps pods from
/// starting on the volume.
pub const TRANSFER: &str = "skiff.dev/transfer";
/// Annotation of a volume that lists, separated by commas, the nodes that may still have a copy of
/// the volume's data after the volume was moved.
pub const COPIES: &str = "skiff.dev/copies";
/// Annotation of a volume that is waiting to be restored. It contains the node on which the user
/// wants the data to be restored.
pub const RESTORE_ON: &str = "skiff.dev/restore-on";
/// When an agent sends an archive, it appends a [`Report`]. The report is padded with spaces to
/// this number of bytes.
pub const TRAILER_BYTES: usize = 4096;

/// An operation that fills a volume with data. The variant says where the data comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transfer {
    /// An operation that moves the volume's data from its current node to another node.
    Move {
        /// The name of the destination node.
        to: String,
        /// An ID that is different for each attempt to move the volume.
        attempt: String,
    },
    /// A user uploads an archive into the volume.
    Import {
        /// An ID that is different for each attempt to import the archive.
        attempt: String,
    },
    /// The volume is filled with a copy of another volume's data.
    Clone {
        /// The name of the PersistentVolume whose data is copied.
        source: String,
    },
    /// A master fills the volume with an archive from a backup.
    Restore,
}

impl Transfer {
    /// Returns the move, import, clone or restore that is in progress for the volume. This
    /// operation is read from the annotation [`TRANSFER`]. Returns `None` if the annotation is
    /// missing or invalid.
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        Some(match volume_annotation(volume, TRANSFER)?.split(':').collect::<Vec<_>>()[..] {
            ["move", to, attempt] => Self::Move { to: to.into(), attempt: attempt.into() },
            ["import", attempt] => Self::Import { attempt: attempt.into() },
            ["clone", source] => Self::Clone { source: source.into() },
            ["restore"] => Self::Restore,
            _ => return None,
        })
    }
}

impl fmt::Display for Transfer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Move { to, attempt } => write!(out, "move:{to}:{attempt}"),
            Self::Import { attempt } => write!(out, "import:{attempt}"),
            Self::Clone { source } => write!(out, "clone:{source}"),
            Self::Restore => write!(out, "restore"),
        }
    }
}

/// No pod may start on a volume during a move, import, clone or restore. In that case, returns a
/// message with this reason and advice for the user. Returns `None` otherwise.
pub fn blocked(volume: &PersistentVolume) -> Option<String> {
    volume_annotation(volume, TRANSFER)?;
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let cancel = format!("`skiffctl volume cancel pv/{name}`");
    let retry_advice =
        format!("if the transfer was interrupted, repeat the command or run {cancel}");
    let state = match Transfer::of(volume) {
        Some(Transfer::Move { to, .. }) => format!("is being moved to node {to}; {retry_advice}"),
        Some(Transfer::Import { .. }) => format!("is being imported; {retry_advice}"),
        Some(Transfer::Clone { source }) => format!("is being cloned from {source}"),
        Some(Transfer::Restore) => format!(
            "is waiting for its data from a backup; if the volume's node no longer exists, run \
             `skiffctl volume move pv/{name} --to NODE`"
        ),
        None => format!("has an invalid annotation {TRANSFER}; run {cancel}"),
    };
    Some(format!("volume {name} {state}"))
}

/// Returns the nodes that may have a copy of the volume's data. The volume's own node is not
/// included.
pub fn copies(volume: &PersistentVolume) -> Vec<&str> {
    let listed = volume_annotation(volume, COPIES).unwrap_or_default();
    listed.split(',').filter(|node| !node.is_empty()).collect()
}

/// Returns the API server path that asks a node's agent to perform an `action`, such as `/fetch`,
/// on a volume.
pub fn url(node: &str, volume: &str, action: &str, transfer: Option<&Transfer>) -> String {
    let query = transfer.map(|transfer| format!("?transfer={transfer}")).unwrap_or_default();
    format!("/api/v1/nodes/{node}/proxy/localVolumes/{volume}{action}{query}")
}

/// One line of an agent's response to a transfer request. Every line except the last is a
/// `Progress` line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Report {
    /// The transfer is still running, and has processed this number of bytes.
    Progress(u64),
    /// The transfer has succeeded. The number is the bytes that the agent received or found in the
    /// volume.
    Done(u64),
    /// The agent wrote nothing, because the volume already contains data.
    Kept,
    /// The agent has performed the requested steps of a snapshot.
    Stepped(Outcome),
    /// The transfer has failed. The string gives the cause.
    Failed(String),
}

/// The reason why an agent has not completed a transfer.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The agent's last report is [`Report::Kept`].
    #[error("the volume already contains data")]
    NotEmpty,
    /// The agent has reported a failure with this cause.
    #[error("{0}")]
    Failed(String),
    /// The agent's response has no final report.
    #[error("the node's response ended before it reported the result of the transfer")]
    Interrupted,
}

impl Report {
    /// Reads the last line of an agent's complete response, and returns whether the transfer
    /// succeeded.
    pub fn outcome(answer: &str) -> Result<(), TransferError> {
        match serde_json::from_str(answer.lines().last().unwrap_or_default()) {
            Ok(Self::Done(_) | Self::Stepped(_)) => Ok(()),
            Ok(Self::Kept) => Err(TransferError::NotEmpty),
            Ok(Self::Failed(cause)) => Err(TransferError::Failed(cause)),
            Ok(Self::Progress(_)) | Err(_) => Err(TransferError::Interrupted),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_of_the_annotation_blocks_pods() {
        let mut volume = PersistentVolume::default();
        assert_eq!(blocked(&volume), None);
        let valid = ["move:a.b:1", "import:1", "clone:pvc-1", "restore"];
        for text in valid.into_iter().chain(["", "move:a"]) {
            volume.metadata.annotations = Some([(TRANSFER.to_owned(), text.to_owned())].into());
            let read = Transfer::of(&volume).map(|transfer| transfer.to_string());
            assert_eq!(read.as_deref(), valid.contains(&text).then_some(text));
            assert!(blocked(&volume).is_some(), "{text}");
        }
    }
}
