//! Reads the records of a container's log from Docker's files, in order and across rotations.
//!
//! Docker appends one record in each line of the file `ID-json.log`. When the file is full, Docker
//! renames it to `ID-json.log.1`, moves the older files to the next higher numbers, and deletes the
//! oldest. Docker's option `compress` also turns each rotated file into a `.gz` file.
//!
//! The reader keeps its file open, so renames do not disturb it. At the end of a rotated file, it
//! looks up the file's present place in the series, and continues with the next newer file.
//!
//! All functions here block.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flate2::read::GzDecoder;

/// The highest number of a rotated file that is looked for. Skiff lets Docker keep fewer files.
const MAX_ROTATED_FILES: usize = 9;

/// The size at which Docker rotates a file, which Skiff sets with the option `max-size`.
const FULL_FILE_BYTES: u64 = 10_000_000;

/// The next thing that a [`LogReader`] has found.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Entry {
    /// One line of a log file.
    Record(Vec<u8>),
    /// The reader cannot tell which file followed the previous record, because files were deleted.
    Gap,
}

pub(super) struct LogReader {
    /// The path of the file to which Docker writes.
    path: PathBuf,
    current: LogFile,
    content: Box<dyn BufRead + Send>,
    /// The number of bytes that were read from `content`.
    position: u64,
    /// The beginning of a record that Docker has not written completely yet.
    partial_record: Vec<u8>,
    /// The files that follow `current`, as far as they are known, with the oldest first.
    newer_files: VecDeque<LogFile>,
    /// Whether files may be missing between `current` and `newer_files`.
    has_gap: bool,
}

impl LogReader {
    /// Opens the log at its beginning, or `tail` records before its end. Returns `None` if the file
    /// `path` is missing or is being rotated.
    pub(super) fn open(path: &Path, tail: Option<u64>) -> io::Result<Option<Self>> {
        let mut files = open_series(path)?;
        let mut records_to_skip = 0;
        if let Some(tail) = tail {
            let mut record_count = 0;
            let mut first_needed = files.len();
            for file in files.iter().rev() {
                record_count += file.count_records()?;
                first_needed -= 1;
                if record_count >= tail {
                    break;
                }
            }
            files.drain(..first_needed);
            records_to_skip = record_count.saturating_sub(tail);
        }

        let Some(current) = files.pop_front() else { return Ok(None) };
        let mut content = current.read_from_start();
        let mut position = 0;
        for _ in 0..records_to_skip {
            position += content.skip_until(b'\n')? as u64;
        }
        Ok(Some(Self {
            path: path.to_owned(),
            current,
            content,
            position,
            partial_record: Vec::new(),
            newer_files: files,
            has_gap: false,
        }))
    }

    /// Returns the next entry, or `None` if Docker has written nothing more so far.
    pub(super) fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        loop {
            self.position += self.content.read_until(b'\n', &mut self.partial_record)? as u64;
            if self.partial_record.ends_with(b"\n") {
                return Ok(Some(Entry::Record(std::mem::take(&mut self.partial_record))));
            }

            // This is the end of the current file. It is final only if a newer file was known
            // before the read. So the file is read once more after a newer file is found.
            if let Some(next) = self.newer_files.pop_front() {
                self.current = next;
                self.rewind();
                if std::mem::take(&mut self.has_gap) {
                    return Ok(Some(Entry::Gap));
                }
            } else if !self.look_for_more()? {
                return Ok(None);
            }
        }
    }

    /// Whether the log was removed with its container, although the reader had more files to read.
    pub(super) fn has_lost_the_end(&self) -> bool {
        self.position >= FULL_FILE_BYTES && !self.path.exists()
    }

    fn rewind(&mut self) {
        self.content = self.current.read_from_start();
        self.position = 0;
        self.partial_record.clear();
    }

    /// Checks whether the current file was rotated or emptied. Returns whether there is more to read.
    fn look_for_more(&mut self) -> io::Result<bool> {
        let Some(newest) = if_found(fs::metadata(&self.path))? else { return Ok(false) };
        if newest.ino() == self.current.inode {
            // Administrators use `truncate` on log files to free disk space.
            let was_truncated = newest.len() < self.position;
            if was_truncated {
                self.rewind();
            }
            return Ok(was_truncated);
        }

        let mut files = open_series(&self.path)?;
        match files.iter().position(|file| file.is_same_as(&self.current)) {
            Some(index) => drop(files.drain(..=index)),
            None => self.has_gap = !files.is_empty(),
        }
        self.newer_files = files;
        Ok(!self.newer_files.is_empty())
    }
}

