//! Lists the calls of one pod. It combines the addresses in the pod's configuration with the lookups
//! and connections that the pod's node has observed.
//!
//! Neither source is enough alone. An address can be in the program's code, where the trace cannot
//! see it. And a pod that waits for a request has made no call that its node could observe.

use std::net::IpAddr;

use super::observations::{
    ConnectionAttempt, DEFAULT_DOMAIN, Lookup, LookupResult, Outcome, PodObservations,
};
use super::targets::{Namespaces, Target};
use crate::cluster::Cluster;
use crate::object::{Container, Object};
use crate::trace::container::{Place, configured_addresses, has_other_meaning};
use crate::trace::{Clock, NORMAL_DELAY_SECONDS};

/// The maximum number of calls that are checked for one pod.
const MAX_CALLS: usize = 24;
/// A mistake in a call that was only observed is reported for this many seconds. After that time,
/// the call was probably a single attempt, such as a command that the user has tried by hand.
const CURRENT_CALL_SECONDS: i64 = 120;
/// A connection to a wrong port counts as corrected after this many seconds, if the pod has since
/// reached the same Service at another port.
const CORRECTED_PORT_SECONDS: i64 = 15;

/// One destination that a pod calls, and everything that shows that the pod calls it.
pub(super) struct Call<'a> {
    pub(super) pod: &'a Object,
    /// The name or the address that the pod uses for the destination.
    pub(super) host: String,
    pub(super) port: Option<i64>,
    pub(super) target: Target<'a>,
    /// The place in the pod's configuration that names the destination.
    pub(super) place: Option<Place>,
    pub(super) lookup: Option<Lookup>,
    pub(super) connection: Option<ConnectionAttempt>,
    /// Whether the pod has failed, or should be ready by now and is not.
    pub(super) is_pod_in_trouble: bool,
}

/// Lists the calls of `pod`. `cluster` contains the objects of the pod's namespace.
pub(super) fn calls_of<'a>(
    pod: &'a Object,
    cluster: &'a Cluster,
    namespaces: &mut Namespaces<'a>,
    observations: &PodObservations,
    clock: &Clock,
) -> Vec<Call<'a>> {
    let containers = Vec::from_iter(pod.all_containers().filter(|spec| is_active(pod, spec)));
    if containers.is_empty() {
        return Vec::new();
    }
    let is_pod_in_trouble = is_in_trouble(pod, clock);
    let mut collector =
        CallCollector { pod, namespaces, observations, is_pod_in_trouble, calls: Vec::new() };
    let lookups = observations.lookups(&pod.metadata.namespace);

    for container in containers {
        for (place, (host, port)) in configured_addresses(cluster, pod, container) {
            let host = host.trim_end_matches('.').to_lowercase();
            let lookup = lookups.iter().find(|lookup| lookup.host == host);
            collector.add_named_call(&host, port, Some(place), lookup);
        }
    }
    for lookup in &lookups {
        collector.add_named_call(&lookup.host, None, None, Some(lookup));
    }
    // If a host is configured without a port, it gets the port of its first connection. A connection
    // that works is the most likely one to be meant.
    let mut connections = Vec::from_iter(observations.connections.iter().flatten());
    connections.sort_by_key(|connection| connection.outcome != Outcome::Accepted);
    for connection in connections {
        collector.add_connection(*connection);
    }

    let mut calls = collector.calls;
    let is_corrected = Vec::from_iter(calls.iter().map(|call| call.is_corrected_by_one_of(&calls)));
    let uncorrected = calls.into_iter().zip(is_corrected).filter(|(_, is_corrected)| !is_corrected);
    calls = uncorrected.map(|(call, _)| call).collect();
    calls.retain(|call| call.is_worth_checking(observations.connections.is_some()));
    // If there are too many calls, prefer those that the node has seen failing.
    calls.sort_by_key(|call| !call.was_seen_failing());
    calls.truncate(MAX_CALLS);
    calls
}

