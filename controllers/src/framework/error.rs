//! Errors of a pass. Each is retried with back-off; the variants differ in the log
//! level.

pub(crate) use skiff_client::{chain, is_namespace_terminating};

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The API server refused or could not be reached.
    #[error("{what}")]
    Api {
        /// The action, such as `create pod shop/web-`.
        what: String,
        /// The server's answer, or the failure to reach it.
        source: kube::Error,
    },
    /// The object has a value that the controller cannot act on.
    #[error("{0}")]
    Invalid(String),
    /// Another pass has to finish the work.
    #[error("{0}")]
    Unfinished(String),
}

impl Error {
    /// The failure without the action, as conditions report it.
    pub(crate) fn cause(&self) -> String {
        match self {
            Self::Api { source, .. } => chain(source),
            Self::Invalid(text) | Self::Unfinished(text) => text.clone(),
        }
    }

    /// Whether the failure is ordinary and not worth a warning.
    pub(crate) fn is_expected(&self) -> bool {
        match self {
            Self::Api { source, .. } => is_conflict(source) || is_not_found(source),
            Self::Unfinished(_) => true,
            Self::Invalid(_) => false,
        }
    }
}

/// Adds the action to a client's error.
pub(crate) trait Doing<T> {
    /// Names the action, lazily: the text is only built for a failure.
    fn doing(self, describe_action: impl FnOnce() -> String) -> Result<T, Error>;
}

impl<T> Doing<T> for Result<T, kube::Error> {
    fn doing(self, describe_action: impl FnOnce() -> String) -> Result<T, Error> {
        self.map_err(|source| Error::Api { what: describe_action(), source })
    }
}

/// The object, or `None` when it is gone.
pub(crate) fn ignore_not_found<T>(
    result: Result<T, kube::Error>,
) -> Result<Option<T>, kube::Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(err) if is_not_found(&err) => Ok(None),
        Err(err) => Err(err),
    }
}

/// The object `name`, or `None` if the server says that this very object does not exist.
/// A 404 for a kind or version that is not served stays an error. Use it where the absence
/// of one object is the reason to delete another.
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

/// The object or its kind is not there.
pub(crate) fn is_not_found(err: &kube::Error) -> bool {
    matches!(err, kube::Error::Api(status) if status.code == 404)
}

pub(crate) fn is_already_exists(err: &kube::Error) -> bool {
    matches!(err, kube::Error::Api(status) if status.is_already_exists())
}

/// A precondition on uid or resourceVersion failed.
pub(crate) fn is_conflict(err: &kube::Error) -> bool {
    matches!(err, kube::Error::Api(status) if status.is_conflict())
}
