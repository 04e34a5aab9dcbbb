//! Policies, which control access to a route, limit and edit its requests, and choose how they reach
//! a backend. They are built from annotations, from Istio's kinds, or from a TrafficPolicy. The
//! module `filters` enforces them.

mod spec;
mod translate;

mod access;
mod authorization;
mod credentials;
mod delivery;
mod edits;
mod fault;

mod body_template;
mod compression;
mod transform;

pub(crate) mod grpc_binding;
pub(crate) mod jwt_keys;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

pub use access::*;
pub use authorization::*;
pub(crate) use body_template::BodyTemplate;
pub use compression::Compression;
pub use credentials::{ApiKeyAuthSettings, BasicAuth, JwtSettings};
pub(crate) use credentials::{ClaimRequirement, JwtKeys};
pub use delivery::*;
pub use edits::*;
pub use fault::FaultInjection;
pub use grpc_binding::Transcoder;
use ipnet::{AddrParseError, IpNet};
pub use transform::{FixedResponse, MessageTransform};
pub use translate::{Read, translate};

use super::{ConfigError, Retry, Template, Upstream};

/// The access rules, limits and other settings that one object, such as an Ingress or a
/// TrafficPolicy, defines.
///
/// Large settings that few policies have are behind an `Arc`, because every Ingress has policies of
/// its own.
#[derive(Clone, Default)]
pub struct Policy {
    /// The object's kind and name, such as `Ingress default/shop`. Counters are stored under this
    /// name, so they are kept when the routing table is replaced.
    pub name: String,
    /// The reason why the policy cannot be enforced. If this is set, every request gets status 500.
    pub invalid: Option<ConfigError>,
    /// The address ranges of the allowed clients. If the list is not empty, all other clients get
    /// status 403.
    pub allow: Vec<IpNet>,
    /// The address ranges of the clients that are rejected with status 403.
    pub deny: Vec<IpNet>,
    /// The maximum size of a request body. A request with a larger body gets status 413.
    pub max_body_bytes: Option<u64>,
    /// The rate limits. Requests are counted across all gateways of the cluster.
    pub rate_limits: Vec<RateLimit>,
    /// The maximum number of requests that one client address may have open at the same time. Each
    /// gateway process keeps its own count.
    pub max_concurrent_per_client: Option<u32>,
    /// Clients that are exempt from rate and concurrency limits.
    pub unlimited: Vec<IpNet>,
    /// The HTTP status for a request that exceeds a rate or concurrency limit. The default is 429.
    pub limit_status: Option<http::StatusCode>,
    /// HTTP basic authentication.
    pub basic_auth: Option<BasicAuth>,
    /// Authentication by an API key.
    pub api_keys: Option<Arc<ApiKeyAuthSettings>>,
    /// Authentication by a JSON Web Token, which every request must have.
    pub jwt: Option<Arc<JwtSettings>>,
    /// The other methods of authentication, and the mesh's authorization rules.
    pub access: Access,
    /// The template that names an authenticated client in the metrics.
    pub consumer: Option<Template>,
    /// The edits of requests and responses that the annotations of an Ingress configure.
    pub edits: Edits,
    /// The templates that rewrite each request.
    pub request: Option<Arc<MessageTransform>>,
    /// The templates that rewrite each response.
    pub response: Option<Arc<MessageTransform>>,
    /// The response that the proxy sends itself, instead of calling a backend.
    pub fixed_response: Option<Arc<FixedResponse>>,
    /// The compression of responses. It takes precedence over [`Edits::compression`].
    pub compression: Option<Arc<Compression>>,
    /// The caching of responses.
    pub cache: Option<CacheSettings>,
    /// Whether gRPC-Web calls are converted to gRPC.
    pub grpc_web: bool,
    /// The conversion of REST requests to gRPC calls.
    pub transcoder: Option<Arc<Transcoder>>,
    /// The settings for sending requests to a backend, such as load balancing and timeouts.
    pub delivery: Delivery,
    /// The settings for retrying a failed request. They apply only if the route has none.
    pub retry: Option<Retry>,
    /// The circuit breaker that protects each backend.
    pub circuit_breaker: Option<CircuitBreaker>,
    /// How long a request waits for an endpoint if the backend has none.
    pub wait_for_backend: Option<Duration>,
    /// The Deployment to scale to zero while it gets no requests.
    pub scale_to_zero: Option<ScaleToZeroSettings>,
    /// The delays and errors that are injected on purpose.
    pub fault: Option<FaultInjection>,
    /// The name of one backend, such as `default/shop:80`, and the policies that apply only to
    /// requests for that backend. See [`Policy::for_upstream`].
    pub upstream_policies: Option<(String, Vec<Arc<Policy>>)>,
    /// A digest of two things: a TrafficPolicy's spec without `targetRefs`, and the data of the
    /// Secrets and ConfigMaps that the spec refers to. It is 0 for other policies.
    pub digest: u128,
}

