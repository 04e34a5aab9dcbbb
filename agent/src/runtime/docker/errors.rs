//! Converts the errors of Docker's client library into a [`RuntimeError`].
//!
//! The library has many kinds of errors, but the agent reacts to only four. Either something does
//! not exist, there is a conflict, Docker has rejected the request, or Docker is unavailable.

use bollard::errors::Error;

use crate::runtime::{Result, RuntimeError};

/// Converts an error of Docker's client library into the kind of `RuntimeError` that callers act
/// on.
pub(super) fn to_runtime_error(error: Error) -> RuntimeError {
    match error {
        // Docker responds to `stop` and `start` with status 304 if there is nothing to do. That
        // status never arrives here, because the library bollard treats it as success.
        Error::DockerResponseServerError { status_code, message } => {
            error_from_http_status(status_code, message)
        }
        Error::DockerStreamError { error } => RuntimeError::Refused(error),
        Error::DockerContainerWaitError { error, .. } => RuntimeError::Refused(error),
        error @ Error::InvalidRequestPathError { .. } => RuntimeError::Refused(error.to_string()),
        Error::SocketNotFoundError(path) => {
            RuntimeError::Unavailable(format!("Docker's socket {path} does not exist"))
        }
        Error::RequestTimeoutError => {
            RuntimeError::Unavailable("Docker did not respond in time".into())
        }
        other => RuntimeError::Unavailable(root_cause(&other)),
    }
}

/// Converts an error response of Docker into a `RuntimeError`, according to its HTTP status code.
pub(super) fn error_from_http_status(status: u16, message: String) -> RuntimeError {
    match status {
        404 => RuntimeError::NotFound(message),
        409 => RuntimeError::Conflict(message),
        _ => RuntimeError::Refused(message),
    }
}

/// Converts the result of a call, and treats `NotFound` as success. A container or image that does
/// not exist needs no stopping, killing or removing.
pub(super) fn ignore_not_found(result: std::result::Result<(), Error>) -> Result<()> {
    match result.map_err(to_runtime_error) {
        Err(RuntimeError::NotFound(_)) => Ok(()),
        other => other,
    }
}

/// Whether inspecting an image has failed because Docker knows the image's name but lacks its
/// content. For such an image, the containerd image store sends an empty `RootFS`, which the client
/// library cannot parse.
pub(super) fn is_empty_image_error(error: &Error) -> bool {
    matches!(error, Error::JsonDataError { message, .. } if message.contains("missing field `Type`"))
}

/// Returns the message of an error's innermost cause. The outer messages only say that some error
/// has occurred.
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
