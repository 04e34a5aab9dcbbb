//! Reads and writes the files that contain keys and certificates. Each write is atomic, and private
//! keys get the file mode 0600. See [`skiff_util::files`].

use std::{fs, io, os::unix::fs::DirBuilderExt, path::Path};

pub use skiff_util::files::Access;

use super::PkiError;

/// Creates `dir` with mode 0700 if it is missing.
pub fn ensure_dir(dir: &Path) -> Result<(), PkiError> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(file_error_mapper(dir))
}

/// Replaces the content of `path`.
pub fn write(path: &Path, content: &[u8], access: Access) -> Result<(), PkiError> {
    skiff_util::files::replace(path, content, access).map_err(file_error_mapper(path))
}

/// Reads a text file. Returns `None` if the file does not exist.
pub fn read(path: &Path) -> Result<Option<String>, PkiError> {
    unless_missing(path, fs::read_to_string(path))
}

/// Reads a file. Returns `None` if the file does not exist.
pub(crate) fn read_bytes(path: &Path) -> Result<Option<Vec<u8>>, PkiError> {
    unless_missing(path, fs::read(path))
}

fn unless_missing<T>(path: &Path, read: io::Result<T>) -> Result<Option<T>, PkiError> {
    match read {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error_mapper(path)(error)),
    }
}

fn file_error_mapper(path: &Path) -> impl Fn(io::Error) -> PkiError + '_ {
    move |source| PkiError::File { path: path.to_owned(), source }
}