impl Call<'_> {
    pub(super) fn has_failed_connection(&self) -> bool {
        self.connection.is_some_and(|connection| connection.describe_failure().is_some())
    }

    pub(super) fn has_failed_lookup(&self) -> bool {
        let result = self.lookup.as_ref().map(|lookup| lookup.result);
        matches!(result, Some(LookupResult::FailingFor(_)))
    }

    pub(super) fn was_seen_failing(&self) -> bool {
        self.has_failed_connection() || self.has_failed_lookup()
    }

    /// Returns whether the pod probably still makes this call.
    pub(super) fn is_current(&self) -> bool {
        let connection_age = self.connection.map(|connection| connection.age_seconds);
        let age = connection_age.or(self.lookup.as_ref().map(|lookup| lookup.age_seconds));
        self.place.is_some() || self.is_pod_in_trouble || age <= Some(CURRENT_CALL_SECONDS)
    }

    /// Returns whether the pod has given up this call, and has since reached the same Service.
    fn is_corrected_by_one_of(&self, calls: &[Call<'_>]) -> bool {
        let Some(failed) = self.connection.filter(|_| self.has_failed_connection()) else {
            return false;
        };
        let is_later_success = |other: &Call<'_>| {
            other.connection.is_some_and(|connection| {
                connection.outcome == Outcome::Accepted
                    && connection.age_seconds < failed.age_seconds
            })
        };
        self.place.is_none()
            && failed.age_seconds > CORRECTED_PORT_SECONDS
            && calls
                .iter()
                .any(|other| is_later_success(other) && have_same_destination(self, other))
    }

    /// Returns the host and, if it is known, the port, such as `db:5432`.
    pub(super) fn destination(&self) -> String {
        match self.port {
            Some(port) if self.host.contains(':') => format!("[{}]:{port}", self.host),
            Some(port) => format!("{}:{port}", self.host),
            None => self.host.clone(),
        }
    }

    /// Returns whether the pod really needs this destination. A warning about any other destination
    /// would be a false alarm.
    fn is_worth_checking(&self, are_connections_observed: bool) -> bool {
        let is_configured = self.place.as_ref().is_some_and(|place| place.is_deliberate);
        match &self.target {
            Target::Service { service, .. } if is_built_in(service) => false,
            Target::Service { service, .. } => {
                // A lookup without a connection is no call. For example, an init container may
                // only wait until a name exists. But the node cannot observe every connection.
                let uses_only_tcp = service.spec.ports.iter().all(|port| port.protocol() == "TCP");
                let would_show_connection = are_connections_observed
                    && uses_only_tcp
                    && service.spec.r#type != "ExternalName";
                is_configured
                    || self.connection.is_some()
                    || self.has_failed_lookup()
                    || self.lookup.is_some() && (self.is_pod_in_trouble || !would_show_connection)
            }
            Target::Hidden { .. } => is_configured || self.lookup.is_some(),
            Target::UnknownName => match self.lookup {
                Some(_) => self.has_failed_lookup(),
                None => is_configured,
            },
            Target::Pod(_) | Target::UnknownAddress => self.has_failed_connection(),
        }
    }
}

struct CallCollector<'a, 'c> {
    pod: &'a Object,
    namespaces: &'c mut Namespaces<'a>,
    observations: &'c PodObservations,
    is_pod_in_trouble: bool,
    calls: Vec<Call<'a>>,
}

