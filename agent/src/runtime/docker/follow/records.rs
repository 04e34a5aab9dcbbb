//! Turns the records of Docker's log files into the output that a client has asked for.
//!
//! A record is a JSON object with one line of output. Docker splits a line that is longer than
//! 16 KiB into several records, and only the last of them ends with a line break.

use jiff::Timestamp;
use serde::Deserialize;

use super::files::Entry;
use crate::runtime::{LogOptions, Output};

const GAP_NOTICE: &str = "skiff: lines may be missing here, because the node deleted log files \
                          before this client had read them";
const DAMAGE_NOTICE: &str = "skiff: a line is missing here, because the log file is damaged";

#[derive(Deserialize)]
struct Record {
    #[serde(default)]
    log: String,
    #[serde(default)]
    stream: String,
    time: Timestamp,
}

pub(super) struct RecordFormatter {
    options: LogOptions,
    /// The time of the latest record, which is also the time of a notice after that record.
    latest_time: Timestamp,
    stdout_mid_line: bool,
    stderr_mid_line: bool,
}

impl RecordFormatter {
    pub(super) fn new(options: LogOptions) -> Self {
        let latest_time = Timestamp::now();
        Self { options, latest_time, stdout_mid_line: false, stderr_mid_line: false }
    }

    /// Returns the output for the log's next entry, or `None` if the client does not want the entry.
    pub(super) fn format(&mut self, entry: Entry) -> Option<Output> {
        let Entry::Record(json) = entry else { return Some(self.notice(GAP_NOTICE)) };
        let Ok(record) = serde_json::from_slice::<Record>(&json) else {
            return Some(self.notice(DAMAGE_NOTICE));
        };
        self.latest_time = record.time;

        let is_stderr = record.stream == "stderr";
        let is_wanted_stream = if is_stderr { self.options.stderr } else { self.options.stdout };
        // Compare whole seconds, as a request without `follow` does.
        let is_too_old =
            self.options.since.is_some_and(|since| record.time.as_second() < since.as_second());
        if !is_wanted_stream || is_too_old {
            return None;
        }

        let mid_line =
            if is_stderr { &mut self.stderr_mid_line } else { &mut self.stdout_mid_line };
        let continues_line = std::mem::replace(mid_line, !record.log.ends_with('\n'));
        let text = if continues_line { record.log } else { self.with_timestamp(record.log) };
        Some(if is_stderr { Output::Stderr(text.into()) } else { Output::Stdout(text.into()) })
    }

    /// Returns `message` as a line of its own.
    fn notice(&mut self, message: &str) -> Output {
        let line_break = if self.stdout_mid_line || self.stderr_mid_line { "\n" } else { "" };
        self.stdout_mid_line = false;
        self.stderr_mid_line = false;
        let line = self.with_timestamp(message.to_owned());
        Output::Stdout(format!("{line_break}{line}\n").into())
    }

    fn with_timestamp(&self, text: String) -> String {
        if self.options.timestamps { format!("{:.9} {text}", self.latest_time) } else { text }
    }
}
