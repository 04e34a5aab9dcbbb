//! Wraps the file operations of `raft-engine`, so that its crash recovery never loses durable
//! batches.
//!
//! The engine recovers by truncating its newest file at the first unreadable batch. That is right
//! for a *torn* batch, which a crash left incomplete. It is wrong for a batch that was damaged
//! later. So before each truncation, [`LogFiles`] uses [`tail`] to distinguish the two cases. If
//! the truncation is refused, the file stays unchanged, and every later start finds the same
//! damage.
//!
//! A process may have exited between a write and its sync, or because the sync failed. The next
//! process reads such a batch from the page cache, where the batch looks durable although it is
//! not. [`make_last_writes_durable`] writes the batch to disk.

use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_engine::env::{DefaultFileSystem, FileSystem, Handle, Permission};

use super::engine::write_durably;
use super::tail::{self, LogDamage};

type Descriptor = <DefaultFileSystem as FileSystem>::Handle;

/// The extension of the files that receive new log entries from `raft-engine`. The names of these
/// files sort by age.
const APPEND_EXTENSION: &str = "raftlog";
/// The extension of the files with copied records. `raft-engine` copies the records that are still
/// needed into these files, so that it can delete old files. The names of these files sort by age.
const REWRITE_EXTENSION: &str = "rewrite";

/// Makes all readable data durable. The newest files may have data that exists only in the page
/// cache, so this data is written again. A plain sync is not enough, because after a failed sync
/// Linux treats the lost pages as already written.
pub(super) fn make_last_writes_durable(dir: &Path) -> io::Result<()> {
    for suffix in [APPEND_EXTENSION, REWRITE_EXTENSION] {
        let Some(newest) = files_with_extension(dir, suffix)?.pop() else { continue };
        let content = std::fs::read(&newest)?;
        let written = match suffix {
            APPEND_EXTENSION => rewrite_last_batch(&newest, &content),
            // `raft-engine` syncs several writes to a `.rewrite` file together, so more than the
            // last write may be missing on disk. Such a file has few writes, so write the whole
            // file again.
            _ => write_durably(&newest, &content),
        };
        match written {
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                tracing::warn!(
                    %error,
                    "no space to rewrite the newest log file, syncing it instead; syncing is \
                     less safe, because it does not save data whose earlier sync has failed"
                );
                let _ = std::fs::remove_file(newest.with_extension("tmp"));
                std::fs::File::open(&newest)?.sync_all()?;
            }
            written => written?,
        }
    }
    Ok(())
}

/// Writes the last batch of records in a log file again, in place. After a crash, the batch may
/// exist only in the page cache. The zeros after the batch are only reserved space, so they are not
/// written.
fn rewrite_last_batch(path: &Path, content: &[u8]) -> io::Result<()> {
    let start = tail::durable_length(content);
    let end = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let file = std::fs::File::options().write(true).open(path)?;
    file.write_all_at(&content[start..end], start as u64)?;
    file.sync_all()?;
    skiff_util::files::sync_parent(path)
}

