//! Prints the output that a new container wrote before `run` or `debug` attached to it.
//!
//! An attach connection delivers only later output, so the earlier output comes from the
//! container's log. The log is read before attaching. It is read again when the first bytes of a
//! stream arrive, or when the connection closes. This second read returns the output that was
//! written in between. It also returns an unfinished line, which the log delays.
//!
//! Neither the log nor the connection has byte positions, so the two are joined by their content.
//! If a container repeats a line at the moment of attaching, the line may therefore appear only
//! once.

use tokio::io::{stderr, stdout};

use super::connect::Session;
use super::discover::percent_encode;
use super::process::write_and_flush;

/// One of the two streams to which a container writes.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum OutputStream {
    Stdout,
    Stderr,
}

/// The output that a container wrote before the client attached to it.
pub(crate) struct OutputBacklog<'a> {
    session: &'a Session,
    log_path: String,
    /// The number of log bytes that were already printed, for standard output and for standard
    /// error. An entry becomes `None` when the attach connection starts to deliver that stream.
    printed_bytes: [Option<usize>; 2],
}

impl<'a> OutputBacklog<'a> {
    pub(crate) fn new(session: &'a Session, pod: &str, container: &str) -> Self {
        let [namespace, pod, container] = [&session.namespace, pod, container].map(percent_encode);
        let path = format!("/api/v1/namespaces/{namespace}/pods/{pod}/log?container={container}");
        Self { session, log_path: path, printed_bytes: [Some(0); 2] }
    }

    /// Prints the whole log of a container that has exited. As in kubectl, both streams are printed
    /// to standard output.
    pub(crate) async fn print_all(&mut self) -> anyhow::Result<()> {
        self.printed_bytes = [None; 2];
        Ok(write_and_flush(&mut stdout(), &self.fetch_log("").await?).await?)
    }

    /// Prints the new part of the log, for each stream that the attach connection has not delivered
    /// yet.
    pub(crate) async fn catch_up(&mut self) -> anyhow::Result<()> {
        self.print_missed_output(OutputStream::Stdout, None).await?;
        self.print_missed_output(OutputStream::Stderr, None).await
    }

    /// Reads the container's log of standard output or standard error, and prints the part that was
    /// not printed yet.
    ///
    /// If the attach connection has started to deliver this stream, pass the first bytes that it
    /// delivered as `live`. The log is then printed only up to these bytes, so that they do not
    /// appear twice.
    pub(crate) async fn print_missed_output(
        &mut self,
        stream: OutputStream,
        live: Option<&[u8]>,
    ) -> anyhow::Result<()> {
        let is_stderr = stream == OutputStream::Stderr;
        let index = usize::from(is_stderr);
        let Some(printed) = self.printed_bytes[index] else { return Ok(()) };
        if live.is_some() {
            self.printed_bytes[index] = None;
        }
        let log =
            self.fetch_log(if is_stderr { "&stream=Stderr" } else { "&stream=Stdout" }).await?;
        let unprinted = log.get(printed..).unwrap_or_default();
        let missed = live.map_or(unprinted, |live| output_logged_before_attach(unprinted, live));
        self.printed_bytes[index] = self.printed_bytes[index].map(|_| printed + missed.len());
        if !is_stderr {
            write_and_flush(&mut stdout(), missed).await?;
        } else if !missed.is_empty() && !self.fetch_log("&stream=Stdout").await?.starts_with(&log) {
            // Print the log of standard error only if it is not a copy of the log of standard
            // output. Kubernetes' kubelet ignores the query parameter `stream` and always returns
            // both streams. Without this check, the same output would be printed twice.
            write_and_flush(&mut stderr(), missed).await?;
        }
        Ok(())
    }

    async fn fetch_log(&self, query: &str) -> anyhow::Result<Vec<u8>> {
        let request = http::Request::get(format!("{}{query}", self.log_path)).body(Vec::new())?;
        self.session.send_raw_request(request).await
    }
}

/// Returns the part of a container's `log` that was written before the client attached. `live` is
/// the first output that arrived over the attach connection, so the result ends where `live` begins
/// in the log. The log may contain all, some or none of `live`.
fn output_logged_before_attach<'a>(log: &'a [u8], live: &[u8]) -> &'a [u8] {
    // Search the container's log only for the first part of `live` that is valid UTF-8. The other
    // bytes may look different in the log: invalid UTF-8 is replaced there, and a long line may be
    // split in the middle of a character.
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
            assert_eq!(
                output_logged_before_attach(log.as_bytes(), live),
                missed.as_bytes(),
                "{log:?}"
            );
        }
    }
}
