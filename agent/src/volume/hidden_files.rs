//! Finds an image's file that is hidden from a container, because a claim's directory is mounted
//! over it. The search blocks, and it writes nothing.
//!
//! The directory for an image's `VOLUME` receives the image's files only once. A later image may
//! have other files at that path, and its containers never see them. This is wrong for application
//! code, but right for data. Skiff cannot know whether a directory contains code or data.
//!
//! So a difference is reported only if no pod has changed that part of the claim. If a database has
//! rewritten, deleted or added a file, the claim is expected to differ from the image.
//!
//! Pods may change the claim's files at any time, so all paths on the claim start at directories
//! that are already open.

use std::fs::{self, File, Metadata};
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::OFlags;

use super::first_copy::{ImageCopyRecord, open_no_follow};
use super::subpath::{IfMissing, descriptor_path, open_path_inside_root};

/// The time limit for searching an image for files that a mounted volume hides. The limit is needed
/// because the container's start waits for this search.
pub(super) const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum depth to which directories are compared. The depth is limited because the search
/// keeps files open at each level.
const MAX_DEPTH: usize = 32;

/// Finds an image's file that is hidden from the container, because a volume's directory is mounted
/// over it.
///
/// Compares the image's directory `image_dir` with the directory `sub` inside the volume at `root`.
/// Returns the first file that is missing or different in the volume. A difference that a pod has
/// caused does not count. The relative paths in `mounted` are skipped, because the container has
/// other mounts at these paths.
pub(super) fn find_image_file_hidden_by_volume(
    root: &Path,
    sub: &Path,
    image_dir: &Path,
    mounted: &[PathBuf],
) -> io::Result<Option<PathBuf>> {
    let claim_dir = File::from(open_path_inside_root(root, sub, IfMissing::Fail)?);
    let filled_at = ImageCopyRecord::read(&claim_dir).map(|record| record.filled_at);
    let search = HiddenFileSearch { image_dir, mounted, filled_at, started_at: Instant::now() };
    search.search_directory(&claim_dir, Path::new(""))
}

struct HiddenFileSearch<'a> {
    image_dir: &'a Path,
    mounted: &'a [PathBuf],
    /// The time when the agent copied an image's files into the volume's new directory, if that
    /// time was recorded.
    filled_at: Option<SystemTime>,
    started_at: Instant,
}

