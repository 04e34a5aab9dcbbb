//! Reads a backup file without unpacking it.
//!
//! A plain backup contains only the API objects. A backup with volumes is a tar file with these
//! members:
//!
//! | member | content |
//! |---|---|
//! | `volumes/NAME.tar.gz` | The files of a PersistentVolume. gzip provides the checksum. A member of zero bytes means that the volume has no files. |
//! | `volumes/removed` | No useful data. This member takes the place of a volume that was removed from an old backup. |
//! | `objects` | A plain backup. This member comes last, so a truncated file lacks it. |

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Take};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use flate2::read::GzDecoder;
use jiff::Timestamp;
use skiff_util::files::room::Thresholds;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio_util::either::Either;

use crate::backup::volumes::replacement::tar_has_files;

/// The name of the tar member that contains the plain backup of the API objects.
pub(crate) const OBJECTS_MEMBER: &str = "objects";
/// The suffix of the file name of a volume's archive.
pub(crate) const SUFFIX: &str = ".tar.gz";
/// A tar file without members. This is the archive of a volume that has no directory on its node.
const EMPTY_TAR: &[u8] = &[0; 1024];
/// A backup is a tar file with one entry for each volume. When a volume is removed from an old
/// backup, its entry is renamed to this name.
pub(crate) const REMOVED_MEMBER: &str = "volumes/removed";
/// The size of a tar block in bytes. The header before each member takes one block.
pub(crate) const BLOCK_SIZE: u64 = 512;

/// Returns the name of the tar member that contains the files of a volume.
pub(crate) fn volume_member_name(volume: &str) -> String {
    format!("volumes/{volume}{SUFFIX}")
}

/// Whether the file is a backup with volumes, as opposed to a plain backup of only the API objects.
pub fn has_volumes(file: &Path) -> bool {
    let mut start = [0; 8];
    let is_read = file.is_file()
        && File::open(file).and_then(|file| file.read_exact_at(&mut start, 0)).is_ok();
    is_read && matches!(&start, b"volumes/" | b"objects\0")
}

/// The positions of the tar members in a backup file. A plain backup is not a tar file, so it has
/// no members.
#[derive(Default)]
pub(crate) struct Archive {
    pub(crate) volumes: BTreeMap<String, TarMember>,
    objects: Option<TarMember>,
    /// The time when the API objects were saved. Copying the file does not change this time.
    pub(crate) time: Option<Timestamp>,
    /// The tar entries of the volumes that have been removed from this backup. They all have the
    /// name [`REMOVED_MEMBER`].
    pub(crate) removed: Vec<TarMember>,
    /// Whether a tar header is damaged, so that a member may be missing from this list.
    pub(crate) has_gap: bool,
}

impl Archive {
    /// Finds the members of a backup by reading only the tar headers. If a header is damaged, this
    /// searches the following blocks for the next valid header.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let mut archive = Self::default();
        let mut offset = 0;
        let mut file = File::open(path)?;
        let end = if has_volumes(path) { file.metadata()?.len() } else { 0 };
        while offset < end {
            file.seek(SeekFrom::Start(offset))?;
            let mut tar = tar::Archive::new(&file);
            let Some(Ok(entry)) = tar.entries()?.next() else {
                archive.has_gap |= archive.objects.is_none();
                offset += BLOCK_SIZE;
                continue;
            };
            let start = offset + entry.raw_file_position();
            let length = entry.size();
            if length > end.saturating_sub(start) {
                break;
            }
            let member = TarMember { path: path.into(), start, length };
            let name = entry.path()?;
            let is_removed = name == Path::new(REMOVED_MEMBER);
            let name = name.file_name().unwrap_or_default().to_string_lossy();
            if let Some(volume) = name.strip_suffix(SUFFIX) {
                archive.volumes.insert(volume.into(), member);
            } else if name == OBJECTS_MEMBER {
                archive.objects = Some(member);
                let seconds = entry.header().mtime().ok().map(u64::cast_signed);
                archive.time = seconds.and_then(|seconds| Timestamp::from_second(seconds).ok());
            } else if is_removed {
                archive.removed.push(member);
            }
            offset = start + length.next_multiple_of(BLOCK_SIZE);
        }
        Ok(archive)
    }

    /// Returns the archive of a volume, or `None` if the archive is missing or has no files. An
    /// archive without files must not count as a replacement for an older copy.
    pub(crate) fn non_empty_archive_of(&self, volume: &str) -> Option<&TarMember> {
        self.volumes.get(volume).filter(|member| member.has_files().unwrap_or(true))
    }

    /// Returns the tar entry that contains the backup's API objects, or `None` if the backup file
    /// is truncated.
    pub(crate) fn objects_member(&self) -> Option<&TarMember> {
        self.objects.as_ref()
    }

    /// Opens the API objects in the backup file `path`, without the files of any volumes.
    ///
    /// If the backup also contains volumes, the objects are first copied into a temporary file.
    /// That file has no name, so an interrupted command cannot leave it behind.
    pub(crate) fn open_plain_backup(&self, path: &Path) -> anyhow::Result<File> {
        if !has_volumes(path) {
            return Ok(File::open(path)?);
        }
        let member =
            self.objects.as_ref().context("this backup is truncated: use another backup")?;
        let dir = std::env::temp_dir();
        let beside_backup = std::path::absolute(path)?.with_file_name("");
        let copy = copy_to_first_with_room(member, &dir, &beside_backup);
        copy.with_context(|| {
            format!("cannot unpack the backup's objects in $TMPDIR, {}", dir.display())
        })
    }
}

