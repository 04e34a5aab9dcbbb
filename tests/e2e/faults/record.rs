//! Records the requests, responses and watch events of a real cluster in order, and verifies them
//! with the checker from the store's simulation.
//!
//! One lock puts the record in order. The start of a call is recorded before its request is sent,
//! and its response is recorded after it was received. So if one call ends before another call
//! begins in the record, the same was true in reality.
//!
//! The response to a deletion has no revision, only the UID of the object. A watch reports both, so
//! the revision is filled in afterwards.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use skiff_store::checker::{Change, History, Operation, Outcome};

#[derive(Debug)]
pub(crate) enum Answer {
    Outcome(Outcome),
    /// The object with this uid was deleted.
    Deleted(String),
}

/// All changes that a watch reported between two revisions.
#[derive(Debug, Clone)]
pub(crate) struct WatchedRange {
    pub(crate) after: u64,
    pub(crate) to: u64,
    pub(crate) changes: Vec<(u64, Change)>,
}

#[derive(Debug)]
enum Event {
    Began(Operation),
    Answered(usize, Answer),
    Watched(u64, Change),
}

#[derive(Default)]
struct Record {
    events: Vec<Event>,
    ranges: Vec<WatchedRange>,
    /// The revisions at which objects were deleted, by uid.
    deletions: BTreeMap<String, u64>,
    calls: usize,
    acknowledged: usize,
    /// Descriptions of responses that a correct server never sends.
    invalid_responses: Vec<String>,
}

/// The record of one run, shared by all clients.
#[derive(Default)]
pub(crate) struct Recorder(Mutex<Record>);

/// The numbers of calls, acknowledged writes and watched changes in a record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) calls: usize,
    pub(crate) acknowledged: usize,
    pub(crate) watched: usize,
}

impl Recorder {
    fn lock(&self) -> MutexGuard<'_, Record> {
        self.0.lock().expect("nobody panics while writing")
    }

    /// Records the start of a call, and returns the call's number. `operation_for` builds the
    /// operation from that number.
    pub(crate) fn record_call_start(
        &self,
        operation_for: impl FnOnce(usize) -> Operation,
    ) -> usize {
        let mut record = self.lock();
        let number = record.calls;
        record.calls += 1;
        record.events.push(Event::Began(operation_for(number)));
        number
    }

    pub(crate) fn record_answer(&self, call: usize, answer: Answer) {
        let mut record = self.lock();
        if matches!(answer, Answer::Deleted(_) | Answer::Outcome(Outcome::Written { .. })) {
            record.acknowledged += 1;
        }
        record.events.push(Event::Answered(call, answer));
    }

    /// Records a change that a watch reported. If the change is a deletion, `deleted_uid` is the
    /// object's UID.
    pub(crate) fn record_watch_event(
        &self,
        revision: u64,
        change: Change,
        deleted_uid: Option<String>,
    ) {
        let mut record = self.lock();
        if let Some(uid) = deleted_uid {
            record.deletions.insert(uid, revision);
        }
        record.events.push(Event::Watched(revision, change));
    }

    /// Records a range of revisions that a watch has covered.
    pub(crate) fn record_watched_range(&self, range: WatchedRange) {
        self.lock().ranges.push(range);
    }

    /// Records a response that a correct server never sends.
    pub(crate) fn record_invalid_response(&self, what: String) {
        self.lock().invalid_responses.push(what);
    }

    /// Returns the number of writes that have been acknowledged so far.
    pub(crate) fn acknowledged(&self) -> usize {
        self.lock().acknowledged
    }

    /// Checks that the recorded history is consistent, and returns its summary.
    pub(crate) fn check(self) -> Result<Summary, String> {
        let record = self.0.into_inner().expect("nobody panics while writing");
        if let Some(wrong) = record.invalid_responses.first() {
            return Err(format!("{wrong} ({} such answers)", record.invalid_responses.len()));
        }
        let mut history = History::of_some_keys();
        for event in record.events {
            match event {
                Event::Began(operation) => drop(history.begin(operation)),
                Event::Answered(call, Answer::Outcome(outcome)) => history.complete(call, outcome),
                Event::Answered(call, Answer::Deleted(uid)) => {
                    let revision = *record.deletions.get(&uid).ok_or_else(|| {
                        format!("call {call} deleted {uid}, of which no watch told")
                    })?;
                    history.complete(call, Outcome::Written { revision, changed: true });
                }
                Event::Watched(revision, change) => {
                    history.record(revision, vec![change]).map_err(|error| error.to_string())?;
                }
            }
        }
        for WatchedRange { after, to, changes: told } in &record.ranges {
            history.check_watch("", *after, *to, told).map_err(|error| error.to_string())?;
        }
        history.check().map_err(|error| error.to_string())?;
        Ok(Summary {
            calls: record.calls,
            acknowledged: record.acknowledged,
            watched: record.ranges.iter().map(|range| range.changes.len()).sum(),
        })
    }
}

/// Tests of the checker. They put deliberate errors into a record, and the checker must find each
/// error.
mod planted {
    use skiff_store::{Draft, Txn, Write};

    use super::*;