/// Opens all files of a log, and returns them with the oldest first. The result is empty if the file
/// `path` is missing.
fn open_series(path: &Path) -> io::Result<VecDeque<LogFile>> {
    loop {
        let Some(newest) = LogFile::open(path.to_owned())? else { return Ok(VecDeque::new()) };
        let newest_inode = newest.inode;

        // A rotation moves files to higher numbers. So if Docker rotates during this search, a file
        // may be found twice or a number may be unused, but no file is overlooked.
        let mut files = VecDeque::from([newest]);
        for number in 1..=MAX_ROTATED_FILES {
            let Some(file) = LogFile::open_rotated(path, number)? else { continue };
            if !files.iter().any(|known| known.is_same_as(&file)) {
                files.push_front(file);
            }
        }

        // If a rotation was completed meanwhile, the order may be wrong.
        if if_found(fs::metadata(path))?.is_some_and(|found| found.ino() == newest_inode) {
            return Ok(files);
        }
    }
}

/// One open file of a log.
struct LogFile {
    file: Arc<File>,
    /// No other file can get this inode number while the file is open.
    inode: u64,
    is_compressed: bool,
}

impl LogFile {
    fn open(path: PathBuf) -> io::Result<Option<Self>> {
        let is_compressed = path.extension().is_some_and(|extension| extension == "gz");
        let Some(file) = if_found(File::open(path))? else { return Ok(None) };
        let inode = file.metadata()?.ino();
        Ok(Some(Self { file: Arc::new(file), inode, is_compressed }))
    }

    fn open_rotated(path: &Path, number: usize) -> io::Result<Option<Self>> {
        // Docker removes the plain file only when the compressed file is complete.
        let plain_path = path.with_added_extension(number.to_string());
        let compressed_path = plain_path.with_added_extension("gz");
        match Self::open(plain_path)? {
            None => Self::open(compressed_path),
            plain => Ok(plain),
        }
    }

    fn read_from_start(&self) -> Box<dyn BufRead + Send> {
        let cursor = FileCursor { file: self.file.clone(), offset: 0 };
        if self.is_compressed {
            Box::new(BufReader::new(GzDecoder::new(cursor)))
        } else {
            Box::new(BufReader::new(cursor))
        }
    }

    /// Whether both are the same file, or one is the compressed copy of the other.
    fn is_same_as(&self, other: &Self) -> bool {
        if self.is_compressed == other.is_compressed {
            return self.inode == other.inode;
        }
        // A record contains its time in nanoseconds, so the first record identifies a file.
        self.first_record() == other.first_record()
    }

    fn first_record(&self) -> Option<Vec<u8>> {
        self.read_from_start().split(b'\n').next()?.ok()
    }

    /// Counts the complete records.
    fn count_records(&self) -> io::Result<u64> {
        let mut content = self.read_from_start();
        let mut record = Vec::new();
        let mut count = 0;
        while content.read_until(b'\n', &mut record)? > 0 && record.ends_with(b"\n") {
            count += 1;
            record.clear();
        }
        Ok(count)
    }
}

/// Reads a file from an offset of its own, so that several readers can share the open file.
struct FileCursor {
    file: Arc<File>,
    offset: u64,
}

impl Read for FileCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
