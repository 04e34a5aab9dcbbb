//! Fetches what a trace needs to follow the calls of its pods: the nodes' observations, the objects
//! of other namespaces, and the data about the called applications.
//!
//! `skiff_diagnosis::trace::CallGraph` decides what is needed. This module checks the user's
//! permissions for each namespace separately, so a trace shows nothing that the user may not read.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use skiff_diagnosis::cluster::{Cluster, Key};
use skiff_diagnosis::kind::Kind;
use skiff_diagnosis::trace::{
    Answers, CallAnswers, CallGraph, CallQuestions, Clock, Questions, Scope,
};
use tokio::time::Instant;

use super::TraceOrDashboardRequest;
use super::ask::{DiagnosticDataFetcher, SHORT_TIMEOUT};
use super::logs::{LogId, LogReadSchedule, LogWriter};
use super::mirror::WatchedObjectCache;
use super::reader::StoreReader;
use super::trace::select_readable_kinds;
use crate::stored::object_keys;

/// The maximum number of other namespaces that one trace looks into.
const MAX_OTHER_NAMESPACES: usize = 4;
/// The maximum number of unknown addresses whose Service is searched in all namespaces.
const MAX_ADDRESSES: usize = 8;
/// The called applications are examined for at least this long, even if a silent node has used up
/// the time of the trace.
const MIN_TIMEOUT: Duration = Duration::from_millis(200);

/// Everything that is known about the calls of one trace.
#[derive(Default)]
pub(super) struct CallFollower {
    /// The objects of each other namespace that the calls lead to.
    namespaces: BTreeMap<String, WatchedObjectCache>,
    /// The namespaces that the user may not read.
    forbidden_namespaces: BTreeSet<String>,
    answers: CallAnswers,
    clock: Clock,
    /// In a watched trace, these schedules decide when the logs of each namespace are read again.
    log_schedules: BTreeMap<String, LogReadSchedule>,
}

