//! Runs the student's store beside a record of everything that the store has confirmed.
//!
//! The judge never looks into the file, so any format is fine. It cannot know whether a failed or
//! interrupted write has reached the disk, so after a restart it accepts both answers. From then
//! on, the store has to stay with its answer.

use std::collections::BTreeMap;
use std::sync::Arc;

use dinghy::client::{Error, Result};
use dinghy::objects::{Key, Kind, Revision};
use dinghy::server::store::{Change, Event, HISTORY_LENGTH, Store};
use serde_json::{Value, json};

use super::compare::{find_difference, key_of, object_name, revision_of};
use super::disk::{Disk, unless_crashed};
use super::rules::*;
use crate::chapter::Rule;
use crate::history::Weight;
use crate::trial::{Trial, millis};

pub const KINDS: [Kind; 2] = [Kind::Pod, Kind::Service];

/// A `put` of an object, or a `remove` if there is no object.
#[derive(Clone)]
pub struct Write {
    pub kind: Kind,
    pub key: Key,
    pub object: Option<Value>,
}

pub struct Judge {
    pub trial: Arc<Trial>,
    pub disk: Disk,
    /// `None` while the server is not running.
    store: Option<Store>,
    pub objects: BTreeMap<(Kind, Key), Value>,
    pub revision: Revision,
    /// The confirmed changes.
    pub events: Vec<Event>,
    /// The writes that have failed or were interrupted since the last confirmed write.
    uncertain: Vec<Write>,
    /// The revision at the last start. The store may forget all events up to here.
    opened_at: Revision,
    /// Up to this revision, `events` may lack uncertain writes that have survived a crash.
    incomplete_until: Revision,
    /// Whether the disk has failed since the last start.
    may_refuse: bool,
}

impl Judge {
    /// Opens a store with an empty file.
    pub fn start(trial: &Arc<Trial>) -> Judge {
        let mut judge = Judge {
            trial: Arc::clone(trial),
            disk: Disk::new(trial, Weight::Normal),
            store: None,
            objects: BTreeMap::new(),
            revision: Revision(0),
            events: Vec::new(),
            uncertain: Vec::new(),
            opened_at: Revision(0),
            incomplete_until: Revision(0),
            may_refuse: false,
        };
        judge.open();
        judge
    }

    pub fn is_running(&self) -> bool {
        self.store.is_some()
    }

    /// Ends the process, unless it has crashed already. The machine keeps running.
    pub fn kill(&mut self) {
        self.disk.end_process();
        if self.store.take().is_some() {
            self.trial.record(Weight::Landmark, &[], "server", "is killed");
        }
    }

    /// Starts the server. It is not running afterwards if it has crashed, or the disk has failed.
    pub fn open(&mut self) {
        let old_failures = self.disk.state().failures;
        let result = self.call_open();
        self.may_refuse = self.disk.state().failures > old_failures;
        match result {
            Some(Ok(store)) => self.store = Some(store),
            Some(Err(error)) if !self.may_refuse => {
                self.trial.fail(&WORKS, format!("`open` fails: {error}"))
            }
            _ => return self.kill(),
        }
        self.accept_uncertain_writes();
        self.check_content(&DURABLE, "After the restart");
        self.check_revision("After the restart");
        self.opened_at = self.revision;
    }

    /// Starts the server with a damaged file. That may succeed only if nothing is lost.
    pub fn open_damaged(&mut self) {
        let content = self.disk.state().bytes.clone();
        if let Some(Ok(store)) = self.call_open() {
            self.store = Some(store);
            self.check_content(&DAMAGE, "Although `open` has succeeded");
        } else if self.disk.state().bytes != content {
            self.trial.fail(&DAMAGE, "`open` fails, but it has changed the file.");
        }
    }

