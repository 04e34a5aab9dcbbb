//! Reads files that may be missing.

use std::io;
use std::path::Path;

use anyhow::Context;

/// Converts the result of reading `path` to `None` if the file does not exist. Adds the path to any
/// other error.
pub(super) fn none_if_not_found<T>(path: &Path, read: io::Result<T>) -> anyhow::Result<Option<T>> {
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}
