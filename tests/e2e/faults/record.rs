//! Records the calls, answers and watch events of a real cluster in order, and checks
//! them with the checker of the store's simulation.
//!
//! One lock orders the record: a call begins before its request is sent, and its answer
//! is added after it was received. So if one call ends before another begins in the
//! record, it did in reality.
//!
//! The answer to a deletion has no revision, only the uid of the object. A watch reports
//! both, so the revision is filled in afterwards.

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
pub(crate) struct Range {
    pub(crate) after: u64,
    pub(crate) to: u64,
    pub(crate) told: Vec<(u64, Change)>,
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
    ranges: Vec<Range>,
    /// The revisions at which objects were deleted, by uid.
    deletions: BTreeMap<String, u64>,
    calls: usize,
    acknowledged: usize,
    /// Answers that are never valid.
    wrong: Vec<String>,
}

/// The record of one run, shared by all clients.
#[derive(Default)]
pub(crate) struct Recorder(Mutex<Record>);

/// Numbers of recorded events.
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

    /// Adds the begin of a call and returns its number.
    pub(crate) fn begin(&self, asked: impl FnOnce(usize) -> Operation) -> usize {
        let mut record = self.lock();
        let number = record.calls;
        record.calls += 1;
        record.events.push(Event::Began(asked(number)));
        number
    }

    pub(crate) fn answer(&self, call: usize, answer: Answer) {
        let mut record = self.lock();
        if matches!(answer, Answer::Deleted(_) | Answer::Outcome(Outcome::Written { .. })) {
            record.acknowledged += 1;
        }
        record.events.push(Event::Answered(call, answer));
    }

    /// Adds a change that a watch reported, for a deletion with the object's uid.
    pub(crate) fn watched(&self, revision: u64, change: Change, deleted: Option<String>) {
        let mut record = self.lock();
        if let Some(uid) = deleted {
            record.deletions.insert(uid, revision);
        }
        record.events.push(Event::Watched(revision, change));
    }

    /// Adds a range of revisions that a watch has covered.
    pub(crate) fn range(&self, range: Range) {
        self.lock().ranges.push(range);
    }

    /// Adds an answer that is never valid.
    pub(crate) fn wrong(&self, what: String) {
        self.lock().wrong.push(what);
    }

    /// Number of acknowledged writes so far.
    pub(crate) fn acknowledged(&self) -> usize {
        self.lock().acknowledged
    }

    /// Checks the whole record.
    pub(crate) fn check(self) -> Result<Summary, String> {
        let record = self.0.into_inner().expect("nobody panics while writing");
        if let Some(wrong) = record.wrong.first() {
            return Err(format!("{wrong} ({} such answers)", record.wrong.len()));
        }
        let mut history = History::of_some_keys();
        for event in record.events {
            match event {
                Event::Began(asked) => drop(history.begin(asked)),
                Event::Answered(call, Answer::Outcome(told)) => history.complete(call, told),
                Event::Answered(call, Answer::Deleted(uid)) => {
                    let revision = *record.deletions.get(&uid).ok_or_else(|| {
                        format!("call {call} deleted {uid}, of which no watch told")
                    })?;
                    history.complete(call, Outcome::Written { revision, changed: true });
                }
                Event::Watched(revision, change) => {
                    history.record(revision, vec![change])?;
                }
            }
        }
        for Range { after, to, told } in &record.ranges {
            history.check_watch("", *after, *to, told)?;
        }
        history.check()?;
        Ok(Summary {
            calls: record.calls,
            acknowledged: record.acknowledged,
            watched: record.ranges.iter().map(|range| range.told.len()).sum(),
        })
    }
}

/// Tests with planted faults in a record, each of which the checker must find.
mod planted {
    use skiff_store::{Draft, Txn, Write};

    use super::*;

    fn put(recorder: &Recorder, key: &str) -> usize {
        recorder.begin(|number| {
            let bytes = number.to_string().into_bytes().into();
            let draft = Draft { bytes, revision_at: None, encrypted: false };
            Operation::Write(Txn::default().write(Write::Put(key.into(), draft)))
        })
    }

    fn written(call: usize, key: &str) -> Change {
        Change { key: key.into(), value: Some(call.to_string().into_bytes()) }
    }

