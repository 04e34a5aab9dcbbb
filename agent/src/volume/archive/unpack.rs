//! Unpacks an archive into a new directory, and never writes outside that directory.
//!
//! A path is rejected if it contains `..` or leads through a symbolic link. As with `tar`, a
//! leading slash is dropped, and a later file replaces an earlier file with the same name.

use std::convert::identity;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt, fchown};

use flate2::bufread::MultiGzDecoder;
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use tar::EntryType;

use super::header::{ArchiveMember, NANOS_PER_SECOND, skip_padding};
use super::{DirectoryOpener, IfMissing, error_with_path, is_preserved_attribute, path_components};

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The interval in bytes for flushing an unpacked file. After each interval, the kernel is asked to
/// start writing the data to disk. So the disk works while more data arrives.
const WRITE_BACK_BYTES: u64 = 8 << 20;

/// Unpacks a tar or tar.gz archive into `root`, and returns whether the archive has any member.
/// After an error, the content of `root` is incomplete.
///
/// `count_bytes` is called regularly with the number of newly unpacked bytes. It can stop the
/// unpacking by returning an error.
pub(crate) fn unpack(
    input: &mut dyn BufRead,
    root: &File,
    count_bytes: &mut dyn FnMut(u64) -> io::Result<()>,
) -> io::Result<bool> {
    let mut magic = [0; 2];
    let unpacked = input.read_exact(&mut magic).and_then(|()| {
        let mut input = Read::chain(magic.as_slice(), input);
        if magic != GZIP_MAGIC {
            return unpack_tar(
                &mut MeteredReader { input: &mut input, unreported_bytes: 0, count_bytes },
                root,
                identity,
            );
        }
        let mut decompressed = BufReader::with_capacity(256 << 10, MultiGzDecoder::new(input));
        let has_members = unpack_tar(
            &mut MeteredReader { input: &mut decompressed, unreported_bytes: 0, count_bytes },
            root,
            identity,
        )?;
        // Read to the end, because the gzip checksum comes last. BSD tar adds padding after the
        // compressed data. The padding causes an error about an invalid header, so ignore that
        // error.
        match io::copy(&mut decompressed, &mut io::sink()) {
            Err(error) if error.to_string() != "invalid gzip header" => Err(error),
            _ => Ok(has_members),
        }
    });
    unpacked.map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "the archive is truncated"),
        _ => error,
    })
}

/// A reader of a tar archive that regularly reports how many bytes were consumed. It reports after
/// every 128 KiB, which can contain at most 256 members.
struct MeteredReader<'a> {
    input: &'a mut dyn BufRead,
    unreported_bytes: u64,
    count_bytes: &'a mut dyn FnMut(u64) -> io::Result<()>,
}

impl BufRead for MeteredReader<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.unreported_bytes >= 128 << 10 {
            (self.count_bytes)(std::mem::take(&mut self.unreported_bytes))?;
        }
        self.input.fill_buf()
    }

    fn consume(&mut self, count: usize) {
        self.unreported_bytes += count as u64;
        self.input.consume(count);
    }
}

impl Read for MeteredReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?.read(buffer).inspect(|count| self.consume(*count))
    }
}

/// A function that receives the result of setting a file's owner, mode, time or attribute. It
/// returns an error if that failure must stop the unpacking.
pub(super) type MetadataErrorPolicy = fn(io::Result<()>) -> io::Result<()>;

/// Unpacks an uncompressed tar archive into `root`, and returns whether the archive has any member.
pub(super) fn unpack_tar(
    input: &mut dyn BufRead,
    root: &File,
    error_policy: MetadataErrorPolicy,
) -> io::Result<bool> {
    // Make the root directory private during the unpacking. Otherwise, another user could replace a
    // file between its creation and the change of its mode.
    let before = root.metadata()?;
    error_policy(fchown(root, Some(nix::unistd::geteuid().as_raw()), None))?;
    error_policy(fs::fchmod(root, Mode::RWXU).map_err(Into::into))?;
    let mut directories = DirectoryOpener::new(root);
    let mut pending_dirs = Vec::new();
    let mut has_members = false;
    while let Some(member) = ArchiveMember::decode(input)? {
        has_members = true;
        let failed = |error: io::Error| error_with_path(&member.path, &error);
        let (parent, name) = split_parent_and_name(&member.path).map_err(failed)?;
        if member.kind.is_dir() {
            let path = [parent.as_slice(), name, b"/"].concat();
            directories.open(&path, IfMissing::Create).map_err(failed)?;
            pending_dirs.push((path, member));
            continue;
        }
        let dir = directories.open(&parent, IfMissing::Create).map_err(failed)?;
        match create_file_from_archive(&member, dir, name, root, input, error_policy) {
            // If a file is listed twice on its command line, GNU tar stores a hard link from the
            // file to itself. Ignore that link.
            Err(_) if member.kind.is_hard_link() && member.link == member.path => {}
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                fs::unlinkat(dir, name, AtFlags::empty()).map_err(|error| failed(error.into()))?;
                create_file_from_archive(&member, dir, name, root, input, error_policy)
                    .map_err(failed)?;
            }
            created => created.map_err(failed)?,
        }
    }
    // Set the metadata of directories last. Otherwise, creating files would change the directories'
    // times, and the new files would inherit the directories' ACLs.
    error_policy(fchown(root, Some(before.uid()), None))?;
    error_policy(root.set_permissions(before.permissions()))?;
    for (path, member) in &pending_dirs {
        let dir = directories.open(path, IfMissing::Fail)?;
        set_metadata(member, dir, b".", error_policy)
            .map_err(|error| error_with_path(path, &error))?;
    }
    Ok(has_members)
}

