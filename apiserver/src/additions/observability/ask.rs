//! `skiffctl trace` needs some information that is not in the traced API objects. Examples are a
//! pod's listening sockets, its logs and the scheduler's explanation. This module collects the
//! information from the scheduler, the nodes' agents and the store.
//!
//! All requests run concurrently and have the same time-out. If a response is too late, it is left
//! out, and the trace's report marks the affected step as not checked.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all, try_join_all};
use http_body_util::{BodyExt, Limited};
use serde::de::DeserializeOwned;
use serde_json::Value;
use skiff_api::scheduling::Explanation;
use skiff_diagnosis::facts::{Facts, Wanted};
use skiff_diagnosis::kind::Kind;
use skiff_diagnosis::trace::{
    Answers, Clock, Elsewhere, ObservedPod, PodObservations, PodQuestion, Questions,
};
use skiff_diagnosis::traffic::{Report, Reports, Revisions};
use tokio::time::timeout;

use super::permissions::Permission;
use super::shared::PodQueryBatches;
use super::{TraceAndDashboardService, TraceOrDashboardRequest, logs};
use crate::additions::scheduling::IfNoScheduler;
use crate::registry::ObjectRegistry;
use crate::request::user::UserInfo;
use crate::stored::object_keys;
use crate::stream::PolledLog;

/// The time-out while a user waits for the result. It keeps a diagnosis under one second, even if a
/// node is down.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_millis(700);
/// The time-out for background requests to nodes and to the scheduler. It applies to open
/// dashboards, to watched traces, and to the export to OpenTelemetry.
const LONG_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum size of an agent's response, in bytes.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// The maximum number of pods in one request to an agent. The request's URL contains the UID of
/// each pod.
const MAX_PODS_PER_REQUEST: usize = 800;
/// The maximum number of container logs that are read for one trace.
const MAX_LOGS: usize = 10;
/// The maximum number of namespaces that are searched for a missing object.
const MAX_SEARCHED_NAMESPACES: usize = 2000;
/// If an object is missing, `skiffctl trace` names other namespaces that have an object with the
/// same kind and name. This is the maximum number of namespaces that it names.
const MAX_REPORTED_NAMESPACES: usize = 3;

/// The reason why a request to a node's agent has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum AgentRequestError {
    #[error("{0} has no agent of this version of Skiff")]
    NoAgent(String),
    #[error("{0}")]
    Refused(String),
    #[error("the agent of {0} does not respond")]
    NoResponse(String),
    #[error("{0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("{0} has sent an invalid response: {1}")]
    Json(String, #[source] serde_json::Error),
}

impl AgentRequestError {
    /// Returns a new error with the same message. One request to an agent can serve several
    /// clients, and each of these clients needs its own error value.
    fn copy_with_same_message(&self) -> Self {
        Self::Refused(self.to_string())
    }
}

/// Fetches additional information for a trace or a dashboard, such as logs and listening sockets.
/// This information is not in the API objects. It comes from the scheduler, the nodes' agents and
/// the store.
#[derive(Clone, Copy)]
pub(super) struct DiagnosticDataFetcher<'a> {
    state: &'a TraceAndDashboardService,
    /// The user who requested the trace or the dashboard. It is `None` when traces are exported to
    /// OpenTelemetry. Without a user, no packet counts and no logs are fetched, and other
    /// namespaces are not searched.
    user: Option<&'a UserInfo>,
    timeout: Duration,
    /// Whether the data is for a streaming response, that is, for an open dashboard or a watched
    /// trace. All streaming responses share their requests to the agents. A single response sends
    /// its own requests.
    is_stream: bool,
    /// The client that reads container logs. It acts as the user, so that each read is authorized
    /// and audited.
    client: Option<&'a kube::Client>,
}

impl<'a> DiagnosticDataFetcher<'a> {
    pub(super) fn for_request(request: TraceOrDashboardRequest<'a>) -> Self {
        Self {
            state: request.state,
            user: Some(request.user),
            timeout: SHORT_TIMEOUT,
            is_stream: false,
            client: None,
        }
    }

    pub(super) fn for_stream(state: &'a TraceAndDashboardService, user: &'a UserInfo) -> Self {
        Self { state, user: Some(user), timeout: LONG_TIMEOUT, is_stream: true, client: None }
    }

