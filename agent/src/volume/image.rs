//! Image volumes: unpacks an image into a directory.
//!
//! The image comes as a tar of `docker save`, and its layers are unpacked over each
//! other. That works with every engine and storage driver, and shows only the image's
//! own files, whereas the engine adds files to containers, even to those that were
//! never started. It costs a copy on disk for every pod.
//!
//! The image is untrusted: nothing is written outside the directory, set-user-id bits
//! are dropped, and entries other than files, directories and links are skipped.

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
use skiff_files::remove_tree;
use tokio::io::AsyncWriteExt;

use super::mounts::ensure_dir;
use super::{blocking, volume_path};
use crate::runtime::Tar;

/// Name prefix that deletes a file of a lower layer.
const WHITEOUT: &[u8] = b".wh.";
/// Name that hides the lower layers' content of a directory.
const OPAQUE: &[u8] = b".wh..wh..opq";
/// Number of links that one path may pass, as in Linux.
const MAX_LINKS: u8 = 40;

/// An image volume that is not unpacked yet.
#[derive(Debug, PartialEq)]
pub(super) struct NotUnpacked {
    pub(super) destination: PathBuf,
}

/// The path of the unpacked volume.
pub(super) fn find(pod_dir: &Path, volume: &str) -> Result<PathBuf, NotUnpacked> {
    let dir = volume_path(pod_dir, volume);
    if dir.is_dir() { Ok(dir) } else { Err(NotUnpacked { destination: dir }) }
}

/// Unpacks the image into `dir`, which appears only when it is complete.
pub(super) async fn lay_out(mut tar: Tar, dir: &Path) -> io::Result<()> {
    // Volume names never begin with a dot.
    let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let saved = dir.with_file_name(format!(".{name}.tar"));
    let half = dir.with_file_name(format!(".{name}"));
    if let Some(parent) = dir.parent() {
        let parent = parent.to_owned();
        blocking(move || ensure_dir(&parent, 0o755)).await?;
    }
    let mut file = tokio::fs::File::create(&saved).await?;
    while let Some(piece) = tar.try_next().await.map_err(io::Error::other)? {
        file.write_all(&piece).await?;
    }
    file.flush().await?;
    drop(file);
    let dir = dir.to_owned();
    blocking(move || {
        remove_tree(&half)?;
        ensure_dir(&half, 0o755)?;
        unpack(&saved, &half)?;
        fs::remove_file(&saved)?;
        fs::rename(&half, &dir)
    })
    .await
}

/// Unpacks all layers of a saved image into `root`.
fn unpack(saved: &Path, root: &Path) -> io::Result<()> {
    let mut file = File::open(saved)?;
    let parts = Parts::of(&mut file)?;
    let manifest: Value = serde_json::from_reader(parts.open(&file, "manifest.json")?)?;
    let layers = manifest[0]["Layers"].as_array().ok_or_else(|| wrong("it has no layers"))?;
    for layer in layers.iter().filter_map(Value::as_str) {
        let mut reader = BufReader::new(parts.open(&file, layer)?);
        let mut magic = [0; 4];
        let read = reader.read(&mut magic)?;
        let whole = (&magic[..read]).chain(reader);
        match magic {
            [0x1f, 0x8b, ..] => apply(MultiGzDecoder::new(whole), root)?,
            [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => {
                apply(Zstd { packed: whole, frame: FrameDecoder::new() }, root)?
            }
            _ => apply(whole, root)?,
        }
    }
    Ok(())
}

/// Decodes all frames of a zstd stream; the library's reader ends after the first.
struct Zstd<R> {
    packed: R,
    frame: FrameDecoder,
}

impl<R: BufRead> Read for Zstd<R> {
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

fn wrong(what: &str) -> io::Error {
    io::Error::other(format!("the image cannot be laid out: {what}"))
}

/// Positions of a tar's entries by name.
struct Parts {
    places: HashMap<PathBuf, (u64, u64)>,
    /// Layers that are links to other entries.
    links: HashMap<PathBuf, PathBuf>,
}

impl Parts {
    fn of(file: &mut File) -> io::Result<Self> {
        let mut places = HashMap::new();
        let mut links = HashMap::new();
        for entry in tar::Archive::new(file).entries_with_seek()? {
            let entry = entry?;
            let path = entry.path()?.into_owned();
            match entry.link_name()? {
                Some(target) => {
                    links.insert(path.clone(), normal(&path.with_file_name(target.as_ref())));
                }
                None => {
                    places.insert(path, (entry.raw_file_position(), entry.size()));
                }
            }
        }
        Ok(Self { places, links })
    }

    fn open<'a>(&self, mut file: &'a File, name: &str) -> io::Result<io::Take<&'a File>> {
        let path = Path::new(name);
        let path = self.links.get(path).map_or(path, PathBuf::as_path);
        let (start, size) =
            self.places.get(path).ok_or_else(|| wrong(&format!("{name} is missing")))?;
        file.seek(SeekFrom::Start(*start))?;
        Ok(file.take(*size))
    }
}

