//! Removes log lines that Docker sends twice.
//!
//! While a client follows a log, Docker may repeat the first lines of a log file. Docker releases
//! before 23 do this when they notice a log rotation late and reopen the file. Docker gives each
//! line its own timestamp. So a line is repeated if its timestamp was already seen.
//!
//! Two cases are not handled. One is the output of a terminal, which Docker does not split into
//! lines. The other is a log file that begins in the middle of a split line, because all parts of
//! that line share one timestamp.

use std::collections::VecDeque;

use bytes::Bytes;
use jiff::Timestamp;

use crate::runtime::Output;

/// To recognize log lines that Docker sends twice, the agent remembers the timestamps of recent
/// lines. This is the maximum number of timestamps for each stream. It covers about one log file,
/// and takes 512 KiB of memory. A line with an older timestamp counts as new, so that no line is
/// ever lost.
const MAX_REMEMBERED_TIMESTAMPS: usize = 1 << 16;

/// The length of Docker's timestamp at the start of a log line, such as
/// `2026-01-01T00:00:00.000000000Z`, including the space after it.
pub(super) const TIMESTAMP_PREFIX_LEN: usize = 31;

/// A filter that remembers which log lines a client has already received, and drops repeated lines.
#[derive(Debug)]
pub(super) struct RepeatedLineFilter {
    keep_timestamps: bool,
    stdout: ReceivedLogTimestamps,
    stderr: ReceivedLogTimestamps,
}

impl RepeatedLineFilter {
    /// Creates a filter that has seen no lines yet. If `keep_timestamps` is false, the filter also
    /// removes the timestamps from its output.
    pub(super) fn new(keep_timestamps: bool) -> Self {
        Self {
            keep_timestamps,
            stdout: ReceivedLogTimestamps::default(),
            stderr: ReceivedLogTimestamps::default(),
        }
    }

    /// Docker sometimes sends log lines twice after a log rotation. This method takes the next
    /// chunk of the log, which begins with a timestamp. It returns `None` if the chunk was already
    /// sent, and otherwise the chunk to send to the client.
    pub(super) fn drop_if_repeated(&mut self, piece: Output) -> Option<Output> {
        let (seen, bytes) = match &piece {
            Output::Stdout(bytes) => (&mut self.stdout, bytes),
            Output::Stderr(bytes) => (&mut self.stderr, bytes),
        };
        let Some(time) = parse_leading_timestamp(bytes) else { return Some(piece) };
        if !seen.record_if_new(time, bytes.ends_with(b"\n")) {
            return None;
        }
        Some(match piece {
            piece if self.keep_timestamps => piece,
            Output::Stdout(bytes) => Output::Stdout(bytes.slice(TIMESTAMP_PREFIX_LEN..)),
            Output::Stderr(bytes) => Output::Stderr(bytes.slice(TIMESTAMP_PREFIX_LEN..)),
        })
    }
}

/// A point in time, in nanoseconds since 1970.
type Nanoseconds = i64;

/// Parses Docker's timestamp at the start of a part of a log.
pub(super) fn parse_leading_timestamp(bytes: &Bytes) -> Option<Nanoseconds> {
    let (time, blank) = bytes.get(..TIMESTAMP_PREFIX_LEN)?.split_at(TIMESTAMP_PREFIX_LEN - 1);
    if blank != b" " {
        return None;
    }
    let time: Timestamp = std::str::from_utf8(time).ok()?.parse().ok()?;
    time.as_nanosecond().try_into().ok()
}

/// The timestamps that have already been seen on one stream, either stdout or stderr.
#[derive(Debug, Default)]
struct ReceivedLogTimestamps {
    /// The timestamps of the most recent parts of the log, in ascending order.
    times: VecDeque<Nanoseconds>,
    /// Whether the most recent chunk of the log ended in the middle of a line.
    mid_line: bool,
    /// After a log rotation, Docker may send a series of earlier lines again. During such a series,
    /// this is the index in `times` of the line that is expected next.
    next_repeat_index: Option<usize>,
}

