//! Splits the log of a container without a terminal into standard output and standard error.
//!
//! Docker sends such a log as frames. Each frame has a header of eight bytes. The first byte is the
//! kind of the frame, and the last four bytes are the length of its content.
//!
//! The Docker client library can read these frames, except for the kind in which Docker reports an
//! error. Docker sends that kind if the log file is damaged, for example after a power cut. The
//! user needs to see this report, so Skiff reads the frames itself.

use std::io;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use tokio_util::codec::LengthDelimitedCodec;
use tokio_util::io::StreamReader;

use crate::runtime::{Output, Result, RuntimeError};

const HEADER_BYTES: usize = 8;
const LENGTH_OFFSET: usize = 4;
const STDERR_FRAME: u8 = 2;

/// Returns one piece of output for each frame in `body`. Docker's report of an error becomes
/// standard output.
pub(super) fn split_into_frames(
    body: impl Stream<Item = Result<Bytes>>,
) -> impl Stream<Item = Result<Output>> {
    let frames = LengthDelimitedCodec::builder()
        .length_field_offset(LENGTH_OFFSET)
        // These two settings keep the header in the frame, because its first byte is needed below.
        .length_adjustment(HEADER_BYTES as isize)
        .num_skip(0)
        .new_read(StreamReader::new(body.map_err(io::Error::other)));
    frames
        .map_ok(|mut frame| {
            let content = frame.split_off(HEADER_BYTES).freeze();
            if frame[0] == STDERR_FRAME { Output::Stderr(content) } else { Output::Stdout(content) }
        })
        .map_err(|error| match error.downcast::<RuntimeError>() {
            Ok(error_of_body) => error_of_body,
            Err(error) => RuntimeError::Unavailable(format!("cannot read Docker's log: {error}")),
        })
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};

    use super::*;

    fn frame(kind: u8, content: &str) -> Vec<u8> {
        let length = u32::try_from(content.len()).unwrap().to_be_bytes();
        [&[kind, 0, 0, 0], &length[..], content.as_bytes()].concat()
    }

    async fn read_in_chunks(log: &[u8], chunk_bytes: usize) -> Vec<Result<Output>> {
        let chunks = log.chunks(chunk_bytes).map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
        split_into_frames(stream::iter(chunks)).collect().await
    }

    #[tokio::test]
    async fn a_damaged_log_ends_with_the_report_of_docker() {
        let report = "Error grabbing logs: invalid character\n";
        let log = [frame(1, "out\n"), frame(1, ""), frame(2, "err\n"), frame(3, report)].concat();
        let expected = [
            Output::Stdout("out\n".into()),
            Output::Stdout("".into()),
            Output::Stderr("err\n".into()),
            Output::Stdout(report.into()),
        ];
        for chunk_bytes in [1, 5, log.len()] {
            let pieces = read_in_chunks(&log, chunk_bytes).await;
            let pieces: Vec<Output> = pieces.into_iter().map(Result::unwrap).collect();
            assert_eq!(pieces, expected, "chunks of {chunk_bytes} bytes");
        }
    }

    #[tokio::test]
    async fn a_log_that_ends_inside_a_frame_is_an_error() {
        let pieces = read_in_chunks(&frame(1, "out\n")[..10], 4).await;
        assert!(matches!(pieces[..], [Err(RuntimeError::Unavailable(_))]), "{pieces:?}");
    }
}
