//! Image volumes: unpacks an image into a directory.
//!
//! The image arrives as a tar archive in the format of `docker save`. Its layers are unpacked on
//! top of each other. This works with every container engine and storage driver. It also shows only
//! the image's own files. In contrast, the engine adds files to every container, even if the
//! container never starts. The disadvantage is that every pod needs a copy on disk.
//!
//! The image is untrusted. So nothing is written outside the directory, and set-user-ID bits are
//! dropped. Only files, directories and links are unpacked.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::ErrorKind::{InvalidInput, NotFound};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::lchown;
use std::path::{Component, Path, PathBuf};

use flate2::read::MultiGzDecoder;
use futures::TryStreamExt;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use serde_json::Value;
use skiff_util::files::remove_tree;
use tokio::io::AsyncWriteExt;

use super::mounts::ensure_dir;
use super::{run_blocking, volume_path};
use crate::runtime::Tar;

/// The name prefix of a whiteout. A whiteout is a layer's entry that deletes a file of a lower
/// layer.
const WHITEOUT_PREFIX: &[u8] = b".wh.";
/// The name of an opaque whiteout. This entry hides everything that lower layers have in its
/// directory.
const OPAQUE_WHITEOUT: &[u8] = b".wh..wh..opq";
/// The maximum number of symbolic links that are followed in one path. Linux has the same limit.
const MAX_LINKS: u8 = 40;

/// An image volume that is not unpacked yet.
#[derive(Debug, PartialEq)]
pub(super) struct ImageVolumeNotUnpacked {
    pub(super) destination: PathBuf,
}

/// Returns the directory of an image volume that is already unpacked. Otherwise, the error contains
/// the directory into which to unpack the image.
pub(super) fn find_unpacked_volume(
    pod_dir: &Path,
    volume: &str,
) -> Result<PathBuf, ImageVolumeNotUnpacked> {
    let dir = volume_path(pod_dir, volume);
    if dir.is_dir() { Ok(dir) } else { Err(ImageVolumeNotUnpacked { destination: dir }) }
}

/// Unpacks the image into `dir`. The directory appears only after it is complete.
pub(super) async fn unpack_image(mut tar: Tar, dir: &Path) -> io::Result<()> {
    // The temporary names begin with a dot, so they cannot collide with the name of a volume.
    let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let tar_path = dir.with_file_name(format!(".{name}.tar"));
    let temporary_dir = dir.with_file_name(format!(".{name}"));
    if let Some(parent) = dir.parent() {
        let parent = parent.to_owned();
        run_blocking(move || ensure_dir(&parent, 0o755)).await?;
    }
    let mut file = tokio::fs::File::create(&tar_path).await?;
    while let Some(chunk) = tar.try_next().await.map_err(io::Error::other)? {
        file.write_all(&chunk).await?;
    }
    file.flush().await?;
    drop(file);
    let dir = dir.to_owned();
    run_blocking(move || {
        remove_tree(&temporary_dir)?;
        ensure_dir(&temporary_dir, 0o755)?;
        unpack_layers(&tar_path, &temporary_dir)?;
        fs::remove_file(&tar_path)?;
        fs::rename(&temporary_dir, &dir)
    })
    .await
}