/// The path with `..` resolved.
pub(super) fn normal(path: &Path) -> PathBuf {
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

/// Unpacks one layer over the content of `root`.
fn apply(layer: impl Read, root: &Path) -> io::Result<()> {
    let gives_away = nix::unistd::geteuid().is_root();
    let mut archive = tar::Archive::new(layer);
    archive.set_preserve_permissions(false);
    let mut written = BTreeSet::new();
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let Some(target) = beneath(root, &path)? else { continue };
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        if name == OPAQUE {
            hide_lower(target.parent().unwrap_or(root), &written)?;
            continue;
        }
        if let Some(gone) = name.strip_prefix(WHITEOUT) {
            // The prefix is ASCII, so the rest is still a valid name.
            let gone = String::from_utf8_lossy(gone);
            if !matches!(&*gone, "" | "." | "..") {
                remove_tree(&target.with_file_name(&*gone))?;
            }
            continue;
        }
        let kind = entry.header().entry_type();
        if !(kind.is_file() || kind.is_dir() || kind.is_symlink() || kind.is_hard_link()) {
            continue;
        }
        written.extend(target.ancestors().map(Path::to_owned));
        // Only a directory over a directory keeps the content.
        let known = fs::symlink_metadata(&target).ok();
        if known.is_some_and(|known| !(known.is_dir() && kind.is_dir())) {
            remove_tree(&target)?;
        }
        fs::create_dir_all(target.parent().unwrap_or(root))?;
        // The library would look for a hard link's source outside `root`.
        if kind.is_hard_link() {
            let source = beneath(root, &entry.link_name()?.unwrap_or_default())?;
            fs::hard_link(source.ok_or_else(|| wrong("a hard link has no source"))?, &target)?;
            continue;
        }
        entry.unpack(&target)?;
        // Images that were not built by Docker may lack an owner.
        let id = |id: io::Result<u64>| id.ok().and_then(|id| u32::try_from(id).ok()).unwrap_or(0);
        let user = id(entry.header().uid());
        let group = id(entry.header().gid());
        if gives_away {
            lchown(&target, Some(user), Some(group))?;
        }
    }
    Ok(())
}

/// Empties a directory, except for the paths that the current layer has `written`.
fn hide_lower(dir: &Path, written: &BTreeSet<PathBuf>) -> io::Result<()> {
    // Without that directory in a lower layer there is nothing to hide.
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let entry = entry?;
        if !written.contains(&entry.path()) {
            remove_tree(&entry.path())?;
        } else if entry.file_type()?.is_dir() {
            hide_lower(&entry.path(), written)?;
        }
    }
    Ok(())
}

/// The target path of an entry, with no link among its parents; `None` for the root.
fn beneath(root: &Path, path: &Path) -> io::Result<Option<PathBuf>> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(None) };
    let inside = resolve(parent, &|path| fs::read_link(root.join(path)))?;
    Ok(Some(root.join(inside).join(name)))
}

/// Reads a link, given its path from a container's root.
type ReadLink<'a> = &'a dyn Fn(&Path) -> io::Result<PathBuf>;

/// Resolves `/`, `..` and links as a container would. The result is relative to its root.
pub(super) fn resolve(path: &Path, read_link: ReadLink<'_>) -> io::Result<PathBuf> {
    let mut inside = PathBuf::new();
    let mut links_left = MAX_LINKS;
    walk(read_link, &mut inside, path, &mut links_left).map(|()| inside)
}

