//! Buffers a request body in a temporary file if it is too large for memory. The gateway forwards
//! the body only when it is complete, so that the backend gets a `Content-Length`.
//!
//! The files have no name, so the kernel deletes each file when its request ends or the process
//! exits.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};

use super::body::{Body, BodyError, PolledFrame};
use super::buffer::BodyPrefix;

/// The maximum total size of all temporary files.
const MAX_TOTAL_BYTES: u64 = if cfg!(test) { 16 << 20 } else { 4 << 30 };
/// Uploads must leave this percentage of the disk free, or `RESERVE_BYTES` if that is less. The
/// reserve is a little larger than the default threshold for evicting pods.
const RESERVE_PERCENT: u64 = 12;
const RESERVE_BYTES: u64 = 6 << 30;
const READ_BYTES: u64 = 256 << 10;

static TOTAL_BYTES: AtomicU64 = AtomicU64::new(0);

/// A body whose first part is read from a temporary file.
struct FileBackedBody {
    file: Option<Arc<File>>,
    length: u64,
    position: u64,
    reading: Option<JoinHandle<io::Result<Bytes>>>,
    rest: Body,
}

impl Body {
    /// Writes the body to a temporary file, so that its length becomes known. If the body does not
    /// fit, the result is a stream of unknown length. That stream starts with the part in the file.
    pub(crate) async fn buffer_in_file(mut self, backend: &str) -> Result<Self, BodyError> {
        let mut spilled = FileBackedBody {
            file: None,
            length: 0,
            position: 0,
            reading: None,
            rest: Self::empty(),
        };
        while let Some(frame) = self.frame().await.transpose()? {
            if let Some(data) = frame.data_ref() {
                let Err(error) = spilled.append(data.clone()).await else { continue };
                let bytes = spilled.length;
                tracing::warn!(
                    backend,
                    bytes,
                    %error,
                    "cannot buffer an upload in a file, so the backend receives it as a stream \
                     without a Content-Length"
                );
            }
            let mut unwritten = BodyPrefix::default();
            unwritten.push(&frame);
            spilled.rest = unwritten.followed_by(self);
            break;
        }
        Ok(Self::Stream(Box::pin(spilled)))
    }
}

impl FileBackedBody {
    async fn append(&mut self, data: Bytes) -> io::Result<()> {
        let file = self.file.clone();
        let offset = self.length;
        let bytes = data.len() as u64;
        if TOTAL_BYTES.load(Relaxed).saturating_add(bytes) > MAX_TOTAL_BYTES {
            return Err(io::Error::other("the buffered uploads have reached their limit of 4 GiB"));
        }
        let writing = spawn_blocking(move || {
            let file = file.map_or_else(|| create_unnamed_file().map(Arc::new), Ok)?;
            check_free_disk_space(&file)?;
            file.write_all_at(&data, offset).map(|()| file)
        });
        self.file = Some(writing.await??);
        self.length += bytes;
        TOTAL_BYTES.fetch_add(bytes, Relaxed);
        Ok(())
    }
}

fn create_unnamed_file() -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).mode(0o600).custom_flags(nix::libc::O_TMPFILE);
    options.open(std::env::temp_dir())
}

fn check_free_disk_space(file: &File) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(file)?;
    let size = disk.f_blocks.saturating_mul(disk.f_frsize);
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    if free < (size / 100 * RESERVE_PERCENT).min(RESERVE_BYTES) {
        return Err(io::Error::other("the node's disk is nearly full"));
    }
    Ok(())
}

impl HttpBody for FileBackedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let Self { file, length, position, reading, rest } = self.get_mut();
        let Some(file) = file.as_ref().filter(|_| position < length) else {
            return Pin::new(rest).poll_frame(cx);
        };
        let job = reading.get_or_insert_with(|| {
            let file = file.clone();
            let offset = *position;
            let remaining_bytes = *length - *position;
            spawn_blocking(move || {
                let mut data = vec![0; remaining_bytes.min(READ_BYTES) as usize];
                file.read_exact_at(&mut data, offset).map(|()| data.into())
            })
        });
        let read = ready!(Pin::new(job).poll(cx));
        *reading = None;
        let data = read.ok().and_then(Result::ok).ok_or(BodyError::Broken)?;
        *position += data.len() as u64;
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.position == self.length && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest.size_hint().exact();
        rest.map(|rest_length| SizeHint::with_exact(rest_length + self.length - self.position))
            .unwrap_or_default()
    }
}

impl Drop for FileBackedBody {
    fn drop(&mut self) {
        TOTAL_BYTES.fetch_sub(self.length, Relaxed);
        // Close the file on a blocking thread. Closing frees the file's blocks, which takes a long
        // time on a slow disk.
        if let Some(file) = self.file.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn_blocking(move || drop(file));
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::StreamBody;

    use super::*;

    #[tokio::test]
    async fn an_upload_arrives_whole_and_within_the_bound_with_a_length() {
        for (megabytes, has_length) in [(16, true), (20, false), (6, true)] {
            let chunks =
                Vec::from_iter((0..megabytes).map(|index| Bytes::from(vec![index; 1 << 20])));
            let frames = futures::stream::iter(chunks.clone().into_iter().map(Frame::data).map(Ok));
            let body = Body::Stream(Box::pin(StreamBody::new(frames)));
            let body =
                body.buffer_in_memory(true).await.unwrap().buffer_in_file("a").await.unwrap();
            assert_eq!(body.size_hint().exact(), has_length.then_some(u64::from(megabytes) << 20));
            assert!(body.collect().await.unwrap().to_bytes() == chunks.concat());
        }
    }
}