/// Unpacks all layers of a saved image into `root`.
fn unpack_layers(tar_path: &Path, root: &Path) -> io::Result<()> {
    let mut file = File::open(tar_path)?;
    let index = TarIndex::from_tar_file(&mut file)?;
    let manifest: Value = serde_json::from_reader(index.open_entry(&file, "manifest.json")?)?;
    let layers = manifest[0]["Layers"]
        .as_array()
        .ok_or_else(|| invalid_image_error("its manifest lists no layers"))?;
    for layer in layers.iter().filter_map(Value::as_str) {
        let mut reader = BufReader::new(index.open_entry(&file, layer)?);
        let mut magic = [0; 4];
        let magic_length = reader.read(&mut magic)?;
        let layer_stream = (&magic[..magic_length]).chain(reader);
        match magic {
            [0x1f, 0x8b, ..] => apply_layer(MultiGzDecoder::new(layer_stream), root)?,
            [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => apply_layer(
                MultiFrameZstdReader { packed: layer_stream, frame: FrameDecoder::new() },
                root,
            )?,
            _ => apply_layer(layer_stream, root)?,
        }
    }
    Ok(())
}

/// A reader that decodes all frames of a zstd stream. The reader of the `ruzstd` crate stops after
/// the first frame.
struct MultiFrameZstdReader<R> {
    packed: R,
    frame: FrameDecoder,
}

impl<R: BufRead> Read for MultiFrameZstdReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Self { packed, frame } = self;
        while frame.can_collect() == 0 {
            let step = if !frame.is_finished() {
                frame.decode_blocks(&mut *packed, BlockDecodingStrategy::UptoBlocks(1)).map(drop)
            } else if packed.fill_buf()?.is_empty() {
                return Ok(0);
            } else {
                frame.init(&mut *packed)
            };
            match step {
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    io::copy(&mut packed.by_ref().take(length.into()), &mut io::sink())?;
                }
                step => step.map_err(io::Error::other)?,
            }
        }
        frame.read(buffer)
    }
}

fn invalid_image_error(reason: &str) -> io::Error {
    io::Error::other(format!("cannot unpack the image: {reason}"))
}

/// The position and size of each entry in a tar archive, by the entry's name.
struct TarIndex {
    offsets_and_sizes: HashMap<PathBuf, (u64, u64)>,
    /// The target of each link in the tar archive, by the link's name. In a container image's
    /// archive, a layer's file can be a link to another file there.
    links: HashMap<PathBuf, PathBuf>,
}

impl TarIndex {
    fn from_tar_file(file: &mut File) -> io::Result<Self> {
        let mut offsets_and_sizes = HashMap::new();
        let mut links = HashMap::new();
        for entry in tar::Archive::new(file).entries_with_seek()? {
            let entry = entry?;
            let path = entry.path()?.into_owned();
            match entry.link_name()? {
                Some(target) => {
                    links.insert(
                        path.clone(),
                        normalize_path(&path.with_file_name(target.as_ref())),
                    );
                }
                None => {
                    offsets_and_sizes.insert(path, (entry.raw_file_position(), entry.size()));
                }
            }
        }
        Ok(Self { offsets_and_sizes, links })
    }

    fn open_entry<'a>(&self, mut file: &'a File, name: &str) -> io::Result<io::Take<&'a File>> {
        let path = Path::new(name);
        let path = self.links.get(path).map_or(path, PathBuf::as_path);
        let (start, size) = self.offsets_and_sizes.get(path).ok_or_else(|| {
            invalid_image_error(&format!("{name} is missing from the image's archive"))
        })?;
        file.seek(SeekFrom::Start(*start))?;
        Ok(file.take(*size))
    }
}

/// Resolves `.` and `..` in the path without accessing the disk. The result has no leading slash.
pub(super) fn normalize_path(path: &Path) -> PathBuf {
    let mut parts = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => {
                parts.pop();
            }
            Component::Normal(name) => parts.push(name),
            _ => {}
        }
    }
    parts
}

