//! Takes the join token out of a daemon's arguments.
//!
//! Every account of the machine can read a process's arguments with `ps`, and a daemon runs for
//! longer than its token is valid. Only root can read the environment of root's processes.

use std::env;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

/// If the arguments contain `--token`, starts this process again with the token in the variable
/// `SKIFF_TOKEN`. The function then does not return.
pub(super) fn move_token_to_environment() {
    // Without root, a daemon advises to repeat its command with sudo, which needs all arguments.
    if !skiff_util::advice::is_root() {
        return;
    }
    let mut arguments = env::args_os();
    let Some(name) = arguments.next() else { return };
    let (others, token) = split_off_token(arguments);
    let Some(token) = token else { return };
    if skiff_util::advice::sudo_user().is_some() {
        eprintln!(
            "warning: every account of this machine can see the join token in the arguments of \
             sudo; after the join, run `skiff token delete ID` on a master"
        );
    }

    // `exec` returns only if it fails.
    let error = match env::current_exe() {
        Ok(program) => {
            Command::new(program).arg0(name).args(others).env("SKIFF_TOKEN", token).exec()
        }
        Err(error) => error,
    };
    eprintln!("warning: cannot hide the join token from the process list: {error}");
}

/// Returns the arguments without `--token`, and the last value of that flag.
fn split_off_token(
    mut arguments: impl Iterator<Item = OsString>,
) -> (Vec<OsString>, Option<OsString>) {
    let mut others = Vec::new();
    let mut token = None;
    while let Some(argument) = arguments.next() {
        if argument == "--token" {
            token = arguments.next();
        } else if let Some(value) = argument.as_bytes().strip_prefix(b"--token=") {
            token = Some(OsStr::from_bytes(value).to_owned());
        } else {
            others.push(argument);
        }
    }
    (others, token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_the_flag_is_taken_out() {
        for (line, expected) in [
            ("agent --server URL", None),
            ("agent --token secret --server URL", Some("secret")),
            ("agent --token old --server URL --token=secret", Some("secret")),
        ] {
            let (others, token) = split_off_token(line.split(' ').map(OsString::from));
            assert_eq!(others, ["agent", "--server", "URL"], "{line}");
            assert_eq!(token, expected.map(OsString::from), "{line}");
        }
    }
}
