//! Asks the scheduler, the agents and the store for the facts that a trace's objects lack.
//!
//! All questions run at once and have the same time-out. An answer that misses it is left
//! out, and the trace marks its step as not checked.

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
use skiff_observability::facts::{Facts, NodeFacts, Wanted};
use skiff_observability::kind::Kind;
use skiff_observability::trace::{Answers, Elsewhere, PodQuestion, Questions};
use skiff_observability::traffic::{Report, Reports, Revisions};
use tokio::time::timeout;

use super::{Call, Observability, logs};
use crate::registry::Registry;
use crate::request::user::UserInfo;
use crate::stored::object_keys;

/// Time-out for a user who waits: a diagnosis takes less than a second, even with a dead node.
const SHORT_TIMEOUT: Duration = Duration::from_millis(700);
/// Time-out for streams and the export, which ask in the background.
const LONG_TIMEOUT: Duration = Duration::from_secs(3);
/// Greatest length of an agent's answer in bytes.
const MAX_ANSWER: usize = 8 << 20;
/// Greatest number of pods in one request, whose path has their UIDs.
const MAX_PODS: usize = 800;
/// Greatest number of logs for one trace.
const MAX_LOGS: usize = 10;
/// Greatest number of namespaces that are searched for a missing object, and that are named.
const MAX_SEARCHED: usize = 2000;
const MAX_HOMES: usize = 3;

/// The reason why a question to an agent has no answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum AskError {
    #[error("{0} has no agent of this version of Skiff")]
    NoAgent(String),
    #[error("{0}")]
    Refused(String),
    #[error("the agent of {0} does not answer")]
    Silent(String),
    #[error("{0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("{0} answers wrongly: {1}")]
    Json(String, #[source] serde_json::Error),
}

impl AskError {
    /// The same reason for another observer.
    fn repeat(&self) -> Self {
        Self::Refused(self.to_string())
    }
}

#[derive(Clone, Copy)]
pub(super) struct Asker<'a> {
    state: &'a Observability,
    /// `None` for the export, which gets no packet counts, logs or other namespaces.
    user: Option<&'a UserInfo>,
    timeout: Duration,
    /// Only streams share answers. A command gets new ones.
    is_stream: bool,
    /// Reads logs as the user, so that each read is authorized and audited.
    client: Option<&'a kube::Client>,
}

impl<'a> Asker<'a> {
    pub(super) fn of_call(call: Call<'a>) -> Self {
        Self {
            state: call.state,
            user: Some(call.user),
            timeout: SHORT_TIMEOUT,
            is_stream: false,
            client: None,
        }
    }

    pub(super) fn of_stream(state: &'a Observability, user: &'a UserInfo) -> Self {
        Self { state, user: Some(user), timeout: LONG_TIMEOUT, is_stream: true, client: None }
    }

    pub(super) fn of_export(state: &'a Observability) -> Self {
        Self { state, user: None, timeout: LONG_TIMEOUT, is_stream: false, client: None }
    }

    pub(super) fn with_logs(self, client: &'a kube::Client) -> Self {
        Self { client: Some(client), ..self }
    }

