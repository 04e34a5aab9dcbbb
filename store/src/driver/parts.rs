//! The loaded state and the open files that the store's writer thread starts with. The module
//! `disk` loads them from a data directory.

use std::fs::File;
use std::sync::Arc;

use tokio::sync::mpsc;

use crate::checkpointer::Checkpointer;
use crate::messages::request::Request;
use crate::state_machine::StateMachine;
use crate::types::StoreError;
use crate::view::history::WatchEventHistory;
use crate::view::{AppliedLogState, SharedStoreState};

/// Everything that the store's writer thread needs to start. It is loaded from a data directory, or
/// created empty for an in-memory store.
pub(crate) struct LoadedStoreParts<L> {
    /// The id of this member.
    pub(crate) member: u64,
    pub(crate) log: L,
    pub(crate) machine: StateMachine,
    pub(crate) applied: AppliedLogState,
    pub(crate) history: WatchEventHistory,
    pub(crate) checkpointer: StartCheckpointer,
    /// The number of bytes of the log that are kept for slow followers. See
    /// [`StoreConfig::kept_log_bytes`](crate::StoreConfig::kept_log_bytes).
    pub(crate) kept_log_bytes: u64,
    /// The lock on the store's directory. It is released after all files are closed.
    pub(crate) lock: Option<File>,
}

/// A function that starts the checkpointer, which saves the store's data to disk. It is called
/// after the data is loaded. It needs the shared state and the request queue of the store's writer
/// thread.
pub(crate) type StartCheckpointer = Box<
    dyn FnOnce(
            Arc<SharedStoreState>,
            mpsc::WeakSender<Request>,
        ) -> Result<Box<dyn Checkpointer>, StoreError>
        + Send,
>;
