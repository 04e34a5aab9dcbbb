//! File operations of the log engine, which must not lose durable batches.
//!
//! The engine recovers by cutting its newest file at the first unreadable
//! batch. That is right for a torn batch and wrong for a damaged one, so
//! [`LogFiles`] asks [`tail`] before each cut. After a refusal the file is
//! unchanged, and every later start finds the same damage.
//!
//! A process may have ended between a write and its sync, or because the sync
//! failed. The next process reads such a batch from the page cache, where it
//! looks like a durable one. [`settle`] makes it durable.

use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_engine::env::{DefaultFileSystem, FileSystem, Handle, Permission};

use super::engine::write_durably;
use super::tail::{self, Damage};

type Descriptor = <DefaultFileSystem as FileSystem>::Handle;

/// Extensions of the engine's two queues. File names sort by age.
const APPEND_EXTENSION: &str = "raftlog";
const REWRITE_EXTENSION: &str = "rewrite";

/// Rewrites what the newest files may have only in the page cache, so that everything readable is
/// durable. A plain sync is not enough: after a failed sync Linux treats the lost pages as written.
pub(super) fn make_last_writes_durable(dir: &Path) -> io::Result<()> {
    for suffix in [APPEND_EXTENSION, REWRITE_EXTENSION] {
        let Some(newest) = files_with_extension(dir, suffix)?.pop() else { continue };
        let content = std::fs::read(&newest)?;
        let written = match suffix {
            APPEND_EXTENSION => rewrite_last_batch(&newest, &content),
            // The engine syncs several of these batches together. There are few of them.
            _ => write_durably(&newest, &content),
        };
        match written {
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                tracing::warn!(%error, "no space to rewrite the newest log file, syncing it instead");
                let _ = std::fs::remove_file(newest.with_extension("tmp"));
                std::fs::File::open(&newest)?.sync_all()?;
            }
            written => written?,
        }
    }
    Ok(())
}

/// Writes the last batch again, in place. Zeros after it are reserved space.
fn rewrite_last_batch(path: &Path, content: &[u8]) -> io::Result<()> {
    let start = tail::durable_length(content);
    let end = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let file = std::fs::File::options().write(true).open(path)?;
    file.write_all_at(&content[start..end], start as u64)?;
    file.sync_all()?;
    skiff_files::sync_parent(path)
}

/// The files of a queue, oldest first.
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

/// File system of the engine.
pub(super) struct LogFiles {
    /// Last batch, if the log was closed cleanly.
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

/// An open file of the engine.
pub(super) struct LogFile {
    descriptor: Arc<Descriptor>,
    path: PathBuf,
    is_newest: bool,
    closed_after_batch: Option<u64>,
}

impl LogFile {
    /// Checks that only a torn batch follows `offset`.
    fn check_truncation(&self, offset: usize) -> io::Result<()> {
        if !self.is_newest {
            let name = self.path.display();
            return Err(io::Error::other(Damage(format!("{name} is damaged before its end"))));
        }
        // Rewritten entries stay in the appended files until they are durable.
        if self.path.extension().is_none_or(|extension| extension != APPEND_EXTENSION) {
            return Ok(());
        }
        let content = std::fs::read(&self.path)?;
        let (kept, removed) = content.split_at(offset.min(content.len()));

        // Find the last batch that would remain. It may be in an older file.
        let mut last_kept = tail::highest_batch_number(kept);
        let dir = self.path.parent().unwrap_or(Path::new("."));
        let mut older_files = files_with_extension(dir, APPEND_EXTENSION)?;
        older_files.retain(|path| *path < self.path);
        while last_kept.is_none()
            && let Some(path) = older_files.pop()
        {
            last_kept = tail::highest_batch_number(&std::fs::read(path)?);
        }

        let newest_removed = tail::highest_batch_number(removed);
        tail::check_truncation(last_kept.unwrap_or(0), newest_removed, self.closed_after_batch)
            .map_err(io::Error::other)
    }
}

impl Handle for LogFile {
    /// Only recovery truncates files.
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
