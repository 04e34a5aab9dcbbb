//! The clients that use the cluster while faults are injected. *Callers* create, replace, patch,
//! delete and read ConfigMaps, and each caller sends one request at a time. *Watchers* watch all of
//! these ConfigMaps.
//!
//! Each client has a location. Some clients run in a master's own network namespace and use only
//! that master, even while the master is partitioned, which is when a stale read would appear.
//! Other clients run at the lab's switch and use any master. The checker does not need to know
//! which master served a request.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, pin_mut};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{
    Api, DeleteParams, ListParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions,
    WatchEvent, WatchParams,
};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use skiff_lab::netns;
use skiff_store::checker::{Change, Operation, Outcome};
use skiff_store::{Compare, Draft, Revision, Txn, Write};
use skiff_tests::{client_of, scaled};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::record::{Answer, Recorder, Summary, WatchedRange};

/// The namespace of the ConfigMaps that the clients write.
pub(crate) const NAMESPACE: &str = "faults";
/// The label that distinguishes the clients' ConfigMaps from those that controllers create.
pub(crate) const LABEL: &str = "faults=yes";
/// The names of the ConfigMaps. There are only a few names, so that the callers' writes conflict.
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// The timeout of one API request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before a failed request or watch is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The time within which the final writes must succeed and the watches must catch up, after all
/// faults are repaired.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// The network namespace in which a client runs, and the masters that the client uses.
#[derive(Debug, Clone)]
pub(crate) struct Location {
    /// The name of the network namespace in which the client runs.
    pub(crate) namespace: String,
    pub(crate) kubeconfig: PathBuf,
    /// The URL (`https://…`) of each master that the client uses.
    pub(crate) masters: Vec<String>,
    /// Whether a watcher may have to list the objects again. This happens if its master has
    /// received a snapshot from another master, and so lacks the earlier history.
    pub(crate) may_list_again: bool,
    /// The upper limit of the random pause between two requests. The pause leaves CPU time for the
    /// masters.
    pub(crate) longest_pause: Duration,
}

impl Location {
    /// Runs `work` on a new thread in this location's network namespace, with one API client for
    /// each master.
    fn spawn_client<T, F>(
        &self,
        work: impl FnOnce(Vec<Api<ConfigMap>>) -> F + Send + 'static,
    ) -> JoinHandle<T>
    where
        T: Send + 'static,
        F: Future<Output = T>,
    {
        let location = self.clone();
        std::thread::spawn(move || {
            let namespace = location.namespace.clone();
            let run = move || async move { Ok(work(location.clients().await).await) };
            netns::run_in(&namespace, run).expect("the namespace is there")
        })
    }

    async fn clients(&self) -> Vec<Api<ConfigMap>> {
        let mut clients = Vec::new();
        for master in &self.masters {
            let client = client_of(&self.kubeconfig, master).await;
            clients.push(Api::namespaced(client, NAMESPACE));
        }
        clients
    }
}

/// An API request for one ConfigMap, or a list of all ConfigMaps.
#[derive(Debug, Clone, Copy)]
enum Call {
    Create,
    /// Replaces the ConfigMap only if it has the given revision, or unconditionally if that is
    /// `None`.
    Replace(Option<u64>),
    Patch,
    /// Deletes the ConfigMap only if it has the given revision, or unconditionally if that is
    /// `None`.
    Delete(Option<u64>),
    Get,
    /// Lists the ConfigMaps, either in their newest state or in any state that the master has.
    List(Freshness),
}

/// Says whether a list must show the newest state, or may be stale.
#[derive(Debug, Clone, Copy)]
enum Freshness {
    Newest,
    Any,
}

impl Call {
    /// Chooses a random request. `modified` is the last known revision of the ConfigMap.
    fn choose(rng: &mut StdRng, modified: Option<u64>) -> Self {
        match rng.random_range(0..20) {
            0..4 => Self::Create,
            4..7 => Self::Replace(modified),
            7..9 => Self::Replace(None),
            9..11 => Self::Patch,
            11 => Self::Delete(None),
            12 => Self::Delete(modified),
            13..17 => Self::Get,
            _ => Self::List(Freshness::Newest),
        }
    }

