//! Packs a directory tree into a tar archive, and unpacks such an archive.
//!
//! Owners, modes, timestamps, extended attributes, links, the holes of sparse files, and special
//! files are preserved. Sockets and SELinux labels are not. The trees and archives come from
//! containers and users, so neither packing nor unpacking follows a symbolic link.
//!
//! The `tar` crate is used only for the header blocks. Its reader has three problems: it accepts a
//! truncated archive as complete, splits binary attributes at line feeds, and does not support
//! POSIX sparse files.

mod header;
mod pack;
mod snapshot;
mod unpack;
mod walk;

use std::fs::File;
use std::io::{self, BufReader, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{Mode, OFlags, mkdirat, openat};
use rustix::io::Errno;

pub(super) use pack::{TarArchiveWriter, estimate_archive_size};
pub(super) use snapshot::{Round, TreeSnapshot};
pub(super) use unpack::unpack;

/// Copies the tree `from` into the new directory `to`. The copy fails if the tree changes
/// meanwhile. The file system may also refuse some metadata. `error_policy` decides whether the
/// copy then fails.
pub(super) fn copy_tree(
    from: &File,
    to: &File,
    error_policy: unpack::MetadataErrorPolicy,
) -> io::Result<()> {
    let (reader, mut writer) = io::pipe()?;
    let pack = move || {
        let mut send = |piece: bytes::Bytes| writer.write_all(&piece);
        let mut packer = TarArchiveWriter::new(&mut send);
        packer.add_tree(from)?;
        packer.finish()
    };
    std::thread::scope(|scope| {
        let packing = std::thread::Builder::new().spawn_scoped(scope, pack)?;
        let unpacked = unpack::unpack_tar(&mut BufReader::new(reader), to, error_policy);
        match packing.join() {
            Ok(Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
            _ => unpacked.map(drop),
        }
    })
}

/// Opens directories below a root directory, one path component at a time. In this way, no symbolic
/// link is followed and no path is too long. The most recently opened directory is kept open for
/// the next call.
struct DirectoryOpener<'a> {
    root: &'a File,
    last_opened: Option<(Vec<u8>, OwnedFd)>,
}

/// Says what a [`DirectoryOpener`] does about directories that do not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfMissing {
    Create,
    Fail,
}

impl<'a> DirectoryOpener<'a> {
    fn new(root: &'a File) -> Self {
        Self { root, last_opened: None }
    }

    /// Opens the directory `path`, which must contain no `..` and must end with a slash.
    fn open(&mut self, path: &[u8], if_missing: IfMissing) -> io::Result<BorrowedFd<'_>> {
        let (opened_length, mut current_dir) = match self.last_opened.take() {
            Some((last, dir)) if path.starts_with(&last) => (last.len(), dir),
            _ => (0, OwnedFd::from(self.root.try_clone()?)),
        };
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        for name in path_components(&path[opened_length..]) {
            current_dir = match openat(&current_dir, name, flags, Mode::empty()) {
                Err(Errno::NOENT) if if_missing == IfMissing::Create => {
                    mkdirat(&current_dir, name, Mode::from_raw_mode(0o755))?;
                    openat(&current_dir, name, flags, Mode::empty())?
                }
                opened => opened?,
            };
        }
        let (_, current_dir) = &*self.last_opened.insert((path.to_vec(), current_dir));
        Ok(current_dir.as_fd())
    }
}

/// Splits a path into its components, and skips empty components and `.`.
fn path_components(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."))
}

/// Returns whether an extended attribute is part of a file's data and must be copied. SELinux
/// labels are not copied, because they belong to the machine. Unknown namespaces are skipped,
/// because archives from other systems have attribute names that Linux rejects.
fn is_preserved_attribute(name: &[u8]) -> bool {
    let namespaces = ["user.", "trusted.", "security.", "system.posix_acl_"];
    name != b"security.selinux"
        && namespaces.iter().any(|namespace| name.starts_with(namespace.as_bytes()))
}

/// Adds a file's path to an error.
fn error_with_path(path: &[u8], error: &io::Error) -> io::Error {
    let truncated = String::from_utf8_lossy(&path[..path.len().min(200)]);
    io::Error::new(error.kind(), format!("{truncated:?}: {error}"))
}

#[cfg(test)]
mod tests;
