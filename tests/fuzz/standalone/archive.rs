//! Fuzzes the agent's tar reader, which unpacks each input into a volume in a temporary directory.
//!
//! Nothing outside the volume may change. If the reader accepts an archive, the archive must give
//! the same files after it is compressed or packed again. The reader must reject the archive if its
//! last byte is missing.

#[path = "../../../agent/src/volume/archive/mod.rs"]
#[expect(dead_code, unused_imports, reason = "only packing and unpacking read foreign input")]
mod product;

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use flate2::Compression;
use flate2::read::GzEncoder;
use rustix::fs::{FileType, Mode, OFlags, openat, readlinkat};
use skiff_util::files::tree::{Entry, walk};

const TAR_BLOCK_BYTES: usize = 512;
/// The path of the volume inside its temporary directory.
const VOLUME: &str = "a/a/a";
/// The number of directory levels between the volume and the temporary directory.
const VOLUME_DEPTH: usize = 3;

/// Checks the tar reader with one input. Returns whether the reader accepts the input.
pub fn check(data: &[u8]) -> bool {
    let data = with_checksums(data);
    if !is_safe_to_unpack(&data) {
        return false;
    }
    let mut unread = data.as_slice();
    let Ok(first) = ScratchDirectory::unpack(&mut unread) else { return false };
    let whole = &data[..data.len() - unread.len()];
    let files = describe_files(&first.volume());
    assert!(ScratchDirectory::unpack(&mut &whole[..whole.len() - 1]).is_err(), "truncated");
    assert_eq!(
        product::estimate_archive_size(&first.volume()).expect("a size") == 0,
        files.is_empty()
    );

    let mut zipped = BufReader::with_capacity(61, GzEncoder::new(whole, Compression::fast()));
    assert_eq!(
        describe_files(&ScratchDirectory::unpack(&mut zipped).expect("compressed").volume()),
        files
    );

    let mut packed = Vec::new();
    let mut send = |piece: bytes::Bytes| packed.write_all(&piece);
    let mut packer = product::TarArchiveWriter::new(&mut send);
    packer.add_tree(&File::open(first.volume()).expect("the volume")).expect("packed");
    packer.finish().expect("packed");
    assert_eq!(
        describe_files(
            &ScratchDirectory::unpack(&mut packed.as_slice()).expect("our own").volume()
        ),
        files
    );
    true
}

/// Returns valid archives, which GNU tar creates in several formats.
pub fn seeds() -> Vec<Vec<u8>> {
    let trees = [
        "mkdir d; echo a > d/f; ln d/f hard; mkfifo pipe",
        "ln -s .. a; mkdir b; echo a > b/kept; ln -s ../kept c",
        "long=$(printf %0120d 0); echo a > $long; ln -s $long link",
        "truncate -s 1M sparse; echo a >> sparse",
    ];
    let formats =
        ["gnu", "posix", "posix --pax-option=SCHILY.xattr.other.a:=b,comment=c,globexthdr.name=g"];
    let pack = |tree: &str, format: &str| {
        let dir = tempfile::tempdir().expect("a directory");
        let script = format!("{tree}; tar -cS -b1 --sort=name -H {format} .");
        let made = Command::new("sh").args(["-ec", &script]).current_dir(&dir).output();
        made.ok().filter(|made| made.status.success()).expect("GNU tar").stdout
    };
    trees.iter().flat_map(|tree| formats.map(|format| pack(tree, format))).collect()
}

/// A temporary directory that contains a volume, and a file outside the volume that must not
/// change.
struct ScratchDirectory(PathBuf);

impl ScratchDirectory {
    fn unpack(archive: &mut dyn BufRead) -> io::Result<Self> {
        let scratch = Self(tempfile::tempdir().expect("a directory").keep());
        let volume = scratch.volume();
        let outside_file = scratch.volume().with_file_name("kept");
        fs::create_dir_all(&volume).and_then(|()| fs::write(&outside_file, "kept")).expect("files");
        let outside = || {
            let paths = outside_file.ancestors().take(VOLUME_DEPTH + 1);
            Vec::from_iter(paths.map(|path| {
                let stat = path.symlink_metadata().expect("still there");
                let content = (fs::read(path).ok(), fs::read_dir(path).map_or(0, Iterator::count));
                (
                    stat.ino(),
                    stat.mode(),
                    stat.uid(),
                    stat.gid(),
                    stat.nlink(),
                    stat.mtime(),
                    content,
                )
            }))
        };
        let before = outside();
        let unpacked =
            product::unpack(archive, &File::open(volume).expect("the volume"), &mut |_| Ok(()));
        assert_eq!(outside(), before, "a change outside the volume");
        unpacked.map(|_| scratch)
    }

    fn volume(&self) -> PathBuf {
        self.0.join(VOLUME)
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        skiff_util::files::remove_tree(&self.0).expect("removable");
    }
}

/// Returns the input with correct checksums in its tar headers, because a fuzzer would hardly ever
/// find them.
fn with_checksums(data: &[u8]) -> Vec<u8> {
    let mut data = data.to_vec();
    let (blocks, _rest) = data.as_chunks_mut::<TAR_BLOCK_BYTES>();
    for block in blocks.iter_mut().filter(|block| block[257] == b'u') {
        block[148..156].fill(b' ');
        let sum: u32 = block.iter().copied().map(u32::from).sum();
        block[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    }
    data
}

/// Returns whether the input is safe to unpack, because even a faulty reader would stay inside the
/// temporary directory. The input must not be compressed (which would hide its paths), must have no
/// absolute path, and may have only a few `..`.
fn is_safe_to_unpack(data: &[u8]) -> bool {
    let count = |pair: &[u8]| data.windows(2).filter(|found| *found == pair).count();
    let is_absolute =
        |block: &[u8]| [0, 157, 345].iter().any(|offset| block.get(*offset) == Some(&b'/'));
    data.first() != Some(&0x1f)
        && !data.chunks(TAR_BLOCK_BYTES).any(is_absolute)
        && count(b"=/") == 0
        && count(b"..") <= VOLUME_DEPTH
}

/// Returns the metadata and the first 16 KiB of each file below `root`.
fn describe_files(root: &Path) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    let add = |entry: &Entry<'_>| {
        let Entry { parent, name, stat } = entry;
        let mut content = Vec::new();
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::Symlink => content = readlinkat(parent, *name, Vec::new())?.into_bytes(),
            FileType::RegularFile => {
                let file = File::from(openat(parent, *name, OFlags::RDONLY, Mode::empty())?);
                file.take(16 << 10).read_to_end(&mut content)?;
            }
            _ => {}
        }
        // Ignore the time of a directory. If the archive has no entry for a directory, the
        // directory gets the time at which it was unpacked.
        let data = (!entry.is_dir()).then_some((stat.st_size, stat.st_mtime, stat.st_mtime_nsec));
        let inode = (stat.st_mode, stat.st_uid, stat.st_gid, stat.st_nlink, stat.st_rdev);
        files.push((format!("{name:?} {inode:?} {data:?}"), content));
        Ok(true)
    };
    walk(root, add, |_, _| Ok(())).expect("readable");
    files.sort();
    files
}