impl CallFollower {
    /// Builds the graph of calls from everything that is known so far.
    pub(super) fn graph<'a>(&'a self, scope: &'a Scope<'a>) -> CallGraph<'a> {
        let clusters = self.namespaces.iter().map(|(name, cache)| (name.as_str(), &cache.cluster));
        CallGraph::new(scope, clusters.collect(), &self.answers, self.clock.clone())
    }

    /// Makes the whole graph of calls read the time from `clock`.
    pub(super) fn set_clock(&mut self, clock: &Clock) {
        self.clock = clock.clone();
        for answers in self.answers.by_namespace.values_mut() {
            answers.clock = clock.clone();
        }
    }

    /// Returns whether objects in the called namespaces have changed, or whether another namespace
    /// in `questions` can be loaded now.
    pub(super) fn have_called_namespaces_changed(
        &mut self,
        request: TraceOrDashboardRequest<'_>,
        questions: &CallQuestions,
    ) -> bool {
        // A cache that has fallen too far behind the store counts as changed.
        self.namespaces.values_mut().any(|cache| cache.apply_waiting_changes().unwrap_or(true))
            || questions.namespaces.iter().any(|namespace| self.may_load(request, namespace))
    }

    /// Follows the calls for a trace that has a single response.
    pub(super) async fn follow_all_calls(
        request: TraceOrDashboardRequest<'_>,
        fetcher: DiagnosticDataFetcher<'_>,
        scope: &Scope<'_>,
    ) -> Self {
        let began = Instant::now();
        let time_left = || SHORT_TIMEOUT.saturating_sub(began.elapsed());
        let mut follower = Self { clock: Clock::at(jiff::Timestamp::now()), ..Self::default() };
        let mut asked_pods = BTreeSet::new();

        // The observations of one tier reveal the next tier. These requests are fast, because the
        // agents need no call to Docker for them.
        let questions = loop {
            let questions = follower.load_called_namespaces(request, scope, false).await;
            let new_pods: BTreeSet<_> =
                questions.observed_pods.difference(&asked_pods).cloned().collect();
            if new_pods.is_empty() || time_left().is_zero() {
                break questions;
            }
            let observations =
                fetcher.with_timeout(time_left()).fetch_observations(&new_pods).await;
            follower.answers.observations.extend(observations);
            asked_pods.extend(new_pods);
        };

        // All called applications are known now, so they can be examined at the same time.
        let fetcher = fetcher.with_timeout(time_left().max(MIN_TIMEOUT));
        follower.answers.by_namespace = fetch_by_namespace(fetcher, questions.by_namespace).await;
        follower
    }

    /// Loads the objects of the other namespaces that the calls lead to, or brings them up to date.
    /// Returns the questions that remain for the nodes and the scheduler.
    pub(super) async fn load_called_namespaces(
        &mut self,
        request: TraceOrDashboardRequest<'_>,
        scope: &Scope<'_>,
        watch: bool,
    ) -> CallQuestions {
        let traced_namespace = scope.namespace();
        // If a cache has fallen too far behind the store, it is loaded again below.
        self.namespaces.retain(|_, cache| cache.apply_waiting_changes().is_ok());
        loop {
            let questions = self.graph(scope).questions();
            let known_count = self.namespaces.len();
            let mut of_addresses =
                namespaces_with_cluster_ips(request, &questions.unknown_addresses);
            of_addresses.remove(traced_namespace);
            for namespace in questions.namespaces.union(&of_addresses) {
                self.load_namespace(request, namespace, watch).await;
            }
            // The pods in a new namespace may call yet another namespace.
            if self.namespaces.len() == known_count {
                self.namespaces.retain(|namespace, _| {
                    questions.namespaces.contains(namespace) || of_addresses.contains(namespace)
                });
                return questions;
            }
        }
    }

    /// Returns whether a namespace exists, is not loaded yet, and is not known to be forbidden.
    fn may_load(&self, request: TraceOrDashboardRequest<'_>, namespace: &str) -> bool {
        let store_key = object_keys::object("", "namespaces", "", namespace);
        self.namespaces.len() < MAX_OTHER_NAMESPACES
            && !self.namespaces.contains_key(namespace)
            && !self.forbidden_namespaces.contains(namespace)
            && request.state.registry.store.snapshot().get(&store_key).is_some()
    }

    /// Loads one namespace, if it exists and the user may trace its Services.
    async fn load_namespace(
        &mut self,
        request: TraceOrDashboardRequest<'_>,
        namespace: &str,
        watch: bool,
    ) {
        if !self.may_load(request, namespace) {
            return;
        }
        let registry = &request.state.registry;
        let any_service = Key::new(Kind::Service, namespace, "");
        let Ok(selection) = select_readable_kinds(request, &any_service, watch).await else {
            self.forbidden_namespaces.insert(namespace.to_owned());
            return;
        };

        // If the master is too busy for another cache, the calls to this namespace stay unchecked.
        let weight = selection.estimate_cache_size_mib(registry);
        let Ok(permit) = request.acquire_concurrency_permit(watch, weight).await else { return };
        let reader = StoreReader::for_trace(request, &selection).await;
        if let Ok(mut cache) = WatchedObjectCache::load(registry, selection, 0, permit).await
            && reader.attach_to(&mut cache).is_ok()
        {
            self.namespaces.insert(namespace.to_owned(), cache);
        }
    }

    /// Starts one poll of the nodes for a watched trace. `traced_cluster` contains the objects of the
    /// traced namespace. Pass the result to [`Self::store_answers`].
    pub(super) fn start_poll<'a>(
        &mut self,
        fetcher: DiagnosticDataFetcher<'a>,
        mut questions: CallQuestions,
        traced_cluster: &Cluster,
    ) -> BoxFuture<'a, CallAnswers> {
        self.log_schedules.retain(|namespace, _| questions.by_namespace.contains_key(namespace));
        let no_logs = BTreeMap::new();
        for (namespace, of_namespace) in &mut questions.by_namespace {
            let cluster =
                self.namespaces.get(namespace).map_or(traced_cluster, |cache| &cache.cluster);
            let find_writer = |log: &LogId| LogWriter::find(cluster, namespace, log);
            let answers = self.answers.by_namespace.get(namespace);
            let known_logs = answers.map_or(&no_logs, |answers| &answers.logs);
            let schedule = self.log_schedules.entry(namespace.clone()).or_default();
            of_namespace.logs =
                schedule.choose_logs_to_read(&of_namespace.logs, &find_writer, known_logs);
        }
        Box::pin(async move {
            let mut answers = CallAnswers::default();
            (answers.observations, answers.by_namespace) = tokio::join!(
                fetcher.fetch_observations(&questions.observed_pods),
                fetch_by_namespace(fetcher, questions.by_namespace),
            );
            answers
        })
    }

    /// Replaces the known answers by those of a poll. Logs that the poll has not read are kept.
    /// Returns whether the new answers lead to the same diagnosis as the old ones.
    pub(super) fn store_answers(&mut self, mut new: CallAnswers) -> bool {
        for (namespace, answers) in &mut new.by_namespace {
            if let Some(earlier) = self.answers.by_namespace.get(namespace)
                && let Some(schedule) = self.log_schedules.get(namespace)
            {
                answers.logs.extend(schedule.logs_to_carry_over(earlier.logs.clone()));
            }
        }
        let is_confirmed = new.confirm(&self.answers);
        self.answers = new;
        is_confirmed
    }
}

/// Returns the namespaces of the Services that have one of these addresses as a cluster IP.
fn namespaces_with_cluster_ips(
    request: TraceOrDashboardRequest<'_>,
    addresses: &BTreeSet<IpAddr>,
) -> BTreeSet<String> {
    if addresses.is_empty() {
        return BTreeSet::new();
    }
    // Searching the JSON text is much faster than parsing every Service. A match in another field
    // does no harm, because it only loads a namespace that is not needed.
    let quoted = Vec::from_iter(addresses.iter().take(MAX_ADDRESSES).map(|ip| format!("\"{ip}\"")));
    let has_address = |json: &[u8]| {
        str::from_utf8(json).is_ok_and(|text| quoted.iter().any(|address| text.contains(address)))
    };
    let snapshot = request.state.registry.store.snapshot();
    let services = snapshot.range(&object_keys::range("", "services", ""));
    let keys = services.filter(|entry| has_address(&entry.value)).map(|entry| &entry.key);
    keys.filter_map(|key| object_keys::split(key))
        .map(|(_, _, namespace, _)| namespace.to_owned())
        .collect()
}

/// Fetches the data about the called applications in all namespaces at the same time.
async fn fetch_by_namespace(
    fetcher: DiagnosticDataFetcher<'_>,
    by_namespace: BTreeMap<String, Questions>,
) -> BTreeMap<String, Answers> {
    let fetches = by_namespace.into_iter().map(|(namespace, mut questions)| async move {
        if !questions.pods.is_empty() && !fetcher.may_get_of_pods("scheduling", &namespace).await {
            questions.pods.clear();
        }
        let answers = fetcher.fetch_data_for_trace(&namespace, questions).await;
        (namespace, answers)
    });
    join_all(fetches).await.into_iter().collect()
}