    pub(super) fn for_opentelemetry_export(state: &'a TraceAndDashboardService) -> Self {
        Self { state, user: None, timeout: LONG_TIMEOUT, is_stream: false, client: None }
    }

    pub(super) fn with_logs(self, client: &'a kube::Client) -> Self {
        Self { client: Some(client), ..self }
    }

    pub(super) fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    pub(super) fn fetch_data_for_trace(
        self,
        namespace: &'a str,
        questions: Questions,
    ) -> BoxFuture<'a, Answers> {
        Box::pin(async move {
            let (explanations, reports, facts, logs, elsewhere) = tokio::join!(
                self.scheduler_explanations(namespace, &questions.pods),
                self.fetch_traffic_reports(&questions.nodes, questions.revisions),
                self.fetch_pod_sockets_and_images(&questions.facts),
                self.read_log_tails(namespace, &questions.logs),
                timeout(self.timeout, self.find_in_other_namespaces(namespace, &questions.missing)),
            );
            let objects = &self.state.registry.admission.objects;
            let dns = objects.get_shared("", "services", "kube-system", "kube-dns");
            let dns = dns.and_then(|service| service["spec"]["clusterIP"].as_str()?.parse().ok());
            let elsewhere = elsewhere.unwrap_or_default();
            let clock = Clock::at(jiff::Timestamp::now());
            Answers { explanations, reports, facts, logs, elsewhere, dns, is_pending: false, clock }
        })
    }

    /// Returns the scheduler's explanation for each pod, by pod UID. Explanations that do not
    /// arrive in time are left out.
    pub(super) async fn scheduler_explanations(
        self,
        namespace: &str,
        pods: &[PodQuestion],
    ) -> BTreeMap<String, Explanation> {
        let state = self.state;
        let mut answers = BTreeMap::new();
        let ask = async {
            for pod in pods {
                let forward = IfNoScheduler::ForwardToLeader;
                let answer =
                    state.scheduling.explain_pod(&state.registry, namespace, &pod.name, forward);
                let answer = answer.await;
                // Drop the list of the nodes that refused the pod. The list is large, and a trace
                // does not show it.
                answers.extend(answer.map(|explanation| {
                    (pod.uid.clone(), Explanation { refused: Vec::new(), ..explanation })
                }));
            }
        };
        let _ = timeout(self.timeout, ask).await;
        answers
    }

    /// Fetches the report about Service traffic from each node. `wanted` contains the revisions of
    /// the Services and EndpointSlices that the report should cover. A node that is behind these
    /// revisions waits briefly before it responds.
    async fn fetch_traffic_reports(self, nodes: &[String], wanted: Revisions) -> Reports {
        let requests = join_all(nodes.iter().map(|node| async move {
            (
                node.clone(),
                self.fetch_traffic_report(node, wanted).await.map_err(|error| error.to_string()),
            )
        }));
        requests.await.into_iter().collect()
    }

    async fn fetch_traffic_report(
        self,
        node: &str,
        wanted: Revisions,
    ) -> Result<Report, AgentRequestError> {
        let agents = self.agent_client();
        if !self.is_stream {
            return agents.get_traffic_report(node, wanted, self.user.is_some()).await;
        }
        let send = |node: String, all_wanted: Vec<Revisions>| {
            let newest = all_wanted.into_iter().fold(Revisions::default(), Revisions::including);
            async move { agents.get_traffic_report(&node, newest, true).await }.boxed()
        };
        let answer =
            self.state.shared_questions.reports.query_agent_in_batch(node, wanted, send).await;
        (*answer).as_ref().cloned().map_err(AgentRequestError::copy_with_same_message)
    }

    pub(super) async fn fetch_pod_sockets_and_images(self, wanted: &Wanted) -> Facts {
        let batches = &self.state.shared_questions.facts;
        let requests = join_all(wanted.iter().map(|(node, pods)| async move {
            let uids = pods.keys().cloned().collect();
            let facts = self.fetch_from_node(node, "/podFacts", uids, batches).await;
            (node.clone(), facts.map_err(|error| error.to_string()))
        }));
        Facts::answering(wanted, requests.await.into_iter().collect())
    }

    /// Fetches the lookups and connections of pods, by pod UID. They tell as much about a program as
    /// its log does, so the user needs the permission to read the pods' logs.
    pub(super) async fn fetch_observations(
        self,
        pods: &BTreeSet<ObservedPod>,
    ) -> BTreeMap<String, PodObservations> {
        let mut uids_by_node: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        let namespaces: BTreeSet<&String> = pods.iter().map(|pod| &pod.namespace).collect();
        for namespace in namespaces {
            if self.may_get_of_pods("log", namespace).await {
                for pod in pods.iter().filter(|pod| pod.namespace == *namespace) {
                    uids_by_node.entry(&pod.node).or_default().push(pod.uid.clone());
                }
            }
        }
        // If a node does not respond, or has an older agent, the trace uses only the configuration
        // of its pods.
        let batches = &self.state.shared_questions.observations;
        let mut requests = Vec::new();
        for (node, uids) in uids_by_node {
            requests.push(self.fetch_from_node(node, "/podCalls", uids, batches));
        }
        join_all(requests).await.into_iter().flatten().flatten().collect()
    }

    /// Requests one value for each of the pods with these `uids` from an agent's `route`. A stream
    /// adds its query to one of the `batches`, which it shares with other streams.
    async fn fetch_from_node<T: DeserializeOwned + Clone + Send + Sync + 'static>(
        self,
        node: &str,
        route: &'static str,
        uids: Vec<String>,
        batches: &PodQueryBatches<T>,
    ) -> Result<BTreeMap<String, T>, AgentRequestError> {
        let agents = self.agent_client();
        if !self.is_stream {
            return agents.get_for_each_pod(node, route, uids).await;
        }
        let send = move |node: String, uid_lists: Vec<Vec<String>>| {
            let distinct: BTreeSet<String> = uid_lists.into_iter().flatten().collect();
            let uids = distinct.into_iter().collect();
            async move { agents.get_for_each_pod(&node, route, uids).await }.boxed()
        };
        let answer = batches.query_agent_in_batch(node, uids.clone(), send).await;
        let of_batch = (*answer).as_ref().map_err(AgentRequestError::copy_with_same_message)?;
        let requested =
            uids.into_iter().filter_map(|uid| of_batch.get(&uid).map(|value| (uid, value.clone())));
        Ok(requested.collect())
    }

    fn agent_client(self) -> AgentClient {
        AgentClient {
            registry: Arc::clone(&self.state.registry),
            timeout: self.timeout,
            is_polling: self.is_stream,
        }
    }

    async fn read_log_tails(
        self,
        namespace: &str,
        wanted: &[(String, String, bool)],
    ) -> BTreeMap<(String, String), String> {
        let reads =
            join_all(wanted.iter().take(MAX_LOGS).map(|(pod, container, previous)| async move {
                let read = Box::pin(self.read_log_tail(namespace, pod, container, *previous));
                let tail = timeout(self.timeout, read).await.ok()??;
                Some(((pod.clone(), container.clone()), tail))
            }));
        reads.await.into_iter().flatten().collect()
    }

    /// Reads the last lines of a container's log. Returns `None` if the read fails, for example
    /// because the user may not read this pod's log.
    async fn read_log_tail(
        self,
        namespace: &str,
        pod: &str,
        container: &str,
        previous: bool,
    ) -> Option<String> {
        let query = format!("container={container}&previous={previous}&{}", logs::LOG_QUERY);
        let request =
            http::Request::get(format!("/api/v1/namespaces/{namespace}/pods/{pod}/log?{query}"));
        let mut request =
            request.header("user-agent", "skiff-trace").body(Vec::new().into()).ok()?;
        if self.is_stream {
            request.extensions_mut().insert(PolledLog);
        }
        let response = self
            .client?
            .send(request)
            .await
            .ok()
            .filter(|response| response.status().is_success())?;
        let mut body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
        let mut tail = logs::LogTail::default();
        loop {
            let Some(frame) = body.frame().await else { return Some(tail.to_text()) };
            tail.push(&frame.ok()?.into_data().unwrap_or_default());
        }
    }

    /// Searches other namespaces for the objects that are missing in the trace's namespace. A
    /// namespace is reported only if the user may list the object's kind there.
    async fn find_in_other_namespaces(
        self,
        trace_namespace: &str,
        missing: &[(Kind, String)],
    ) -> Elsewhere {
        let mut found = Elsewhere::new();
        for (kind, name) in missing {
            for namespace in self.namespaces_with_object(*kind, name) {
                if namespace != trace_namespace && self.may_list(*kind, &namespace).await {
                    let namespaces = found.entry((*kind, name.clone())).or_default();
                    if !namespaces.contains(&namespace)
                        && namespaces.len() < MAX_REPORTED_NAMESPACES
                    {
                        namespaces.push(namespace);
                    }
                }
            }
            tokio::task::yield_now().await;
        }
        found
    }

    fn namespaces_with_object(self, kind: Kind, name: &str) -> Vec<String> {
        let snapshot = self.state.registry.store.snapshot();
        let namespace_keys = object_keys::range("", "namespaces", "");
        let namespaces =
            snapshot.range(&namespace_keys).take(MAX_SEARCHED_NAMESPACES).filter_map(|entry| {
                let (.., namespace) = object_keys::split(&entry.key)?;
                let key = object_keys::object(kind.group(), kind.plural(), namespace, name);
                snapshot.get(&key).map(|_| namespace.to_owned())
            });
        namespaces.collect()
    }

    async fn may_list(self, kind: Kind, namespace: &str) -> bool {
        let Some(user) = self.user else { return false };
        Permission::on_kind("list", kind, namespace).check(&self.state.registry, user).await.is_ok()
    }

    /// Returns whether the user may get a subresource of the pods in a namespace, such as `log`.
    pub(super) async fn may_get_of_pods(self, subresource: &'static str, namespace: &str) -> bool {
        let Some(user) = self.user else { return false };
        Permission::to_get_from_pods(subresource, namespace)
            .check(&self.state.registry, user)
            .await
            .is_ok()
    }

    pub(super) fn read_stored_object(
        self,
        kind: Kind,
        namespace: &str,
        name: &str,
    ) -> Option<Value> {
        let key = object_keys::object(kind.group(), kind.plural(), namespace, name);
        serde_json::from_slice(&self.state.registry.store.snapshot().get(&key)?.value).ok()
    }
}

