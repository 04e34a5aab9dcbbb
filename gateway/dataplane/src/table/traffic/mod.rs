//! The settings of a TrafficPolicy, parsed and compiled. The filters enforce them.

mod translate;

mod access;
mod authorization;
mod delivery;
mod edits;
mod fault;

mod body_template;
mod compression;
mod transform;

pub(crate) mod grpc_binding;
pub(crate) mod jwt_keys;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

pub use access::*;
pub use authorization::*;
pub(crate) use body_template::BodyTemplate;
pub use compression::Compression;
pub use delivery::*;
pub use edits::*;
pub(crate) use fault::FaultInjection;
use grpc_binding::Transcoder;
use http::HeaderName;
use jwt_keys::VerificationKey;
pub(crate) use transform::{FixedResponse, MessageTransform};
pub use translate::{Read, translate, translate_with_error};

use super::{Policy, Retry, Template, Upstream};

/// The further settings of a policy. Annotations fill only the public parts.
///
/// Programs build the table's other types by literals, so new settings belong here.
#[derive(Default)]
pub struct Traffic {
    /// Authentication.
    pub access: Access,
    /// Edits of requests and responses.
    pub edits: Edits,
    /// The way to a backend.
    pub delivery: Delivery,
    /// Of a TrafficPolicy's spec without its targets, and of the keys that it names.
    pub(crate) digest: u128,
    pub(crate) api_keys: Option<ApiKeys>,
    pub(crate) jwt: Option<JwtSettings>,
    pub(crate) request: MessageTransform,
    pub(crate) response: MessageTransform,
    pub(crate) fixed_response: Option<FixedResponse>,
    pub(crate) compression: Option<Arc<Compression>>,
    pub(crate) consumer: Option<Template>,
    pub(crate) cache: Option<CacheSettings>,
    pub(crate) grpc_web: bool,
    pub(crate) transcoder: Option<Transcoder>,
    pub(crate) scale_to_zero: Option<ScaleToZero>,
    pub(crate) circuit_breaker: Option<CircuitBreaker>,
    pub(crate) retry: Option<Retry>,
    pub(crate) wait_for_backend: Option<Duration>,
    pub(crate) fault: Option<FaultInjection>,
    /// See [`Policy::for_upstream`].
    pub(crate) upstream_policies: Option<(String, Vec<Arc<Policy>>)>,
}

pub(crate) struct ApiKeys {
    pub(crate) header: HeaderName,
    pub(crate) parameter: Option<String>,
    /// Looking up a digest reveals nothing about a key through timing.
    pub(crate) names_by_digest: HashMap<u128, String>,
    pub(crate) names: HashSet<String>,
}

pub(crate) struct JwtSettings {
    pub(crate) keys: JwtKeys,
    pub(crate) issuer: Option<String>,
    pub(crate) audiences: Vec<String>,
    pub(crate) cookie: Option<String>,
    pub(crate) required: Vec<ClaimRequirement>,
}

pub(crate) enum JwtKeys {
    Fixed(Vec<VerificationKey>),
    Url(JwksSource),
}

/// A claim that must have one of the values.
pub(crate) struct ClaimRequirement {
    pub(crate) claim: String,
    pub(crate) values: Vec<String>,
    /// Empty for all methods.
    pub(crate) methods: Vec<String>,
}

pub(crate) struct CacheSettings {
    /// For responses that state no lifetime.
    pub(crate) default_ttl: Option<Duration>,
}

pub(crate) struct ScaleToZero {
    /// Namespace and name.
    pub(crate) deployment: (String, String),
    pub(crate) idle: Duration,
    pub(crate) wait: Duration,
}

pub(crate) struct CircuitBreaker {
    pub(crate) consecutive_failures: u32,
    pub(crate) open_for: Duration,
    pub(crate) max_concurrent: Option<u32>,
}

impl Traffic {
    /// Whether it answers in the place of a backend.
    pub fn has_fixed_response(&self) -> bool {
        self.fixed_response.is_some()
    }

    /// Whether requests wait for a first endpoint.
    pub fn waits_for_backend(&self) -> bool {
        self.wait_for_backend.is_some()
    }

    /// Whether it delays or aborts requests on purpose.
    pub fn injects_faults(&self) -> bool {
        self.fault.is_some()
    }

    /// Lists the servers that authentication calls, so that they can get a fence.
    pub fn servers(&self) -> impl Iterator<Item = &Upstream> {
        let keys = self.jwt.as_ref().and_then(|jwt| match &jwt.keys {
            JwtKeys::Url(source) => Some(&source.upstream),
            JwtKeys::Fixed(_) => None,
        });
        self.access.external.iter().map(|external| &external.service.upstream).chain(keys)
    }
}