impl ReceivedLogTimestamps {
    /// Returns whether the chunk of the log with this timestamp arrives for the first time. If so,
    /// remembers the timestamp.
    fn record_if_new(&mut self, time: Nanoseconds, ends_line: bool) -> bool {
        if let Some(next) = self.next_repeat_index.take()
            && self.times.get(next) == Some(&time)
        {
            self.next_repeat_index = Some(next + 1);
            return false;
        }
        if self.times.back().is_some_and(|last| time <= *last) {
            let first = self.times.partition_point(|known| *known < time);
            if self.times.get(first) != Some(&time) {
                // This timestamp is earlier than the latest line's, but no remembered line has it.
                // So the line is not a repetition, and the system clock must have been set back.
                // Forget all timestamps.
                self.times.clear();
            } else if !self.mid_line || self.times.back() != Some(&time) {
                self.next_repeat_index = Some(first + 1);
                return false;
            }
        }
        if self.times.len() == MAX_REMEMBERED_TIMESTAMPS {
            self.times.pop_front();
        }
        self.times.push_back(time);
        self.mid_line = !ends_line;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the texts of the parts that the filter lets through. Each input part has the form
    /// `SECOND TEXT`. A `+` at its end means that the line continues in the next part.
    fn filter_parts(pieces: &[&str]) -> Vec<String> {
        let mut repeats = RepeatedLineFilter::new(false);
        let pieces = pieces.iter().filter_map(|piece| {
            let (second, text) = piece.split_once(' ').unwrap();
            let ending = if text.ends_with('+') { "" } else { "\n" };
            let time = format!("{:.9}", Timestamp::from_second(second.parse().unwrap()).unwrap());
            let bytes = Bytes::from(format!("{time} {text}{ending}"));
            repeats.drop_if_repeated(if text.starts_with('e') {
                Output::Stderr(bytes)
            } else {
                Output::Stdout(bytes)
            })
        });
        let text = |piece| match piece {
            Output::Stdout(bytes) | Output::Stderr(bytes) => {
                String::from_utf8(bytes.to_vec()).unwrap().trim_end().to_owned()
            }
        };
        pieces.map(text).collect()
    }

    #[test]
    fn repeated_lines_are_removed() {
        let cases: [(&str, &[&str], &[&str]); 8] = [
            ("each once", &["1 a", "2 b"], &["a", "b"]),
            ("the last line", &["1 a", "2 b", "2 b", "3 c"], &["a", "b", "c"]),
            ("some lines", &["1 a", "2 b", "3 c", "2 b", "3 c", "4 d"], &["a", "b", "c", "d"]),
            ("twice", &["1 a", "2 b", "1 a", "1 a", "2 b", "3 c"], &["a", "b", "c"]),
            ("streams have times of their own", &["2 a", "1 e", "3 b"], &["a", "e", "b"]),
            ("pieces share a time", &["1 a+", "1 a+", "1 a", "2 b"], &["a+", "a+", "a", "b"]),
            (
                "they come again inside the line",
                &["1 a", "2 b+", "2 c+", "1 a", "2 b+", "2 c+", "2 d"],
                &["a", "b+", "c+", "d"],
            ),
            (
                "and from its middle on",
                &["1 a", "2 b+", "2 c", "3 d", "2 c", "3 d", "4 f"],
                &["a", "b+", "c", "d", "f"],
            ),
        ];
        for (name, pieces, expected) in cases {
            assert_eq!(filter_parts(pieces), expected, "{name}");
        }
    }

    #[test]
    fn no_line_is_lost_when_the_clock_is_set_back() {
        let pieces = ["10 a", "20 b", "30 c", "11 d", "12 f", "12 f", "20 g", "31 h"];
        assert_eq!(filter_parts(&pieces), ["a", "b", "c", "d", "f", "g", "h"]);
    }

    #[test]
    fn lines_older_than_the_window_count_as_new() {
        let mut seen = ReceivedLogTimestamps::default();
        let many = i64::try_from(MAX_REMEMBERED_TIMESTAMPS).unwrap() + 1;
        assert!((0..many).all(|time| seen.record_if_new(time, true)));
        assert_eq!(seen.times.len(), MAX_REMEMBERED_TIMESTAMPS);
        assert!(!seen.record_if_new(1, true), "the oldest that is remembered");
        assert!(seen.record_if_new(0, true));
    }

    #[test]
    fn timestamps_are_kept_on_request() {
        let line = Output::Stdout("2026-01-01T00:00:00.000000001Z a\n".into());
        assert_eq!(
            RepeatedLineFilter::new(true).drop_if_repeated(line.clone()),
            Some(line.clone())
        );
        assert_eq!(
            RepeatedLineFilter::new(false).drop_if_repeated(line),
            Some(Output::Stdout("a\n".into()))
        );
        for odd in ["", "a\n", "2026-01-01T00:00:00.000000001Z", "2026-01-01T00:00:00.0000000001 a"]
        {
            let odd = Output::Stderr(odd.into());
            assert_eq!(RepeatedLineFilter::new(false).drop_if_repeated(odd.clone()), Some(odd));
        }
    }
}