    fn begin_put(recorder: &Recorder, key: &str) -> usize {
        recorder.record_call_start(|number| {
            let bytes = number.to_string().into_bytes().into();
            let draft = Draft { bytes, revision_at: None, encrypted: false };
            Operation::Write(Txn::default().write(Write::Put(key.into(), draft)))
        })
    }

    fn change_written_by(call: usize, key: &str) -> Change {
        Change { key: key.into(), value: Some(call.to_string().into_bytes()) }
    }

    fn begin_delete(recorder: &Recorder) -> usize {
        recorder.record_call_start(|_| {
            Operation::Write(Txn::default().write(Write::Delete("a".into())))
        })
    }

    const DELETION_OF_A: fn() -> Change = || Change { key: "a".into(), value: None };

    /// A correct history into which a test can put an error.
    struct SampleHistory {
        recorder: Recorder,
        watched: Vec<(u64, Change, Option<String>)>,
        /// The changes that the second of two watches reported. The first watch reported all
        /// changes in `watched`.
        second_watch: Vec<(u64, Change)>,
    }

    /// Records two writes and a deletion, which are all acknowledged and watched. Then lets `plant`
    /// change the history, adds a read, and checks the result.
    fn check_sample_history(plant: impl FnOnce(&mut SampleHistory)) -> Result<Summary, String> {
        let recorder = Recorder::default();
        let answers = [(10, "a"), (12, "b")].map(|(revision, key)| {
            let call = begin_put(&recorder, key);
            let outcome = Outcome::Written { revision, changed: true };
            recorder.record_answer(call, Answer::Outcome(outcome));
            (revision, change_written_by(call, key))
        });
        recorder.record_answer(begin_delete(&recorder), Answer::Deleted("uid".into()));
        let told: Vec<_> = answers.into_iter().chain([(15, DELETION_OF_A())]).collect();
        let watched = told.iter().map(|(revision, change)| {
            (*revision, change.clone(), change.value.is_none().then(|| "uid".to_owned()))
        });
        let mut run = SampleHistory { recorder, watched: watched.collect(), second_watch: told };
        plant(&mut run);
        let SampleHistory { recorder, watched, second_watch: told } = run;
        let all = watched.iter().map(|(revision, change, _)| (*revision, change.clone()));
        recorder.record_watched_range(WatchedRange { after: 5, to: 15, changes: all.collect() });
        for (revision, change, uid) in watched {
            recorder.record_watch_event(revision, change, uid);
        }
        recorder.record_watched_range(WatchedRange { after: 5, to: 15, changes: told });
        let read = recorder.record_call_start(|_| Operation::Read);
        let entries = vec![("b".to_owned(), 12, b"1".to_vec())];
        recorder.record_answer(read, Answer::Outcome(Outcome::Read { revision: 15, entries }));
        recorder.check()
    }

    #[test]
    fn a_complete_record_passes() {
        let expected = Summary { calls: 4, acknowledged: 3, watched: 6 };
        assert_eq!(check_sample_history(|_| {}), Ok(expected));
    }

    #[test]
    fn each_planted_fault_is_found() {
        type Plant = fn(&mut SampleHistory);
        let plants: [(&str, Plant); 9] = [
            ("an acknowledged write is lost", |run| {
                run.watched.remove(0);
                run.second_watch.remove(0);
            }),
            ("an acknowledged deletion is lost", |run| {
                run.watched.pop();
                run.second_watch.pop();
            }),
            ("an acknowledged write has another value", |run| {
                run.watched[0].1.value = Some(b"7".to_vec());
                run.second_watch[0].1.value = Some(b"7".to_vec());
            }),
            ("one watch misses a change", |run| drop(run.second_watch.remove(1))),
            ("one watch repeats a change", |run| {
                run.second_watch.insert(1, run.second_watch[0].clone())
            }),
            ("one watch changes the order", |run| run.second_watch.swap(0, 1)),
            ("a write takes effect twice", |run| {
                let again = (13, run.second_watch[1].1.clone());
                run.watched.insert(2, (13, again.1.clone(), None));
                run.second_watch.insert(2, again);
            }),
            ("one deletion is acknowledged twice", |run| {
                run.recorder
                    .record_answer(begin_delete(&run.recorder), Answer::Deleted("uid".into()));
            }),
            ("an answer is never valid", |run| run.recorder.record_invalid_response("418".into())),
        ];
        for (name, plant) in plants {
            let found = check_sample_history(plant);
            assert!(found.is_err(), "{name}: {found:?}");
        }
    }

    #[test]
    fn unanswered_writes_are_allowed_and_stale_reads_are_not() {
        let late = check_sample_history(|run| {
            let call = begin_put(&run.recorder, "c");
            run.recorder.record_answer(call, Answer::Outcome(Outcome::Unknown));
            // No watch reported this write, so the write has had no effect so far.
        });
        assert!(late.is_ok(), "{late:?}");
        let stale = check_sample_history(|run| {
            let read = run.recorder.record_call_start(|_| Operation::Read);
            let entries = vec![("a".to_owned(), 10, b"0".to_vec())];
            run.recorder
                .record_answer(read, Answer::Outcome(Outcome::Read { revision: 11, entries }));
        });
        assert!(stale.is_err(), "{stale:?}");
    }
}