    /// Describes this request as an operation of the store, which the checker understands.
    fn to_store_operation(self, key: &str, number: usize) -> Operation {
        let condition = match self {
            Self::Get => return Operation::Get(key.into()),
            Self::List(_) => return Operation::Read,
            Self::Create => Compare::Absent(key.into()),
            Self::Replace(Some(seen)) | Self::Delete(Some(seen)) => {
                Compare::Unchanged(key.into(), Revision(seen))
            }
            Self::Replace(None) | Self::Patch | Self::Delete(None) => Compare::Present(key.into()),
        };
        let write = match self {
            Self::Delete(_) => Write::Delete(key.into()),
            _ => {
                let bytes = number.to_string().into_bytes().into();
                Write::Put(key.into(), Draft { bytes, revision_at: None, encrypted: false })
            }
        };
        Operation::Write(Txn::default().when(condition).write(write))
    }

    async fn send(self, api: &Api<ConfigMap>, key: &str, number: usize) -> kube::Result<Answer> {
        let written = |map: ConfigMap| {
            Answer::Outcome(Outcome::Written {
                revision: revision_of(&map.metadata),
                changed: true,
            })
        };
        Ok(match self {
            Self::Create => written(
                api.create(&PostParams::default(), &build_config_map(key, number, None)).await?,
            ),
            Self::Replace(seen) => {
                let map = build_config_map(key, number, seen);
                written(api.replace(key, &PostParams::default(), &map).await?)
            }
            Self::Patch => {
                let patch = Patch::Merge(json!({"data": {"call": number.to_string()}}));
                written(api.patch(key, &PatchParams::default(), &patch).await?)
            }
            Self::Delete(seen) => {
                let preconditions = seen.map(|seen| Preconditions {
                    resource_version: Some(seen.to_string()),
                    uid: None,
                });
                let params = DeleteParams { preconditions, ..DeleteParams::default() };
                let response = api.delete(key, &params).await?;
                let uid =
                    response.right().and_then(|status| status.details).map(|details| details.uid);
                Answer::Deleted(uid.unwrap_or_default())
            }
            Self::Get => Answer::Outcome(Outcome::Got(
                api.get_opt(key).await?.as_ref().map(revision_and_writer),
            )),
            Self::List(freshness) => {
                let params = ListParams::default().labels(LABEL);
                let list = match freshness {
                    Freshness::Newest => api.list(&params).await?,
                    Freshness::Any => api.list(&params.match_any()).await?,
                };
                let entries = list.items.iter().map(|map| {
                    let (revision, value) = revision_and_writer(map);
                    (map.metadata.name.clone().unwrap_or_default(), revision, value)
                });
                let entries = entries.collect();
                let revision = list.metadata.resource_version.as_deref().map_or(0, parse_revision);
                Answer::Outcome(Outcome::Read { revision, entries })
            }
        })
    }

    /// Works out from an error what effect the failed request had. Returns `Err` if the server must
    /// never respond to this request with that error.
    fn outcome_of_error(self, error: kube::Error) -> Result<Outcome, String> {
        let kube::Error::Api(status) = error else {
            // The connection broke, before or after the request arrived.
            return Ok(Outcome::Unknown);
        };
        match (status.code, self) {
            (409, Self::Create | Self::Replace(Some(_)) | Self::Delete(Some(_)))
            | (404, Self::Replace(_) | Self::Patch | Self::Delete(_)) => Ok(Outcome::Refused),
            // The server gave up after conflicts with other writers.
            (409, Self::Replace(None) | Self::Patch | Self::Delete(None)) => Ok(Outcome::Unknown),
            (429 | 500.., _) => Ok(Outcome::Unknown),
            _ => Err(format!("{self:?} is answered {status:?}")),
        }
    }
}

/// Builds a ConfigMap whose data contains the number of the request that writes it.
fn build_config_map(key: &str, number: usize, seen: Option<u64>) -> ConfigMap {
    let (label, value) = LABEL.split_once('=').unwrap_or_default();
    // Padding makes the log grow, so that the test reaches full disks and snapshots.
    let data = [("call", number.to_string()), ("padding", "x".repeat(10_000))];
    ConfigMap {
        metadata: ObjectMeta {
            name: Some(key.to_owned()),
            labels: Some(BTreeMap::from([(label.to_owned(), value.to_owned())])),
            resource_version: seen.map(|seen| seen.to_string()),
            ..ObjectMeta::default()
        },
        data: Some(data.map(|(name, value)| (name.to_owned(), value)).into()),
        ..ConfigMap::default()
    }
}

fn parse_revision(text: &str) -> u64 {
    text.parse().expect("revisions are numbers")
}

fn revision_of(metadata: &ObjectMeta) -> u64 {
    metadata.resource_version.as_deref().map_or(0, parse_revision)
}

