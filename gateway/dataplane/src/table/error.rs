//! The error for configuration that cannot become part of a table.

use std::fmt::Display;

use super::Source;

/// The result of reading configuration.
pub type ConfigResult<T> = Result<T, ConfigError>;

/// A mistake in an object, annotation or snippet. Its message ends in an Event, a status or the
/// access log. Callers that treat a mistake specially read the other fields.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct ConfigError {
    /// The text for the user.
    pub message: String,
    /// The object that is referred to, if the mistake is that it does not exist. It is not set
    /// for the references of a TrafficPolicy.
    pub missing: Option<Box<Source>>,
    /// Whether a TrafficPolicy needs a Secret that it does not have.
    pub needs_secret: bool,
}

/// Formats a [`ConfigError`].
#[macro_export]
#[doc(hidden)]
macro_rules! invalid {
    ($($text:tt)*) => { $crate::table::ConfigError::from(format!($($text)*)) };
}

/// Adds context to the error of a result.
pub trait Within<T> {
    /// Puts the field or object that has the mistake before the message.
    fn within(self, place: impl Display) -> ConfigResult<T>;
}

impl<T, E: Into<ConfigError>> Within<T> for Result<T, E> {
    fn within(self, place: impl Display) -> ConfigResult<T> {
        self.map_err(|error| error.into().with_prefix(&place))
    }
}

impl ConfigError {
    /// Puts the consequence of the mistake after the message.
    pub fn followed_by(self, consequence: &str) -> Self {
        Self { message: format!("{}; {consequence}", self.message), ..self }
    }

    /// Is not generic, so that all callers of `within` share its code.
    fn with_prefix(self, place: &dyn Display) -> Self {
        Self { message: format!("{place}: {}", self.message), ..self }
    }
}

impl From<String> for ConfigError {
    fn from(message: String) -> Self {
        Self { message, missing: None, needs_secret: false }
    }
}

impl From<&str> for ConfigError {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}

/// Released functions and fields have a `String` as their error.
impl From<ConfigError> for String {
    fn from(error: ConfigError) -> Self {
        error.message
    }
}