    /// Makes a write, and judges the result. The server may crash in the middle of it.
    pub fn write(&mut self, write: Write) {
        let Write { kind, key, object } = &write;
        let method = if object.is_some() { "put" } else { "remove" };
        let call = format!("`{method}` of {}", object_name(*kind, key));
        self.begin_call(format!("calls {call}"));

        let old_failures = self.disk.state().failures;
        let store = self.store.as_mut().expect("the server is running");
        let result = unless_crashed(|| match object {
            Some(object) => store.put(*kind, key, object.clone()),
            None => store.remove(*kind, key),
        });
        self.may_refuse |= self.disk.state().failures > old_failures;

        let is_missing = object.is_none() && !self.objects.contains_key(&(*kind, key.clone()));
        match result {
            None => {
                self.store = None;
                self.uncertain.push(write);
            }
            Some(Ok(_)) if is_missing => {
                self.trial.fail(&WORKS, format!("{call} succeeds, but the object does not exist."))
            }
            Some(Ok(response)) => self.confirm(write, &response, &call),
            Some(Err(error)) => {
                self.trial.note("your store", format!("answers: {error}"));
                let is_expected = is_missing && error == Error::NotFound;
                if !self.may_refuse && !is_expected {
                    self.trial.fail(&WORKS, format!("{call} fails with {error:?}."));
                }
                self.uncertain.extend((!is_missing).then_some(write));
                self.check_content(&FAILED_WRITES, &format!("After the failed {call}"));
                self.check_revision(&format!("After the failed {call}"));
            }
        }
    }

    /// Compares `get` and `list` with the confirmed changes.
    pub fn check_content(&self, rule: &'static Rule, moment: &str) {
        let fail =
            |rule, problem: String| -> ! { self.trial.fail(rule, format!("{moment}, {problem}.")) };
        for ((kind, key), expected) in &self.objects {
            let name = || object_name(*kind, key);
            let Some(observed) = self.store().get(*kind, key) else {
                let revision = revision_of(expected).0;
                fail(rule, format!("`get` does not find {} of revision {revision}", name()));
            };
            if let Some(difference) = find_difference(&observed, expected) {
                let rule = self.blame(rule, &observed);
                fail(rule, format!("`get` returns a wrong {}: {}", name(), difference.text));
            }
        }

        for kind in KINDS {
            let listed = self.store().list(kind);
            for object in &listed {
                if !self.objects.contains_key(&(kind, key_of(object))) {
                    let name = object_name(kind, &key_of(object));
                    fail(
                        self.blame(rule, object),
                        format!("`list` has {name}, which should not exist"),
                    );
                }
            }
            let expected = self.objects.iter().filter(|((other, _), _)| *other == kind);
            let expected: Vec<Value> = expected.map(|(_, object)| object.clone()).collect();
            if listed != expected {
                let observed = describe_list(&listed);
                let expected = describe_list(&expected);
                fail(&READS, format!("`list({kind:?})` has {observed} instead of {expected}"));
            }
        }
    }

    /// Calls `events_after`, and judges the result. Returns `None` if the watch has expired.
    pub fn check_events(&self, kind: Kind, after: Revision) -> Option<Vec<Event>> {
        let call =
            format!("At revision {}, `events_after({kind:?}, {})`", self.revision.0, after.0);
        let later = &self.events[self.events.partition_point(|event| event.revision <= after)..];
        let is_kept = after >= self.opened_at && later.len() <= HISTORY_LENGTH;
        let observed = match self.store().events_after(kind, after) {
            Err(Error::Expired) if after > self.revision || !is_kept => return None,
            Err(error) => self.trial.fail(&HISTORY, format!("{call} fails with {error:?}.")),
            Ok(_) if after > self.revision => {
                self.trial.fail(&HISTORY, format!("{call} succeeds."))
            }
            Ok(events) => events,
        };

        let is_known = |event: &&Event| event.revision > self.incomplete_until;
        let mut known = observed.iter().filter(|event| event.revision <= after || is_known(event));
        let mut expected = later.iter().filter(|event| event.kind == kind).filter(is_known);
        let problem = loop {
            match (known.next(), expected.next()) {
                (None, None) => return Some(observed),
                (Some(event), Some(right)) if event == right => {}
                (event, right) => break describe_wrong_event(event, right),
            }
        };
        self.trial.fail(&EVENTS, format!("{call} {problem}."))
    }

    pub fn store(&self) -> &Store {
        self.store.as_ref().expect("the server is running")
    }

    fn call_open(&self) -> Option<Result<Store>> {
        self.begin_call("starts, and calls `open`".to_owned());
        let result = unless_crashed(|| Store::open(self.disk.open()))?;
        let text = match &result {
            Ok(store) => format!("is open, at revision {}", store.revision().0),
            Err(error) => format!("answers: {error}"),
        };
        self.trial.note("your store", text);
        Some(result)
    }