    fn delete(recorder: &Recorder) -> usize {
        recorder.begin(|_| Operation::Write(Txn::default().write(Write::Delete("a".into()))))
    }

    const GONE: fn() -> Change = || Change { key: "a".into(), value: None };

    /// A run before a fault is planted.
    struct Run {
        recorder: Recorder,
        watched: Vec<(u64, Change, Option<String>)>,
        /// Changes reported by one of two watches; the other reported all.
        told: Vec<(u64, Change)>,
    }

    /// Two writes and a deletion, all acknowledged and all watched; then a read.
    fn run(plant: impl FnOnce(&mut Run)) -> Result<Summary, String> {
        let recorder = Recorder::default();
        let answers = [(10, "a"), (12, "b")].map(|(revision, key)| {
            let call = put(&recorder, key);
            let told = Outcome::Written { revision, changed: true };
            recorder.answer(call, Answer::Outcome(told));
            (revision, written(call, key))
        });
        recorder.answer(delete(&recorder), Answer::Deleted("uid".into()));
        let told: Vec<_> = answers.into_iter().chain([(15, GONE())]).collect();
        let watched = told.iter().map(|(revision, change)| {
            (*revision, change.clone(), change.value.is_none().then(|| "uid".to_owned()))
        });
        let mut run = Run { recorder, watched: watched.collect(), told };
        plant(&mut run);
        let Run { recorder, watched, told } = run;
        let all = watched.iter().map(|(revision, change, _)| (*revision, change.clone()));
        recorder.range(Range { after: 5, to: 15, told: all.collect() });
        for (revision, change, uid) in watched {
            recorder.watched(revision, change, uid);
        }
        recorder.range(Range { after: 5, to: 15, told });
        let read = recorder.begin(|_| Operation::Read);
        let entries = vec![("b".to_owned(), 12, b"1".to_vec())];
        recorder.answer(read, Answer::Outcome(Outcome::Read { revision: 15, entries }));
        recorder.check()
    }

    #[test]
    fn a_complete_record_passes() {
        let expected = Summary { calls: 4, acknowledged: 3, watched: 6 };
        assert_eq!(run(|_| {}), Ok(expected));
    }

    #[test]
    fn each_planted_fault_is_found() {
        type Plant = fn(&mut Run);
        let plants: [(&str, Plant); 9] = [
            ("an acknowledged write is lost", |run| {
                run.watched.remove(0);
                run.told.remove(0);
            }),
            ("an acknowledged deletion is lost", |run| {
                run.watched.pop();
                run.told.pop();
            }),
            ("an acknowledged write has another value", |run| {
                run.watched[0].1.value = Some(b"7".to_vec());
                run.told[0].1.value = Some(b"7".to_vec());
            }),
            ("one watch misses a change", |run| drop(run.told.remove(1))),
            ("one watch repeats a change", |run| run.told.insert(1, run.told[0].clone())),
            ("one watch changes the order", |run| run.told.swap(0, 1)),
            ("a write takes effect twice", |run| {
                let again = (13, run.told[1].1.clone());
                run.watched.insert(2, (13, again.1.clone(), None));
                run.told.insert(2, again);
            }),
            ("one deletion is acknowledged twice", |run| {
                run.recorder.answer(delete(&run.recorder), Answer::Deleted("uid".into()));
            }),
            ("an answer is never valid", |run| run.recorder.wrong("418".into())),
        ];
        for (name, plant) in plants {
            let found = run(plant);
            assert!(found.is_err(), "{name}: {found:?}");
        }
    }

    #[test]
    fn unanswered_writes_are_allowed_and_stale_reads_are_not() {
        let late = run(|run| {
            let call = put(&run.recorder, "c");
            run.recorder.answer(call, Answer::Outcome(Outcome::Unknown));
            // No watch reported it, so it had no effect so far.
        });
        assert!(late.is_ok(), "{late:?}");
        let stale = run(|run| {
            let read = run.recorder.begin(|_| Operation::Read);
            let entries = vec![("a".to_owned(), 10, b"0".to_vec())];
            run.recorder.answer(read, Answer::Outcome(Outcome::Read { revision: 11, entries }));
        });
        assert!(stale.is_err(), "{stale:?}");
    }
}
