//! Writes a large file that the user has named: a backup or an export.
//!
//! A regular file is replaced only by a whole one, which only its owner can read. Each run has a
//! temporary file of its own and keeps it locked, so the next run can tell that of a killed one.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

const TEMP_FILE_PREFIX: &str = ".skiff-";
const TEMP_FILE_SUFFIX: &str = ".part";

/// The destination that a path names.
pub enum Output {
    /// Standard output, a pipe or a device.
    Stream(File),
    /// The absolute path of a regular file, which need not exist.
    File(PathBuf),
}

impl Output {
    /// Follows symbolic links, as the shell's `>` does.
    pub fn open(path: &Path) -> io::Result<Self> {
        if is_stdout(path) {
            return Ok(Self::Stream(io::stdout().as_fd().try_clone_to_owned()?.into()));
        }
        match path.metadata() {
            Ok(metadata) if metadata.is_file() => path.canonicalize().map(Self::File),
            Ok(_) => File::create(path).map(Self::Stream),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                std::path::absolute(path).map(Self::File)
            }
            Err(error) => Err(error),
        }
    }

    /// A new temporary file: beside a regular file, or else in `$TMPDIR`.
    pub fn part(&self) -> io::Result<NamedTempFile> {
        let dir = match self {
            Self::File(path) => path.parent().unwrap_or(path).to_owned(),
            Self::Stream(_) => std::env::temp_dir(),
        };
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            // It may be another user's.
            let _ = remove_if_abandoned(&entry);
        }
        let part = tempfile::Builder::new()
            .prefix(TEMP_FILE_PREFIX)
            .suffix(TEMP_FILE_SUFFIX)
            .tempfile_in(dir)?;
        // On a file system without locks, no file counts as abandoned.
        let _ = part.as_file().try_lock();
        Ok(part)
    }

    /// Makes `part` the content; that of a regular file atomically and durably.
    pub fn publish(self, mut part: NamedTempFile) -> io::Result<()> {
        match self {
            Self::Stream(mut stream) => {
                part.rewind()?;
                io::copy(part.as_file_mut(), &mut stream).map(drop)
            }
            Self::File(path) => {
                part.as_file().sync_all()?;
                crate::rename(part.path(), &path)
            }
        }
    }
}

/// The name under which a finished part can be read. SMB refuses that under an exclusive lock.
pub fn readable(part: &NamedTempFile) -> &Path {
    let _ = part.as_file().unlock().map(|()| part.as_file().try_lock_shared());
    part.path()
}

/// Whether `path` leads to standard output, which then takes no messages.
pub fn is_stdout(path: &Path) -> bool {
    crate::is_same_place(path, Path::new("/proc/self/fd/1"))
}

fn remove_if_abandoned(entry: &fs::DirEntry) -> io::Result<()> {
    let is_temp_file =
        |name: &str| name.starts_with(TEMP_FILE_PREFIX) && name.ends_with(TEMP_FILE_SUFFIX);
    // An empty one may be about to get its lock.
    if entry.file_name().to_str().is_some_and(is_temp_file)
        && entry.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0)
        && File::options().read(true).write(true).open(entry.path())?.try_lock().is_ok()
    {
        fs::remove_file(entry.path())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn overlapping_runs_publish_their_own_file_and_remove_that_of_a_killed_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let begin = |text: &str| {
            let output = Output::open(&path).unwrap();
            let mut part = output.part().unwrap();
            part.write_all(text.as_bytes()).unwrap();
            (output, part)
        };
        fs::write(dir.path().join(".skiff-killed.part"), "fragment").unwrap();
        for ((output, part), text) in ["first", "second"].map(|text| (begin(text), text)) {
            output.publish(part).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