/// Unpacks one layer on top of the files that `root` already contains.
fn apply_layer(layer: impl Read, root: &Path) -> io::Result<()> {
    let can_change_owner = nix::unistd::geteuid().is_root();
    let mut archive = tar::Archive::new(layer);
    archive.set_preserve_permissions(false);
    let mut written = BTreeSet::new();
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let Some(target) = entry_path_inside_root(root, &path)? else { continue };
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        if name == OPAQUE_WHITEOUT {
            remove_lower_layer_files(target.parent().unwrap_or(root), &written)?;
            continue;
        }
        if let Some(deleted_name) = name.strip_prefix(WHITEOUT_PREFIX) {
            // A file named `.wh.NAME` in an image layer means that `NAME` must be deleted. The
            // prefix `.wh.` is ASCII, so removing it cannot damage the encoding of `NAME`.
            let deleted_name = String::from_utf8_lossy(deleted_name);
            if !matches!(&*deleted_name, "" | "." | "..") {
                remove_tree(&target.with_file_name(&*deleted_name))?;
            }
            continue;
        }
        let kind = entry.header().entry_type();
        if !(kind.is_file() || kind.is_dir() || kind.is_symlink() || kind.is_hard_link()) {
            continue;
        }
        written.extend(target.ancestors().map(Path::to_owned));
        // The entry replaces what a lower layer has at this path, unless both are directories.
        let existing = fs::symlink_metadata(&target).ok();
        if existing.is_some_and(|existing| !(existing.is_dir() && kind.is_dir())) {
            remove_tree(&target)?;
        }
        fs::create_dir_all(target.parent().unwrap_or(root))?;
        // Create hard links here, because the `tar` crate would look for the link's source outside
        // `root`.
        if kind.is_hard_link() {
            let source = entry_path_inside_root(root, &entry.link_name()?.unwrap_or_default())?;
            fs::hard_link(
                source.ok_or_else(|| {
                    invalid_image_error("a hard link in a layer has no source file")
                })?,
                &target,
            )?;
            continue;
        }
        entry.unpack(&target)?;
        // A file's tar header may lack a user id or group id if the image was not built by Docker.
        // Use 0 (root) in that case.
        let id = |id: io::Result<u64>| id.ok().and_then(|id| u32::try_from(id).ok()).unwrap_or(0);
        let user = id(entry.header().uid());
        let group = id(entry.header().gid());
        if can_change_owner {
            lchown(&target, Some(user), Some(group))?;
        }
    }
    Ok(())
}

/// Applies an opaque whiteout: removes everything in `dir` except the paths in `written`, which
/// come from the current layer.
fn remove_lower_layer_files(dir: &Path, written: &BTreeSet<PathBuf>) -> io::Result<()> {
    // Remove the files that earlier layers of the image have put into `dir`. If `dir` does not
    // exist, there are no such files, so the error of `read_dir` is ignored.
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let entry = entry?;
        if !written.contains(&entry.path()) {
            remove_tree(&entry.path())?;
        } else if entry.file_type()?.is_dir() {
            remove_lower_layer_files(&entry.path(), written)?;
        }
    }
    Ok(())
}

/// Returns the destination of a layer's entry below `root`. Symbolic links in the parent
/// directories are resolved inside `root`. Returns `None` for the root directory itself.
fn entry_path_inside_root(root: &Path, path: &Path) -> io::Result<Option<PathBuf>> {
    let Some(parent) = path.parent() else { return Ok(None) };
    let Some(name) = path.file_name() else { return Ok(None) };
    let inside = resolve_in_container(parent, &|path| fs::read_link(root.join(path)))?;
    Ok(Some(root.join(inside).join(name)))
}

/// A function that reads a symbolic link. Its argument is the link's path, relative to a
/// container's root directory.
type ReadLink<'a> = &'a dyn Fn(&Path) -> io::Result<PathBuf>;

/// Resolves `/`, `..` and symbolic links in `path`, as they would be resolved inside a container.
/// The result is relative to the container's root directory.
pub(super) fn resolve_in_container(path: &Path, read_link: ReadLink<'_>) -> io::Result<PathBuf> {
    let mut resolved = PathBuf::new();
    let mut links_left = MAX_LINKS;
    follow_path_components(read_link, &mut resolved, path, &mut links_left).map(|()| resolved)
}

