//! Makes the writes of NFS clients visible that have a *write delegation*.
//!
//! The NFS server can delegate a file to one client. With recent kernels, that client also keeps
//! the file's times, so its writes leave the file's stamp on the server unchanged, even after a
//! sync. Opening the file on the server *recalls* the delegation. The client then sends its
//! remaining writes and the times.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use super::super::walk::{Entry, Visitor, walk};

/// How often the agent checks whether a client has returned a delegation.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Recalls the write delegations in the tree `root`. Returns the inode numbers of their files.
pub(super) fn recall_all(
    root: &File,
    check_cancelled: &dyn Fn() -> io::Result<()>,
) -> io::Result<HashSet<u64>> {
    // The first walk only begins the recalls, so that the clients handle them all at the same time.
    let mut recall = Recall { inodes: HashSet::new(), is_waiting: false, check_cancelled };
    walk(root, &mut recall)?;
    if !recall.inodes.is_empty() {
        recall.is_waiting = true;
        walk(root, &mut recall)?;
    }
    Ok(recall.inodes)
}

struct Recall<'a> {
    inodes: HashSet<u64>,
    is_waiting: bool,
    check_cancelled: &'a dyn Fn() -> io::Result<()>,
}

impl Visitor for Recall<'_> {
    fn visit(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        (self.check_cancelled)()?;
        while entry.recall_delegation()? {
            self.inodes.insert(entry.meta.ino());
            if !self.is_waiting {
                break;
            }
            (self.check_cancelled)()?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn notice_change(&mut self) -> io::Result<()> {
        // The following round notices this change too.
        Ok(())
    }
}
