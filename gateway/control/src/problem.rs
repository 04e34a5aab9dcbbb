//! Problems that the translation finds in objects. They become Events, status conditions and the
//! findings of the module `check`.

use std::fmt;

use skiff_gateway::table::{ConfigError, Source};

/// A problem of an object. It is reported as a warning or in a status condition.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Problem {
    pub(crate) reason: &'static str,
    pub(crate) message: String,
    /// The effect on requests. The module `check` reports it for warnings about Ingresses and about
    /// the settings.
    pub(crate) effect: Effect,
    /// If the problem is a reference to an object that does not exist, this identifies the missing
    /// object.
    pub(crate) missing: Option<Box<Source>>,
}

/// The effect that a problem or a finding has on requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Effect {
    /// The gateway rejects requests.
    Closed,
    /// A part of the object has no effect.
    Ignored,
    /// Requests get a different response.
    Differs,
    /// The finding describes a step of the migration from ingress-nginx, or a difference that few
    /// sites notice.
    Note,
}

impl Problem {
    /// Creates a problem with the effect `Differs`.
    pub(crate) fn new(reason: &'static str, cause: impl Into<ConfigError>) -> Self {
        let ConfigError { message, missing, .. } = cause.into();
        Self { reason, message, effect: Effect::Differs, missing }
    }

    /// Creates a problem that makes the gateway reject requests.
    pub(crate) fn causing_rejected_requests(
        reason: &'static str,
        cause: impl Into<ConfigError>,
    ) -> Self {
        Self { effect: Effect::Closed, ..Self::new(reason, cause) }
    }

    /// Creates a problem that makes the gateway ignore a part of the object.
    pub(crate) fn for_ignored_part(reason: &'static str, cause: impl Into<ConfigError>) -> Self {
        Self { effect: Effect::Ignored, ..Self::new(reason, cause) }
    }

    /// Returns a copy with another reason, so that the problem can also explain another status
    /// condition.
    pub(crate) fn with_reason(&self, reason: &'static str) -> Self {
        Self { reason, ..self.clone() }
    }
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}
