//! Remembers on disk which containers the agent has paused.
//!
//! Docker does not know who has paused a container, and the agent must not undo a user's
//! `docker pause`. So each pause writes a file before it begins, and removes the file when all its
//! containers run again. A file that exists at the agent's start belongs to an interrupted pause.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::error::ignore_error_kind;

/// The directory of the records, relative to the data directory.
const RECORDS_DIR: &str = "agent/pauses";

/// The pods and containers of one pause.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PauseRecord {
    #[serde(skip)]
    pub(super) path: PathBuf,
    pub(super) pod_uids: Vec<String>,
    pub(super) container_ids: Vec<String>,
}

impl PauseRecord {
    pub(super) fn new(data_dir: &Path, pod_uids: Vec<String>, container_ids: Vec<String>) -> Self {
        let name = format!("{:016x}.json", rand::random::<u64>());
        Self { path: data_dir.join(RECORDS_DIR).join(name), pod_uids, container_ids }
    }

    /// Reads all records in a data directory.
    pub(super) fn read_all(data_dir: &Path) -> Vec<Self> {
        // The directory is missing until the first pause.
        let Ok(entries) = std::fs::read_dir(data_dir.join(RECORDS_DIR)) else { return Vec::new() };
        let mut records = Vec::new();
        for path in entries.flatten().map(|entry| entry.path()) {
            match Self::read(&path) {
                Ok(record) => records.push(record),
                Err(error) => warn!(
                    %error,
                    file = %path.display(),
                    "cannot read which containers the agent has paused; `docker ps --filter \
                     status=paused` lists all paused containers"
                ),
            }
        }
        records
    }

    fn read(path: &Path) -> io::Result<Self> {
        let content = std::fs::read(path)?;
        // An incomplete file means that the agent was killed before it paused anything.
        let empty =
            || Self { path: PathBuf::new(), pod_uids: Vec::new(), container_ids: Vec::new() };
        let record = serde_json::from_slice(&content).unwrap_or_else(|_| empty());
        Ok(Self { path: path.to_owned(), ..record })
    }

    /// Writes the record without flushing it. A flush can take seconds on a busy disk, and no
    /// container stays paused after a power cut.
    pub(super) async fn write(&self) -> io::Result<()> {
        let path = self.path.clone();
        let content = serde_json::to_vec(self)?;
        let write_file = move || {
            if let Some(dir) = path.parent() {
                std::fs::create_dir_all(dir)?;
            }
            std::fs::write(&path, content)
        };
        tokio::task::spawn_blocking(write_file).await?
    }

    pub(super) async fn remove(&self) {
        let removal = tokio::fs::remove_file(&self.path).await;
        if let Err(error) = ignore_error_kind(io::ErrorKind::NotFound, removal) {
            warn!(%error, file = %self.path.display(), "cannot remove the record of a pause");
        }
    }
}
