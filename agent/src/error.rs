//! Helpers for the errors of the agent's steps, such as setting up a pod, a volume or a plug-in.
//!
//! No caller handles one kind of such a failure differently from another. The error is only shown
//! in an Event, a status or the log, so these steps return `anyhow` errors.

use std::io;

/// Formats an error and all its causes on one line. Unlike `{:#}`, it shows an error of the API
/// server as only the server's message.
pub(crate) fn describe(error: &anyhow::Error) -> String {
    skiff_client::chain(&**error)
}

/// Treats an I/O error of the given `kind` as success. For example, `NotFound` is fine when a file
/// is to be removed.
pub(crate) fn ignore_error_kind(kind: io::ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;
    use crate::runtime::RuntimeError;

    #[test]
    fn messages_include_their_causes() {
        let status = kube::core::Status::failure("pods \"p\" is forbidden", "Forbidden");
        let refusal = || anyhow::Error::new(kube::Error::Api(status.clone().boxed()));
        let cases = [
            (refusal(), "pods \"p\" is forbidden"),
            (refusal().context("no token"), "no token: pods \"p\" is forbidden"),
            (anyhow!("inner").context("outer"), "outer: inner"),
            (RuntimeError::Unavailable("gone".into()).into(), "container runtime is down: gone"),
            (anyhow::Error::new(io::Error::other("full")).context("no cgroup"), "no cgroup: full"),
        ];
        for (error, expected) in cases {
            assert_eq!(describe(&error), expected);
        }
    }
}