/// A rate limit. The template in the field `key` groups the requests, for example by client
/// address. Each group is counted separately.
#[derive(Clone, Debug)]
pub struct RateLimit {
    /// The number of requests that are allowed in each period.
    pub requests: u32,
    /// The length of one counting period.
    pub per: Duration,
    /// The size of a token bucket, which refills at a steady rate. If this is `None`, requests are
    /// counted in fixed time windows instead.
    pub burst: Option<u32>,
    /// The template whose value selects the counter, such as `$remote_addr`. With an empty
    /// template, all requests share one counter.
    pub key: Template,
}

/// The settings for caching responses.
#[derive(Clone)]
pub struct CacheSettings {
    /// The cache lifetime of responses whose headers do not state a lifetime.
    pub(crate) default_ttl: Option<Duration>,
}

/// The settings for scaling an idle Deployment to zero, and for waking it up.
#[derive(Clone)]
pub struct ScaleToZeroSettings {
    /// The namespace and the name of the Deployment to scale.
    pub(crate) deployment: (String, String),
    pub(crate) idle: Duration,
    pub(crate) wait: Duration,
}

/// The settings for rejecting the requests to a backend that keeps failing or is overloaded.
#[derive(Clone)]
pub struct CircuitBreaker {
    pub(crate) consecutive_failures: u32,
    pub(crate) open_for: Duration,
    pub(crate) max_concurrent: Option<u32>,
}

impl Policy {
    /// Wraps `policies` in one policy for a route. The wrapped policies apply only to the route's
    /// requests for one backend, whose `Upstream::name` is `name`. Their access rules have no
    /// effect.
    ///
    /// If settings conflict, the route's own policies win. The wrapped policies come second, and
    /// the listener's policies come last.
    pub fn for_upstream(name: &str, policies: Vec<Arc<Self>>) -> Arc<Self> {
        Arc::new(Self {
            name: format!("policies of {name}"),
            upstream_policies: Some((name.to_owned(), policies)),
            ..Self::default()
        })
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

    /// Returns whether the policy has an access rule that can reject a client, such as a password
    /// check. Rate, concurrency and size limits do not count as access rules.
    pub(super) fn restricts_access(&self) -> bool {
        self.invalid.is_some()
            || self.basic_auth.is_some()
            || !(self.allow.is_empty() && self.deny.is_empty())
            || self.fixed_response.as_ref().is_some_and(|response| !response.status.is_success())
            || self.authenticates()
            || self.access.authorization.is_some()
            || self.edits.may_refuse()
    }
}

/// Parses a CIDR range. A single IP address is parsed as a range that contains only that address.
pub fn parse_range(text: &str) -> Result<IpNet, AddrParseError> {
    let address = text.parse::<IpAddr>().map(IpNet::from);
    address.or_else(|_| skiff_util::ip::range_without_leading_zeros(text).parse())
}