    pub(super) fn all(self, namespace: &'a str, questions: Questions) -> BoxFuture<'a, Answers> {
        Box::pin(async move {
            let (explanations, reports, facts, logs, elsewhere) = tokio::join!(
                self.scheduler(namespace, &questions.pods),
                self.reports(&questions.nodes, questions.revisions),
                self.facts(&questions.facts),
                self.logs(namespace, &questions.logs),
                timeout(self.timeout, self.elsewhere(namespace, &questions.missing)),
            );
            let objects = &self.state.registry.admission.objects;
            let dns = objects.get_shared("", "services", "kube-system", "kube-dns");
            let dns = dns.and_then(|service| service["spec"]["clusterIP"].as_str()?.parse().ok());
            let elsewhere = elsewhere.unwrap_or_default();
            let now = Some(jiff::Timestamp::now());
            Answers { explanations, reports, facts, logs, elsewhere, dns, is_pending: false, now }
        })
    }

    /// The scheduler's reasons by pod UID, as far as it answers in time.
    pub(super) async fn scheduler(
        self,
        namespace: &str,
        pods: &[PodQuestion],
    ) -> BTreeMap<String, Explanation> {
        let state = self.state;
        let mut answers = BTreeMap::new();
        let ask = async {
            for pod in pods {
                let answer =
                    state.scheduling.explain(&state.registry, namespace, &pod.name, true).await;
                // The refusals of each node are large, and not part of a trace.
                answers.extend(
                    answer.map(|why| (pod.uid.clone(), Explanation { refused: Vec::new(), ..why })),
                );
            }
        };
        let _ = timeout(self.timeout, ask).await;
        answers
    }

    /// The reports of nodes, which wait a moment for the `wanted` revisions.
    async fn reports(self, nodes: &[String], wanted: Revisions) -> Reports {
        let asked = join_all(nodes.iter().map(|node| async move {
            (node.clone(), self.report(node, wanted).await.map_err(|error| error.to_string()))
        }));
        asked.await.into_iter().collect()
    }

    async fn report(self, node: &str, wanted: Revisions) -> Result<Report, AskError> {
        let agents = self.agents();
        if !self.is_stream {
            return agents.report(node, wanted, self.user.is_some()).await;
        }
        let send = |node: String, all: Vec<Revisions>| {
            let newest = all.into_iter().fold(Revisions::default(), |one, other| Revisions {
                services: one.services.max(other.services),
                slices: one.slices.max(other.slices),
            });
            async move { agents.report(&node, newest, true).await }.boxed()
        };
        let answer = self.state.shared.reports.ask(node, wanted, send).await;
        (*answer).as_ref().cloned().map_err(AskError::repeat)
    }

    pub(super) async fn facts(self, wanted: &Wanted) -> Facts {
        let asked = join_all(wanted.iter().map(|(node, pods)| async move {
            let facts = self.node_facts(node, pods.keys().cloned().collect()).await;
            (node.clone(), facts.map_err(|error| error.to_string()))
        }));
        Facts::answering(wanted, asked.await.into_iter().collect())
    }

    async fn node_facts(self, node: &str, uids: Vec<String>) -> Result<NodeFacts, AskError> {
        let agents = self.agents();
        if !self.is_stream {
            return agents.facts(node, uids).await;
        }
        let send = |node: String, all: Vec<Vec<String>>| {
            let distinct: BTreeSet<String> = all.into_iter().flatten().collect();
            async move { agents.facts(&node, distinct.into_iter().collect()).await }.boxed()
        };
        let answer = self.state.shared.facts.ask(node, uids.clone(), send).await;
        let all = (*answer).as_ref().map_err(AskError::repeat)?;
        let own = uids.into_iter().filter_map(|uid| all.get(&uid).map(|one| (uid, one.clone())));
        Ok(own.collect())
    }

    fn agents(self) -> Agents {
        Agents { registry: Arc::clone(&self.state.registry), timeout: self.timeout }
    }

    async fn logs(
        self,
        namespace: &str,
        wanted: &[(String, String, bool)],
    ) -> BTreeMap<(String, String), String> {
        let asked =
            join_all(wanted.iter().take(MAX_LOGS).map(|(pod, container, previous)| async move {
                let read = Box::pin(self.log(namespace, pod, container, *previous));
                let tail = timeout(self.timeout, read).await.ok()??;
                Some(((pod.clone(), container.clone()), tail))
            }));
        asked.await.into_iter().flatten().collect()
    }

    /// The end of a log, if the user may read that of this pod.
    async fn log(
        self,
        namespace: &str,
        pod: &str,
        container: &str,
        previous: bool,
    ) -> Option<String> {
        let query = format!("container={container}&previous={previous}&{}", logs::QUERY);
        let request =
            http::Request::get(format!("/api/v1/namespaces/{namespace}/pods/{pod}/log?{query}"));
        let request = request.header("user-agent", "skiff-trace").body(Vec::new().into()).ok()?;
        let response =
            self.client?.send(request).await.ok().filter(|it| it.status().is_success())?;
        let mut body = Limited::new(response.into_body(), MAX_ANSWER);
        let mut tail = logs::Tail::default();
        loop {
            let Some(frame) = body.frame().await else { return Some(tail.text()) };
            tail.push(&frame.ok()?.into_data().unwrap_or_default());
        }
    }

    /// Finds missing objects in the other namespaces in which the user may list their kind.
    async fn elsewhere(self, own: &str, missing: &[(Kind, String)]) -> Elsewhere {
        let mut found = Elsewhere::new();
        for (kind, name) in missing {
            for namespace in self.homes(*kind, name) {
                if namespace != own && self.may_list(*kind, &namespace).await {
                    let homes = found.entry((*kind, name.clone())).or_default();
                    if !homes.contains(&namespace) && homes.len() < MAX_HOMES {
                        homes.push(namespace);
                    }
                }
            }
            tokio::task::yield_now().await;
        }
        found
    }

    fn homes(self, kind: Kind, name: &str) -> Vec<String> {
        let snapshot = self.state.registry.store.snapshot();
        let all = object_keys::range("", "namespaces", "");
        let homes = snapshot.range(&all).take(MAX_SEARCHED).filter_map(|entry| {
            let (.., namespace) = object_keys::split(&entry.key)?;
            let key = object_keys::object(kind.group(), kind.plural(), namespace, name);
            snapshot.get(&key).map(|_| namespace.to_owned())
        });
        homes.collect()
    }

    async fn may_list(self, kind: Kind, namespace: &str) -> bool {
        let Some(user) = self.user else { return false };
        self.state.authorize(user, "list", kind, "", namespace).await.is_ok()
    }

    pub(super) fn object(self, kind: Kind, namespace: &str, name: &str) -> Option<Value> {
        let key = object_keys::object(kind.group(), kind.plural(), namespace, name);
        serde_json::from_slice(&self.state.registry.store.snapshot().get(&key)?.value).ok()
    }
}

/// Requests to the agents of nodes.
struct Agents {
    registry: Arc<Registry>,
    timeout: Duration,
}

impl Agents {
    async fn report(
        &self,
        node: &str,
        wanted: Revisions,
        packets: bool,
    ) -> Result<Report, AskError> {
        let Revisions { services, slices } = wanted;
        let path = format!("/serviceTraffic?services={services}&slices={slices}&packets={packets}");
        let mut report: Report = self.json(node, &path).await?;
        report.received = jiff::Timestamp::now();
        Ok(report)
    }

