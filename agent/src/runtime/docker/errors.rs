//! Converts Docker's errors. Pure.

use bollard::errors::Error;

use crate::runtime::{Result, RuntimeError};

/// Classifies Docker's errors by how callers handle them.
pub(super) fn to_runtime_error(error: Error) -> RuntimeError {
    match error {
        // `stop` and `start` return 304 when there is nothing to do; bollard treats it
        // as success.
        Error::DockerResponseServerError { status_code, message } => {
            error_from_http_status(status_code, message)
        }
        Error::DockerStreamError { error } => RuntimeError::Refused(error),
        Error::DockerContainerWaitError { error, .. } => RuntimeError::Refused(error),
        Error::SocketNotFoundError(path) => {
            RuntimeError::Unavailable(format!("{path} does not exist"))
        }
        Error::RequestTimeoutError => RuntimeError::Unavailable("no answer in time".into()),
        other => RuntimeError::Unavailable(root_cause(&other)),
    }
}

/// Classifies an answer of Docker by its HTTP status.
pub(super) fn error_from_http_status(status: u16, message: String) -> RuntimeError {
    match status {
        404 => RuntimeError::NotFound(message),
        409 => RuntimeError::Conflict(message),
        _ => RuntimeError::Refused(message),
    }
}

/// Treats a missing container as already stopped, killed or removed.
pub(super) fn ignore_not_found(result: std::result::Result<(), Error>) -> Result<()> {
    match result.map_err(to_runtime_error) {
        Err(RuntimeError::NotFound(_)) => Ok(()),
        other => other,
    }
}

/// Whether an inspect call met an image name without content. The containerd image store
/// sends an empty `RootFS` for it, which the client library cannot read.
pub(super) fn is_empty_image_error(error: &Error) -> bool {
    matches!(error, Error::JsonDataError { message, .. } if message.contains("missing field `Type`"))
}

/// The innermost cause of an error; the outer messages only say that an error occurred.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_without_content_differs_from_a_broken_answer() {
        for (response, expected) in [(r#"{"RootFS": {}}"#, true), (r#"{"RootFS": 1}"#, false)] {
            let error =
                serde_json::from_str::<bollard::models::ImageInspect>(response).unwrap_err();
            let error = Error::JsonDataError { message: error.to_string(), column: 0 };
            assert_eq!(is_empty_image_error(&error), expected, "{response}");
        }
    }
}
