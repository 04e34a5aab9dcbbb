//! Records which files change while their directory tree is being packed.

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::{SystemTime, UNIX_EPOCH};

/// The maximum number of changed files whose paths are stored. Further changed files are only
/// counted.
const MAX_LISTED_FILES: usize = 100;
/// The maximum length of a stored path in bytes. If a path is longer, only its end is stored.
const MAX_PATH_BYTES: usize = 200;

/// The way in which a file has changed. The variants are ordered from the most serious to the least
/// serious.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ChangeKind {
    Shrank,
    Vanished,
    Modified,
}

/// The files that have changed since the packing of an archive started.
pub(crate) struct ChangedFiles {
    started_at: (i64, i64),
    listed: BTreeSet<(ChangeKind, Vec<u8>)>,
    count: usize,
}

impl ChangedFiles {
    pub(super) fn starting_now() -> Self {
        Self { started_at: current_time(), listed: BTreeSet::new(), count: 0 }
    }

    /// Returns a list of the changed files for the user, which is shorter than `max_bytes`. Returns
    /// `None` if no file has changed.
    pub(crate) fn summary(&self, max_bytes: usize) -> Option<String> {
        let more = |count: usize| format!("and {count} more");
        let mut bytes_left = max_bytes.saturating_sub(more(self.count).len() + 1);
        let fitting = self.listed.iter().map_while(|(change, path)| {
            let effect = match change {
                ChangeKind::Shrank => " (shrank, filled with zeros)",
                ChangeKind::Vanished => " (removed or renamed, left out)",
                ChangeKind::Modified => "",
            };
            let item = format!("{:?}{effect}", String::from_utf8_lossy(path));
            bytes_left = bytes_left.checked_sub(item.len() + ", ".len())?;
            Some(item)
        });
        let mut items: Vec<String> = fitting.collect();
        if items.len() < self.count {
            items.push(more(self.count - items.len()));
        }
        (self.count > 0).then(|| items.join(", "))
    }

    pub(super) fn record_change(&mut self, change: ChangeKind, path: &[u8]) {
        self.count += 1;
        self.listed.insert((change, path[path.len().saturating_sub(MAX_PATH_BYTES)..].to_vec()));
        if self.listed.len() > MAX_LISTED_FILES {
            self.listed.pop_last();
        }
    }

    /// Records a file or directory as modified if it has changed since packing began. Call this
    /// after the file was read.
    ///
    /// Such a change counts even if it happened before the file was read, because the archive may
    /// still be inconsistent. For example, the file may be only partly written. Or a file may have
    /// moved from this directory to a directory that is already in the archive.
    pub(super) fn record_if_modified(
        &mut self,
        file: &File,
        before: &Metadata,
        path: &[u8],
    ) -> io::Result<()> {
        let after = file.metadata()?;
        let differs = (after.len(), changed_at(&after)) != (before.len(), changed_at(before));
        if differs || (self.started_at..=current_time()).contains(&changed_at(&after)) {
            self.record_change(ChangeKind::Modified, path);
        }
        Ok(())
    }
}

/// Returns the time of an inode's last change (`ctime`) as seconds and nanoseconds. Unlike the
/// modification time, no process can set this time.
pub(super) fn changed_at(meta: &Metadata) -> (i64, i64) {
    (meta.ctime(), meta.ctime_nsec())
}

fn current_time() -> (i64, i64) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    (now.as_secs() as i64, now.subsec_nanos().into())
}
