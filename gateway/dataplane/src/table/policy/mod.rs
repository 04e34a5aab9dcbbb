//! The settings of a TrafficPolicy in parsed and compiled form. The module `filters` enforces them.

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

/// The advanced settings of a [`Policy`], such as JWT authentication, caching and retries. The
/// annotations of an Ingress can set only the public fields.
///
/// Add new policy settings to this struct, not to `Policy` or `Route`. Other crates build those
/// types with struct literals, so a new field there would break these crates.
#[derive(Default)]
pub struct Traffic {
    /// The settings for authentication and authorization.
    pub access: Access,
    /// The settings that edit requests and responses.
    pub edits: Edits,
    /// The settings for sending requests to a backend, such as load balancing and timeouts.
    pub delivery: Delivery,
    /// A digest of two things: the TrafficPolicy's spec without `targetRefs`, and the data of the
    /// Secrets and ConfigMaps that the spec refers to.
    pub(crate) digest: u128,
    pub(crate) api_keys: Option<ApiKeyAuthSettings>,
    pub(crate) jwt: Option<JwtSettings>,
    pub(crate) request: MessageTransform,
    pub(crate) response: MessageTransform,
    pub(crate) fixed_response: Option<FixedResponse>,
    pub(crate) compression: Option<Arc<Compression>>,
    pub(crate) consumer: Option<Template>,
    pub(crate) cache: Option<CacheSettings>,
    pub(crate) grpc_web: bool,
    pub(crate) transcoder: Option<Transcoder>,
    pub(crate) scale_to_zero: Option<ScaleToZeroSettings>,
    pub(crate) circuit_breaker: Option<CircuitBreaker>,
    pub(crate) retry: Option<Retry>,
    pub(crate) wait_for_backend: Option<Duration>,
    pub(crate) fault: Option<FaultInjection>,
    /// The name of one backend, such as `default/shop:80`, and the policies that apply only to
    /// requests for that backend. See [`Policy::for_upstream`].
    pub(crate) upstream_policies: Option<(String, Vec<Arc<Policy>>)>,
}

pub(crate) struct ApiKeyAuthSettings {
    pub(crate) header: HeaderName,
    pub(crate) parameter: Option<String>,
    /// The name of each API key, by the digest of the key. Digests are looked up instead of keys,
    /// so that the time of a lookup reveals nothing about a key.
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

/// Requires that a claim of the token has one of the listed values.
pub(crate) struct ClaimRequirement {
    pub(crate) claim: String,
    pub(crate) values: Vec<String>,
    /// The token's claim is checked only for requests with one of these HTTP methods. An empty list
    /// means all methods.
    pub(crate) methods: Vec<String>,
}

pub(crate) struct CacheSettings {
    /// The cache lifetime of responses whose headers do not state a lifetime.
    pub(crate) default_ttl: Option<Duration>,
}

pub(crate) struct ScaleToZeroSettings {
    /// The namespace and the name of the Deployment to scale.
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
    /// Returns whether the policy responds to requests itself, instead of calling a backend.
    pub fn has_fixed_response(&self) -> bool {
        self.fixed_response.is_some()
    }

    /// Returns whether requests wait for an endpoint if the backend has none.
    pub fn waits_for_backend(&self) -> bool {
        self.wait_for_backend.is_some()
    }

    /// Returns whether the policy delays or aborts requests on purpose.
    pub fn injects_faults(&self) -> bool {
        self.fault.is_some()
    }

    /// Lists the servers that the gateway contacts to authenticate requests: external
    /// authentication services and JWT key servers. The caller can then restrict the IP addresses
    /// that each of these servers may have.
    pub fn servers(&self) -> impl Iterator<Item = &Upstream> {
        let keys = self.jwt.as_ref().and_then(|jwt| match &jwt.keys {
            JwtKeys::Url(source) => Some(&source.upstream),
            JwtKeys::Fixed(_) => None,
        });
        self.access.external.iter().map(|external| &external.upstream).chain(keys)
    }
}