impl HiddenFileSearch<'_> {
    /// Compares the image's directory at the relative `path` with the volume's directory
    /// `claim_dir`. Returns the first file of the image that is missing or different in the volume.
    /// A difference that a pod has caused does not count.
    fn search_directory(&self, claim_dir: &File, path: &Path) -> io::Result<Option<PathBuf>> {
        if path.components().count() > MAX_DEPTH {
            return Ok(None);
        }
        for entry in fs::read_dir(self.image_dir.join(path))? {
            if self.started_at.elapsed() > SEARCH_TIMEOUT {
                break;
            }
            let entry = entry?;
            let file = path.join(entry.file_name());
            if self.mounted.contains(&file) {
                continue;
            }
            let in_image = entry.metadata()?;
            let on_claim = match open_no_follow(
                &descriptor_path(claim_dir).join(entry.file_name()),
                OFlags::PATH,
            ) {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    // The image has this file, but the volume does not. Report the file unless a
                    // pod has deleted it. A deletion would have changed the modification time of
                    // `claim_dir`.
                    if self.is_unchanged(claim_dir, &in_image)? {
                        return Ok(Some(file));
                    }
                    continue;
                }
                opened => opened?,
            };
            if in_image.is_dir() && on_claim.metadata()?.is_dir() {
                if let Some(hidden) = self.search_directory(&on_claim, &file)? {
                    return Ok(Some(hidden));
                }
            } else if self.is_unchanged(&on_claim, &in_image)?
                && differs_from_image_file(&on_claim, &entry.path(), &in_image)?
            {
                return Ok(Some(file));
            }
        }
        Ok(None)
    }

    /// Returns true if no pod has changed `on_claim` since the agent copied an image's files to the
    /// volume. `on_claim` is a file or directory in the volume of a PersistentVolumeClaim.
    fn is_unchanged(&self, on_claim: &File, in_image: &Metadata) -> io::Result<bool> {
        let metadata = on_claim.metadata()?;
        let modified = metadata.modified()?;
        if let Some(filled_at) = self.filled_at {
            return Ok(modified <= filled_at);
        }
        // It is unknown when the image's files were copied to the volume. Either the volume's
        // record of the copy lacks that time, or the file system cannot store it. Use the
        // timestamps of the files instead.
        if !metadata.is_dir() && metadata.created().is_ok() {
            return Ok(!was_written_in_place(&metadata));
        }
        // Treat the volume's file as changed if it is newer than the image's file. If a pod with
        // this image writes a file, that file is always newer than the image.
        if modified > in_image.modified()? {
            return Ok(false);
        }
        if !metadata.is_dir() {
            return Ok(true);
        }
        for entry in fs::read_dir(descriptor_path(on_claim))? {
            let child = entry?.metadata()?;
            // Ignore empty files, because the runtime creates an empty file as the mount point
            // whenever it mounts a single file here.
            if child.is_file() && child.len() > 0 && was_written_in_place(&child) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns whether the file was written at its current location, instead of being copied there. A
/// copy keeps the modification time of its original, so that time is earlier than the copy's
/// creation time.
fn was_written_in_place(file: &Metadata) -> bool {
    match (file.created(), file.modified()) {
        (Ok(created), Ok(modified)) => modified >= created,
        _ => false,
    }
}

/// Compares a file in a volume (`on_claim`) with the container image's version of that file
/// (`image_path`). Returns whether they differ in type or content. Symbolic links are not followed.
fn differs_from_image_file(
    on_claim: &File,
    image_path: &Path,
    in_image: &Metadata,
) -> io::Result<bool> {
    let metadata = on_claim.metadata()?;
    if metadata.file_type() != in_image.file_type() {
        return Ok(true);
    }
    if metadata.is_symlink() {
        let target = rustix::fs::readlinkat(on_claim, "", Vec::new())?;
        return Ok(target.as_bytes() != image_path.read_link()?.as_os_str().as_encoded_bytes());
    }
    // Opening a device or a pipe could block or have side effects.
    if !metadata.is_file() {
        return Ok(false);
    }
    if metadata.len() != in_image.len() {
        return Ok(true);
    }
    let mut claim_reader = BufReader::new(File::open(descriptor_path(on_claim))?);
    let mut image_reader = BufReader::new(File::open(image_path)?);
    loop {
        let claim_bytes = claim_reader.fill_buf()?;
        let image_bytes = image_reader.fill_buf()?;
        let length = claim_bytes.len().min(image_bytes.len());
        if length == 0 {
            return Ok(false);
        }
        if claim_bytes[..length] != image_bytes[..length] {
            return Ok(true);
        }
        claim_reader.consume(length);
        image_reader.consume(length);
    }
}

#[cfg(test)]
mod tests {
    use skiff_test_needs::{ROOT, skipped};
    use tempfile::TempDir;

    use super::*;
    use crate::volume::first_copy::{self, CopySource, RECORD_ATTRIBUTE};

    type Files<'a> = &'a [(&'a str, &'a str)];

    /// Creates an image's directory that contains `files`. All files have the modification time
    /// `time`.
    fn create_image_dir(files: Files<'_>, time: SystemTime) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            File::open(&path).unwrap().set_modified(time).unwrap();
        }
        dir
    }

    #[test]
    fn only_differences_that_no_pod_has_caused_count() {
        if skipped(ROOT) {
            return;
        }
        let first: Files<'_> = &[("a", "1"), ("lib/b", "1")];
        let rewrites: Files<'_> = &[("a", "rows")];
        // Each case has a name, the files of the next image, the files that a pod writes, and the
        // expected hidden file.
        let cases: [(&str, Files<'_>, Files<'_>, Option<&str>); 8] = [
            ("the same files", first, &[], None),
            ("a changed file", &[("lib/b", "2")], &[], Some("lib/b")),
            ("a new file", &[("c", "1")], &[], Some("c")),
            ("a changed file beside data", &[("lib/b", "2")], rewrites, Some("lib/b")),
            ("an empty data directory", &[], rewrites, None),
            ("initial data that a pod has changed", first, rewrites, None),
            ("a new file among data", &[("c", "1")], &[("log", "rows")], None),
            ("a file below another mount", &[("mounted", "1")], &[], None),
        ];
        let hour = Duration::from_secs(3600);
        for has_record in [true, false] {
            for (name, next, written, expected) in cases {
                let claim = tempfile::tempdir().unwrap();
                let data = Path::new("data");
                let dir = claim.path().join(data);
                let first = create_image_dir(first, SystemTime::now() - hour);
                let source =
                    CopySource { dir: first.path().into(), image_id: Some("first".into()) };
                first_copy::ensure_image_files_copied(claim.path(), data, &source, None, &|| true)
                    .unwrap();
                if !has_record {
                    let _ = rustix::fs::removexattr(&dir, RECORD_ATTRIBUTE);
                }
                // File timestamps have a coarse resolution, so set the times of the pod's writes
                // explicitly.
                let later = SystemTime::now() + hour;
                for (file, text) in written {
                    fs::write(dir.join(file), text).unwrap();
                    File::open(dir.join(file)).unwrap().set_modified(later).unwrap();
                    File::open(&dir).unwrap().set_modified(later).unwrap();
                }
                // Without a record and without creation times, the search needs the pod's writes to
                // be newer than the next image. Choose the image's build time accordingly.
                let knows_creation = dir.metadata().unwrap().created().is_ok();
                let built = if knows_creation { later + hour } else { later - hour / 2 };
                let next = create_image_dir(next, built);
                let hidden = find_image_file_hidden_by_volume(
                    claim.path(),
                    data,
                    next.path(),
                    &["mounted".into()],
                )
                .unwrap();
                assert_eq!(hidden, expected.map(PathBuf::from), "{name}, record: {has_record}");
            }
        }
    }
}