/// Follows `path` one component at a time, and updates `resolved` to the directory or file that is
/// reached.
fn follow_path_components(
    read_link: ReadLink<'_>,
    resolved: &mut PathBuf,
    path: &Path,
    links_left: &mut u8,
) -> io::Result<()> {
    for part in path.components() {
        match part {
            Component::RootDir => resolved.clear(),
            Component::ParentDir => {
                resolved.pop();
            }
            Component::Normal(name) => match read_link(&resolved.join(name)) {
                Ok(target) => {
                    *links_left = links_left.checked_sub(1).ok_or(rustix::io::Errno::LOOP)?;
                    follow_path_components(read_link, resolved, &target, links_left)?;
                }
                Err(error) if matches!(error.kind(), InvalidInput | NotFound) => {
                    resolved.push(name)
                }
                Err(error) => return Err(error),
            },
            Component::CurDir | Component::Prefix(_) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use bytes::Bytes;
    use serde_json::json;

    use super::*;

    /// An entry of a test layer. The fields are the name, the content or link target, and the mode.
    enum LayerEntry<'a> {
        File(&'a str, &'a str, u32),
        Link(&'a str, &'a str),
        HardLink(&'a str, &'a str),
        Device(&'a str),
    }

    fn build_layer(parts: &[LayerEntry<'_>]) -> Vec<u8> {
        let mut layer = tar::Builder::new(Vec::new());
        for part in parts {
            let mut header = tar::Header::new_gnu();
            let (name, content) = match part {
                LayerEntry::File(name, content, mode) => {
                    header.set_mode(*mode);
                    (*name, *content)
                }
                LayerEntry::Link(name, target) => {
                    header.set_entry_type(tar::EntryType::Symlink);
                    header.set_link_name_literal(target).unwrap();
                    (*name, "")
                }
                LayerEntry::HardLink(name, source) => {
                    header.set_entry_type(tar::EntryType::Link);
                    header.set_link_name_literal(source).unwrap();
                    (*name, "")
                }
                LayerEntry::Device(name) => {
                    header.set_entry_type(tar::EntryType::Char);
                    (*name, "")
                }
            };
            header.set_size(content.len() as u64);
            // Write the name directly, because the `tar` crate rejects paths that leave the
            // directory.
            header.as_gnu_mut().unwrap().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_cksum();
            layer.append(&header, content.as_bytes()).unwrap();
        }
        layer.into_inner().unwrap()
    }

    fn build_image_tar(layers: &[Vec<u8>]) -> Tar {
        let mut image = tar::Builder::new(Vec::new());
        let mut put = |name: &str, content: &[u8]| {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_cksum();
            image.append_data(&mut header, name, content).unwrap();
        };
        let names: Vec<_> = (0..layers.len()).map(|index| format!("{index}/layer.tar")).collect();
        for (name, layer) in names.iter().zip(layers) {
            put(name, layer);
        }
        put("manifest.json", json!([{"Layers": names}]).to_string().as_bytes());
        let bytes = image.into_inner().unwrap();
        // Deliver the archive in small chunks, as the container runtime does.
        let pieces: Vec<_> =
            bytes.chunks(700).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
        Box::pin(futures::stream::iter(pieces))
    }

    fn gzip_layer(layer: &[u8]) -> Vec<u8> {
        use std::io::Write;
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        packed.write_all(layer).unwrap();
        packed.finish().unwrap()
    }

    #[tokio::test]
    async fn layers_are_unpacked_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let lower = build_layer(&[
            LayerEntry::File("a/kept", "1", 0o4755),
            LayerEntry::File("a/gone", "1", 0o644),
            LayerEntry::File("b/old", "1", 0o644),
            LayerEntry::File("c", "1", 0o644),
            LayerEntry::Device("null"),
        ]);
        let upper = build_layer(&[
            LayerEntry::File("a/.wh.gone", "", 0o644),
            LayerEntry::File("b/.wh..wh..opq", "", 0o644),
            LayerEntry::File("b/new", "2", 0o644),
            LayerEntry::File("c", "2", 0o600),
        ]);
        assert_eq!(
            find_unpacked_volume(dir.path(), "v"),
            Err(ImageVolumeNotUnpacked { destination: dir.path().join("volumes/v") })
        );
        unpack_image(build_image_tar(&[lower, gzip_layer(&upper)]), &volume_path(dir.path(), "v"))
            .await
            .unwrap();
        let root = find_unpacked_volume(dir.path(), "v").unwrap();
        let read = |path: &str| fs::read_to_string(root.join(path)).ok();
        let all = ["a/kept", "a/gone", "b/old", "b/new", "c", "null"].map(read);
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(all, [text("1"), None, None, text("2"), text("2"), None]);
        let mode = fs::metadata(root.join("a/kept")).unwrap().permissions().mode();
        assert_eq!(mode & 0o7777, 0o755, "no set-user-id");
        assert_eq!(fs::read_dir(dir.path().join("volumes")).unwrap().count(), 1, "nothing is left");
    }

    #[tokio::test]
    async fn malicious_images_cannot_leave_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let outside = dir.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("file"), "mine").unwrap();
        let target = outside.to_str().unwrap();
        let cases = [
            vec![LayerEntry::File("../outside/file", "theirs", 0o644)],
            vec![LayerEntry::Link("out", target), LayerEntry::File("out/file", "theirs", 0o644)],
            vec![LayerEntry::Link("out", target), LayerEntry::File("out/.wh.file", "", 0o644)],
            vec![LayerEntry::Link("out", target), LayerEntry::File("out/.wh..wh..opq", "", 0o644)],
            vec![LayerEntry::File("a/.wh...", "", 0o644)],
        ];
        for (index, parts) in cases.iter().enumerate() {
            let volume = dir.path().join(format!("volumes/v{index}"));
            // Unpacking may fail, or it may write inside the volume. Both results are acceptable.
            let result = unpack_image(build_image_tar(&[build_layer(parts)]), &volume).await;
            let outside_content = fs::read_to_string(outside.join("file"));
            assert_eq!(outside_content.unwrap(), "mine", "case {index}: {result:?}");
        }
        symlink(&outside, dir.path().join("volumes/link")).unwrap();
        assert!(
            unpack_image(Box::pin(futures::stream::empty()), &dir.path().join("volumes/x"))
                .await
                .is_err()
        );
        assert!(!dir.path().join("volumes/x").exists(), "half an image is none");
    }

    #[tokio::test]
    async fn layers_of_other_builders_are_complete() {
        let whole = build_layer(&[
            LayerEntry::File("a/.early", "1", 0o644),
            LayerEntry::File("a/.wh..wh..opq", "", 0o644),
            LayerEntry::File("/absolute", "1", 0o644),
        ]);
        let zstd = |part: &[u8]| {
            let frame = ruzstd::encoding::compress_to_vec(
                part,
                ruzstd::encoding::CompressionLevel::Fastest,
            );
            [&frame[..], b"\x50\x2a\x4d\x18\x04\0\0\0skip"].concat()
        };
        for (name, layer) in [
            ("gzip members", whole.chunks(1024).flat_map(gzip_layer).collect::<Vec<_>>()),
            ("zstd frames", whole.chunks(1024).flat_map(zstd).collect()),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().join("v");
            unpack_image(build_image_tar(&[layer]), &root).await.unwrap();
            assert!(root.join("a/.early").exists() && root.join("absolute").exists(), "{name}");
        }
    }

    #[test]
    fn links_are_resolved_inside_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("v");
        let outside = dir.path().join("outside");
        fs::write(&outside, "mine").unwrap();
        let absolute = outside.to_str().unwrap();
        let put = |parts: &[LayerEntry<'_>]| apply_layer(build_layer(parts).as_slice(), &root);
        for source in [absolute, "../outside"] {
            assert!(put(&[LayerEntry::HardLink("b", source)]).is_err(), "{source}");
        }
        assert!(
            put(&[LayerEntry::Link("loop", "loop"), LayerEntry::File("loop/a", "", 0o644)])
                .is_err()
        );
        put(&[LayerEntry::Link("var/run", absolute), LayerEntry::File("var/run/a", "1", 0o644)])
            .unwrap();
        put(&[LayerEntry::HardLink("b", &format!("{absolute}/a"))]).unwrap();
        assert_eq!(fs::read_to_string(root.join("b")).unwrap(), "1");
    }
}
