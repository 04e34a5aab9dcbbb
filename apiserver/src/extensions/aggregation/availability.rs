//! Maintains the condition `Available` of APIServices. The condition's reasons are the same as in
//! Kubernetes.
//!
//! The leading master checks the aggregated API servers after every change of an APIService or of
//! the Service behind it. It also checks them twice a minute, because no object changes when a
//! server hangs. A failed check is repeated sooner. Without aggregated servers, the task only waits
//! for the next change of an APIService.

use std::collections::HashSet;
use std::time::Duration;

use axum::body::Body;
use futures::future::join_all;
use http::{Method, Request, StatusCode};
use jiff::Timestamp;
use kube::Client;
use serde_json::{Value, json};
use skiff_api::conditions;
use skiff_api::untyped::{Place as _, items, text};
use skiff_store::{KeyRange, Revision, Store, StoreError, Watch};

use super::FetchError;
use super::{AggregatedApi, Aggregation, GROUP, proxy};
use crate::extensions::service_client::ServerAddress;
use crate::request::in_process::{ignore_lost_race, send_json_request};
use crate::request::user::UserInfo;
use crate::stored::Objects;
use crate::stored::object::timestamp;
use crate::stored::object_keys;

/// The time between two health checks of an aggregated API server, as long as the checks succeed.
/// Kubernetes uses the same value.
const CHECK_PERIOD: Duration = Duration::from_secs(30);

/// The delay before a failed check is repeated. It doubles with each further failure, up to
/// [`CHECK_PERIOD`].
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(500);

/// When an APIService or its Service changes, the aggregated API servers are checked again. The
/// checks start after this delay, so that several related changes cause only one round of checks.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(50);

/// The time-out for checking one aggregated API server.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The status, the reason and the message of an APIService's condition `Available`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Availability {
    available: bool,
    reason: &'static str,
    message: String,
}

/// Keeps the condition `Available` of all APIServices up to date. The conditions are written
/// through `client`.
pub(crate) async fn maintain_available_conditions(aggregation: &Aggregation, client: Client) {
    let store = aggregation.objects.store().clone();
    let mut retry_delay = FIRST_RETRY_DELAY;
    loop {
        // Record the revision before the checks, so that a change during the checks triggers new
        // checks.
        let seen_revision = store.revision();
        let (remotes, failed) = check_all_api_services(aggregation, &client).await;
        let pause = match (remotes.is_empty(), failed) {
            (true, false) => Duration::MAX,
            (false, false) => CHECK_PERIOD,
            (_, true) => retry_delay,
        };
        retry_delay = if failed { (retry_delay * 2).min(CHECK_PERIOD) } else { FIRST_RETRY_DELAY };
        tokio::select! {
            () = tokio::time::sleep(pause.min(Duration::from_secs(1 << 30))) => {}
            changed = wait_for_relevant_change(&store, seen_revision, &remotes) => match changed {
                Ok(()) => {
                    retry_delay = FIRST_RETRY_DELAY;
                    // Wait briefly for related changes. For example, a manifest or a pod's
                    // endpoints usually change several objects at once.
                    tokio::time::sleep(DEBOUNCE_DELAY).await;
                }
                // The store has stopped. Wait until the server's shutdown cancels this task.
                Err(StoreError::Closed | StoreError::Removed) => std::future::pending().await,
                // The watch has fallen too far behind and may have missed changes, so check again.
                Err(_) => {}
            },
        }
    }
}

/// Checks whether each APIService is available, and writes its condition `Available` if the result
/// has changed. Returns the addresses of the aggregated API servers, and whether any check or write
/// has failed.
async fn check_all_api_services(
    aggregation: &Aggregation,
    client: &Client,
) -> (HashSet<ServerAddress>, bool) {
    let services = aggregation.objects.list(GROUP, "apiservices", "");
    let checks = services.into_iter().map(async |service| {
        let remote = AggregatedApi::from_api_service(&service);
        let observed = match &remote {
            None => local_availability(),
            Some(remote) => check_availability(aggregation, remote).await,
        };
        let failed = !observed.available;
        let written = match plan_status(&service, &observed, &timestamp(Timestamp::now())) {
            Some(new) => write_api_service_status(client, &new).await,
            None => true,
        };
        (remote.map(|remote| remote.server.address), failed || !written)
    });
    let results = join_all(checks).await;
    let failed = results.iter().any(|(_, failed)| *failed);
    (results.into_iter().filter_map(|(address, _)| address).collect(), failed)
}

