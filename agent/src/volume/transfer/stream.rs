//! Passes archives between connections and the threads that pack and unpack them.

use std::fs::File;
use std::io::{self, BufRead, ErrorKind, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::StreamExt;
use futures::stream::BoxStream;
use skiff_api::volume_transfer::{Report, TRAILER_BYTES};
use skiff_panics::Work;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::volume::archive::Packer;

/// Pieces that may wait for their receiver; then the sender waits.
const QUEUE: usize = 4;
/// Silence after which another node counts as gone.
pub(super) const SILENCE: Duration = Duration::from_secs(60);

/// An archive on its way.
pub(crate) type Pieces = BoxStream<'static, io::Result<Bytes>>;
/// The bytes that a transfer has received.
pub(crate) type Progress = Arc<AtomicU64>;

/// The archive of `root`, or an empty one, and then a [`Report`]. The archive is marked as whole
/// only if `confirm` agrees.
///
/// If files changed meanwhile, their list stands between the two, padded like the report. A client
/// that does not expect it takes it for part of the archive, and `tar` stops reading before it.
pub(super) fn pack(
    root: Option<File>,
    confirm: impl FnOnce() -> anyhow::Result<()> + Send + 'static,
) -> Pieces {
    let (pieces_tx, pieces_rx) = mpsc::channel::<Bytes>(QUEUE);
    // Ends when the stream is dropped.
    skiff_panics::spawn_blocking(Work::Request, "the archive of a volume", move || {
        let mut sent = 0;
        let mut send = |piece: Bytes| {
            sent += piece.len() as u64;
            pieces_tx.blocking_send(piece).map_err(|_| io::Error::other("the receiver has left"))
        };
        let mut packer = Packer::new(&mut send);
        let packed = root.iter().try_for_each(|root| packer.add_tree(root));
        let packed = packed.map_err(anyhow::Error::from).and_then(|()| confirm());
        let finished = packed.and_then(|()| Ok(packer.finish()?)).and_then(|changes| {
            let list = changes.summary(TRAILER_BYTES);
            Ok(list.map_or(Ok(()), |list| send(padded(list.into_bytes())))?)
        });
        let report = match finished {
            Ok(()) => Report::Done(sent),
            Err(error) => {
                let error = format!("{error:#}");
                tracing::warn!(error, "volume not sent");
                // JSON takes at most six bytes for a character.
                Report::Failed(error.chars().take(TRAILER_BYTES / 7).collect())
            }
        };
        let _ = pieces_tx.blocking_send(padded(serde_json::to_vec(&report).unwrap_or_default()));
    });
    ReceiverStream::new(pieces_rx).map(Ok).boxed()
}

/// Gives `pieces` to blocking `work`. If this is dropped, `work` sees their end.
pub(super) async fn read<T: Send + 'static>(
    mut pieces: Pieces,
    progress: &Progress,
    work: impl FnOnce(&mut dyn BufRead) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let (pieces_tx, pieces_rx) = mpsc::channel(QUEUE);
    let work = move || work(&mut Reader { pieces_rx, piece: Bytes::new() });
    let mut done = skiff_panics::spawn_blocking(Work::Request, "new content of a volume", work);
    let feed = async move {
        while let Some(piece) = pieces.next().await {
            progress.fetch_add(piece.as_ref().map_or(0, Bytes::len) as u64, Ordering::Relaxed);
            if pieces_tx.send(piece).await.is_err() {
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

/// The body of another node's answer, which fails after [`SILENCE`].
pub(super) fn from_node(body: hyper::body::Incoming) -> Pieces {
    let pieces = http_body_util::BodyExt::into_data_stream(body);
    let pieces = tokio_stream::StreamExt::timeout(pieces, SILENCE).map(|piece| match piece {
        Ok(piece) => piece.map_err(|_| io::Error::other("the other node broke off")),
        Err(_) => Err(io::Error::new(ErrorKind::TimedOut, "the other node is silent")),
    });
    pieces.boxed()
}

fn padded(mut trailer: Vec<u8>) -> Bytes {
    trailer.resize(TRAILER_BYTES, b' ');
    trailer.into()
}

struct Reader {
    pieces_rx: mpsc::Receiver<io::Result<Bytes>>,
    piece: Bytes,
}

impl BufRead for Reader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.piece.is_empty() {
            let Some(next) = self.pieces_rx.blocking_recv() else { break };
            self.piece = next?;
        }
        Ok(&self.piece)
    }

    fn consume(&mut self, count: usize) {
        self.piece.advance(count);
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}
