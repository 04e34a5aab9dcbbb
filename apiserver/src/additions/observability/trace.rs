//! Serves `/skiff/trace?kind=&namespace=&name=[&pods=N][&watch=true]`.
//!
//! A watch sends the whole trace as one line whenever it changes.

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use futures::FutureExt;
use futures::future::{Fuse, FusedFuture};
use http::Response;
use kube::Client;
use skiff_observability::cluster::Key;
use skiff_observability::kind::Kind;
use skiff_observability::trace::{
    Answers, DEFAULT_PODS, Diagnosis, LogSources, Questions, Scope, Trace,
};
use tokio::sync::mpsc;

use super::Observability;
use super::ask::Asker;
use super::logs::Schedule;
use super::mirror::{Mirror, REPLAYED, Selection};
use super::{COUNT_PERIOD, Call};
use crate::error::ApiError;
use crate::request::response::json;
use crate::request::user::UserInfo;

pub(super) const MAX_PODS: usize = 100;

pub(super) async fn serve(call: Call<'_>, client: Client) -> Result<Response<Body>, ApiError> {
    let Some(kind) = Kind::named(&call.parameter("kind")).filter(|kind| kind.is_traceable()) else {
        return Err(ApiError::bad_request(
            "only pods, workloads, Services, routes, claims, autoscalers and budgets can be traced",
        ));
    };
    let key = Key { kind, namespace: call.parameter("namespace"), name: call.parameter("name") };
    if key.namespace.is_empty() || key.name.is_empty() {
        return Err(ApiError::bad_request("a trace needs a namespace and a name"));
    }
    let watch = call.parameter("watch") == "true";
    let selection = select(call, &key, watch).await?;
    let place = call.place(watch, selection.weight(&call.state.registry)).await?;
    let subject = Subject {
        max_pods: call.parameter("pods").parse().unwrap_or(DEFAULT_PODS).clamp(1, MAX_PODS),
        may_explain: call
            .state
            .authorize(call.user, "get", Kind::Pod, "scheduling", &key.namespace)
            .await
            .is_ok(),
        key,
    };
    let mirror = Mirror::open(&call.state.registry, selection, REPLAYED, place).await?;
    if watch {
        let (state, user) = (Arc::clone(call.state), call.user.clone());
        return Ok(
            call.stream(|lines_tx| subject.follow(state, user, client, mirror, lines_tx).boxed())
        );
    }
    let asker = Asker::of_call(call).with_logs(&client);
    let trace = subject.once(asker, &mirror).await;
    let trace =
        trace.ok_or_else(|| ApiError::not_found(kind.group(), kind.plural(), &subject.key.name))?;
    json(&trace)
}

/// The kinds of a trace. Refuses users without a kind whose absence would mislead.
async fn select(call: Call<'_>, key: &Key, watch: bool) -> Result<Selection, ApiError> {
    let require = |kind| call.require(kind, &key.namespace, watch);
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
    let others = Kind::ALL.iter().filter(|it| !matches!(it, Kind::Service | Kind::EndpointSlice));
    for &kind in others {
        if !kinds.contains(&kind) && require(kind).await.is_ok() {
            kinds.push(kind);
        }
    }
    Ok(Selection { kinds, namespace: key.namespace.clone() })
}

/// The object to trace, with options.
pub(super) struct Subject {
    pub(super) key: Key,
    pub(super) max_pods: usize,
    /// Whether the user may ask the scheduler.
    pub(super) may_explain: bool,
}

impl Subject {
    /// The current trace; `None` if the object does not exist.
    pub(super) async fn once(&self, asker: Asker<'_>, mirror: &Mirror) -> Option<Diagnosis> {
        let scope = Scope::of(&mirror.cluster, &self.key, self.max_pods)?;
        Some(scope.diagnosis(&asker.all(&self.key.namespace, self.questions(&scope)).await))
    }

    /// Sends each new trace. Agents answer in the background, so that a silent node
    /// delays no other step.
    async fn follow(
        self,
        state: Arc<Observability>,
        user: UserInfo,
        client: Client,
        mut mirror: Mirror,
        lines_tx: mpsc::Sender<String>,
    ) -> Option<()> {
        let shared = state.shared_questions();
        let asker = Asker::of_stream(&state, &user, &shared).with_logs(&client);
        let (mut asked, mut answered) = (Questions::default(), Questions::default());
        let (mut answers, mut explained, mut is_due) = (Answers::default(), Vec::new(), false);
        let (mut asking, mut sent) = (Fuse::terminated(), String::new());
        let (mut schedule, mut reads_logs) = (Schedule::new(Instant::now()), false);
        let (mut reading, mut read) = (LogSources::new(), LogSources::new());
        let mut period = tokio::time::interval(COUNT_PERIOD);
        loop {
            mirror.changed.clear();
            let scope = || Scope::of(&mirror.cluster, &self.key, self.max_pods);
            let wanted = scope().map(|scope| (self.questions(&scope), scope.log_sources()));
            let (mut now, sources) = wanted.unwrap_or_default();
            // A log from before an exit would give that exit a false cause.
            answers.logs.retain(|name, _| sources.get(name) == read.get(name));
            let pods = std::mem::take(&mut now.pods);
            if pods != explained {
                answers.explanations = asker.scheduler(&self.key.namespace, &pods).await;
                explained = pods;
            }
            answers.now = Some(jiff::Timestamp::now());
            answers.is_pending = now != answered || sources != read;
            if asking.is_terminated() && (is_due || answers.is_pending) {
                reads_logs =
                    schedule.reads(&now, &answered, &answers, Instant::now()) || sources != read;
                let logs = if reads_logs { now.logs.clone() } else { Vec::new() };
                asking = asker.all(&self.key.namespace, Questions { logs, ..now.clone() }).fuse();
                (asked, reading, is_due) = (now, sources, false);
            }
            let began = Instant::now();
            let absent = || Diagnosis::from(Trace::absent(&self.key));
            let trace = scope().map_or_else(absent, |scope| scope.diagnosis(&answers));
            let line = serde_json::to_string(&trace).ok()?;
            mirror.pace(began);
            if line != sent {
                sent.clone_from(&line);
                lines_tx.send(line).await.ok()?;
            }
            let is_idle = asking.is_terminated() && asked != Questions::default();
            tokio::select! {
                advanced = mirror.advance() => advanced.ok()?,
                new = &mut asking => {
                    let mut new: Answers = new;
                    if !reads_logs {
                        new.logs = std::mem::take(&mut answers.logs);
                    }
                    answers.update(new);
                    answered.clone_from(&asked);
                    read.clone_from(&reading);
                    period.reset();
                }
                _ = period.tick(), if is_idle => is_due = true,
            }
        }
    }

    fn questions(&self, scope: &Scope<'_>) -> Questions {
        let mut questions = scope.questions();
        questions.pods.retain(|_| self.may_explain);
        questions
    }
}
