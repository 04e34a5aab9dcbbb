//! Tests that follow log files which are written and rotated in the same way as by Docker.

use std::fs;
use std::io::Write;

use flate2::{Compression, write::GzEncoder};
use serde_json::json;

use super::*;

struct TestLog {
    path: PathBuf,
    compresses: bool,
    _dir: tempfile::TempDir,
}

impl TestLog {
    fn new(compresses: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("c-json.log");
        fs::write(&path, "").unwrap();
        Self { path, compresses, _dir: dir }
    }

    fn append(&self, bytes: &str) {
        let mut file = fs::File::options().append(true).open(&self.path).unwrap();
        file.write_all(bytes.as_bytes()).unwrap();
    }

    fn print(&self, second: i64, stream: &str, text: &str) {
        let time = jiff::Timestamp::from_second(second).unwrap();
        self.append(&format!("{}\n", json!({"log": text, "stream": stream, "time": time})));
    }

    /// Prints each number in a line, and rotates the log after each line.
    fn print_and_rotate(&self, numbers: std::ops::RangeInclusive<i64>) {
        let suffix = if self.compresses { ".gz" } else { "" };
        let rotated = |number: u8| self.path.with_added_extension(format!("{number}{suffix}"));
        for number in numbers {
            self.print(number, "stdout", &format!("{number}\n"));
            for older in (1..4).rev().filter(|older| rotated(*older).exists()) {
                fs::rename(rotated(older), rotated(older + 1)).unwrap();
            }
            if self.compresses {
                let file = fs::File::create(rotated(1)).unwrap();
                let mut encoder = GzEncoder::new(file, Compression::fast());
                encoder.write_all(&fs::read(&self.path).unwrap()).unwrap();
                encoder.finish().unwrap();
                fs::remove_file(&self.path).unwrap();
            } else {
                fs::rename(&self.path, rotated(1)).unwrap();
            }
            fs::write(&self.path, "").unwrap();
        }
    }

    async fn open(&self, options: &LogOptions) -> FollowedLog {
        let socket = self.path.with_file_name("docker.sock");
        FollowedLog::open(&socket, self.path.clone(), options).await.unwrap().unwrap()
    }
}

fn both_streams() -> LogOptions {
    LogOptions { follow: true, stdout: true, stderr: true, ..LogOptions::default() }
}

fn to_text(pieces: Vec<Output>) -> String {
    let bytes =
        pieces.into_iter().flat_map(|(Output::Stdout(bytes) | Output::Stderr(bytes))| bytes);
    String::from_utf8(bytes.collect()).unwrap()
}

/// Reads the rest of the log of a container that has exited.
async fn read_to_end(log: FollowedLog) -> String {
    let output = log.into_stream(stream::empty().boxed(), ApiVersion::DOCKER_23);
    to_text(output.try_collect().await.unwrap())
}

#[tokio::test]
async fn a_slow_reader_gets_every_file_that_still_exists() {
    for compresses in [false, true] {
        let log = TestLog::new(compresses);
        log.print_and_rotate(1..=2);
        let followed = log.open(&both_streams()).await;
        log.print_and_rotate(3..=6);
        log.print(7, "stderr", "7\n");
        assert_eq!(read_to_end(followed).await, "1\n2\n3\n4\n5\n6\n7\n", "{compresses}");
    }
}

#[tokio::test]
async fn a_notice_in_its_own_line_replaces_deleted_files() {
    let log = TestLog::new(false);
    let followed = log.open(&both_streams()).await;
    log.print(0, "stdout", "0\n");
    log.print(0, "stderr", "unfinished");
    log.print_and_rotate(1..=7);
    let text = read_to_end(followed).await;
    let (before, after) = text.split_once("\nskiff: lines may be missing here").unwrap();
    assert_eq!(before, "0\nunfinished1\n");
    assert!(after.ends_with("them\n4\n5\n6\n7\n"), "{after}");
}

#[tokio::test]
async fn the_options_select_and_format_the_lines() {
    let since = Some(jiff::Timestamp::from_second(3).unwrap());
    let cases = [
        (LogOptions { tail: Some(0), ..both_streams() }, "new\n"),
        (LogOptions { tail: Some(4), ..both_streams() }, "2\n3\nlong line\nnew\n"),
        (LogOptions { tail: Some(99), ..both_streams() }, "1\n2\n3\nlong line\nnew\n"),
        (LogOptions { since, stderr: false, ..both_streams() }, "3\nnew\n"),
        (
            LogOptions { timestamps: true, stdout: false, ..both_streams() },
            "1970-01-01T00:00:04.000000000Z long line\n",
        ),
    ];
    for (options, expected) in cases {
        let log = TestLog::new(true);
        log.print_and_rotate(1..=3);
        log.print(4, "stderr", "long ");
        log.print(4, "stderr", "line\n");
        let followed = log.open(&options).await;
        log.print(5, "stdout", "new\n");
        assert_eq!(read_to_end(followed).await, expected, "{options:?}");
    }
}

#[tokio::test]
async fn half_written_damaged_and_truncated_files_are_followed() {
    let log = TestLog::new(false);
    let mut followed = log.open(&both_streams()).await;
    let mut read = || to_text(followed.read_batch().unwrap().unwrap_or_default());

    log.append(r#"{"log":"whole\n","stream":"stdout","#);
    assert_eq!(read(), "");
    log.append("\"time\":\"2026-01-01T00:00:00.5Z\"}\n");
    assert_eq!(read(), "whole\n");

    log.append("\0\0\0\n");
    assert!(read().contains("the log file is damaged"));

    fs::write(&log.path, "").unwrap();
    log.print(1, "stdout", "a\n");
    assert_eq!(read(), "a\n");
}

#[tokio::test(start_paused = true)]
async fn a_silent_log_is_polled_only_before_docker_23() {
    for (api, is_polled) in [(ApiVersion::OLDEST, true), (ApiVersion::DOCKER_23, false)] {
        let log = TestLog::new(false);
        let followed = log.open(&both_streams()).await;
        let mut output = followed.into_stream(stream::pending().boxed(), api);
        assert!(timeout(SILENCE_TIMEOUT / 2, output.next()).await.is_err());
        log.print(1, "stdout", "unannounced\n");
        assert_eq!(timeout(SILENCE_TIMEOUT, output.next()).await.is_ok(), is_polled, "{api:?}");
    }
}

#[tokio::test]
async fn an_error_of_docker_comes_after_the_lines() {
    let log = TestLog::new(false);
    log.print(1, "stdout", "last\n");
    let activity = stream::iter([Err(RuntimeError::Unavailable("stopped".into()))]).boxed();
    let followed = log.open(&both_streams()).await;
    let pieces: Vec<_> = followed.into_stream(activity, ApiVersion::DOCKER_23).collect().await;
    assert!(matches!(pieces[..], [Ok(_), Err(RuntimeError::Unavailable(_))]), "{pieces:?}");
}