impl<'a> CallCollector<'a, '_> {
    fn new_call(&self, host: &str, port: Option<i64>, target: Target<'a>) -> Call<'a> {
        Call {
            pod: self.pod,
            host: host.to_owned(),
            port,
            target,
            place: None,
            lookup: None,
            connection: None,
            is_pod_in_trouble: self.is_pod_in_trouble,
        }
    }

    /// Adds a host from the pod's configuration or from a lookup.
    fn add_named_call(
        &mut self,
        host: &str,
        port: Option<i64>,
        place: Option<Place>,
        lookup: Option<&Lookup>,
    ) {
        let Some(target) = self.resolve_host(host, lookup) else { return };
        let new_call = Call { place, lookup: lookup.cloned(), ..self.new_call(host, port, target) };
        let same_call = self.calls.iter_mut().find(|call| {
            (port.is_none() || call.port == port) && have_same_destination(call, &new_call)
        });
        match same_call {
            Some(call) => call.lookup = call.lookup.take().or(new_call.lookup),
            None => self.calls.push(new_call),
        }
    }

    /// Returns the target of a host name or address. Returns `None` if the host needs no check.
    fn resolve_host(&mut self, host: &str, lookup: Option<&Lookup>) -> Option<Target<'a>> {
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Some(self.namespaces.resolve_address(ip));
        }
        // A variable such as `MAX_CONNECTIONS_PER_HOST` has a number, although its name suggests a
        // host.
        let is_host_name = (host.starts_with(char::is_alphabetic) || lookup.is_some())
            && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        // The Service of the API server needs no check, and most users may not read it.
        let is_api_server = host == "kubernetes.default" || host.starts_with("kubernetes.default.");
        let result = lookup.map(|lookup| lookup.result);
        if !is_host_name
            || is_api_server
            || has_other_meaning(self.pod, host)
            || result == Some(LookupResult::FoundOutside)
        {
            return None;
        }
        let host = match host.strip_suffix(&format!(".svc.{}", self.observations.cluster_domain()))
        {
            Some(start) => format!("{start}.svc.{DEFAULT_DOMAIN}"),
            None => host.to_owned(),
        };
        let uses_search_domains = lookup.is_none_or(|lookup| lookup.used_search_domains);
        let is_cluster_name = result == Some(LookupResult::FoundInCluster)
            || host.split('.').skip(2).any(|label| label == "svc");
        let namespace = &self.pod.metadata.namespace;
        Some(self.namespaces.resolve_name(&host, namespace, uses_search_domains, is_cluster_name))
    }

    /// Adds an observed connection to the call that it belongs to, or adds a new call.
    fn add_connection(&mut self, connection: ConnectionAttempt) {
        let ip = connection.destination.ip();
        let port = i64::from(connection.destination.port());
        let target = self.namespaces.resolve_address(ip);
        let explains_connection = |call: &Call<'_>| match (&call.target, &target) {
            (Target::Service { service, .. }, Target::Service { service: called, .. }) => {
                std::ptr::eq(*service, *called)
            }
            // The name of a headless Service resolves to the addresses of its pods.
            (Target::Service { service, member }, Target::Pod(pod)) => {
                service.cluster_ip().is_none()
                    && service.metadata.namespace == pod.metadata.namespace
                    && service.selects_pod(pod)
                    && member.as_ref().is_none_or(|member| member == pod.name())
            }
            // The addresses in a hidden namespace are unknown.
            (Target::Hidden { .. }, Target::UnknownAddress) => {
                call.port.is_none_or(|called_port| called_port == port)
            }
            _ => call.host == ip.to_string(),
        };

        let known_call = self.calls.iter().position(|call| {
            explains_connection(call) && call.port.is_none_or(|called_port| called_port == port)
        });
        if let Some(index) = known_call {
            // A headless Service has one connection for each pod. Keep one that has failed.
            let call = &mut self.calls[index];
            call.port = Some(port);
            if call.connection.is_none() || connection.outcome != Outcome::Accepted {
                call.connection = Some(connection);
            }
            return;
        }

        // The pod calls another port of a known destination, or it calls an address directly.
        let new_call = match self.calls.iter().find(|call| explains_connection(call)) {
            Some(call) => self.new_call(&call.host, Some(port), call.target.clone()),
            None => self.new_call(&ip.to_string(), Some(port), target),
        };
        self.calls.push(Call { connection: Some(connection), ..new_call });
    }
}

fn have_same_destination(first: &Call<'_>, second: &Call<'_>) -> bool {
    match (&first.target, &second.target) {
        (
            Target::Service { service, member },
            Target::Service { service: other_service, member: other_member },
        ) => std::ptr::eq(*service, *other_service) && member == other_member,
        // A lookup of `db.shop.svc.cluster.local` from the namespace `shop` also looks like a lookup
        // of `db`, because that name leads to the same query.
        _ => {
            let own_suffix = format!("{}.{}", second.host, first.pod.metadata.namespace);
            first.host == second.host
                || first.host == own_suffix
                || first.host.starts_with(&format!("{own_suffix}.svc"))
        }
    }
}

/// Returns whether a Service belongs to the cluster itself, and works without pods.
fn is_built_in(service: &Object) -> bool {
    let name = (service.metadata.namespace.as_str(), service.name());
    matches!(name, ("default", "kubernetes") | ("kube-system", "kube-dns"))
}

/// Returns whether a container runs, or has failed. Any other container makes no calls.
fn is_active(pod: &Object, container: &Container) -> bool {
    let status = pod.all_container_statuses().find(|status| status.name == container.name);
    let Some(status) = status.filter(|_| pod.status.phase != "Succeeded") else { return false };
    match &status.state.terminated {
        Some(exit) => exit.exit_code != 0 || status.restart_count > 0 && !status.ready,
        None => status.state.running.is_some() || status.is_restarted(),
    }
}

fn is_in_trouble(pod: &Object, clock: &Clock) -> bool {
    let has_had_time = |started| clock.has_passed(NORMAL_DELAY_SECONDS, started);
    !pod.has_true_condition("Ready")
        && pod.all_container_statuses().any(|status| {
            let has_failed =
                status.state.terminated.as_ref().is_some_and(|exit| exit.exit_code != 0);
            let started = status.state.running.as_ref().and_then(|running| running.started_at);
            !status.ready && (has_failed || status.is_restarted() || has_had_time(started))
        })
}
