//! Creates and connects the components of the API server that handle requests.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::StartError;
use crate::additions::master_reports::MasterReports;
use crate::additions::observability::TraceAndDashboardService;
use crate::additions::raft::RaftObserver;
use crate::additions::scheduled_backups::VolumeOffers;
use crate::additions::scheduling::SchedulingExplainer;
use crate::admission::Chain;
use crate::allocate::ClusterIpAndNodePortAllocator;
use crate::authn::Authenticator;
use crate::authz::Authorizer;
use crate::authz::policy_cache::PolicyCache;
use crate::config::Config;
use crate::discovery::Discovery;
use crate::discovery::openapi::OpenApiDocuments;
use crate::extensions::aggregation::Aggregation;
use crate::extensions::crds::KindRegistry;
use crate::extensions::service_client::ServiceClient;
use crate::limits::in_flight::{CapacityPool, InFlightLimits};
use crate::limits::store_quota::StoreQuota;
use crate::limits::watches::WatchLimit;
use crate::monitoring::audit::AuditLog;
use crate::monitoring::health::HealthState;
use crate::monitoring::metrics::Metrics;
use crate::pki::Pki;
use crate::registry::field_cache::FieldCache;
use crate::registry::marks::RevisionRecorder;
use crate::registry::{ObjectRegistry, gateway};
use crate::server::handler::{
    Additions, ApiService, MAX_CONCURRENT_LARGE_BODIES, MAX_SOCKETS_PER_USER, ServerState,
};
use crate::stored::Objects;
use crate::stream::Streams;

/// Builds the registry, together with its admission chain, authenticator and authorizer.
pub(super) fn build_registry(
    config: &Config,
    pki: &Arc<Pki>,
    agent_tls: Arc<rustls::ClientConfig>,
    store: skiff_store::Store,
    closing: &CancellationToken,
) -> Arc<ObjectRegistry> {
    let objects = Objects::new(store.clone());
    let roles = Arc::new(PolicyCache::new(store.clone()));
    let authenticator =
        Authenticator::new(objects.clone(), Arc::clone(pki), &config.cluster_domain);
    let front_proxy = Arc::clone(pki.front_proxy());
    let services =
        ServiceClient::new(objects.clone(), Arc::clone(&agent_tls), front_proxy, config.advertise);
    let services = Arc::new(services);
    Arc::new(ObjectRegistry {
        kinds: Arc::new(KindRegistry::new(store.clone())),
        store_quota: StoreQuota::new(store.clone(), config.limits),
        watch_limit: WatchLimit::new(config.limits.watches_per_user),
        store,
        authenticator: Arc::new(authenticator),
        authorizer: Arc::new(Authorizer::new(Arc::clone(&roles))),
        streams: Streams::new(objects.clone(), agent_tls, closing.clone()),
        admission: Chain::new(objects, roles, Arc::clone(&services))
            .with_optional_plugins(config, config.mode),
        service_client: services,
        service_allocator: ClusterIpAndNodePortAllocator::new(
            config.service_cidr,
            config.node_port_range.clone(),
        ),
        field_cache: FieldCache::default(),
        marks: Arc::new(RevisionRecorder::default()),
        observed_objects: Default::default(),
        gateway_routes: gateway::RouteReferences::new(),
        closing: closing.clone(),
    })
}

/// Builds the HTTP service that wraps the registry. The service also handles the paths that are not
/// resources, such as discovery and health checks.
pub(super) fn build_service(
    config: Config,
    registry: Arc<ObjectRegistry>,
    pki: &Arc<Pki>,
    audit: Option<Arc<AuditLog>>,
    advertise: SocketAddr,
) -> Result<ApiService, StartError> {
    let ObjectRegistry { store, kinds, service_client: services, admission, .. } = &*registry;
    let large = Arc::new(Semaphore::new(MAX_CONCURRENT_LARGE_BODIES));
    let scheduling = Arc::new(SchedulingExplainer::new(Arc::clone(pki)));
    let observability = TraceAndDashboardService::new(
        registry.clone(),
        scheduling.clone(),
        pki.clone(),
        large.clone(),
    );
    let additions = Additions {
        reports: MasterReports::new(store.clone(), Arc::clone(pki), advertise),
        raft: RaftObserver::new(store.clone(), Arc::clone(pki)),
        volume_offers: VolumeOffers::new(store.clone(), Arc::clone(pki)),
        observability: Arc::new(observability),
        scheduling,
        slow_motion: OnceLock::new(),
    };
    Ok(ApiService(Arc::new(ServerState {
        authenticator: Arc::clone(&registry.authenticator),
        authorizer: Arc::clone(&registry.authorizer),
        discovery: Discovery::new(advertise.to_string(), Arc::clone(kinds)),
        openapi_documents: OpenApiDocuments::new(Arc::clone(kinds)),
        aggregation: Arc::new(Aggregation::new(admission.objects.clone(), Arc::clone(services))),
        health: HealthState::default(),
        // A store that uses etcd has already caught up, because it reads all data when it is
        // opened.
        has_caught_up: store.is_etcd().into(),
        metrics: Metrics::new()?,
        in_flight: InFlightLimits::new(config.max_reading, config.max_writing),
        large_body_permits: large,
        stream_sockets: CapacityPool::new(usize::MAX, MAX_SOCKETS_PER_USER),
        additions,
        registry,
        audit,
        config,
    })))
}
