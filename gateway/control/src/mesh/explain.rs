//! Explains how the service mesh would handle a call, without sending a packet. It builds the
//! routing table and checks access with the same code as the running mesh.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::request::Parts;
use serde_json::Value;
use skiff_api::mesh::ISTIO_LABEL;
use skiff_client::Change;
use skiff_gateway_dataplane::table::policy::{Caller, Guards};
use skiff_gateway_dataplane::table::{Address, AppProtocol, Backend, Filter, Route};
use skiff_mesh_identity::directory::Directory;

use super::model::{MeshModel, PodCache};
use super::run::ALWAYS_WATCHED_KINDS;
use super::table::Table;
use crate::json::Json as _;
use crate::kind::{Kind, ObjectKey};
use crate::objects::WatchedObjects;

/// Explains how the service mesh on one node would route a call between pods, and whether it would
/// allow the call. It works with a copy of the cluster's objects from one moment.
pub struct Explainer {
    pub(super) directory: Directory,
    pub(super) table: Arc<Table>,
}

/// The result of [`Explainer::route`]. It describes the routing rules that may apply when a client
/// pod calls a Service. It also lists the servers behind these rules.
#[derive(Debug, Default)]
pub struct Routing {
    /// A description of each routing rule.
    pub rules: Vec<String>,
    /// The addresses of the servers behind the rules.
    pub endpoints: BTreeSet<SocketAddr>,
}

impl Explainer {
    /// Builds the mesh's routing table for `node` from `pods` and from the cluster's other objects,
    /// which it reads with `get`.
    ///
    /// The function `get` fetches a path from the API server, and must return `null` for a 404.
    pub async fn read<E, F: Future<Output = Result<Value, E>>>(
        node: &str,
        pods: &[Value],
        get: impl Fn(String) -> F,
    ) -> Result<Self, E> {
        let directory = Directory::default();
        let mut objects = WatchedObjects::default();
        // The cache of pods (`directory`) ignores pods until it has received a complete list. So
        // send it an empty list first, and then add the pods.
        directory.apply(Change::Listed([].into()));
        pods.iter().for_each(|pod| directory.apply(Change::Put(pod.clone())));
        for &kind in ALWAYS_WATCHED_KINDS.iter().chain(Kind::ISTIO) {
            let Some(path) = api_path_for_list(&objects, kind) else { continue };
            for object in get(path).await?["items"].list() {
                objects.apply_event(kind, Change::Put(object.clone()));
            }
        }
        let mut model = MeshModel::new(node, directory.clone());
        let changes = std::mem::take(&mut objects.changes);
        model.update(&objects, changes, PodCache::Changed);
        // The first call of `model.update` had no ConfigMaps, and has recorded the ones that it
        // needs. Fetch only these ConfigMaps, and update the model again.
        for key in model.missing.values().flatten().filter(|key| key.kind == Kind::ConfigMap) {
            let path = format!("/api/v1/namespaces/{}/configmaps/{}", key.namespace, key.name);
            objects.apply_event(key.kind, Change::Put(get(path).await?));
        }
        let changes = std::mem::take(&mut objects.changes);
        model.update(&objects, changes, PodCache::Unchanged);
        Ok(Self { directory, table: model.table })
    }

    /// Returns the routing rules for a call from `client` to a Service. With a `request`, it
    /// returns only the HTTP rule that matches this request. Returns `None` if no route applies.
    pub fn route(
        &self,
        client: IpAddr,
        to: SocketAddr,
        request: Option<&Parts>,
    ) -> Option<Routing> {
        let client = self.directory.get(client).filter(|client| client.is_member)?;
        let destination = self.table.outbound(&client, to)?;
        let routes =
            destination.routes.as_ref().filter(|_| destination.app_protocol != AppProtocol::Opaque);
        let mut routing = Routing::default();
        match (routes, request) {
            (Some(routes), Some(head)) => match routes.find("", head.uri.path(), head) {
                Some(found) => routing.add_route(found.route),
                None => routing.rules.push("no rule matches, so the response is 404".into()),
            },
            (Some(routes), None) => routes.iter().for_each(|route| routing.add_route(route)),
            (None, _) => {
                let stream = destination.stream.as_ref()?;
                let shares = routing.describe_traffic_split(&stream.backends);
                routing.rules.push(format!("{}: {shares}", stream.source));
            }
        }
        Some(routing)
    }

