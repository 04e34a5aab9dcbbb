//! Keeps only the first timestamp of each log line.
//!
//! Docker splits lines longer than 16 KiB and timestamps each part, but clients expect
//! one timestamp per line.

use bytes::Bytes;
use jiff::Timestamp;

use crate::runtime::Output;

/// The length of Docker's timestamp at the start of a log line, such as
/// `2026-01-01T00:00:00.000000000Z`, including the space after it.
const TIMESTAMP_PREFIX_LEN: usize = 31;

/// Removes the timestamps from the middle of long log lines. Docker splits a long line into several
/// chunks, and puts a timestamp before each chunk. This filter keeps only the line's first
/// timestamp.
#[derive(Debug, Default)]
pub(super) struct OneTimestampPerLine {
    stdout_mid_line: bool,
    stderr_mid_line: bool,
}

impl OneTimestampPerLine {
    /// Takes the next part of a log, which begins with a timestamp. Removes that timestamp if the
    /// part continues a line.
    pub(super) fn remove_timestamp_inside_line(&mut self, piece: Output) -> Output {
        match piece {
            Output::Stdout(bytes) => {
                Output::Stdout(strip_timestamp_if_mid_line(&mut self.stdout_mid_line, bytes))
            }
            Output::Stderr(bytes) => {
                Output::Stderr(strip_timestamp_if_mid_line(&mut self.stderr_mid_line, bytes))
            }
        }
    }
}

fn strip_timestamp_if_mid_line(mid_line: &mut bool, bytes: Bytes) -> Bytes {
    let continues = std::mem::replace(mid_line, !bytes.ends_with(b"\n"));
    if continues && parse_leading_timestamp(&bytes).is_some() {
        bytes.slice(TIMESTAMP_PREFIX_LEN..)
    } else {
        bytes
    }
}

fn parse_leading_timestamp(bytes: &[u8]) -> Option<Timestamp> {
    let prefix = std::str::from_utf8(bytes.get(..TIMESTAMP_PREFIX_LEN)?).ok()?;
    prefix.strip_suffix(' ')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_lines_have_one_timestamp() {
        let stamped =
            |second: u8, text: &str| format!("2026-01-01T00:00:{second:02}.000000000Z {text}");
        let pieces = [
            Output::Stdout(stamped(1, "aaa").into()),
            Output::Stderr(stamped(1, "error\n").into()),
            Output::Stdout(stamped(1, "bbb").into()),
            Output::Stdout(stamped(1, "ccc\n").into()),
            Output::Stdout(stamped(2, "next\n").into()),
        ];
        let mut times = OneTimestampPerLine::default();
        let mut log = String::new();
        for piece in pieces {
            if let Output::Stdout(bytes) = times.remove_timestamp_inside_line(piece) {
                log.push_str(std::str::from_utf8(&bytes).unwrap());
            }
        }
        assert_eq!(log, format!("{}{}", stamped(1, "aaabbbccc\n"), stamped(2, "next\n")));
    }
}
