//! Replaces all files of a member, so that none holds values under a former encryption key.
//!
//! The checkpointer writes a new snapshot and a new tree. Then the log drops the entries from
//! before the request, and the files that held them. Later entries stay for slow followers.

use super::{Core, Effects, RequestOutcome, Ticket, fatal_log_error};
use crate::log::LogStore;
use crate::types::StoreError;

impl<L: LogStore> Core<L> {
    /// Takes a request to rewrite the files.
    pub(crate) fn start_file_rewrite(&mut self, ticket: Ticket) {
        self.rewrites.push((ticket, self.applied.position));
        self.checkpointer.request_rewrite();
    }

    /// Erases the old log and answers, once the checkpointer has done its part.
    pub(super) fn finish_rewrite(&mut self, effects: &mut impl Effects) -> Result<(), StoreError> {
        let Some(&(_, position)) = self.rewrites.last() else { return Ok(()) };
        let Some(result) = self.checkpointer.rewrite_result() else { return Ok(()) };
        if result.is_ok() {
            self.node.erase_log(position).map_err(fatal_log_error)?;
        }
        for (ticket, _) in self.rewrites.drain(..) {
            effects.answer(ticket, result.clone().map(|()| RequestOutcome::Rewritten));
        }
        Ok(())
    }
}