    /// Returns whether the server at `to` accepts a call from `address`, and an explanation.
    /// Returns `None` if neither the client nor the server is a mesh member.
    pub fn admit(
        &self,
        address: IpAddr,
        to: SocketAddr,
        request: Option<&Parts>,
    ) -> Option<(bool, String)> {
        let [client, server] =
            [address, to.ip()].map(|ip| self.directory.get(ip).filter(|pod| pod.is_member));
        let Some(server) = server else {
            return client.map(|_| (true, "plain: the server is not a mesh member".into()));
        };
        let identity = client.map(|client| client.spiffe_id());
        let caller = Caller { identity: identity.as_deref(), address, destination: Some(to) };
        let policies = self.table.guards(&server, to.port());
        let guards = Guards(&policies);
        let protocol = self.table.declared(&server, to.port());
        let names = Vec::from_iter(policies.iter().map(|policy| &*policy.name)).join(", ");
        let passes = format!("passes {names}");
        let has_token = request.is_some_and(|head| head.headers.contains_key(AUTHORIZATION));
        let needs_credential_check = guards.asks_for_credentials()
            || (has_token && policies.iter().any(|policy| !policy.access.issuers.is_empty()));
        let verdict = match (guards.admit_stream(&caller), request) {
            _ if policies.is_empty() => Ok("no policy restricts access to the port".to_owned()),
            (verdict, _) if protocol == AppProtocol::Opaque => verdict.map(|()| passes),
            (Ok(()), None) => Ok(passes),
            (_, Some(head)) if !needs_credential_check => {
                guards.admit_request(&caller, head, &Value::Null).map(|()| passes)
            }
            _ => guards.may_admit(&caller).map(|()| match request {
                Some(_) => {
                    format!("the result depends on credentials, which only {names} can verify")
                }
                None => format!(
                    "only some HTTP requests pass {names}; specify a URL to check one request"
                ),
            }),
        };
        let transport = identity.map_or("plain: the client is not a mesh member".into(), |id| {
            format!("mutual TLS as {id}")
        });
        let is_allowed = verdict.is_ok();
        let reason = verdict.unwrap_or_else(|refusal| refusal.to_string());
        let mode = if guards.is_strict() { "strict" } else { "permissive" };
        Some((is_allowed, format!("{transport}; {mode} mode; {reason}")))
    }
}

impl Routing {
    fn add_route(&mut self, route: &Route) {
        let action = describe_direct_response(&route.filters)
            .unwrap_or_else(|| self.describe_traffic_split(&route.backends));
        let rule = format!(
            "{}, rule {}: {action}{}",
            route.source,
            route.rule,
            describe_faults_retries_and_mirrors(route)
        );
        // A rule with several matches may produce the same text several times, so skip duplicates.
        if !self.rules.contains(&rule) {
            self.rules.push(rule);
        }
    }

    /// Describes how the traffic is split among the backends, and adds their endpoints to
    /// `self.endpoints`.
    fn describe_traffic_split(&mut self, backends: &[Backend]) -> String {
        let total: f64 = backends.iter().map(|backend| f64::from(backend.weight)).sum();
        let mut shares = Vec::new();
        for backend in backends.iter().filter(|backend| backend.weight > 0) {
            let action =
                describe_direct_response(&backend.filters).unwrap_or_else(|| {
                    match &backend.upstream {
                        Ok(upstream) => {
                            let endpoints = upstream.endpoints.get();
                            self.endpoints.extend(endpoints.iter().filter_map(|endpoint| {
                                match endpoint.address {
                                    Address::Ip(address) => Some(address),
                                    Address::Name(..) => None,
                                }
                            }));
                            let remark = if endpoints.is_empty() { " (no endpoints)" } else { "" };
                            format!("to {}{remark}", upstream.name)
                        }
                        Err(error) => format!("refused ({error})"),
                    }
                });
            shares.push(format!("{:.0}% {action}", 100. * f64::from(backend.weight) / total));
        }
        if shares.is_empty() { "answered by the mesh".into() } else { shares.join(", ") }
    }
}

/// Describes the settings of a route that may delay a call, make it fail, or deliver it twice.
fn describe_faults_retries_and_mirrors(route: &Route) -> String {
    let has_faults = route.policies.iter().any(|policy| policy.fault.is_some());
    let faults = has_faults.then(|| "; injects faults".to_owned());
    let limit = route.timeouts.request.map(|limit| format!("; times out after {limit:?}"));
    let retries = route.retry.as_ref().map(|retry| format!("; retries: {}", retry.attempts));
    let mirrors = route.filters.iter().filter_map(|filter| match filter {
        Filter::Mirror(to, share) => Some(format!("; {:.0}% copied to {}", share * 100., to.name)),
        _ => None,
    });
    [faults, limit, retries].into_iter().flatten().chain(mirrors).collect()
}

/// A filter may send a response instead of forwarding the request. If there is such a filter, this
/// function describes its response.
fn describe_direct_response(filters: &[Filter]) -> Option<String> {
    filters.iter().find_map(|filter| match filter {
        Filter::Refuse(status, why) => Some(format!("refused with {} ({why})", status.as_u16())),
        Filter::Redirect(_) | Filter::RedirectTo(..) => Some("redirected".into()),
        _ => None,
    })
}

/// Returns the API path that lists all objects of a kind, or `None` if the kind does not have to be
/// listed.
fn api_path_for_list(objects: &WatchedObjects, kind: Kind) -> Option<String> {
    let [_, group, _, plural] = kind.names();
    let root = if group.is_empty() { "api" } else { "apis" };
    let path = format!("/{root}/{}/{plural}", kind.api_version());
    match kind {
        Kind::Namespace | Kind::Node | Kind::ConfigMap => None,
        Kind::Definition => {
            Some(format!("{path}?labelSelector={}%3D{}", ISTIO_LABEL.0, ISTIO_LABEL.1))
        }
        _ if Kind::ISTIO.contains(&kind) => objects
            .get(&ObjectKey::new(Kind::Definition, "", &format!("{plural}.{group}")))
            .and(Some(path)),
        _ => Some(path),
    }
}
