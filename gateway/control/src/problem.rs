//! Problems that the gateway finds while it turns Kubernetes objects into proxy configuration. They
//! are reported as Events, as status conditions, and in the output of the module `check`.

use std::fmt;

use skiff_gateway_dataplane::table::{ConfigError, Source};

/// A problem of an object. It is reported as a warning or in a status condition.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Problem {
    pub(crate) reason: &'static str,
    pub(crate) message: String,
    /// The effect that this problem has on requests. The module `check` shows the effect for the
    /// problems of Ingresses and of the gateway's settings.
    pub(crate) effect: Effect,
    /// If the problem is a reference to an object that does not exist, this identifies the missing
    /// object.
    pub(crate) missing: Option<Box<Source>>,
}

/// The effect that a configuration problem, or a difference from ingress-nginx, has on requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// Because of the problem, the gateway rejects the affected requests.
    Closed,
    /// A part of the object has no effect.
    Ignored,
    /// Requests get a different response. It is not what the configuration asks for, or not what
    /// ingress-nginx would send.
    Differs,
    /// The message is only for information. It describes a step of the migration from
    /// ingress-nginx, or a difference that matters to few websites.
    Note,
}

impl Problem {
    /// Describes a configuration problem that gives requests a different response than intended
    /// (`Effect::Differs`).
    pub(crate) fn new(reason: &'static str, cause: impl Into<ConfigError>) -> Self {
        let ConfigError { message, missing, .. } = cause.into();
        Self { reason, message, effect: Effect::Differs, missing }
    }

    /// Describes a configuration problem that makes the gateway reject requests.
    pub(crate) fn causing_rejected_requests(
        reason: &'static str,
        cause: impl Into<ConfigError>,
    ) -> Self {
        Self { effect: Effect::Closed, ..Self::new(reason, cause) }
    }

    /// Describes a configuration problem that makes the gateway ignore a part of an object.
    pub(crate) fn for_ignored_part(reason: &'static str, cause: impl Into<ConfigError>) -> Self {
        Self { effect: Effect::Ignored, ..Self::new(reason, cause) }
    }

    /// Returns a copy of this `Problem` with a different `reason`. With it, the same error message
    /// can appear in a second status condition.
    pub(crate) fn with_reason(&self, reason: &'static str) -> Self {
        Self { reason, ..self.clone() }
    }
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}