/// Returns the files in `dir` that have the extension `suffix`, oldest first.
fn files_with_extension(dir: &Path, suffix: &str) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    match std::fs::read_dir(dir) {
        Ok(files) => {
            for file in files {
                let path = file?.path();
                if path.extension().is_some_and(|extension| extension == suffix) {
                    paths.push(path);
                }
            }
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    paths.sort_unstable();
    Ok(paths)
}

/// The file system that `raft-engine` uses to access its files. At startup, that library cuts off
/// an unreadable end of the log. This wrapper refuses the cut if it would silently remove complete
/// writes.
pub(super) struct LogFiles {
    /// The number of the last batch if the log was closed cleanly, or `None` after a crash.
    closed_after_batch: Option<u64>,
}

impl LogFiles {
    pub(super) fn new(closed_after_batch: Option<u64>) -> Self {
        Self { closed_after_batch }
    }

    fn wrap_descriptor(
        &self,
        path: &Path,
        permission: Permission,
        descriptor: Descriptor,
    ) -> LogFile {
        // `raft-engine` opens only its newest log file for writing, so the permission shows whether
        // this is that file.
        let is_newest = permission == Permission::ReadWrite;
        let path = path.to_path_buf();
        let closed_after_batch = self.closed_after_batch;
        LogFile { descriptor: Arc::new(descriptor), path, is_newest, closed_after_batch }
    }
}

impl FileSystem for LogFiles {
    type Handle = LogFile;
    type Reader = <DefaultFileSystem as FileSystem>::Reader;
    type Writer = <DefaultFileSystem as FileSystem>::Writer;

    fn create<P: AsRef<Path>>(&self, path: P) -> io::Result<LogFile> {
        let descriptor = DefaultFileSystem.create(path.as_ref())?;
        Ok(self.wrap_descriptor(path.as_ref(), Permission::ReadWrite, descriptor))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> io::Result<LogFile> {
        let descriptor = DefaultFileSystem.open(path.as_ref(), permission)?;
        Ok(self.wrap_descriptor(path.as_ref(), permission, descriptor))
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> io::Result<()> {
        DefaultFileSystem.delete(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> io::Result<()> {
        DefaultFileSystem.rename(from, to)
    }

    fn new_reader(&self, file: Arc<LogFile>) -> io::Result<Self::Reader> {
        DefaultFileSystem.new_reader(file.descriptor.clone())
    }

    fn new_writer(&self, file: Arc<LogFile>) -> io::Result<Self::Writer> {
        DefaultFileSystem.new_writer(file.descriptor.clone())
    }
}

/// A log file that `raft-engine` has opened.
pub(super) struct LogFile {
    descriptor: Arc<Descriptor>,
    path: PathBuf,
    is_newest: bool,
    closed_after_batch: Option<u64>,
}

impl LogFile {
    /// Checks that truncating the log file at `offset` removes at most the last write, which a
    /// crash has left incomplete.
    fn check_truncation(&self, offset: usize) -> io::Result<()> {
        if !self.is_newest {
            let name = self.path.display();
            return Err(io::Error::other(LogDamage(format!(
                "{name} is damaged before its end; a crash cannot have caused this, because it \
                 is not the newest log file"
            ))));
        }
        // Allow the truncation of a `.rewrite` file. Such a file contains only copies, and
        // `raft-engine` keeps the originals until the copies are durable.
        if self.path.extension().is_none_or(|extension| extension != APPEND_EXTENSION) {
            return Ok(());
        }
        let content = std::fs::read(&self.path)?;
        let (kept, removed) = content.split_at(offset.min(content.len()));

        // Find the sequence number of the last write that would remain in the log after the
        // truncation. That write may be in an older file.
        let mut last_kept = tail::highest_log_write_number(kept);
        let dir = self.path.parent().unwrap_or(Path::new("."));
        let mut older_files = files_with_extension(dir, APPEND_EXTENSION)?;
        older_files.retain(|path| *path < self.path);
        while last_kept.is_none()
            && let Some(path) = older_files.pop()
        {
            last_kept = tail::highest_log_write_number(&std::fs::read(path)?);
        }

        let newest_removed = tail::highest_log_write_number(removed);
        tail::check_truncation(last_kept.unwrap_or(0), newest_removed, self.closed_after_batch)
            .map_err(io::Error::other)
    }
}

impl Handle for LogFile {
    /// `raft-engine` calls this at startup, to cut off an unreadable end of a log file. Returns an
    /// error if the cut would remove more than one incomplete write.
    fn truncate(&self, offset: usize) -> io::Result<()> {
        self.check_truncation(offset)?;
        self.descriptor.truncate(offset)
    }

    fn file_size(&self) -> io::Result<usize> {
        self.descriptor.file_size()
    }

    fn sync(&self) -> io::Result<()> {
        self.descriptor.sync()
    }
}
