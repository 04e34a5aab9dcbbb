//! Prints the output of `skiff` and `skiffctl`.
//!
//! This module defines macros such as `println!`. They replace the standard macros in a crate that
//! imports `skiff_util` with `#[macro_use]`. So a new command gets the following behaviour without
//! asking for it.
//!
//! Control characters are printed as visible text (see [`escape_controls`]). This also applies to a
//! pipe, because its reader is often `grep` or `head` in a terminal. Only [`write_raw`] prints text
//! unchanged.
//!
//! The reader may close the pipe early, as in `skiffctl get pods | head`. SIGPIPE remains ignored,
//! because the signal would also terminate the process when a network connection is reset. With
//! SIGPIPE ignored, the standard macros panic on a closed pipe. Here, the process exits without a
//! message if standard output is closed. If standard error is closed, messages are dropped.
//!
//! A message on standard error may contain commands in backticks. These commands are completed, for
//! example with `sudo` and `--data-dir`, so that the user can paste them into the shell.

mod text;

use std::io::{self, ErrorKind, IsTerminal, Write};
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

pub use text::{Style, escape_controls};
use text::{erase_error_line, format_line, has_colours};

/// The exit code of the process if its standard output was closed. Shells report the same code for
/// a process that SIGPIPE has killed.
pub const EXIT_STDOUT_CLOSED: u8 = 141;

/// Prints text to standard output.
#[macro_export]
macro_rules! print {
    ($($text:tt)+) => { $crate::console::write(&format!($($text)+)) };
}

/// Prints a line to standard output.
#[macro_export]
macro_rules! println {
    () => { $crate::console::write("\n") };
    ($($text:tt)+) => { $crate::console::write(&(format!($($text)+) + "\n")) };
}

/// Prints text to standard error.
#[macro_export]
macro_rules! eprint {
    ($($text:tt)+) => { $crate::console::write_error(&format!($($text)+)) };
}

/// Prints a line to standard error.
#[macro_export]
macro_rules! eprintln {
    () => { $crate::console::write_error("\n") };
    ($($text:tt)+) => { $crate::console::write_error(&(format!($($text)+) + "\n")) };
}

/// Writes text to standard output. If the write fails, the process exits.
pub fn write(text: &str) {
    write_raw(&*escape_controls(text));
}

/// Writes `bytes` to standard output unchanged, and flushes it. If the write fails, the process
/// exits. Use this only for output that a program reads, and for the output of a container.
pub fn write_raw(bytes: impl AsRef<[u8]>) {
    let Err(error) = try_write_raw(bytes.as_ref()) else { return };
    if error.kind() == ErrorKind::BrokenPipe {
        std::process::exit(EXIT_STDOUT_CLOSED.into());
    }
    write_error(&format!("error: cannot write to standard output: {error}\n"));
    std::process::exit(1);
}

fn try_write_raw(bytes: &[u8]) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes)?;
    stdout.flush()
}

/// Prints a line that consists of pieces in several styles to standard output. A failure does not
/// end the process.
pub fn print_styled(pieces: &[(Style, &str)]) -> io::Result<()> {
    try_write_raw(format_line(pieces, has_colours(&io::stdout())).as_bytes())
}

/// Prints a line that consists of pieces in several styles to standard error. Commands in the text
/// are completed, as in [`write_error`].
pub fn print_styled_error(pieces: &[(Style, &str)]) {
    let texts = Vec::from_iter(pieces.iter().map(|(_, text)| crate::advice::complete(text)));
    let pieces = pieces.iter().zip(&texts).map(|((style, _), text)| (*style, &**text));
    write_error_raw(&format_line(&Vec::from_iter(pieces), has_colours(&io::stderr())));
}

/// Replaces the current line of standard error with `text`, for example to show progress.
pub fn overwrite_error_line(text: &str) {
    write_error_raw(&format!("{}{}", erase_error_line(), escape_controls(text)));
}

/// Prints a line to standard output. If the line suggests a command, `sudo` and flags such as
/// `--data-dir` are added where the user needs them. If standard output is not a terminal, the line
/// is printed unchanged, because a script may read it.
pub fn print_advice(line: &str) {
    match io::stdout().is_terminal() {
        true => write(&format!("{}\n", crate::advice::complete(line))),
        false => write(&format!("{line}\n")),
    }
}

/// Repeats a message of [`print_advice`] on standard error if standard output is not a terminal. In
/// that case, the user has not seen the message.
pub fn report_if_piped(message: &str) {
    if !io::stdout().is_terminal() {
        write_error(&format!("skiff: {message}\n"));
    }
}

/// Writes a message to standard error. The message may suggest a command in backticks. `sudo` and
/// flags such as `--data-dir` are added where needed, so that the user can paste the command.
pub fn write_error(message: &str) {
    write_error_verbatim(&crate::advice::complete(message));
}

/// Writes text to standard error, without completing its commands.
pub fn write_error_verbatim(text: &str) {
    write_error_raw(&escape_controls(text));
}

/// A failed write is ignored, because there is no other place to report it.
fn write_error_raw(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Whether a streaming command failed because its standard output was closed. A closed socket
/// causes the same error, so this function also polls standard output.
pub fn is_stdout_closed(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
    let stdout = io::stdout();
    // With empty flags, `poll` reports only an error or a hang-up.
    let mut watched = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
    causes.any(|cause| cause.kind() == ErrorKind::BrokenPipe)
        && poll(&mut watched, PollTimeout::ZERO) == Ok(1)
}