/// Moves `inside` along `path`.
fn walk(
    read_link: ReadLink<'_>,
    inside: &mut PathBuf,
    path: &Path,
    links_left: &mut u8,
) -> io::Result<()> {
    for part in path.components() {
        match part {
            Component::RootDir => inside.clear(),
            Component::ParentDir => {
                inside.pop();
            }
            Component::Normal(name) => match read_link(&inside.join(name)) {
                Ok(target) => {
                    *links_left = links_left.checked_sub(1).ok_or(rustix::io::Errno::LOOP)?;
                    walk(read_link, inside, &target, links_left)?;
                }
                Err(error) if matches!(error.kind(), InvalidInput | NotFound) => inside.push(name),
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

    /// An entry of a layer: name, content or link target, mode.
    enum Part<'a> {
        File(&'a str, &'a str, u32),
        Link(&'a str, &'a str),
        HardLink(&'a str, &'a str),
        Device(&'a str),
    }

    fn layer(parts: &[Part<'_>]) -> Vec<u8> {
        let mut layer = tar::Builder::new(Vec::new());
        for part in parts {
            let mut header = tar::Header::new_gnu();
            let (name, content) = match part {
                Part::File(name, content, mode) => {
                    header.set_mode(*mode);
                    (*name, *content)
                }
                Part::Link(name, target) => {
                    header.set_entry_type(tar::EntryType::Symlink);
                    header.set_link_name_literal(target).unwrap();
                    (*name, "")
                }
                Part::HardLink(name, source) => {
                    header.set_entry_type(tar::EntryType::Link);
                    header.set_link_name_literal(source).unwrap();
                    (*name, "")
                }
                Part::Device(name) => {
                    header.set_entry_type(tar::EntryType::Char);
                    (*name, "")
                }
            };
            header.set_size(content.len() as u64);
            // Set directly, because the crate refuses paths that leave the directory.
            header.as_gnu_mut().unwrap().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_cksum();
            layer.append(&header, content.as_bytes()).unwrap();
        }
        layer.into_inner().unwrap()
    }

    fn image(layers: &[Vec<u8>]) -> Tar {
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
        // In chunks, as they arrive.
        let pieces: Vec<_> =
            bytes.chunks(700).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
        Box::pin(futures::stream::iter(pieces))
    }

    fn packed(layer: &[u8]) -> Vec<u8> {
        use std::io::Write;
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        packed.write_all(layer).unwrap();
        packed.finish().unwrap()
    }

    #[tokio::test]
    async fn layers_are_unpacked_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let lower = layer(&[
            Part::File("a/kept", "1", 0o4755),
            Part::File("a/gone", "1", 0o644),
            Part::File("b/old", "1", 0o644),
            Part::File("c", "1", 0o644),
            Part::Device("null"),
        ]);
        let upper = layer(&[
            Part::File("a/.wh.gone", "", 0o644),
            Part::File("b/.wh..wh..opq", "", 0o644),
            Part::File("b/new", "2", 0o644),
            Part::File("c", "2", 0o600),
        ]);
        assert_eq!(
            find(dir.path(), "v"),
            Err(NotUnpacked { destination: dir.path().join("volumes/v") })
        );
        lay_out(image(&[lower, packed(&upper)]), &volume_path(dir.path(), "v")).await.unwrap();
        let root = find(dir.path(), "v").unwrap();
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
            vec![Part::File("../outside/file", "theirs", 0o644)],
            vec![Part::Link("out", target), Part::File("out/file", "theirs", 0o644)],
            vec![Part::Link("out", target), Part::File("out/.wh.file", "", 0o644)],
            vec![Part::Link("out", target), Part::File("out/.wh..wh..opq", "", 0o644)],
            vec![Part::File("a/.wh...", "", 0o644)],
        ];
        for (index, parts) in cases.iter().enumerate() {
            let volume = dir.path().join(format!("volumes/v{index}"));
            // It may be refused or unpacked inside.
            let laid = lay_out(image(&[layer(parts)]), &volume).await;
            let kept = fs::read_to_string(outside.join("file"));
            assert_eq!(kept.unwrap(), "mine", "case {index}: {laid:?}");
        }
        symlink(&outside, dir.path().join("volumes/link")).unwrap();
        assert!(
            lay_out(Box::pin(futures::stream::empty()), &dir.path().join("volumes/x"))
                .await
                .is_err()
        );
        assert!(!dir.path().join("volumes/x").exists(), "half an image is none");
    }

    #[tokio::test]
    async fn layers_of_other_builders_are_complete() {
        let whole = layer(&[
            Part::File("a/.early", "1", 0o644),
            Part::File("a/.wh..wh..opq", "", 0o644),
            Part::File("/absolute", "1", 0o644),
        ]);
        let zstd = |part: &[u8]| {
            let frame = ruzstd::encoding::compress_to_vec(
                part,
                ruzstd::encoding::CompressionLevel::Fastest,
            );
            [&frame[..], b"\x50\x2a\x4d\x18\x04\0\0\0skip"].concat()
        };
        for (name, layer) in [
            ("gzip members", whole.chunks(1024).flat_map(packed).collect::<Vec<_>>()),
            ("zstd frames", whole.chunks(1024).flat_map(zstd).collect()),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().join("v");
            lay_out(image(&[layer]), &root).await.unwrap();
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
        let put = |parts: &[Part<'_>]| apply(layer(parts).as_slice(), &root);
        for source in [absolute, "../outside"] {
            assert!(put(&[Part::HardLink("b", source)]).is_err(), "{source}");
        }
        assert!(put(&[Part::Link("loop", "loop"), Part::File("loop/a", "", 0o644)]).is_err());
        put(&[Part::Link("var/run", absolute), Part::File("var/run/a", "1", 0o644)]).unwrap();
        put(&[Part::HardLink("b", &format!("{absolute}/a"))]).unwrap();
        assert_eq!(fs::read_to_string(root.join("b")).unwrap(), "1");
    }
}
