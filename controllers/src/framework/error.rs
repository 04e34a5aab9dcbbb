//! The errors that can make a controller's pass fail.
//!
//! Many failures are normal. For example, a write fails if another client has changed the object
//! first. The runner retries every failed pass with a back-off, so the type of error only decides
//! whether the runner logs a warning.
//!
//! This file also has helpers that recognize common errors of the API server.

pub(crate) use skiff_client::{chain, is_namespace_terminating};

/// The reason why a controller failed to reconcile an object.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The API server rejected a request or could not be reached.
    #[error("{what}")]
    Api {
        /// The action that failed, such as `create pod shop/web-`.
        what: String,
        /// The API server's error response, or the error of the connection.
        source: kube::Error,
    },
    /// The controller cannot act on its current object, because the object contains an invalid
    /// value.
    #[error("{0}")]
    Invalid(String),
    /// The controller could not finish its work on the object yet, and must try again later.
    #[error("{0}")]
    Unfinished(String),
}

impl Error {
    /// Returns the error's text without the action that failed. Status conditions report this text.
    pub(crate) fn cause(&self) -> String {
        match self {
            Self::Api { source, .. } => chain(source),
            Self::Invalid(text) | Self::Unfinished(text) => text.clone(),
        }
    }

    /// Returns whether the failure is part of normal operation, so that it needs no warning.
    pub(crate) fn is_routine_failure(&self) -> bool {
        match self {
            Self::Api { source, .. } => is_conflict(source) || is_not_found(source),
            Self::Unfinished(_) => true,
            Self::Invalid(_) => false,
        }
    }
}

/// An extension trait that adds the attempted action to an error of the API client, as
/// `anyhow::Context` does.
pub(crate) trait ApiErrorContext<T> {
    /// Converts an error of the API client into [`Error::Api`]. `describe_action` returns a text
    /// such as `create pod shop/web-`, and is called only if the request has failed.
    fn with_action_context(self, describe_action: impl FnOnce() -> String) -> Result<T, Error>;
}

impl<T> ApiErrorContext<T> for Result<T, kube::Error> {
    fn with_action_context(self, describe_action: impl FnOnce() -> String) -> Result<T, Error> {
        self.map_err(|source| Error::Api { what: describe_action(), source })
    }
}

/// Converts a 404 (Not Found) error into `Ok(None)`, and a successful result into `Ok(Some(_))`.
pub(crate) fn ignore_not_found<T>(
    result: Result<T, kube::Error>,
) -> Result<Option<T>, kube::Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(err) if is_not_found(&err) => Ok(None),
        Err(err) => Err(err),
    }
}

/// Converts a 404 error into `Ok(None)`, but only if the error says that the object `name` does not
/// exist.
///
/// The API server also responds with 404 if it does not serve a kind or version. Such a response
/// remains an error.
///
/// Some controllers delete an object because another object no longer exists. They must use this
/// function, so that an unrelated 404 response cannot cause a deletion.
pub(crate) fn ignore_missing_object<T>(
    name: &str,
    result: Result<T, kube::Error>,
) -> Result<Option<T>, kube::Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(err) if is_object_not_found(&err, name) => Ok(None),
        Err(err) => Err(err),
    }
}

/// Returns whether the error is a 404 response whose details refer to the object `name`.
fn is_object_not_found(err: &kube::Error, name: &str) -> bool {
    let kube::Error::Api(status) = err else { return false };
    status.code == 404 && status.details.as_ref().is_some_and(|details| details.name == name)
}

/// Returns whether the API server responded with 404, because the object or its kind does not
/// exist.
pub(crate) fn is_not_found(err: &kube::Error) -> bool {
    matches!(err, kube::Error::Api(status) if status.code == 404)
}

pub(crate) fn is_already_exists(err: &kube::Error) -> bool {
    matches!(err, kube::Error::Api(status) if status.is_already_exists())
}

/// Returns whether a write failed because the object's uid or `resourceVersion` did not match.
pub(crate) fn is_conflict(err: &kube::Error) -> bool {
    matches!(err, kube::Error::Api(status) if status.is_conflict())
}