/// Returns the ConfigMap's revision, and the number (as text) of the request that wrote the
/// ConfigMap.
fn revision_and_writer(map: &ConfigMap) -> (u64, Vec<u8>) {
    let call = map.data.as_ref().and_then(|data| data.get("call"));
    (revision_of(&map.metadata), call.cloned().unwrap_or_default().into_bytes())
}

/// A client that sends one request after another.
struct Caller {
    apis: Vec<Api<ConfigMap>>,
    recorder: Arc<Recorder>,
    rng: StdRng,
    /// The last known revision of each ConfigMap, by name.
    known_revisions: BTreeMap<String, u64>,
}

impl Caller {
    /// Sends the calls that `choose` returns until `stop` is set.
    async fn run(
        mut self,
        stop: Arc<AtomicBool>,
        choose: fn(&mut StdRng, Option<u64>) -> Call,
        longest_pause: Duration,
    ) {
        while !stop.load(Ordering::Relaxed) {
            let key = KEYS[self.rng.random_range(0..KEYS.len())];
            let call = choose(&mut self.rng, self.known_revisions.get(key).copied());
            self.send_and_record(call, key).await;
            sleep(self.rng.random_range(Duration::from_millis(1)..longest_pause)).await;
        }
    }

    /// Retries a request until it succeeds, and returns the revision in the response. `key` returns
    /// the ConfigMap's name for each attempt.
    async fn retry(&mut self, call: Call, key: impl Fn(usize) -> String) -> Result<u64, String> {
        let deadline = Instant::now() + scaled(CONVERGENCE_TIMEOUT);
        for attempt in 0.. {
            if let Some(revision) = self.send_and_record(call, &key(attempt)).await {
                return Ok(revision);
            }
            if Instant::now() > deadline {
                break;
            }
            sleep(RETRY_DELAY).await;
        }
        Err(format!("{call:?} was not answered in time"))
    }

    /// Sends one request and records its outcome. Returns the revision in the response if a create,
    /// replace, patch or list succeeded.
    async fn send_and_record(&mut self, call: Call, key: &str) -> Option<u64> {
        let number = self.recorder.record_call_start(|number| call.to_store_operation(key, number));
        let api = self.apis.choose(&mut self.rng).expect("somebody to ask").clone();
        let answer = match timeout(scaled(REQUEST_TIMEOUT), call.send(&api, key, number)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => {
                Answer::Outcome(call.outcome_of_error(error).unwrap_or_else(|wrong| {
                    self.recorder.record_invalid_response(wrong);
                    Outcome::Unknown
                }))
            }
            Err(_) => Answer::Outcome(Outcome::Unknown),
        };
        self.update_known_revisions(key, &answer);
        let response_revision = match &answer {
            Answer::Outcome(Outcome::Written { revision, .. } | Outcome::Read { revision, .. }) => {
                Some(*revision)
            }
            _ => None,
        };
        self.recorder.record_answer(number, answer);
        response_revision
    }

    fn update_known_revisions(&mut self, key: &str, answer: &Answer) {
        match answer {
            Answer::Outcome(
                Outcome::Written { revision, .. } | Outcome::Got(Some((revision, _))),
            ) => {
                self.known_revisions.insert(key.to_owned(), *revision);
            }
            Answer::Deleted(_) | Answer::Outcome(Outcome::Got(None)) => {
                self.known_revisions.remove(key);
            }
            Answer::Outcome(Outcome::Read { entries, .. }) => {
                let entries = entries.iter().map(|(key, revision, _)| (key.clone(), *revision));
                self.known_revisions = entries.collect();
            }
            Answer::Outcome(_) => {}
        }
    }
}

/// The revision that all watches must reach at the end of the test, and the deadline for reaching
/// it.
#[derive(Debug, Clone, Copy)]
struct WatchTarget {
    revision: u64,
    deadline: Instant,
}

/// A client that watches all ConfigMaps. When a watch ends, the client continues with its next
/// master.
struct Watcher {
    apis: Vec<Api<ConfigMap>>,
    recorder: Arc<Recorder>,
    /// The changes that the watch has reported since the last range was recorded.
    range: WatchedRange,
    goal: watch::Receiver<Option<WatchTarget>>,
    lists_again: bool,
    /// The reason why the last watch ended.
    last_end_reason: String,
}