/// Copies `member` to a file without a name. If neither directory has room, the file is in memory,
/// because old backups must be read before they can be deleted from a full disk.
fn copy_to_first_with_room(member: &TarMember, first: &Path, second: &Path) -> io::Result<File> {
    let copy_to = |dir: &Path| -> io::Result<File> {
        Thresholds::around(dir).room_for_objects(dir)?.check(member.length)?;
        let mut copy = tempfile::tempfile_in(dir)?;
        io::copy(&mut member.open()?, &mut copy).map(|_| copy)
    };
    copy_to(first).or_else(|first_error| {
        let copy = copy_to(second).or_else(|_| copy_to(Path::new("/dev/shm")));
        copy.or(Err(first_error))
    })
}

/// Returns a path that lets this process open `file` again, even if the file has no name.
pub(crate) fn proc_fd_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// The location of a tar member's content: a range of bytes in the file at `path`.
#[derive(Clone)]
pub(crate) struct TarMember {
    pub(crate) path: PathBuf,
    pub(crate) start: u64,
    pub(crate) length: u64,
}

impl TarMember {
    pub(crate) fn open(&self) -> io::Result<Take<File>> {
        let mut file = File::open(&self.path)?;
        file.seek(SeekFrom::Start(self.start))?;
        Ok(file.take(self.length))
    }

    /// Opens a volume's archive, so that it can be sent to an agent. If the backup contains zero
    /// bytes for the volume, the reader returns an empty tar file instead.
    pub(crate) fn open_for_import(&self) -> io::Result<impl AsyncRead + Unpin + use<>> {
        let file = tokio::fs::File::from_std(self.open()?.into_inner()).take(self.length);
        Ok(if self.length == 0 { Either::Left(EMPTY_TAR) } else { Either::Right(file) })
    }

    /// Checks a volume's archive against its gzip checksum. Returns the unpacked size of the
    /// archive.
    pub(crate) fn verify_checksum(&self, progress: &dyn Fn(u64)) -> io::Result<u64> {
        let mut tar = GzDecoder::new(self.open()?);
        let mut buffer = vec![0; 256 << 10];
        let mut size = 0;
        while self.length > 0
            && let count @ 1.. = tar.read(&mut buffer)?
        {
            size += count as u64;
            progress(self.length - tar.get_ref().limit());
        }
        Ok(size)
    }

    /// Whether a volume's archive contains anything but directories.
    pub(crate) fn has_files(&self) -> io::Result<bool> {
        Ok(self.length > 0 && tar_has_files(GzDecoder::new(self.open()?)))
    }

    /// Whether a volume's archive contains nothing except the root directory of the volume. This is
    /// also true for an archive of zero bytes.
    pub(crate) fn is_archive_of_empty_volume(&self) -> io::Result<bool> {
        let mut tar = tar::Archive::new(GzDecoder::new(self.open()?));
        if self.length == 0 {
            return Ok(true);
        }
        let mut entries = tar.entries()?;
        Ok(entries.all(|entry| entry.is_ok_and(|entry| matches!(&*entry.path_bytes(), b"./"))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_objects_can_be_read_if_no_disk_takes_their_copy() {
        let backup = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(backup.path(), "header objects").unwrap();
        let member = TarMember { path: backup.path().into(), start: 7, length: 7 };
        let unusable = backup.path().join("no directory");
        let copy = copy_to_first_with_room(&member, &unusable, &unusable).unwrap();
        assert_eq!(std::fs::read_to_string(proc_fd_path(&copy)).unwrap(), "objects");
    }
}