    fn begin_call(&self, text: String) {
        self.trial.advance_to(self.trial.now() + millis(100));
        self.trial.note("server", text);
    }

    fn confirm(&mut self, write: Write, response: &Value, call: &str) {
        let Write { kind, key, object } = write;
        let revision = revision_of(response);
        self.trial.note("your store", format!("confirms it, with revision {}", revision.0));
        if revision <= self.revision {
            let text = &response["metadata"]["resourceVersion"];
            let instead = format!(
                "The store was at revision {}, but the result of {call} has the \
                 `metadata.resourceVersion` {text}. It must be a higher number, as a string.",
                self.revision.0
            );
            self.trial.fail(&REVISIONS, instead);
        }

        let slot = (kind, key.clone());
        let (change, last_state) = match (self.objects.remove(&slot), object) {
            (None, Some(object)) => (Change::Added, object),
            (Some(_), Some(object)) => (Change::Modified, object),
            (old, None) => (Change::Deleted, old.unwrap_or_default()),
        };
        let object = with_revision(last_state, revision);
        if let Some(difference) = find_difference(response, &object) {
            self.trial.fail(&READS, format!("In the result of {call}, {}.", difference.text));
        }
        if change != Change::Deleted {
            self.objects.insert(slot, object.clone());
        } else if self.store().get(kind, &key).is_some() {
            self.trial.fail(&READS, format!("After {call}, `get` still finds the object."));
        }
        self.events.push(Event { revision, change, kind, key, object });
        self.revision = revision;
        self.uncertain.clear();
        self.check_revision(&format!("After {call}"));
    }

    /// Adds the uncertain writes that the restarted store shows to the confirmed state.
    fn accept_uncertain_writes(&mut self) {
        let revision = self.store().revision();
        if self.uncertain.is_empty() || revision <= self.revision {
            return;
        }
        for Write { kind, key, object } in self.uncertain.clone() {
            let is_the_write = |shown: &Value, object: Value| {
                let is_new = self.revision < revision_of(shown) && revision_of(shown) <= revision;
                is_new && *shown == with_revision(object, revision_of(shown))
            };
            match (self.store().get(kind, &key), object) {
                (None, None) => self.objects.remove(&(kind, key)),
                (Some(shown), Some(object)) if is_the_write(&shown, object.clone()) => {
                    self.objects.insert((kind, key), shown)
                }
                _ => None,
            };
        }
        self.trial.note("server", "shows its clients a write that was never confirmed");
        self.revision = revision;
        self.incomplete_until = revision;
    }

    fn check_revision(&self, moment: &str) {
        let observed = self.store().revision().0;
        let expected = self.revision.0;
        if observed != expected {
            let instead = format!("{moment}, `revision` returns {observed} instead of {expected}.");
            let has_lost_write = observed < expected && self.disk.state().has_lost_bytes;
            self.trial.fail(if has_lost_write { &DURABLE } else { &REVISIONS }, instead);
        }
    }

    /// Chooses the rule that a wrong object breaks. It may come from a write that has failed.
    fn blame(&self, rule: &'static Rule, object: &Value) -> &'static Rule {
        let was_confirmed = self.events.iter().any(|event| event.object["spec"] == object["spec"]);
        if self.disk.state().failures > 0 && !was_confirmed { &FAILED_WRITES } else { rule }
    }
}

fn with_revision(mut object: Value, revision: Revision) -> Value {
    object["metadata"]["resourceVersion"] = json!(revision);
    object
}

fn describe_list(objects: &[Value]) -> String {
    let describe = |object| format!("{} (revision {})", key_of(object), revision_of(object).0);
    let names: Vec<String> = objects.iter().map(describe).collect();
    format!("[{}]", names.join(", "))
}

fn describe_wrong_event(observed: Option<&Event>, expected: Option<&Event>) -> String {
    let describe = |event: Option<&Event>| match event {
        Some(Event { revision, change, kind, key, .. }) => {
            format!("\"{change:?} {}\" with revision {}", object_name(*kind, key), revision.0)
        }
        None => "no further event".to_owned(),
    };
    let both = observed.zip(expected).filter(|_| describe(observed) == describe(expected));
    match both.and_then(|(event, right)| find_difference(&event.object, &right.object)) {
        Some(difference) => format!("has {}, in which {}", describe(observed), difference.text),
        None => format!("has {} where it should have {}", describe(observed), describe(expected)),
    }
}