impl Watcher {
    /// Starts one watch after another until the target revision is reached.
    async fn run(mut self) -> Result<(), String> {
        let apis = self.apis.clone();
        for api in apis.iter().cycle() {
            if self.watch_once(api).await? {
                return Ok(());
            }
            sleep(RETRY_DELAY).await;
        }
        Err("there is nobody to ask".into())
    }

    /// Runs one watch until it ends, and returns whether the watch reached the target revision.
    async fn watch_once(&mut self, api: &Api<ConfigMap>) -> Result<bool, String> {
        let params = WatchParams::default().labels(LABEL);
        let from = self.range.to.to_string();
        let stream = match timeout(scaled(REQUEST_TIMEOUT), api.watch(&params, &from)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return self.end_watch(error.to_string()),
            Err(_) => return self.end_watch("no answer".into()),
        };
        pin_mut!(stream);
        loop {
            if self.has_reached_target()? {
                self.record_range_up_to(self.range.to);
                return Ok(true);
            }
            let event = match timeout(scaled(REQUEST_TIMEOUT), stream.next()).await {
                Ok(Some(Ok(event))) => event,
                Ok(Some(Err(error))) => return self.end_watch(error.to_string()),
                Ok(None) => return self.end_watch("it ended".into()),
                // A client with several masters tries the next one.
                Err(_) if self.apis.len() > 1 => return self.end_watch("silence".into()),
                Err(_) => continue,
            };
            match event {
                WatchEvent::Added(map) | WatchEvent::Modified(map) => {
                    self.record_change(&map, false)
                }
                WatchEvent::Deleted(map) => self.record_change(&map, true),
                WatchEvent::Bookmark(bookmark) => {
                    self.record_range_up_to(parse_revision(&bookmark.metadata.resource_version));
                }
                WatchEvent::Error(status) if status.code == 410 && self.lists_again => {
                    self.record_range_up_to(self.range.to);
                    return self.list_again(api).await;
                }
                WatchEvent::Error(status) => return self.end_watch(format!("{status:?}")),
            }
        }
    }

    /// Lists the ConfigMaps again, so that the next watch starts at the list's revision. This skips
    /// some changes, but other watchers have seen them. Returns whether the target revision is
    /// reached.
    async fn list_again(&mut self, api: &Api<ConfigMap>) -> Result<bool, String> {
        let list = Call::List(Freshness::Newest);
        let number = self.recorder.record_call_start(|number| list.to_store_operation("", number));
        let answer = match timeout(scaled(REQUEST_TIMEOUT), list.send(api, "", number)).await {
            Ok(Ok(answer)) => answer,
            _ => Answer::Outcome(Outcome::Unknown),
        };
        if let Answer::Outcome(Outcome::Read { revision, .. }) = &answer {
            println!("        a watch is too old at {}, goes on at {revision}", self.range.to);
            self.range = WatchedRange { after: *revision, to: *revision, changes: Vec::new() };
        }
        self.recorder.record_answer(number, answer);
        self.end_watch("the list did not help".into())
    }

    fn record_change(&mut self, map: &ConfigMap, deleted: bool) {
        let (revision, value) = revision_and_writer(map);
        let change = Change {
            key: map.metadata.name.clone().unwrap_or_default(),
            value: (!deleted).then_some(value),
        };
        self.range.changes.push((revision, change.clone()));
        self.range.to = self.range.to.max(revision);
        let uid = map.metadata.uid.clone().filter(|_| deleted);
        self.recorder.record_watch_event(revision, change, uid);
    }

    /// Records that the watch has reported every change up to `to`.
    fn record_range_up_to(&mut self, to: u64) {
        let next = WatchedRange { after: to, to, changes: Vec::new() };
        self.recorder
            .record_watched_range(WatchedRange { to, ..std::mem::replace(&mut self.range, next) });
    }

    /// Records that a watch has ended, and returns whether the target revision is reached. The next
    /// watch continues at the same revision.
    fn end_watch(&mut self, reason: String) -> Result<bool, String> {
        self.last_end_reason = reason;
        self.record_range_up_to(self.range.to);
        self.has_reached_target()
    }

    /// Returns whether the target revision is reached. Fails if the deadline has passed before
    /// that.
    fn has_reached_target(&self) -> Result<bool, String> {
        let Some(goal) = *self.goal.borrow() else { return Ok(false) };
        if self.range.to >= goal.revision {
            return Ok(true);
        }
        if Instant::now() < goal.deadline {
            return Ok(false);
        }
        let Self { range, last_end_reason: complaint, .. } = self;
        Err(format!("a watch stays at {} of {}: {complaint}", range.to, goal.revision))
    }
}