/// Splits a path into its parent directory, which ends with a slash, and its last component. Fails
/// if the path contains `..`.
fn split_parent_and_name(path: &[u8]) -> io::Result<(Vec<u8>, &[u8])> {
    let mut parent = Vec::new();
    let mut last = b".".as_slice();
    for name in path_components(path) {
        if name == b".." {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                "a path in the archive must not contain `..`",
            ));
        }
        parent.extend_from_slice(last);
        parent.push(b'/');
        last = name;
    }
    Ok((parent, last))
}

/// Creates the file for an archive member that is not a directory. Fails if the name already
/// exists. In that case nothing is read from `input`, so the caller can try again.
fn create_file_from_archive(
    member: &ArchiveMember,
    dir: BorrowedFd<'_>,
    name: &[u8],
    root: &File,
    input: &mut dyn BufRead,
    error_policy: MetadataErrorPolicy,
) -> io::Result<()> {
    let private = Mode::RUSR | Mode::WUSR;
    let device = fs::makedev(member.device.0, member.device.1);
    match member.kind {
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            write_file_data(member, &File::from(fs::openat(dir, name, flags, private)?), input)?;
        }
        EntryType::Link => {
            let (parent, target_name) = split_parent_and_name(&member.link)?;
            let mut directories = DirectoryOpener::new(root);
            fs::linkat(
                directories.open(&parent, IfMissing::Fail)?,
                target_name,
                dir,
                name,
                AtFlags::empty(),
            )?;
            return Ok(());
        }
        EntryType::Symlink => fs::symlinkat(member.link.as_slice(), dir, name)?,
        EntryType::Fifo => fs::mknodat(dir, name, FileType::Fifo, private, 0)?,
        EntryType::Char => fs::mknodat(dir, name, FileType::CharacterDevice, private, device)?,
        EntryType::Block => fs::mknodat(dir, name, FileType::BlockDevice, private, device)?,
        _ => return Err(io::Error::other("incremental and split archives are not supported")),
    }
    set_metadata(member, dir, name, error_policy)
}

fn write_file_data(member: &ArchiveMember, file: &File, input: &mut dyn BufRead) -> io::Result<()> {
    for (mut offset, mut bytes_left) in member.extents.iter().copied() {
        while bytes_left > 0 {
            let data = input.fill_buf()?;
            let count = bytes_left.min(data.len() as u64);
            if count == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            file.write_all_at(&data[..count as usize], offset)?;
            input.consume(count as usize);
            if offset % WRITE_BACK_BYTES + count >= WRITE_BACK_BYTES {
                // This is only a hint to start writing to disk, so errors are ignored. The caller
                // syncs the files later.
                let _ = fs::fadvise(file, 0, None, fs::Advice::DontNeed);
            }
            offset += count;
            bytes_left -= count;
        }
    }
    if member.stored_bytes() != member.size {
        file.set_len(member.size)?;
    }
    skip_padding(input, member.stored_bytes())
}

/// Sets a file's owner, extended attributes, mode and times. The owner is set first, because
/// changing it clears the set-user-ID bit and the file's capabilities.
fn set_metadata(
    member: &ArchiveMember,
    dir: BorrowedFd<'_>,
    name: &[u8],
    error_policy: MetadataErrorPolicy,
) -> io::Result<()> {
    let apply_policy = |result: rustix::io::Result<()>| error_policy(result.map_err(Into::into));
    let user = Uid::from_raw(member.owner.0);
    let group = Gid::from_raw(member.owner.1);
    apply_policy(fs::chownat(dir, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW))?;
    for (key, value) in member.attributes.iter().filter(|(key, _)| is_preserved_attribute(key)) {
        let path = [format!("/proc/self/fd/{}/", dir.as_raw_fd()).as_bytes(), name].concat();
        apply_policy(fs::lsetxattr(path, key.as_slice(), value, fs::XattrFlags::empty()))
            .map_err(|error| error_with_path(key, &error))?;
    }
    if !member.kind.is_symlink() {
        // Change the mode through a file descriptor, because root in a pod could replace the file
        // with a symbolic link.
        let file = fs::openat(
            dir,
            name,
            OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        apply_policy(fs::chmod(path, Mode::from_raw_mode(member.mode)))?;
    }
    let time = |nanos: i128| Timespec {
        tv_sec: nanos.div_euclid(NANOS_PER_SECOND) as _,
        tv_nsec: nanos.rem_euclid(NANOS_PER_SECOND) as _,
    };
    let times =
        Timestamps { last_access: time(member.accessed), last_modification: time(member.modified) };
    apply_policy(fs::utimensat(dir, name, &times, AtFlags::SYMLINK_NOFOLLOW))
}
