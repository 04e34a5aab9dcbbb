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

/// The engine has two sequences of files, which it calls queues: one for appended entries and one
/// for rewritten entries. These are their file extensions. Within a queue, the file names sort by
/// age.
const APPEND_EXTENSION: &str = "raftlog";
const REWRITE_EXTENSION: &str = "rewrite";

/// Rewrites the data of the newest files that may exist only in the page cache, so that all
/// readable data is durable. A plain sync is not enough, because after a failed sync Linux treats
/// the lost pages as already written.
pub(super) fn make_last_writes_durable(dir: &Path) -> io::Result<()> {
    for suffix in [APPEND_EXTENSION, REWRITE_EXTENSION] {
        let Some(newest) = files_with_extension(dir, suffix)?.pop() else { continue };
        let content = std::fs::read(&newest)?;
        let written = match suffix {
            APPEND_EXTENSION => rewrite_last_batch(&newest, &content),
            // In this queue, the engine syncs several batches together, so more than the last batch
            // may be missing on disk. There are few such batches, so rewrite the whole file.
            _ => write_durably(&newest, &content),
        };
        match written {
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                tracing::warn!(
                    %error,
                    "no space to rewrite the newest log file, syncing it instead"
                );
                let _ = std::fs::remove_file(newest.with_extension("tmp"));
                std::fs::File::open(&newest)?.sync_all()?;
            }
            written => written?,
        }
    }
    Ok(())
}

/// Writes the last batch of a log file again, in place. The zeros after the batch are only reserved
/// space, so they are not written.
fn rewrite_last_batch(path: &Path, content: &[u8]) -> io::Result<()> {
    let start = tail::durable_length(content);
    let end = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let file = std::fs::File::options().write(true).open(path)?;
    file.write_all_at(&content[start..end], start as u64)?;
    file.sync_all()?;
    skiff_files::sync_parent(path)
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

/// The file system through which `raft-engine` accesses its files. It refuses truncations that
/// would hide damage.
pub(super) struct LogFiles {
    /// The number of the last batch if the log was closed cleanly, or `None` after a crash.
    closed_after_batch: Option<u64>,
}

impl LogFiles {
    pub(super) fn new(closed_after_batch: Option<u64>) -> Self {
        Self { closed_after_batch }
    }

    fn wrap_descriptor(&self, path: &Path, is_newest: bool, descriptor: Descriptor) -> LogFile {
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
        Ok(self.wrap_descriptor(path.as_ref(), true, DefaultFileSystem.create(path.as_ref())?))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> io::Result<LogFile> {
        // The engine opens only its newest file for writing.
        let is_newest = permission == Permission::ReadWrite;
        let descriptor = DefaultFileSystem.open(path.as_ref(), permission)?;
        Ok(self.wrap_descriptor(path.as_ref(), is_newest, descriptor))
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
    /// Checks that truncating the file at `offset` removes at most one batch, which a crash left
    /// incomplete.
    fn check_truncation(&self, offset: usize) -> io::Result<()> {
        if !self.is_newest {
            let name = self.path.display();
            return Err(io::Error::other(LogDamage(format!("{name} is damaged before its end"))));
        }
        // A file of rewritten entries can be truncated safely, because the engine keeps the
        // original entries until their copies are durable.
        if self.path.extension().is_none_or(|extension| extension != APPEND_EXTENSION) {
            return Ok(());
        }
        let content = std::fs::read(&self.path)?;
        let (kept, removed) = content.split_at(offset.min(content.len()));

        // Find the last batch that would remain. It may be in an older file.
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
    /// The engine truncates files only during recovery. This method refuses a truncation that would
    /// hide damage.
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