/// A client for sending requests to the agents of nodes.
struct AgentClient {
    registry: Arc<ObjectRegistry>,
    timeout: Duration,
    /// Whether the requests are repeated regularly, so that their connections are worth keeping.
    is_polling: bool,
}

impl AgentClient {
    async fn get_traffic_report(
        &self,
        node: &str,
        wanted: Revisions,
        packets: bool,
    ) -> Result<Report, AgentRequestError> {
        let Revisions { services, slices } = wanted;
        let path = format!("/serviceTraffic?services={services}&slices={slices}&packets={packets}");
        let mut report: Report = self.get_json(node, &path).await?;
        report.received = jiff::Timestamp::now();
        Ok(report)
    }

    async fn get_for_each_pod<T: DeserializeOwned>(
        &self,
        node: &str,
        route: &str,
        uids: Vec<String>,
    ) -> Result<BTreeMap<String, T>, AgentRequestError> {
        let paths = uids
            .chunks(MAX_PODS_PER_REQUEST)
            .map(|uids| format!("{route}?uids={}", uids.join(",")));
        let paths: Vec<String> = paths.collect();
        let requests: Vec<_> =
            paths.iter().map(|path| self.get_json::<BTreeMap<String, T>>(node, path)).collect();
        Ok(try_join_all(requests).await?.into_iter().flatten().collect())
    }

    async fn get_json<T: DeserializeOwned>(
        &self,
        node: &str,
        path: &str,
    ) -> Result<T, AgentRequestError> {
        let body = self.get_bytes(node, path).await?;
        serde_json::from_slice(&body)
            .map_err(|error| AgentRequestError::Json(node.to_owned(), error))
    }

    async fn get_bytes(&self, node: &str, path: &str) -> Result<Bytes, AgentRequestError> {
        let read = async {
            let streams = &self.registry.streams;
            let response = if self.is_polling {
                streams.poll_agent(node, path).await
            } else {
                streams.get_from_agent(node, path).await
            };
            let response = response.map_err(|error| match u16::from(error.code) {
                404 => AgentRequestError::NoAgent(node.to_owned()),
                _ => AgentRequestError::Refused(error.message),
            })?;
            let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
            Ok(body.map_err(AgentRequestError::Body)?.to_bytes())
        };
        let timed_out = |_| Err(AgentRequestError::NoResponse(node.to_owned()));
        timeout(self.timeout, Box::pin(read)).await.unwrap_or_else(timed_out)
    }
}
