//! Passes archives between network connections and the blocking threads that pack and unpack them.

use std::io::{self, BufRead, ErrorKind, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::StreamExt;
use futures::stream::BoxStream;
use skiff_api::volume_transfer::{Report, TRAILER_BYTES};
use skiff_util::panics::Work;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::volume::archive::TarArchiveWriter;

/// The number of chunks that may wait in a channel for their receiver. If the channel is full, the
/// sender waits.
const CHANNEL_CAPACITY: usize = 4;
/// If another node sends nothing for this long, the transfer fails.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A tar archive that is being transferred, as a stream of chunks.
pub(crate) type ArchiveStream = BoxStream<'static, io::Result<Bytes>>;
/// A shared counter of the bytes that a transfer has received so far.
pub(crate) type ReceivedBytes = Arc<AtomicU64>;

/// Returns a stream with the tar archive that `pack` fills. The archive gets its end marker only if
/// `pack` succeeds. A block of `TRAILER_BYTES` follows, with a [`Report`] that tells the result.
pub(super) fn pack_into_stream(
    pack: impl FnOnce(&mut TarArchiveWriter<'_>) -> anyhow::Result<()> + Send + 'static,
) -> ArchiveStream {
    let (chunks_tx, chunks_rx) = mpsc::channel::<Bytes>(CHANNEL_CAPACITY);
    // This thread exits when the returned stream is dropped, because sending then fails.
    skiff_util::panics::spawn_blocking(Work::Request, "the archive of a volume", move || {
        let mut sent = 0;
        let mut send = |chunk: Bytes| {
            sent += chunk.len() as u64;
            chunks_tx
                .blocking_send(chunk)
                .map_err(|_| io::Error::other("the receiver of the archive has disconnected"))
        };
        let mut packer = TarArchiveWriter::new(&mut send);
        let finished = pack(&mut packer).and_then(|()| Ok(packer.finish()?));
        let report = match finished {
            Ok(()) => Report::Done(sent),
            Err(error) => {
                let error = format!("{error:#}");
                tracing::warn!(error, "cannot send the volume's files");
                // Shorten the message so that the report fits into the trailer. JSON needs at most
                // six bytes for one character.
                Report::Failed(error.chars().take(TRAILER_BYTES / 7).collect())
            }
        };
        let _ = chunks_tx.blocking_send(pad_block_after_archive(
            serde_json::to_vec(&report).unwrap_or_default(),
        ));
    });
    ReceiverStream::new(chunks_rx).map(Ok).boxed()
}

/// Runs `work` on a blocking thread, and lets it read the archive from `chunks`. If this future is
/// dropped, `work` sees the end of its input.
pub(super) async fn read_in_blocking_thread<T: Send + 'static>(
    mut chunks: ArchiveStream,
    progress: &ReceivedBytes,
    work: impl FnOnce(&mut dyn BufRead) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let (chunks_tx, chunks_rx) = mpsc::channel(CHANNEL_CAPACITY);
    let work = move || work(&mut ChunkReader { chunks_rx, chunk: Bytes::new() });
    let mut done =
        skiff_util::panics::spawn_blocking(Work::Request, "new content of a volume", work);
    let feed = async move {
        while let Some(chunk) = chunks.next().await {
            progress.fetch_add(chunk.as_ref().map_or(0, Bytes::len) as u64, Ordering::Relaxed);
            if chunks_tx.send(chunk).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        result = &mut done => return result?,
        () = feed => {}
    }
    done.await?
}

/// Converts the body of another node's response into a stream of chunks. The stream fails if no
/// data arrives within [`IDLE_TIMEOUT`].
pub(super) fn stream_from_response(body: hyper::body::Incoming) -> ArchiveStream {
    let chunks = http_body_util::BodyExt::into_data_stream(body);
    let chunks = tokio_stream::StreamExt::timeout(chunks, IDLE_TIMEOUT).map(|next| match next {
        Ok(chunk) => {
            chunk.map_err(|_| io::Error::other("the connection to the other node was interrupted"))
        }
        Err(_) => {
            Err(io::Error::new(ErrorKind::TimedOut, "the other node has stopped sending data"))
        }
    });
    chunks.boxed()
}

fn pad_block_after_archive(mut trailer: Vec<u8>) -> Bytes {
    trailer.resize(TRAILER_BYTES, b' ');
    trailer.into()
}

struct ChunkReader {
    chunks_rx: mpsc::Receiver<io::Result<Bytes>>,
    chunk: Bytes,
}

impl BufRead for ChunkReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.chunk.is_empty() {
            let Some(next) = self.chunks_rx.blocking_recv() else { break };
            self.chunk = next?;
        }
        Ok(&self.chunk)
    }

    fn consume(&mut self, count: usize) {
        self.chunk.advance(count);
    }
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}
