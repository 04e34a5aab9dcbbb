//! State and files from which a driver starts. `disk` loads them from a data directory.

use std::fs::File;
use std::sync::Arc;

use tokio::sync::mpsc;

use crate::checkpointer::Checkpointer;
use crate::messages::request::Request;
use crate::state_machine::StateMachine;
use crate::types::StoreError;
use crate::view::history::History;
use crate::view::{Applied, Shared};

pub(crate) struct DriverParts<L> {
    pub(crate) member: u64,
    pub(crate) log: L,
    pub(crate) machine: StateMachine,
    pub(crate) applied: Applied,
    pub(crate) history: History,
    pub(crate) checkpointer: StartCheckpointer,
    /// See [`StoreConfig::kept_log_bytes`](crate::StoreConfig::kept_log_bytes).
    pub(crate) kept_log_bytes: u64,
    /// Lock on the directory, released after all files are closed.
    pub(crate) lock: Option<File>,
}

/// Starts the checkpointer once the shared state exists.
pub(crate) type StartCheckpointer = Box<
    dyn FnOnce(Arc<Shared>, mpsc::WeakSender<Request>) -> Result<Box<dyn Checkpointer>, StoreError>
        + Send,
>;
