//! Tests that the checker accepts valid histories and rejects invalid histories.

use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::types::{Draft, Entry, Key, Revision};

fn put_txn(key: &str, call: usize) -> Txn {
    let bytes = Bytes::from(call.to_string());
    Txn::default()
        .write(Write::Put(Key::from(key), Draft { bytes, revision_at: None, encrypted: false }))
}

fn put_event(revision: u64, key: &str, call: usize) -> Event {
    let entry = Entry {
        key: Key::from(key),
        value: Bytes::from(call.to_string()),
        created: Revision(1),
        modified: Revision(revision),
        encrypted: false,
    };
    Event { revision: Revision(revision), entry: Some(Arc::new(entry)), previous: None }
}

fn read_outcome(revision: u64, entries: &[(&str, u64, &str)]) -> Outcome {
    let entry = |(key, modified, value): &(&str, u64, &str)| {
        ((*key).to_owned(), *modified, value.as_bytes().to_vec())
    };
    Outcome::Read { revision, entries: entries.iter().map(entry).collect() }
}

/// Builds a history in which one key is written twice, lets `continue_history` add more operations,
/// and returns the checker's verdict.
fn check_after_two_writes(continue_history: impl FnOnce(&mut History)) -> anyhow::Result<()> {
    let mut history = History::default();
    for (revision, call) in [(1, 0), (2, 1)] {
        assert_eq!(history.begin(Operation::Write(put_txn("a", call))), call);
        history.publish(&[put_event(revision, "a", call)]).unwrap();
        history.complete(call, Outcome::Written { revision, changed: true });
    }
    continue_history(&mut history);
    history.check()
}

/// Records a single deletion, which `callers` different calls all report as their own success.
fn record_deletion_claimed_by(history: &mut History, callers: usize) {
    let delete = || Txn::default().write(Write::Delete(Key::from("a")));
    let calls: Vec<_> = (0..callers).map(|_| history.begin(Operation::Write(delete()))).collect();
    history.record(3, vec![Change { key: "a".into(), value: None }]).unwrap();
    for call in calls {
        history.complete(call, Outcome::Written { revision: 3, changed: true });
    }
}

#[test]
fn detects_non_linearizable_histories() {
    type Case = (&'static str, fn(&mut History), bool);
    let cases: [Case; 16] = [
        ("no further operation", |_| {}, true),
        (
            "a read of the newest state",
            |history| {
                let call = history.begin(Operation::Read);
                history.complete(call, read_outcome(2, &[("a", 2, "1")]));
            },
            true,
        ),
        (
            "a stale read",
            |history| {
                let call = history.begin(Operation::Read);
                history.complete(call, read_outcome(1, &[("a", 1, "0")]));
            },
            false,
        ),
        (
            "a read of a state that never existed",
            |history| {
                let call = history.begin(Operation::Read);
                history.complete(call, read_outcome(2, &[("a", 1, "0")]));
            },
            false,
        ),
        (
            "an effect of an unanswered call",
            |history| {
                history.begin(Operation::Write(put_txn("b", 2)));
                history.publish(&[put_event(3, "b", 2)]).unwrap();
            },
            true,
        ),
        ("a second effect", |history| history.publish(&[put_event(3, "a", 1)]).unwrap(), false),
        (
            "an acknowledged write that is missing",
            |history| {
                let call = history.begin(Operation::Write(put_txn("b", 2)));
                history.complete(call, Outcome::Written { revision: 3, changed: true });
            },
            false,
        ),
        (
            "a conflict although the condition held",
            |history| {
                let txn = put_txn("a", 2).when(Compare::Unchanged(Key::from("a"), Revision(2)));
                let call = history.begin(Operation::Write(txn));
                history.complete(call, Outcome::Conflict { key: "a".into(), modified: Some(2) });
            },
            false,
        ),
        ("a deletion reported by one call", |history| record_deletion_claimed_by(history, 1), true),
        (
            "a deletion reported by two calls",
            |history| record_deletion_claimed_by(history, 2),
            false,
        ),
        (
            "a justified refusal",
            |history| {
                let txn = put_txn("a", 2).when(Compare::Unchanged(Key::from("a"), Revision(1)));
                let call = history.begin(Operation::Write(txn));
                history.complete(call, Outcome::Refused);
            },
            true,
        ),
        (
            "an unjustified refusal",
            |history| {
                let txn = put_txn("a", 2).when(Compare::Unchanged(Key::from("a"), Revision(2)));
                let call = history.begin(Operation::Write(txn));
                history.complete(call, Outcome::Refused);
            },
            false,
        ),
        (
            "the newest value of one key",
            |history| {
                let call = history.begin(Operation::Get("a".into()));
                history.complete(call, Outcome::Got(Some((2, b"1".to_vec()))));
            },
            true,
        ),
        (
            "an outdated value of one key",
            |history| {
                let call = history.begin(Operation::Get("a".into()));
                history.complete(call, Outcome::Got(Some((1, b"0".to_vec()))));
            },
            false,
        ),
        (
            "an existing key that is not found",
            |history| {
                let call = history.begin(Operation::Get("a".into()));
                history.complete(call, Outcome::Got(None));
            },
            false,
        ),
        (
            "a value that nobody wrote at that revision",
            |history| {
                let call = history.begin(Operation::Get("a".into()));
                history.complete(call, Outcome::Got(Some((2, b"0".to_vec()))));
            },
            false,
        ),
    ];
    for (name, continue_history, is_valid) in cases {
        let verdict = check_after_two_writes(continue_history);
        assert_eq!(verdict.is_ok(), is_valid, "{name}: {verdict:?}");
    }
}

#[test]
fn watches_report_every_change_once_and_in_order() {
    let mut history = History::of_some_keys();
    let change = |key: &str, call: usize| Change {
        key: key.into(),
        value: Some(call.to_string().into_bytes()),
    };
    let all = [(3, change("a", 0)), (5, change("b", 1)), (6, change("a", 2))];
    for (revision, change) in all.clone() {
        history.record(revision, vec![change]).unwrap();
    }
    let check = |prefix, after, to, received: &[(u64, Change)]| {
        history.check_watch(prefix, after, to, received).is_ok()
    };
    assert!(check("", 2, 9, &all));
    assert!(
        check("a", 0, 5, &all[..1]),
        "a watch of some keys up to an earlier revision must be accepted"
    );
    assert!(check("", 6, 6, &[]));
    assert!(!check("", 2, 5, &all[..1]), "the last change is missing, so the check must fail");
    assert!(!check("", 2, 6, &all[1..]), "the first change is missing, so the check must fail");
    assert!(!check("", 3, 6, &all), "a change is repeated, so the check must fail");
    let [first, second, third] = all.clone();
    assert!(
        !check("", 2, 6, &[second, first, third]),
        "the changes are out of order, so the check must fail"
    );
}

#[test]
fn missing_revisions_are_allowed_for_some_keys_only() {
    for (mut history, expected) in [(History::default(), false), (History::of_some_keys(), true)] {
        history.begin(Operation::Write(put_txn("a", 0)));
        history.publish(&[put_event(2, "a", 0)]).unwrap();
        assert_eq!(history.check().is_ok(), expected);
    }
}

#[test]
fn members_must_publish_the_same_events() {
    let mut history = History::default();
    history.publish(&[put_event(1, "a", 0), put_event(1, "b", 0)]).unwrap();
    history.publish(&[put_event(1, "a", 0), put_event(1, "b", 0)]).unwrap();
    assert!(history.publish(&[put_event(1, "a", 0)]).is_err());
}
