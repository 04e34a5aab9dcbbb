//! Standard output and error, whose reader may leave, as in `skiffctl get pods | head`.
//!
//! SIGPIPE stays ignored, because it would also end the program for a reset connection.
//! The standard printing macros then panic at a closed pipe, so these replace them in the
//! whole crate. A closed standard output ends the program quietly; a message for a closed
//! standard error is dropped.
//!
//! Commands that a message on standard error has in backticks are completed for the user's shell.

use std::io::{self, ErrorKind, IsTerminal, Write};
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// Exit code after standard output was closed. Shells report the same for SIGPIPE.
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

/// Writes to standard output at once, or ends the program.
pub(crate) fn write(bytes: impl AsRef<[u8]>) {
    let mut stdout = io::stdout().lock();
    let Err(error) = stdout.write_all(bytes.as_ref()).and_then(|()| stdout.flush()) else { return };
    if error.kind() == ErrorKind::BrokenPipe {
        std::process::exit(EXIT_STDOUT_CLOSED.into());
    }
    eprintln!("error: cannot write to standard output: {error}");
    std::process::exit(1);
}

/// Prints a line that scripts read, with its commands completed only on a terminal.
pub(crate) fn print_advice(line: &str) {
    match io::stdout().is_terminal() {
        true => println!("{}", skiff_advice::complete(line)),
        false => println!("{line}"),
    }
}

/// Reports on standard error what [`advise`] has printed, unless the user has seen it there.
pub(crate) fn report_if_piped(message: &str) {
    if !io::stdout().is_terminal() {
        write_error(&format!("skiff: {message}\n"));
    }
}

/// Writes a message to standard error, with its commands completed.
pub(crate) fn write_error(message: &str) {
    write_error_verbatim(&skiff_advice::complete(message));
}

/// Writes text to standard error unchanged. There is no place to report a failure.
pub(crate) fn write_error_verbatim(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Whether a command that streams failed at a closed standard output, and not at a socket.
pub(crate) fn is_stdout_closed(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
    let stdout = io::stdout();
    // Without flags, only an error or a hang-up counts as an event.
    let mut watched = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
    causes.any(|cause| cause.kind() == ErrorKind::BrokenPipe)
        && poll(&mut watched, PollTimeout::ZERO) == Ok(1)
}
