//! Connects the parts that answer requests.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::StartError;
use crate::additions::master_reports::Reports;
use crate::additions::observability::Observability;
use crate::additions::scheduling::Scheduling;
use crate::admission::Chain;
use crate::allocate::Allocator;
use crate::authn::Authenticator;
use crate::authz::Authorizer;
use crate::authz::policy_cache::PolicyCache;
use crate::config::{Config, Limits, Mode};
use crate::discovery::Discovery;
use crate::discovery::openapi::Documents;
use crate::extensions::aggregation::Aggregation;
use crate::extensions::crds::Kinds;
use crate::extensions::service_client::ServiceClient;
use crate::limits::in_flight::InFlightLimits;
use crate::limits::store_quota::StoreQuota;
use crate::limits::watches::WatchLimit;
use crate::monitoring::audit::Audit;
use crate::monitoring::health::Health;
use crate::monitoring::metrics::Metrics;
use crate::pki::Pki;
use crate::registry::field_cache::FieldCache;
use crate::registry::marks::Marks;
use crate::registry::{Registry, gateway};
use crate::server::handler::{ApiService, LARGE_AT_ONCE, State};
use crate::stored::Objects;
use crate::stream::Streams;

/// The registry with its admission chain, authenticator and authorizer.
pub(super) fn registry(
    mode: Mode,
    config: &Config,
    limits: Limits,
    pki: &Arc<Pki>,
    agents: Arc<rustls::ClientConfig>,
    store: skiff_store::Store,
    closing: &CancellationToken,
) -> Arc<Registry> {
    let objects = Objects::new(store.clone());
    let roles = Arc::new(PolicyCache::new(store.clone()));
    let authenticator =
        Authenticator::new(objects.clone(), Arc::clone(pki), &config.cluster_domain);
    let front_proxy = Arc::clone(pki.front_proxy());
    let services =
        ServiceClient::new(objects.clone(), Arc::clone(&agents), front_proxy, config.advertise);
    let services = Arc::new(services);
    Arc::new(Registry {
        kinds: Arc::new(Kinds::new(store.clone())),
        store_quota: StoreQuota::new(store.clone(), limits),
        watch_limit: WatchLimit::new(limits.watches_per_user),
        store,
        authenticator: Arc::new(authenticator),
        authorizer: Arc::new(Authorizer::new(Arc::clone(&roles))),
        streams: Streams::new(objects.clone(), agents, closing.clone()),
        admission: Chain::new(objects, roles, Arc::clone(&services)).with_optional(config, mode),
        services,
        allocator: Allocator::new(config.service_cidr, config.node_port_range.clone()),
        field_cache: FieldCache::default(),
        marks: Marks::default(),
        gateway_routes: gateway::Routes::new(),
        closing: closing.clone(),
    })
}

/// The service around the registry, with the routes that are no resources.
pub(super) fn service(
    mode: Mode,
    config: Config,
    registry: Arc<Registry>,
    pki: &Arc<Pki>,
    audit: Option<Arc<Audit>>,
    advertise: SocketAddr,
) -> Result<ApiService, StartError> {
    let Registry { store, kinds, services, admission, .. } = &*registry;
    let large = Arc::new(Semaphore::new(LARGE_AT_ONCE));
    let scheduling = Arc::new(Scheduling::new(Arc::clone(pki)));
    let observability =
        Observability::new(registry.clone(), scheduling.clone(), pki.clone(), large.clone());
    Ok(ApiService(Arc::new(State {
        reports: Reports::new(store.clone(), Arc::clone(pki), advertise),
        mode,
        authenticator: Arc::clone(&registry.authenticator),
        authorizer: Arc::clone(&registry.authorizer),
        discovery: Discovery::new(advertise.to_string(), Arc::clone(kinds)),
        documents: Documents::new(Arc::clone(kinds)),
        aggregation: Arc::new(Aggregation::new(admission.objects.clone(), Arc::clone(services))),
        health: Health::default(),
        // A store on etcd has read everything when it opens.
        has_caught_up: store.is_etcd().into(),
        metrics: Metrics::new()?,
        in_flight: InFlightLimits::new(config.max_reading, config.max_writing),
        observability: Arc::new(observability),
        large,
        scheduling,
        slow_motion: OnceLock::new(),
        registry,
        audit,
        config,
    })))
}
