//! Follows a container's log by reading Docker's log files.
//!
//! Docker's API can follow a log too, but it does not deliver each line exactly once. At the end of
//! a rotated file, Docker jumps to the newest file, so a slow client misses the files in between.
//! Docker releases before 23 may also repeat lines after a rotation.
//!
//! So the agent reads the files itself, as fast as the client takes the output. Docker's stream
//! only tells the agent that there are new lines, and that the container has exited. An inotify
//! instance for each client could do the first job, but Linux allows only 128 of them by default.
//!
//! `files.rs` finds the records, and `records.rs` turns them into output.

mod files;
mod records;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio::time::timeout;

use crate::runtime::{ApiVersion, LogOptions, Output, Result, RuntimeError, daemon};
use files::{Entry, LogReader};
use records::RecordFormatter;

/// About this many bytes are read from the files at a time, which limits the memory for a client.
const BATCH_BYTES: usize = 128 << 10;

/// The stream of Docker releases before 23 can fall silent after a rotation. With those releases,
/// the files are also read if the stream has been silent for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// A log's newest file is briefly missing during a rotation, so opening it is tried several times.
const OPEN_ATTEMPTS: usize = 20;
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(10);

/// A container's log files, opened at the place where a client wants to begin.
pub(super) struct FollowedLog {
    reader: LogReader,
    formatter: RecordFormatter,
}

impl FollowedLog {
    /// Opens the log whose path Docker reports as `path`. Returns `None` if the agent cannot see
    /// that file.
    pub(super) async fn open(
        socket: &Path,
        path: PathBuf,
        options: &LogOptions,
    ) -> Result<Option<Self>> {
        let socket = socket.to_owned();
        let tail = options.tail.and_then(|tail| u64::try_from(tail).ok());
        let reader = run_blocking(move || {
            let Some(path) = find_visible_path(&socket, path) else { return Ok(None) };
            for _ in 0..OPEN_ATTEMPTS {
                if let Some(reader) = LogReader::open(&path, tail)? {
                    return Ok(Some(reader));
                }
                std::thread::sleep(OPEN_RETRY_DELAY);
            }
            Ok(None)
        });
        let formatter = RecordFormatter::new(options.clone());
        Ok(reader.await?.map(|reader| Self { reader, formatter }))
    }

    /// Returns the log's output. `activity` must yield an item after the container has written
    /// something, and must end when the container has exited. Its content is ignored.
    pub(super) fn into_stream(
        self,
        activity: BoxStream<'static, Result<Bytes>>,
        api: ApiVersion,
    ) -> BoxStream<'static, Result<Output>> {
        let max_silence = if api < ApiVersion::DOCKER_23 { SILENCE_TIMEOUT } else { Duration::MAX };
        let follower = Follower { log: self, activity, ending: None };
        let batches =
            stream::try_unfold(Some(follower), move |follower| next_batch(follower, max_silence));
        batches.map_ok(|batch| stream::iter(batch).map(Ok::<_, RuntimeError>)).try_flatten().boxed()
    }

    /// Reads the next records. Returns `None` if there are none so far.
    fn read_batch(&mut self) -> io::Result<Option<Vec<Output>>> {
        let mut batch = None;
        let mut byte_count = 0;
        while byte_count < BATCH_BYTES
            && let Some(entry) = self.reader.next_entry()?
        {
            if let Entry::Record(json) = &entry {
                byte_count += json.len();
            }
            batch.get_or_insert_with(Vec::new).extend(self.formatter.format(entry));
        }
        Ok(batch)
    }
}

struct Follower {
    log: FollowedLog,
    activity: BoxStream<'static, Result<Bytes>>,
    /// How `activity` has ended, or `None` while it is open.
    ending: Option<Result<()>>,
}

/// Waits for the next part of the output. Also returns the follower, unless that part is the last.
async fn next_batch(
    follower: Option<Follower>,
    max_silence: Duration,
) -> Result<Option<(Vec<Output>, Option<Follower>)>> {
    let Some(Follower { mut log, mut activity, mut ending }) = follower else { return Ok(None) };
    loop {
        let read = move || log.read_batch().map(|batch| (log, batch));
        let batch;
        (log, batch) = run_blocking(read).await?;
        if let Some(batch) = batch {
            return Ok(Some((batch, Some(Follower { log, activity, ending }))));
        }

        // The end counts only now, because the files have been read completely after it.
        if let Some(result) = ending {
            result?;
            let gap = log.reader.has_lost_the_end().then_some(Entry::Gap);
            let notice = gap.and_then(|gap| log.formatter.format(gap));
            return Ok(Some((Vec::from_iter(notice), None)));
        }
        ending = match timeout(max_silence, activity.next()).await {
            Ok(None) => Some(Ok(())),
            Ok(Some(Err(error))) => Some(Err(error)),
            Ok(Some(Ok(_))) | Err(_) => None,
        };
    }
}

/// Returns the path at which the agent sees the file that Docker calls `path`. The two differ if the
/// agent or Docker runs in a container.
fn find_visible_path(socket: &Path, path: PathBuf) -> Option<PathBuf> {
    if path.parent()?.is_dir() {
        return Some(path);
    }
    // If systemd has opened the socket, only systemd's process may be known. It sees Docker's files.
    let socket_owner = || u32::try_from(daemon::process(socket)?).ok();
    let pid = daemon::dockerd_process(socket).or_else(socket_owner)?;
    let docker_root = PathBuf::from(format!("/proc/{pid}/root"));
    let path = docker_root.join(path.strip_prefix("/").ok()?);
    path.parent()?.is_dir().then_some(path)
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let result = tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(error.into()));
    result
        .map_err(|error| RuntimeError::Refused(format!("cannot read the container's log: {error}")))
}
