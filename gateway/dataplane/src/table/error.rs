//! The error type for invalid configuration, which cannot be turned into a part of the routing
//! table.

use std::fmt::Display;

use super::Source;

/// The result of reading configuration.
pub type ConfigResult<T> = Result<T, ConfigError>;

/// A mistake in an object, an annotation or a snippet. The message is shown in an Event, in an
/// object's status or in the access log. The other fields let callers recognize particular kinds of
/// mistakes.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct ConfigError {
    /// The text for the user.
    pub message: String,
    /// If the mistake is a reference to an object that does not exist, this is the missing object.
    /// It is not set for references in a TrafficPolicy.
    pub missing: Option<Box<Source>>,
    /// Whether the error occurred because a TrafficPolicy needs a Secret that is not available.
    pub needs_secret: bool,
}

/// Creates a [`ConfigError`] from a format string and its arguments, like `format!`.
#[macro_export]
#[doc(hidden)]
macro_rules! invalid {
    ($($text:tt)*) => { $crate::table::ConfigError::from(format!($($text)*)) };
}

/// Adds context to the error of a result.
pub trait Within<T> {
    /// Prefixes the error message with `place`, which is the field or object that contains the
    /// mistake.
    fn within(self, place: impl Display) -> ConfigResult<T>;
}

impl<T, E: Into<ConfigError>> Within<T> for Result<T, E> {
    fn within(self, place: impl Display) -> ConfigResult<T> {
        self.map_err(|error| {
            let error: ConfigError = error.into();
            ConfigError { message: format!("{place}: {}", error.message), ..error }
        })
    }
}

impl ConfigError {
    /// Appends the consequence of the mistake to the message, after a semicolon.
    pub fn followed_by(self, consequence: &str) -> Self {
        Self { message: format!("{}; {consequence}", self.message), ..self }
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
