//! Transfers of data into local and shared volumes: moves, clones, imports and restores.
//!
//! The state of a transfer is in annotations of the PersistentVolume, so it survives every
//! process. While [`TRANSFER`] is set, no pod starts on the volume, and agents write to it
//! only for requests that repeat the annotation's value. So a new attempt, which has a new
//! value, fences off the earlier ones.

use std::fmt;

use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};

use crate::volume::volume_annotation;

/// Annotation of a volume with an unfinished move, import, clone or restore. It keeps pods from
/// starting on the volume.
pub const TRANSFER: &str = "skiff.dev/transfer";
/// Annotation of a volume: nodes that may have a copy from a move, separated by commas.
pub const COPIES: &str = "skiff.dev/copies";
/// Annotation of a volume that waits for a restore: the node that the user has chosen for it.
pub const RESTORE_ON: &str = "skiff.dev/restore-on";
/// Length of the [`Report`] that follows an archive from an agent, padded with spaces.
pub const TRAILER_BYTES: usize = 4096;

/// The origin of a volume's next content.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Transfer {
    /// The volume goes to another node.
    Move {
        /// That node's name.
        to: String,
        /// Differs between attempts.
        attempt: String,
    },
    /// A user sends an archive.
    Import {
        /// Differs between attempts.
        attempt: String,
    },
    /// The volume becomes a copy of another one.
    Clone {
        /// The name of that PersistentVolume.
        source: String,
    },
    /// A master sends the archive of a backup.
    Restore,
}

impl Transfer {
    /// The unfinished transfer of a volume.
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

/// The reason why no pod may start on the volume, with the way out.
pub fn blocked(volume: &PersistentVolume) -> Option<String> {
    volume_annotation(volume, TRANSFER)?;
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let cancel = format!("`skiffctl volume cancel pv/{name}`");
    let retry_advice = format!("if that was interrupted, repeat the command or run {cancel}");
    let state = match Transfer::of(volume) {
        Some(Transfer::Move { to, .. }) => format!("is being moved to node {to}; {retry_advice}"),
        Some(Transfer::Import { .. }) => format!("is being imported; {retry_advice}"),
        Some(Transfer::Clone { source }) => format!("is being cloned from {source}"),
        Some(Transfer::Restore) => format!(
            "waits for its data from a backup; if its node is gone, run \
             `skiffctl volume move pv/{name} --to NODE`"
        ),
        None => format!("has an invalid annotation {TRANSFER}; run {cancel}"),
    };
    Some(format!("volume {name} {state}"))
}

/// The nodes, other than its own, that may have a copy of the volume.
pub fn copies(volume: &PersistentVolume) -> Vec<&str> {
    let listed = volume_annotation(volume, COPIES).unwrap_or_default();
    listed.split(',').filter(|node| !node.is_empty()).collect()
}

/// The path in the API of an `action`, such as `/fetch`, of a node's agent on a volume.
pub fn url(node: &str, volume: &str, action: &str, transfer: Option<&Transfer>) -> String {
    let query = transfer.map(|transfer| format!("?transfer={transfer}")).unwrap_or_default();
    format!("/api/v1/nodes/{node}/proxy/localVolumes/{volume}{action}{query}")
}

/// One line of an agent's answer. All but the last are `Progress`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Report {
    /// The bytes so far.
    Progress(u64),
    /// Success, with the bytes that were received or found.
    Done(u64),
    /// The volume has data, and keeps it.
    Kept,
    /// Failure, with its cause.
    Failed(String),
}

impl Report {
    /// The result of a whole answer.
    pub fn outcome(answer: &str) -> Result<(), String> {
        match serde_json::from_str(answer.lines().last().unwrap_or_default()) {
            Ok(Self::Done(_)) => Ok(()),
            Ok(Self::Kept) => Err("the volume has data already".into()),
            Ok(Self::Failed(why)) => Err(why),
            Ok(Self::Progress(_)) | Err(_) => Err("the node's answer broke off".into()),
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
