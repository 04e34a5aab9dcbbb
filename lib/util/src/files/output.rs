//! Writes a large file, such as a backup or an export, to a path that the user has chosen.
//!
//! A regular file is replaced only when the new file is complete. Only the owner can read the new
//! file. Each run writes to a separate temporary file and keeps that file locked. A later run can
//! therefore recognize the temporary file of a killed run, because that file is not locked.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

const TEMP_FILE_PREFIX: &str = ".skiff-";
const TEMP_FILE_SUFFIX: &str = ".part";
/// This many bytes show what kind of file exists at the destination. It is the size of a tar
/// header.
const EXAMINED_BYTES: u64 = 512;

/// The destination of a backup or an export: either a stream or a regular file.
pub enum Output {
    /// Standard output, a pipe or a device.
    Stream(File),
    /// The absolute path of a regular file, which need not exist.
    File(PathBuf),
}

impl Output {
    /// Opens the destination at `path`. Symbolic links are followed, as with the shell's `>`
    /// redirection.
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

    /// Fails if the output would replace a file of another kind, so that a mistyped name cannot
    /// erase the user's data. `is_earlier_output` gets the first bytes of the existing file. `kind`
    /// describes the expected content, such as "a backup".
    pub fn refuse_other_content(
        &self,
        kind: &str,
        is_earlier_output: impl Fn(&[u8]) -> bool,
    ) -> io::Result<()> {
        let Self::File(path) = self else { return Ok(()) };
        let file = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        let mut start = Vec::new();
        file.take(EXAMINED_BYTES).read_to_end(&mut start)?;
        if start.is_empty() || is_earlier_output(&start) {
            return Ok(());
        }
        let message = format!(
            "the file exists and is not {kind}; choose another name, or remove the file first"
        );
        Err(io::Error::new(ErrorKind::AlreadyExists, message))
    }

    /// Creates the temporary file to which the caller writes the content. The file is created next
    /// to the destination if that is a regular file, and otherwise in `$TMPDIR`.
    pub fn part(&self) -> io::Result<NamedTempFile> {
        let dir = match self {
            Self::File(path) => path.parent().unwrap_or(path).to_owned(),
            Self::Stream(_) => std::env::temp_dir(),
        };
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            // Ignore errors, because the file may belong to another user.
            let _ = remove_if_abandoned(&entry);
        }
        let part = tempfile::Builder::new()
            .prefix(TEMP_FILE_PREFIX)
            .suffix(TEMP_FILE_SUFFIX)
            .tempfile_in(dir)?;
        // Lock the temporary file, because other runs delete every such file that they can lock.
        // Ignore a failure: on a file system without locks, other runs cannot lock the file either,
        // so they do not delete it.
        let _ = part.as_file().try_lock();
        Ok(part)
    }

    /// Delivers the finished temporary file `part` to the destination. A stream receives a copy of
    /// the content. A regular file is replaced atomically and durably.
    pub fn publish(self, mut part: NamedTempFile) -> io::Result<()> {
        match self {
            Self::Stream(mut stream) => {
                part.rewind()?;
                io::copy(part.as_file_mut(), &mut stream).map(drop)
            }
            Self::File(path) => {
                part.as_file().sync_all()?;
                crate::files::rename(part.path(), &path)
            }
        }
    }
}

/// Returns a path for reading the finished temporary file `part`. It first changes the file's lock
/// to a shared lock, because SMB rejects reads of an exclusively locked file.
pub fn readable(part: &NamedTempFile) -> &Path {
    let _ = part.as_file().unlock().map(|()| part.as_file().try_lock_shared());
    part.path()
}

/// Returns true if `path` refers to standard output. In that case, the caller must not print
/// messages to standard output.
pub fn is_stdout(path: &Path) -> bool {
    crate::files::is_same_place(path, Path::new("/proc/self/fd/1"))
}

/// Whether `name` is the name of a temporary file that [`Output::part`] creates.
pub(crate) fn is_part(name: &str) -> bool {
    name.starts_with(TEMP_FILE_PREFIX) && name.ends_with(TEMP_FILE_SUFFIX)
}

fn remove_if_abandoned(entry: &fs::DirEntry) -> io::Result<()> {
    // Keep empty files, because another run may have just created the file and not yet locked it.
    if entry.file_name().to_str().is_some_and(is_part)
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
    fn only_an_empty_file_or_an_earlier_output_may_be_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let may_replace = || {
            let output = Output::open(&path).unwrap();
            output.refuse_other_content("a backup", |start| start.starts_with(b"backup")).is_ok()
        };
        assert!(may_replace(), "no file");
        for (content, expected) in [("", true), ("backup 1", true), ("my thesis", false)] {
            fs::write(&path, content).unwrap();
            assert_eq!(may_replace(), expected, "{content}");
        }
    }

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
