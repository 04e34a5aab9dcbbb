//! The error type for the agent's steps, such as setting up a pod, a volume or a plug-in.
//!
//! No caller handles one kind of failure differently from another. The error is only shown in an
//! Event, a status or the log, so its message includes the cause.

use std::io;

use crate::runtime::RuntimeError;

/// The reason why one of the agent's tasks has failed, such as setting up a pod, a volume or a
/// plug-in.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AgentStepError {
    /// A failure that has a message but no underlying error value. It comes from one of the agent's
    /// own checks, or from a function with a `String` error.
    #[error("{0}")]
    Message(String),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error("{}", skiff_client::chain(.0.as_ref()))]
    Api(Box<kube::Error>),
    /// The error of another library.
    #[error(transparent)]
    Other(Box<dyn std::error::Error + Send + Sync>),
    /// An `anyhow` error with a chain of contexts, such as the error of a CSI call.
    #[error("{0:#}")]
    Chain(#[from] anyhow::Error),
    #[error("{step}: {cause}")]
    During { step: String, cause: Box<Self> },
}

impl AgentStepError {
    pub(crate) fn other(cause: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Other(Box::new(cause))
    }

    /// Wraps `cause` in an error whose message is `<step>: <cause>`.
    pub(crate) fn with_context(step: String, cause: impl Into<Self>) -> Self {
        Self::During { step, cause: Box::new(cause.into()) }
    }
}

impl From<String> for AgentStepError {
    fn from(message: String) -> Self {
        Self::Message(message)
    }
}

impl From<&str> for AgentStepError {
    fn from(message: &str) -> Self {
        Self::Message(message.to_owned())
    }
}

impl From<kube::Error> for AgentStepError {
    fn from(error: kube::Error) -> Self {
        Self::Api(Box::new(error))
    }
}

/// Converts the error to its message, for public functions that return errors as strings.
impl From<AgentStepError> for String {
    fn from(error: AgentStepError) -> Self {
        error.to_string()
    }
}

/// Treats an I/O error of the given `kind` as success. For example, `NotFound` is fine when a file
/// is to be removed.
pub(crate) fn ignore_error_kind(kind: io::ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_include_their_causes() {
        let status = kube::core::Status::failure("pods \"p\" is forbidden", "Forbidden");
        let cases: [(AgentStepError, &str); 4] = [
            (kube::Error::Api(status.boxed()).into(), "pods \"p\" is forbidden"),
            (anyhow::anyhow!("inner").context("outer").into(), "outer: inner"),
            (RuntimeError::Unavailable("gone".into()).into(), "container runtime is down: gone"),
            (
                AgentStepError::with_context("no cgroup".into(), io::Error::other("full")),
                "no cgroup: full",
            ),
        ];
        for (error, expected) in cases {
            assert_eq!(String::from(error), expected);
        }
    }
}
