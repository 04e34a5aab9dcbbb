//! Serves `/skiff/trace?kind=&namespace=&name=[&pods=N][&watch=true]`.
//!
//! A watch sends the whole trace as one line whenever it changes.

use std::sync::Arc;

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
use tokio::time::{Instant, sleep_until};

use super::ask::Asker;
use super::logs::Schedule;
use super::mirror::{Mirror, REPLAYED, Selection};
use super::{Call, Observability};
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
        let state = Arc::clone(call.state);
        let user = call.user.clone();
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
        let asker = Asker::of_stream(&state, &user);
        let namespace = &self.key.namespace;
        let asker = asker.with_logs(&client);
        let mut asked = Questions::default();
        let mut answered = Questions::default();
        let mut answers = Answers::default();
        let mut explained = Vec::new();
        let mut asking = Fuse::terminated();
        let mut due = Instant::now();
        let mut sent = String::new();
        let mut schedule = Schedule::default();
        let mut reading = LogSources::new();
        let mut read = LogSources::new();
        loop {
            // Find out what the objects leave open.
            mirror.changed.clear();
            let scope = Scope::of(&mirror.cluster, &self.key, self.max_pods);
            let mut wanted = scope.as_ref().map(|scope| self.questions(scope)).unwrap_or_default();
            let sources = scope.as_ref().map(Scope::log_sources).unwrap_or_default();
            // A log from before an exit would give that exit a false cause.
            answers.logs.retain(|name, _| sources.get(name) == read.get(name));
            let pods = std::mem::take(&mut wanted.pods);
            if pods != explained {
                answers.explanations = asker.scheduler(namespace, &pods).await;
                explained = pods;
            }
            answers.now = Some(jiff::Timestamp::now());
            answers.is_pending = wanted != answered || sources != read;
            if answers.is_pending {
                due = due.min(state.shared.next_after_change());
            }

            // Send the trace with the answers so far.
            let began = Instant::now();
            let absent = || Diagnosis::from(Trace::absent(&self.key));
            let trace = scope.map_or_else(absent, |scope| scope.diagnosis(&answers));
            let line = serde_json::to_string(&trace).ok()?;
            drop(trace);
            mirror.pace(began.into_std());
            if line != sent {
                sent.clone_from(&line);
                lines_tx.send(line).await.ok()?;
            }

            // Wait for a change or for answers. Asking alone changes nothing in the trace.
            let has_questions = answers.is_pending || wanted != Questions::default();
            loop {
                let may_ask = has_questions && asking.is_terminated();
                tokio::select! {
                    advanced = mirror.advance() => break advanced.ok()?,
                    () = sleep_until(due), if may_ask => {
                        let revision = |pod: &str| {
                            mirror.cluster.revision(&Key::new(Kind::Pod, namespace, pod))
                        };
                        let logs = schedule.begin(&wanted.logs, &revision, &answers.logs);
                        asking = asker.all(namespace, Questions { logs, ..wanted.clone() }).fuse();
                        (asked, reading) = (wanted.clone(), sources.clone());
                    }
                    new = &mut asking => {
                        let mut new: Answers = new;
                        new.logs.extend(schedule.unread(std::mem::take(&mut answers.logs)));
                        answers.update(new);
                        answered = std::mem::take(&mut asked);
                        read = std::mem::take(&mut reading);
                        due = state.shared.next_round();
                        break;
                    }
                }
            }
        }
    }

    fn questions(&self, scope: &Scope<'_>) -> Questions {
        let mut questions = scope.questions();
        questions.pods.retain(|_| self.may_explain);
        questions
    }
}
