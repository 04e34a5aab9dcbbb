//! Writes to standard output and standard error. The reader of these streams may close the pipe
//! early, as in `skiffctl get pods | head`.
//!
//! SIGPIPE remains ignored, because the signal would also terminate the process when a network
//! connection is reset. With SIGPIPE ignored, the standard printing macros panic on a closed pipe.
//! So this module's macros replace them in the whole crate. If standard output is closed, the
//! process exits without a message. If standard error is closed, messages are dropped.
//!
//! A message on standard error may contain commands in backticks. These commands are completed, for
//! example with `sudo` and `--data-dir`, so that the user can paste them into the shell.

use std::io::{self, ErrorKind, IsTerminal, Write};
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// The exit code of the process if its standard output was closed. Shells report the same code for
/// a process that SIGPIPE has killed.
pub(crate) const EXIT_STDOUT_CLOSED: u8 = 141;

macro_rules! print {
    ($($text:tt)+) => { $crate::console::write(format!($($text)+)) };
}

macro_rules! println {
    () => { $crate::console::write("\n") };
    ($($text:tt)+) => { $crate::console::write(format!($($text)+) + "\n") };
}

macro_rules! eprint {
    ($($text:tt)+) => { $crate::console::write_error(&format!($($text)+)) };
}

macro_rules! eprintln {
    () => { $crate::console::write_error("\n") };
    ($($text:tt)+) => { $crate::console::write_error(&(format!($($text)+) + "\n")) };
}

/// Writes `bytes` to this process's standard output, and flushes it. If the write fails, the
/// process exits.
pub(crate) fn write(bytes: impl AsRef<[u8]>) {
    let mut stdout = io::stdout().lock();
    let Err(error) = stdout.write_all(bytes.as_ref()).and_then(|()| stdout.flush()) else { return };
    if error.kind() == ErrorKind::BrokenPipe {
        std::process::exit(EXIT_STDOUT_CLOSED.into());
    }
    eprintln!("error: cannot write to standard output: {error}");
    std::process::exit(1);
}

/// Prints a line to standard output. If the line suggests a command, `sudo` and flags such as
/// `--data-dir` are added where the user needs them. If standard output is not a terminal, the line
/// is printed unchanged, because a script may read it.
pub(crate) fn print_advice(line: &str) {
    match io::stdout().is_terminal() {
        true => println!("{}", skiff_advice::complete(line)),
        false => println!("{line}"),
    }
}

/// Repeats a message of [`print_advice`] on standard error if standard output is not a terminal. In
/// that case, the user has not seen the message.
pub(crate) fn report_if_piped(message: &str) {
    if !io::stdout().is_terminal() {
        write_error(&format!("skiff: {message}\n"));
    }
}

/// Writes a message to standard error. The message may suggest a command in backticks. `sudo` and
/// flags such as `--data-dir` are added where needed, so that the user can paste the command.
pub(crate) fn write_error(message: &str) {
    write_error_verbatim(&skiff_advice::complete(message));
}

/// Writes text to standard error unchanged. A failed write is ignored, because there is no other
/// place to report it.
pub(crate) fn write_error_verbatim(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Whether a streaming command failed because its standard output was closed. A closed socket
/// causes the same error, so this function also polls standard output.
pub(crate) fn is_stdout_closed(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
    let stdout = io::stdout();
    // With empty flags, `poll` reports only an error or a hang-up.
    let mut watched = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
    causes.any(|cause| cause.kind() == ErrorKind::BrokenPipe)
        && poll(&mut watched, PollTimeout::ZERO) == Ok(1)
}
