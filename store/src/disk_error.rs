//! Describes a failure of the store's disk, and recognizes a full disk.
//!
//! The difference matters to the user. A full disk only needs room, whereas a master with any other
//! disk failure may need a repair.

use std::error::Error;
use std::fmt::Display;
use std::io;

/// A failure of the store's disk. Unlike the error that caused it, it can be cloned, so that every
/// waiting request can receive it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{description}")]
pub struct DiskError {
    /// What failed, and why.
    pub description: String,
    /// Whether the disk has no space left.
    pub is_full: bool,
}

impl DiskError {
    /// Describes a failure that a full disk has not caused.
    pub(crate) fn new(description: impl Into<String>) -> Self {
        Self { description: description.into(), is_full: false }
    }

    /// Describes a failure by its cause.
    pub(crate) fn caused_by(cause: &(dyn Error + 'static)) -> Self {
        Self { description: cause.to_string(), is_full: means_full_disk(cause) }
    }

    /// Puts `context`, such as a file's path, before the description.
    pub(crate) fn context(self, context: impl Display) -> Self {
        Self { description: format!("{context}: {}", self.description), ..self }
    }
}

fn means_full_disk(error: &(dyn Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        return error.kind() == io::ErrorKind::StorageFull;
    }
    if let Some(error) = error.downcast_ref::<DiskError>() {
        return error.is_full;
    }
    // `sled` does not report the operating system's error as the source.
    if let Some(sled::Error::Io(error)) = error.downcast_ref::<sled::Error>() {
        return means_full_disk(error);
    }
    // `raft-engine` asks for another attempt only if the disk is full.
    if let Some(raft_engine::Error::TryAgain(_)) = error.downcast_ref::<raft_engine::Error>() {
        return true;
    }
    error.source().is_some_and(means_full_disk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_recognized_in_the_errors_of_each_library() {
        let full = || io::Error::from(io::ErrorKind::StorageFull);
        let broken = || io::Error::other("No space left on device");
        let cases: [(Box<dyn Error>, bool); 8] = [
            (Box::new(full()), true),
            (Box::new(broken()), false),
            (Box::new(sled::Error::Io(full())), true),
            (Box::new(sled::Error::Io(broken())), false),
            (Box::new(raft_engine::Error::Io(full())), true),
            (Box::new(raft_engine::Error::Io(broken())), false),
            (Box::new(raft_engine::Error::TryAgain(String::new())), true),
            (Box::new(DiskError::caused_by(&full()).context("log")), true),
        ];
        for (cause, is_full) in cases {
            assert_eq!(DiskError::caused_by(&*cause).is_full, is_full, "{cause:?}");
        }
    }
}
