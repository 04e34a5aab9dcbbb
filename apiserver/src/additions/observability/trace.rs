//! Serves the trace of one object, at `/skiff/trace?kind=&namespace=&name=[&pods=N][&watch=true]`.
//!
//! With `watch=true`, the whole trace is sent as one line of JSON each time that it changes. The
//! nodes are polled regularly, but the trace is computed again only if one of its inputs has
//! changed: an object, the answer of a node, or the answer of the [`Clock`].

use std::sync::Arc;

use axum::body::Body;
use futures::FutureExt;
use futures::future::{Fuse, FusedFuture};
use http::Response;
use kube::Client;
use skiff_diagnosis::cluster::Key;
use skiff_diagnosis::kind::Kind;
use skiff_diagnosis::trace::{
    Answers, CallQuestions, Clock, DEFAULT_PODS, Diagnosis, LogSources, Questions, Scope, Trace,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::ask::DiagnosticDataFetcher;
use super::calls::CallFollower;
use super::explanations::ExplanationRetry;
use super::logs::{LogId, LogReadSchedule, LogWriter};
use super::mirror::{ObjectSelection, REPLAYED_REVISIONS, WatchedObjectCache};
use super::permissions::{Permission, UsedPermissions};
use super::reader::StoreReader;
use super::{TraceAndDashboardService, TraceOrDashboardRequest};
use crate::error::ApiError;
use crate::request::response::ok_json_response;
use crate::request::user::UserInfo;

pub(super) const MAX_PODS: usize = 100;

pub(super) async fn serve_trace(
    request: TraceOrDashboardRequest<'_>,
    client: Client,
) -> Result<Response<Body>, ApiError> {
    let Some(kind) =
        Kind::named(&request.query_parameter("kind")).filter(|kind| kind.is_traceable())
    else {
        return Err(ApiError::bad_request(
            "only pods, workloads, Services, routes, claims, autoscalers and budgets can be traced",
        ));
    };
    let key = Key {
        kind,
        namespace: request.query_parameter("namespace"),
        name: request.query_parameter("name"),
    };
    if key.namespace.is_empty() || key.name.is_empty() {
        return Err(ApiError::bad_request("a trace needs a namespace and a name"));
    }
    let watch = request.query_parameter("watch") == "true";
    let selection = select_readable_kinds(request, &key, watch).await?;
    let permit = request
        .acquire_concurrency_permit(
            watch,
            selection.estimate_cache_size_mib(&request.state.registry),
        )
        .await?;
    let max_pods =
        request.query_parameter("pods").parse().unwrap_or(DEFAULT_PODS).clamp(1, MAX_PODS);
    let may_explain =
        request.require(Permission::to_get_from_pods("scheduling", &key.namespace)).await.is_ok();
    let subject = ObjectToTrace { key, max_pods, may_explain };
    let reader = StoreReader::for_trace(request, &selection).await;
    let mut mirror =
        WatchedObjectCache::load(&request.state.registry, selection, REPLAYED_REVISIONS, permit)
            .await?;
    reader.attach_to(&mut mirror)?;
    if watch {
        let state = Arc::clone(request.state);
        let user = request.user.clone();
        let used_permissions = request.used_permissions.clone();
        return Ok(request.respond_with_lines(|lines_tx| {
            subject
                .stream_trace_updates(state, user, used_permissions, client, mirror, lines_tx)
                .boxed()
        }));
    }
    let fact_collector = DiagnosticDataFetcher::for_request(request).with_logs(&client);
    let trace = Box::pin(subject.compute_trace_with_calls(request, fact_collector, &mirror)).await;
    let trace =
        trace.ok_or_else(|| ApiError::not_found(kind.group(), kind.plural(), &subject.key.name))?;
    ok_json_response(&trace)
}

/// Selects the kinds of objects that a trace reads. The trace would be misleading without some of
/// these kinds. Fails if the user may not read such a kind.
pub(super) async fn select_readable_kinds(
    request: TraceOrDashboardRequest<'_>,
    key: &Key,
    watch: bool,
) -> Result<ObjectSelection, ApiError> {
    let require = |kind| request.require_read_access(kind, &key.namespace, watch);
    let mut kinds = vec![key.kind, Kind::Pod, Kind::Event];
    kinds.extend(key.kind.intermediate());
    if key.kind.is_route() && key.kind != Kind::Ingress {
        kinds.push(Kind::Gateway);
    }
    for kind in &kinds {
        require(*kind).await?;
    }
    match require(Kind::Service).await.and(require(Kind::EndpointSlice).await) {
        Ok(()) => kinds.extend([Kind::Service, Kind::EndpointSlice]),
        Err(error) if key.kind == Kind::Service || key.kind.is_route() => return Err(error),
        Err(_) => {}
    }
    let optional_kinds =
        Kind::ALL.iter().filter(|kind| !matches!(kind, Kind::Service | Kind::EndpointSlice));
    for &kind in optional_kinds {
        if !kinds.contains(&kind) && require(kind).await.is_ok() {
            kinds.push(kind);
        }
    }
    Ok(ObjectSelection { kinds, namespace: key.namespace.clone() })
}

/// The object to trace, and the options of the trace.
pub(super) struct ObjectToTrace {
    pub(super) key: Key,
    pub(super) max_pods: usize,
    /// Whether the user may read the scheduler's explanations.
    pub(super) may_explain: bool,
}

impl ObjectToTrace {
    /// Computes the current trace, and follows the calls of its pods. Returns `None` if the object
    /// does not exist.
    async fn compute_trace_with_calls(
        &self,
        request: TraceOrDashboardRequest<'_>,
        fact_collector: DiagnosticDataFetcher<'_>,
        mirror: &WatchedObjectCache,
    ) -> Option<Diagnosis> {
        let scope = Scope::of(&mirror.cluster, &self.key, self.max_pods)?;
        let questions = self.plan_queries_permitted_for_user(&scope);
        let (answers, follower) = tokio::join!(
            fact_collector.fetch_data_for_trace(&self.key.namespace, questions),
            CallFollower::follow_all_calls(request, fact_collector, &scope),
        );
        Some(follower.graph(&scope).diagnosis(&answers))
    }

    /// Computes the current trace without the calls of its pods. Returns `None` if the object does
    /// not exist.
    pub(super) async fn compute_trace_of_object(
        &self,
        fact_collector: DiagnosticDataFetcher<'_>,
        mirror: &WatchedObjectCache,
    ) -> Option<Diagnosis> {
        let scope = Scope::of(&mirror.cluster, &self.key, self.max_pods)?;
        let questions = self.plan_queries_permitted_for_user(&scope);
        let answers = fact_collector.fetch_data_for_trace(&self.key.namespace, questions).await;
        Some(scope.diagnosis(&answers))
    }

    /// Sends the trace to the client each time that it changes. The agents are queried in the
    /// background, so that an unresponsive node does not delay the other steps of the trace.
    async fn stream_trace_updates(
        self,
        state: Arc<TraceAndDashboardService>,
        user: UserInfo,
        used_permissions: UsedPermissions,
        client: Client,
        mut mirror: WatchedObjectCache,
        lines_tx: mpsc::Sender<String>,
    ) -> Option<()> {
        let fact_collector = DiagnosticDataFetcher::for_stream(&state, &user);
        let namespace = &self.key.namespace;
        let fact_collector = fact_collector.with_logs(&client);
        let mut questions_in_flight = Questions::default();
        let mut answered_questions = Questions::default();
        let mut answers = Answers::default();
        let mut explained_pods = Vec::new();
        let mut explanation_retry = ExplanationRetry::default();
        let mut pending_answers = Fuse::terminated();
        let mut next_round_at = Instant::now();
        let mut last_sent_line = String::new();
        let mut schedule = LogReadSchedule::default();
        let mut log_sources_in_flight = LogSources::new();
        let mut log_sources_read = LogSources::new();
        let used_permissions = &used_permissions;
        let request =
            TraceOrDashboardRequest { state: &state, user: &user, query: "", used_permissions };
        let mut follower = CallFollower::default();
        let mut polled_call_questions = CallQuestions::default();
        loop {
            // Find out which data the trace needs from the nodes and the scheduler, in addition to
            // the API objects.
            mirror.forget_changes();
            let scope = Scope::of(&mirror.cluster, &self.key, self.max_pods);
            let mut wanted = scope
                .as_ref()
                .map(|scope| self.plan_queries_permitted_for_user(scope))
                .unwrap_or_default();
            let sources = scope.as_ref().map(Scope::log_sources).unwrap_or_default();
            // Forget a container's cached log if it was read before the container exited. Such a
            // log lacks the last lines, so it would suggest a wrong cause for the exit.
            answers.logs.retain(|name, _| sources.get(name) == log_sources_read.get(name));
            let pods = std::mem::take(&mut wanted.pods);
            if pods != explained_pods {
                answers.explanations =
                    fact_collector.scheduler_explanations(namespace, &pods).await;
                explanation_retry = ExplanationRetry::default();
                explanation_retry.plan(&pods, &answers.explanations);
                explained_pods = pods;
            } else if explanation_retry.is_due() {
                let mut unexplained = pods;
                unexplained.retain(|pod| !answers.explanations.contains_key(&pod.uid));
                let found = fact_collector.scheduler_explanations(namespace, &unexplained).await;
                answers.explanations.extend(found);
                explanation_retry.plan(&unexplained, &answers.explanations);
            }
            let clock = Clock::at(jiff::Timestamp::now());
            answers.clock = clock.clone();
            follower.set_clock(&clock);
            answers.is_pending = wanted != answered_questions || sources != log_sources_read;
            let began = Instant::now();
            let call_questions = match &scope {
                Some(scope) => {
                    Box::pin(follower.load_called_namespaces(request, scope, true)).await
                }
                None => CallQuestions::default(),
            };
            if answers.is_pending || call_questions != polled_call_questions {
                next_round_at =
                    next_round_at.min(state.shared_questions.node_poll_time_after_object_change());
            }

            // Compute the object's trace from the data that the nodes have sent so far. Send the
            // trace to the client if it has changed.
            let absent = || Diagnosis::from(Trace::absent(&self.key));
            let trace =
                scope.map_or_else(absent, |scope| follower.graph(&scope).diagnosis(&answers));
            let line = serde_json::to_string(&trace).ok()?;
            drop(trace);
            mirror.adjust_pause_between_cache_updates(began.into_std());
            if line != last_sent_line {
                last_sent_line.clone_from(&line);
                lines_tx.send(line).await.ok()?;
            }

            // Wait until an input of the trace changes. Meanwhile, poll the nodes when a poll is
            // due. The end of a poll also checks the clock, so a trace that depends on the time needs
            // polls even if it has no question for any node.
            let was_pending = answers.is_pending;
            let needs_polls = was_pending || wanted != Questions::default() || clock.will_expire();
            loop {
                let may_ask = needs_polls && pending_answers.is_terminated();
                tokio::select! {
                    advanced = mirror.apply_next_changes() => break advanced.ok()?,
                    () = explanation_retry.wait_until_due() => break,
                    () = sleep_until(next_round_at), if may_ask => {
                        let find_writer = |log: &LogId| LogWriter::find(&mirror.cluster, namespace, log);
                        let logs = schedule.choose_logs_to_read(&wanted.logs, &find_writer, &answers.logs);
                        let questions = Questions { logs, ..wanted.clone() };
                        let own_poll = fact_collector.fetch_data_for_trace(namespace, questions);
                        polled_call_questions = call_questions.clone();
                        let call_poll =
                            follower.start_poll(fact_collector, call_questions.clone(), &mirror.cluster);
                        pending_answers = futures::future::join(own_poll, call_poll).fuse();
                        questions_in_flight = wanted.clone();
                        log_sources_in_flight = sources.clone();
                    }
                    (new_answers, call_answers) = &mut pending_answers => {
                        let mut new_answers: Answers = new_answers;
                        let known_logs = answers.logs.clone();
                        new_answers.logs.extend(schedule.logs_to_carry_over(known_logs));
                        let are_calls_confirmed = follower.store_answers(call_answers);
                        let are_answers_confirmed = are_calls_confirmed
                            && new_answers.confirm(&answers, &mirror.cluster, wanted.revisions)
                            && new_answers.has_same_packet_counts(&answers, &mirror.cluster);
                        answers.update(new_answers);
                        answered_questions = std::mem::take(&mut questions_in_flight);
                        log_sources_read = std::mem::take(&mut log_sources_in_flight);
                        next_round_at = state.shared_questions.next_node_poll_time();

                        let has_same_questions = !was_pending
                            && answered_questions == wanted
                            && log_sources_read == sources
                            && polled_call_questions == call_questions;
                        let is_trace_current = has_same_questions
                            && are_answers_confirmed
                            && !clock.has_expired_at(jiff::Timestamp::now())
                            && !mirror.forget_changes()
                            && !follower.have_called_namespaces_changed(request, &call_questions);
                        if !is_trace_current {
                            break;
                        }
                    }
                }
            }
        }
    }

    fn plan_queries_permitted_for_user(&self, scope: &Scope<'_>) -> Questions {
        let mut questions = scope.questions();
        questions.pods.retain(|_| self.may_explain);
        questions
    }
}
