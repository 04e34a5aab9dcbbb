//! Problems of objects, which become Events, conditions and the findings of `check`.

use std::fmt;

use skiff_gateway::table::{ConfigError, Source};

/// A warning, or a condition that does not hold.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Problem {
    pub(crate) reason: &'static str,
    pub(crate) message: String,
    /// `check` reports it for the warnings of Ingresses and of the settings.
    pub(crate) effect: Effect,
    /// The object that is referred to, if the problem is that it does not exist.
    pub(crate) missing: Option<Box<Source>>,
}

/// The consequence of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Effect {
    /// Requests are refused.
    Closed,
    /// A part of the object has no effect.
    Ignored,
    /// Requests get another answer.
    Differs,
    /// A step of the migration, or a difference that few sites notice.
    Note,
}

impl Problem {
    /// A problem with the effect `Differs`.
    pub(crate) fn new(reason: &'static str, cause: impl Into<ConfigError>) -> Self {
        let ConfigError { message, missing, .. } = cause.into();
        Self { reason, message, effect: Effect::Differs, missing }
    }

    /// A problem because of which requests are refused.
    pub(crate) fn for_rejected_requests(
        reason: &'static str,
        cause: impl Into<ConfigError>,
    ) -> Self {
        Self { effect: Effect::Closed, ..Self::new(reason, cause) }
    }

    /// A problem because of which a part of the object has no effect.
    pub(crate) fn for_ignored_part(reason: &'static str, cause: impl Into<ConfigError>) -> Self {
        Self { effect: Effect::Ignored, ..Self::new(reason, cause) }
    }

    /// The same problem as the cause of another condition.
    pub(crate) fn with_reason(&self, reason: &'static str) -> Self {
        Self { reason, ..self.clone() }
    }
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}
