//! Prints the output that a new container wrote before `run` or `debug` attached to it.
//!
//! An attachment carries only later output, so the rest comes from the log. The log is read
//! before attaching, and again when a stream's first bytes arrive or the attachment ends. The
//! second read closes the gap, and brings an unfinished line, which the log holds back. Neither
//! source has positions, so equal lines at the moment of attaching may appear only once.

use tokio::io::{stderr, stdout};

use super::connect::Session;
use super::discover::percent_encode;
use super::process::write_and_flush;

pub(crate) struct OutputBacklog<'a> {
    session: &'a Session,
    log_path: String,
    /// Printed bytes of standard output and error; `None` once the attachment carries the stream.
    printed_bytes: [Option<usize>; 2],
}

impl<'a> OutputBacklog<'a> {
    pub(crate) fn new(session: &'a Session, pod: &str, container: &str) -> Self {
        let [namespace, pod, container] = [&session.namespace, pod, container].map(percent_encode);
        let path = format!("/api/v1/namespaces/{namespace}/pods/{pod}/log?container={container}");
        Self { session, log_path: path, printed_bytes: [Some(0); 2] }
    }

    /// Prints the whole log of a container that has ended, as one stream like kubectl.
    pub(crate) async fn print_all(&mut self) -> anyhow::Result<()> {
        self.printed_bytes = [None; 2];
        Ok(write_and_flush(&mut stdout(), &self.fetch_log("").await?).await?)
    }

    /// Prints the news in the log for the streams that the attachment has not carried.
    pub(crate) async fn catch_up(&mut self) -> anyhow::Result<()> {
        self.print_missed_output(false, None).await?;
        self.print_missed_output(true, None).await
    }

    /// Prints a stream's log, up to the `live` bytes from the attachment if there are any.
    pub(crate) async fn print_missed_output(
        &mut self,
        is_stderr: bool,
        live: Option<&[u8]>,
    ) -> anyhow::Result<()> {
        let stream = usize::from(is_stderr);
        let Some(printed) = self.printed_bytes[stream] else { return Ok(()) };
        if live.is_some() {
            self.printed_bytes[stream] = None;
        }
        let log =
            self.fetch_log(if is_stderr { "&stream=Stderr" } else { "&stream=Stdout" }).await?;
        let unprinted = log.get(printed..).unwrap_or_default();
        let missed = live.map_or(unprinted, |live| log_before_live_bytes(unprinted, live));
        self.printed_bytes[stream] = self.printed_bytes[stream].map(|_| printed + missed.len());
        if !is_stderr {
            write_and_flush(&mut stdout(), missed).await?;
        } else if !missed.is_empty() && !self.fetch_log("&stream=Stdout").await?.starts_with(&log) {
            // The condition is for kubelets, which answer both requests with both streams.
            write_and_flush(&mut stderr(), missed).await?;
        }
        Ok(())
    }

    async fn fetch_log(&self, query: &str) -> anyhow::Result<Vec<u8>> {
        let request = http::Request::get(format!("{}{query}", self.log_path)).body(Vec::new())?;
        self.session.send_raw_request(request).await
    }
}

/// The part of `log` that precedes `live`. The log may have all, some or none of `live`.
fn log_before_live_bytes<'a>(log: &'a [u8], live: &[u8]) -> &'a [u8] {
    // A log keeps only text intact, and may split a character of a long line.
    let text = live.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let live_begins_at = |start: &usize| {
        let pairs = log[*start..].iter().zip(text.as_bytes());
        pairs.take(1024).all(|(log_byte, live_byte)| log_byte == live_byte)
    };
    let end = (0..log.len()).find(live_begins_at).unwrap_or(log.len());
    &log[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_and_attachment_join_without_gap_or_repetition() {
        let cases: [(&str, &[u8], &str); 7] = [
            ("a\n", b"b\n", "a\n"),
            ("a\nb\n", b"b\nc\n", "a\n"),
            ("a\nb\nc\n", b"b\n", "a\n"),
            ("b\nb\n", b"b\n", ""),
            ("wait... done\n", b"done\n", "wait... "),
            ("\x1f\u{fffd}\n", b"\x1f\x8b\n", ""),
            ("\u{fffd}PNG\n", b"\x89PNG\n", ""),
        ];
        for (log, live, missed) in cases {
            assert_eq!(log_before_live_bytes(log.as_bytes(), live), missed.as_bytes(), "{log:?}");
        }
    }
}