    async fn facts(&self, node: &str, uids: Vec<String>) -> Result<NodeFacts, AskError> {
        let paths = uids.chunks(MAX_PODS).map(|uids| format!("/podFacts?uids={}", uids.join(",")));
        let paths: Vec<String> = paths.collect();
        let asked: Vec<_> = paths.iter().map(|path| self.json::<NodeFacts>(node, path)).collect();
        Ok(try_join_all(asked).await?.into_iter().flatten().collect())
    }

    async fn json<T: DeserializeOwned>(&self, node: &str, path: &str) -> Result<T, AskError> {
        let body = self.get(node, path).await?;
        serde_json::from_slice(&body).map_err(|error| AskError::Json(node.to_owned(), error))
    }

    async fn get(&self, node: &str, path: &str) -> Result<Bytes, AskError> {
        let read = async {
            let response = self.registry.streams.get_from_agent(node, path).await;
            let response = response.map_err(|error| match u16::from(error.code) {
                404 => AskError::NoAgent(node.to_owned()),
                _ => AskError::Refused(error.message),
            })?;
            let body = Limited::new(response.into_body(), MAX_ANSWER).collect().await;
            Ok(body.map_err(AskError::Body)?.to_bytes())
        };
        let silent = |_| Err(AskError::Silent(node.to_owned()));
        timeout(self.timeout, Box::pin(read)).await.unwrap_or_else(silent)
    }
}