pub(crate) struct Clients {
    locations: Vec<Location>,
    recorder: Arc<Recorder>,
    stop: Arc<AtomicBool>,
    goal: watch::Sender<Option<WatchTarget>>,
    callers: Vec<JoinHandle<()>>,
    watchers: Vec<JoinHandle<Result<(), String>>>,
}

impl Clients {
    /// Starts a caller and a watcher at each location, before any ConfigMap exists.
    /// Watches begin at revision `from`.
    pub(crate) fn start(locations: &[Location], from: u64, seed: u64) -> Self {
        let recorder = Arc::new(Recorder::default());
        let stop = Arc::new(AtomicBool::new(false));
        let (goal, goal_rx) = watch::channel(None);
        let callers = locations.iter().zip(seed..).map(|(location, seed)| {
            let recorder = recorder.clone();
            let stop = stop.clone();
            let pause = location.longest_pause;
            location.spawn_client(move |apis| {
                new_caller(apis, recorder, seed).run(stop, Call::choose, pause)
            })
        });
        let watchers = locations.iter().map(|location| {
            let recorder = recorder.clone();
            let goal = goal_rx.clone();
            let range = WatchedRange { after: from, to: from, changes: Vec::new() };
            let lists_again = location.may_list_again;
            location.spawn_client(move |apis| {
                let complaint = String::new();
                Watcher { apis, recorder, range, goal, lists_again, last_end_reason: complaint }
                    .run()
            })
        });
        let callers = callers.collect();
        let watchers = watchers.collect();
        Self { locations: locations.to_vec(), recorder, stop, goal, callers, watchers }
    }

    /// Starts a client that accepts possibly stale lists from its master, but records them as the
    /// newest state. The checker must detect this.
    pub(crate) fn start_stale_reader(&mut self, location: &Location) {
        let recorder = self.recorder.clone();
        let stop = self.stop.clone();
        let any_state = |_: &mut StdRng, _| Call::List(Freshness::Any);
        let pause = location.longest_pause;
        let read = move |apis| new_caller(apis, recorder, 0).run(stop, any_state, pause);
        self.callers.push(location.spawn_client(read));
    }

    /// Returns the number of writes that have been acknowledged so far.
    pub(crate) fn acknowledged(&self) -> usize {
        self.recorder.acknowledged()
    }

    /// Stops the clients and checks the recorded history. Call this after all faults are repaired.
    /// From each location, a final write and a final read must succeed, and every watch must catch
    /// up with them.
    pub(crate) fn finish(self) -> Result<Summary, String> {
        self.stop.store(true, Ordering::Relaxed);
        for caller in self.callers {
            caller.join().map_err(|_| "a caller panicked")?;
        }
        let last: Vec<_> = (self.locations.iter().enumerate())
            .map(|(number, location)| {
                let recorder = self.recorder.clone();
                location.spawn_client(move |apis| async move {
                    let mut caller = new_caller(apis, recorder, number as u64);
                    let key = |attempt| format!("last-{number}-{attempt}");
                    caller.retry(Call::Create, key).await?;
                    caller.retry(Call::List(Freshness::Newest), |_| String::new()).await
                })
            })
            .collect();
        let mut revision = 0;
        for location in last {
            revision = revision.max(location.join().map_err(|_| "a last caller panicked")??);
        }
        // A watch needs an event at or after the target revision. Writes to other objects may have
        // moved the revision beyond the last ConfigMap, so create one more ConfigMap.
        let recorder = self.recorder.clone();
        let last = self.locations[0].spawn_client(move |apis| async move {
            new_caller(apis, recorder, 0)
                .retry(Call::Create, |attempt| format!("end-{attempt}"))
                .await
        });
        let end = last.join().map_err(|_| "the last caller panicked")??;
        assert!(end > revision, "{end} comes after {revision}");
        let deadline = Instant::now() + scaled(CONVERGENCE_TIMEOUT);
        self.goal.send_replace(Some(WatchTarget { revision: end, deadline }));
        for watcher in self.watchers {
            watcher.join().map_err(|_| "a watcher panicked")??;
        }
        let recorder = Arc::into_inner(self.recorder).ok_or("somebody still records")?;
        recorder.check()
    }
}

fn new_caller(apis: Vec<Api<ConfigMap>>, recorder: Arc<Recorder>, seed: u64) -> Caller {
    Caller { apis, recorder, rng: StdRng::seed_from_u64(seed), known_revisions: BTreeMap::new() }
}
