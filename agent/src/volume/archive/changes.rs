//! Notes the files that change while their tree is packed.

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::{SystemTime, UNIX_EPOCH};

/// Files that are named; further ones are only counted.
const MAX_NAMED: usize = 100;
/// Bytes from the end of a path that are kept.
const PATH_BYTES: usize = 200;

/// A kind of change, the gravest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change {
    Shrank,
    Vanished,
    Modified,
}

/// The changes since the start of an archive.
pub(crate) struct Changes {
    began: (i64, i64),
    named: BTreeSet<(Change, Vec<u8>)>,
    count: usize,
}

impl Changes {
    pub(super) fn from_now() -> Self {
        Self { began: now(), named: BTreeSet::new(), count: 0 }
    }

    /// A list for the user, shorter than `room` bytes. `None` if nothing changed.
    pub(crate) fn summary(&self, room: usize) -> Option<String> {
        let more = |count: usize| format!("and {count} more");
        let mut room = room.saturating_sub(more(self.count).len() + 1);
        let fitting = self.named.iter().map_while(|(change, path)| {
            let effect = match change {
                Change::Shrank => " (shrank, filled with zeros)",
                Change::Vanished => " (removed or renamed, left out)",
                Change::Modified => "",
            };
            let item = format!("{:?}{effect}", String::from_utf8_lossy(path));
            room = room.checked_sub(item.len() + ", ".len())?;
            Some(item)
        });
        let mut items: Vec<String> = fitting.collect();
        if items.len() < self.count {
            items.push(more(self.count - items.len()));
        }
        (self.count > 0).then(|| items.join(", "))
    }

    pub(super) fn note(&mut self, change: Change, path: &[u8]) {
        self.count += 1;
        self.named.insert((change, path[path.len().saturating_sub(PATH_BYTES)..].to_vec()));
        if self.named.len() > MAX_NAMED {
            self.named.pop_last();
        }
    }

    /// Checks a file or directory after it was read. A change before its turn counts too: a file
    /// may be half written, and a directory may have lost a name to one that is packed already.
    pub(super) fn check(&mut self, file: &File, before: &Metadata, path: &[u8]) -> io::Result<()> {
        let after = file.metadata()?;
        let differs = (after.len(), changed_at(&after)) != (before.len(), changed_at(before));
        if differs || (self.began..=now()).contains(&changed_at(&after)) {
            self.note(Change::Modified, path);
        }
        Ok(())
    }
}

/// Seconds and nanoseconds of an inode's last change, which no program can set.
pub(super) fn changed_at(meta: &Metadata) -> (i64, i64) {
    (meta.ctime(), meta.ctime_nsec())
}

fn now() -> (i64, i64) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    (now.as_secs() as i64, now.subsec_nanos().into())
}
