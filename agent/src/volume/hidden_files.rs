//! Finds a file of an image that a directory on a claim hides. Blocks, and writes nothing.
//!
//! The directory for an image's `VOLUME` gets the image's files only once. A later image may have
//! other files there, which its containers never see. That is wrong for program files, but right
//! for data, and Skiff cannot know which of the two a directory holds.
//!
//! So a difference counts only where no pod has changed the claim. A file that a database has
//! rewritten or deleted is expected to differ from the image, and so is a file that it has added.
//!
//! Pods may change the claim at any time, so all paths on it start at open directories.

use std::fs::{self, File, Metadata};
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::OFlags;

use super::first_copy::{FirstCopyRecord, open_no_follow};
use super::subpath::{descriptor_path, open_beneath};

/// The container's start waits for the search, so the search gives up after this time.
pub(super) const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Directories below this depth are not compared, because each level keeps files open.
const MAX_DEPTH: usize = 32;

/// A file below `image_dir` that is missing or different in `root`/`sub`, although no pod has
/// changed it there. The container has other mounts at the relative paths `mounted`.
pub(super) fn find_hidden_file(
    root: &Path,
    sub: &Path,
    image_dir: &Path,
    mounted: &[PathBuf],
) -> io::Result<Option<PathBuf>> {
    let claim_dir = File::from(open_beneath(root, sub, false)?);
    let filled_at = FirstCopyRecord::read(&claim_dir).map(|record| record.filled_at);
    let search = HiddenFileSearch { image_dir, mounted, filled_at, started_at: Instant::now() };
    search.search_directory(&claim_dir, Path::new(""))
}

struct HiddenFileSearch<'a> {
    image_dir: &'a Path,
    mounted: &'a [PathBuf],
    /// The time of the first copy, if the claim has a record of it.
    filled_at: Option<SystemTime>,
    started_at: Instant,
}

impl HiddenFileSearch<'_> {
    /// Compares the image's directory at the relative `path` with `claim_dir`.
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
                    // If a pod had deleted the file, it would have changed the directory.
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

    /// Whether a file or directory on the claim is still as the first copy left it.
    fn is_unchanged(&self, on_claim: &File, in_image: &Metadata) -> io::Result<bool> {
        let metadata = on_claim.metadata()?;
        let modified = metadata.modified()?;
        if let Some(filled_at) = self.filled_at {
            return Ok(modified <= filled_at);
        }
        // Release 0.1.5 wrote no record, and some file systems cannot store one. Then the times of
        // the files must do.
        if !metadata.is_dir() && metadata.created().is_ok() {
            return Ok(!was_written_in_place(&metadata));
        }
        // What a pod of this image has written is newer than the image's file.
        if modified > in_image.modified()? {
            return Ok(false);
        }
        if !metadata.is_dir() {
            return Ok(true);
        }
        for entry in fs::read_dir(descriptor_path(on_claim))? {
            let child = entry?.metadata()?;
            // An empty file may be a mount point.
            if child.is_file() && child.len() > 0 && was_written_in_place(&child) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// A copy keeps the modification time of its original, which is earlier than its own creation.
fn was_written_in_place(file: &Metadata) -> bool {
    match (file.created(), file.modified()) {
        (Ok(created), Ok(modified)) => modified >= created,
        _ => false,
    }
}

/// Whether two files differ in their type or content. Symbolic links are not followed.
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

    /// An image's directory with these files, all modified at `time`.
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
        // The name, the next image's files, the files that a pod writes, and the hidden file.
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
                first_copy::ensure_first_copy(claim.path(), data, &source, None, &|| true).unwrap();
                if !has_record {
                    let _ = rustix::fs::removexattr(&dir, RECORD_ATTRIBUTE);
                }
                // The clock of a file system is coarse, so the pod's times are set explicitly.
                let later = SystemTime::now() + hour;
                for (file, text) in written {
                    fs::write(dir.join(file), text).unwrap();
                    File::open(dir.join(file)).unwrap().set_modified(later).unwrap();
                    File::open(&dir).unwrap().set_modified(later).unwrap();
                }
                // Without a record and creation times, only the order of the writes can tell.
                let knows_creation = dir.metadata().unwrap().created().is_ok();
                let built = if knows_creation { later + hour } else { later - hour / 2 };
                let next = create_image_dir(next, built);
                let hidden =
                    find_hidden_file(claim.path(), data, next.path(), &["mounted".into()]).unwrap();
                assert_eq!(hidden, expected.map(PathBuf::from), "{name}, record: {has_record}");
            }
        }
    }
}
