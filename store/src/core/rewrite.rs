//! Rewrites all files of a member after the encryption key was rotated. Afterwards, no file
//! contains values that are encrypted with an old key.
//!
//! First a background thread writes a new snapshot file and a new `sled` database. Then the Raft
//! log deletes the entries that were applied before the rewrite request. It also deletes their
//! files. Later entries are kept for slow followers.

use super::{RaftMemberCore, RaftMemberEffects, RequestOutcome, Ticket, fatal_log_error};
use crate::log::LogStore;
use crate::types::StoreError;

impl<L: LogStore> RaftMemberCore<L> {
    /// Handles a request to rewrite all of this member's files with the current encryption key.
    pub(crate) fn start_reencrypting_data_files(&mut self, ticket: Ticket) {
        self.files.rewrites.push((ticket, self.applied.position));
        self.files.checkpointer.request_rewrite();
    }

    /// Completes the re-encryption of the member's files, if the background thread has finished
    /// writing the new files. Erases the old log entries, and responds to the waiting requests.
    pub(super) fn finish_rewrite(
        &mut self,
        effects: &mut impl RaftMemberEffects,
    ) -> Result<(), StoreError> {
        let Some(&(_, position)) = self.files.rewrites.last() else { return Ok(()) };
        let Some(result) = self.files.checkpointer.result_of_file_rewrite() else { return Ok(()) };
        if result.is_ok() {
            self.node.erase_log(position).map_err(fatal_log_error)?;
        }
        for (ticket, _) in self.files.rewrites.drain(..) {
            effects
                .answer_client_request(ticket, result.clone().map(|()| RequestOutcome::Rewritten));
        }
        Ok(())
    }
}