/// Writes the status of an APIService. Returns false if the write has failed and should be
/// repeated.
async fn write_api_service_status(client: &Client, service: &Value) -> bool {
    let name = text(&service["metadata"]["name"]);
    let path = format!("/apis/{GROUP}/v1/apiservices/{name}/status");
    // If the APIService has been changed or deleted meanwhile, this is no failure. That change
    // triggers another check.
    match ignore_lost_race(send_json_request(client, Method::PUT, &path, Some(service)).await) {
        Ok(()) => true,
        Err(error) => {
            tracing::warn!(name, %error, "cannot write the status of an APIService");
            false
        }
    }
}

fn local_availability() -> Availability {
    let message = "Local APIServices are always available".to_owned();
    Availability { available: true, reason: "Local", message }
}

/// Checks that an aggregated API has a Service with endpoints, and that its server responds.
async fn check_availability(aggregation: &Aggregation, remote: &AggregatedApi) -> Availability {
    let fail = |reason, message| Availability { available: false, reason, message };
    if let Some((reason, message)) =
        missing_endpoints_reason(&aggregation.objects, &remote.server.address)
    {
        return fail(reason, message);
    }
    let path = format!("/apis/{}", remote.group_version());
    let url = format!("https://{}{path}", remote.server.address.authority());
    let why =
        match tokio::time::timeout(CHECK_TIMEOUT, probe_server(aggregation, remote, &path)).await {
            Ok(Ok(status)) if status.is_success() => {
                let message = "all checks passed".to_owned();
                return Availability { available: true, reason: "Passed", message };
            }
            Ok(Ok(status)) => format!("bad status from {url}: {}", status.as_u16()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "context deadline exceeded".to_owned(),
        };
    fail("FailedDiscoveryCheck", format!("failing or missing response from {url}: {why}"))
}

async fn probe_server(
    aggregation: &Aggregation,
    remote: &AggregatedApi,
    path: &str,
) -> Result<StatusCode, FetchError> {
    let client = aggregation.client_for_server(remote)?;
    let mut request = Request::new(Body::empty());
    proxy::set_identity_headers(request.headers_mut(), &aggregator_user())?;
    let response = client.send(request, path).await?;
    Ok(response.status())
}

/// Returns the identity that this API server uses for its own requests to aggregated API servers,
/// such as checks of their availability.
pub(super) fn aggregator_user() -> UserInfo {
    UserInfo::new("system:kube-aggregator", ["system:masters"])
}

/// Checks that the Service of an aggregated API server has a usable endpoint. If it has none,
/// returns the reason and the message for the APIService's condition `Available`. Otherwise returns
/// `None`.
fn missing_endpoints_reason(
    objects: &Objects,
    address: &ServerAddress,
) -> Option<(&'static str, String)> {
    let ServerAddress::Service { namespace, name, port } = address else { return None };
    let shown = format!("service/{name} in {namespace:?}");
    let Some(service) = objects.get("", "services", namespace, name) else {
        return Some(("ServiceNotFound", format!("{shown} is not present")));
    };
    if service["spec"]["type"] == "ExternalName" {
        return None;
    }
    let mut ports = items(&service["spec"]["ports"]).iter();
    let Some(port) = ports.find(|service_port| service_port["port"] == *port) else {
        return Some(("ServicePortError", format!("{shown} is not listening on port {port}")));
    };
    let slices = objects.list("discovery.k8s.io", "endpointslices", namespace);
    let mut slices = slices
        .iter()
        .filter(|slice| slice["metadata"]["labels"]["kubernetes.io/service-name"] == *name)
        .peekable();
    if slices.peek().is_none() {
        let message = format!("cannot find endpointslices for {shown}");
        return Some(("EndpointsNotFound", message));
    }
    let port = text(&port["name"]);
    let is_ready = |slice: &Value| {
        let mut ports = items(&slice["ports"]).iter();
        let mut endpoints = items(&slice["endpoints"]).iter();
        ports.any(|slice_port| text(&slice_port["name"]) == port)
            && endpoints.any(|endpoint| endpoint["conditions"]["ready"] != false)
    };
    if slices.any(is_ready) {
        return None;
    }
    let message = format!("endpointslices for {shown} have no addresses with port name {port:?}");
    Some(("MissingEndpoints", message))
}

/// Returns the APIService with its updated condition `Available`, or `None` if the condition is
/// already up to date.
fn plan_status(service: &Value, observed: &Availability, now: &str) -> Option<Value> {
    let old = conditions::find(conditions::of(&service["status"]), "Available");
    let status = conditions::status(observed.available);
    let same = |field: &str, value: &str| old.is_some_and(|old| old[field] == value);
    if same("status", status)
        && same("reason", observed.reason)
        && same("message", &observed.message)
    {
        return None;
    }
    let condition = json!({
        "type": "Available",
        "status": status,
        "reason": observed.reason,
        "message": observed.message,
        "lastTransitionTime": now,
    });
    let mut new = service.clone();
    conditions::set_last(conditions::of_mut(new.place(&["status"])), condition);
    Some(new)
}

/// Waits until an APIService, or one of the Services or EndpointSlices behind it, changes after the
/// revision `seen`.
async fn wait_for_relevant_change(
    store: &Store,
    seen: Revision,
    addresses: &HashSet<ServerAddress>,
) -> Result<(), StoreError> {
    let mut ranges = vec![object_keys::range(GROUP, "apiservices", "")];
    for address in addresses {
        let ServerAddress::Service { namespace, name, .. } = address else { continue };
        ranges.push(KeyRange::one(&object_keys::object("", "services", namespace, name)));
        // Watch all EndpointSlices of the namespace. A slice does not have the name of its Service,
        // which appears only in a label.
        ranges.push(object_keys::range("discovery.k8s.io", "endpointslices", namespace));
    }
    let mut watches = Vec::new();
    for range in ranges {
        watches.push(store.watch(range, seen)?);
    }
    let is_relevant = |key: &str, entry: &[u8]| {
        !key.starts_with("/discovery.k8s.io/")
            || addresses.iter().any(|address| match address {
                ServerAddress::Service { name, .. } => {
                    memchr::memmem::find(entry, format!("\"{name}\"").as_bytes()).is_some()
                }
                ServerAddress::Host { .. } => false,
            })
    };
    let next =
        watches.iter_mut().map(|watch| Box::pin(wait_for_matching_event(watch, &is_relevant)));
    futures::future::select_all(next).await.0
}

/// Waits for a relevant watch event. An event is relevant if `is_relevant` returns true for its key
/// and value.
async fn wait_for_matching_event(
    watch: &mut Watch,
    is_relevant: &(impl Fn(&str, &[u8]) -> bool + Sync),
) -> Result<(), StoreError> {
    loop {
        let batch = watch.next().await?;
        let mut entries =
            batch.iter().filter_map(|event| event.entry.as_ref().or(event.previous.as_ref()));
        if entries.any(|entry| is_relevant(&entry.key, &entry.value)) {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_differing_conditions_are_written() {
        let observed =
            |available, reason| Availability { available, reason, message: "m".to_owned() };
        let with = |status: &str, reason: &str| {
            let condition = json!({
                "type": "Available", "status": status, "reason": reason, "message": "m",
                "lastTransitionTime": "old",
            });
            json!({"metadata": {"name": "v1.a"}, "status": {"conditions": [{"type": "Other"}, condition]}})
        };
        let cases = [
            (json!({}), observed(true, "Passed"), Some("new")),
            (with("True", "Passed"), observed(true, "Passed"), None),
            (with("True", "Local"), observed(true, "Passed"), Some("old")),
            (with("True", "Passed"), observed(false, "ServiceNotFound"), Some("new")),
        ];
        for (service, observed, since) in cases {
            let new = plan_status(&service, &observed, "new");
            let conditions =
                new.as_ref().map(|new| new["status"]["conditions"].as_array().unwrap());
            let written = conditions.map(|all| all.last().unwrap()["lastTransitionTime"].clone());
            assert_eq!(written, since.map(|since| json!(since)), "{service} {observed:?}");
        }
    }
}
