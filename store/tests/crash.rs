//! Tests that no acknowledged write is lost if the process is killed with `kill -9` while it
//! writes.
//!
//! The test starts its own binary again as a child process. The child writes to a store, and prints
//! every acknowledgement. The parent kills the child at an arbitrary moment, opens the store, and
//! compares the store with the acknowledgements.
//!
//! Several rounds use the same directory, so that a recovered store crashes again. The store's size
//! thresholds are so small that many kills happen while the store saves its state, writes a
//! snapshot or truncates its log.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use skiff_store::{Draft, Key, KeyRange, Revision, Store, StoreConfig, StoreError, Txn, Write};

const DIR_VARIABLE: &str = "SKIFF_STORE_CRASH_DIR";
const ROUND_VARIABLE: &str = "SKIFF_STORE_CRASH_ROUND";
const WRITERS: u64 = 8;
const WRITES: u64 = 1000;
const ROUNDS: u64 = 8;

fn store_config(dir: &Path, round: u64) -> StoreConfig {
    let snapshot_log_bytes = if round.is_multiple_of(2) { 8 << 20 } else { 50_000 };
    StoreConfig { snapshot_log_bytes, ..StoreConfig::new(dir, [3; 32]) }
}

/// The child process of the crash test, which writes to the store and prints each acknowledgement.
/// This function is not a real test.
#[test]
#[ignore = "runs as the child of the crash test"]
fn child() {
    let Ok(dir) = std::env::var(DIR_VARIABLE) else { return };
    let Ok(round) = std::env::var(ROUND_VARIABLE) else { return };
    let round: u64 = round.parse().unwrap();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let store = Store::open(store_config(Path::new(&dir), round)).await.unwrap();
        let mut tasks = tokio::task::JoinSet::new();
        for writer in 0..WRITERS {
            let store = store.clone();
            tasks.spawn(async move {
                for n in (writer..WRITES).step_by(WRITERS as usize) {
                    // Half of the keys are new in each round. The other half are overwritten in
                    // every round.
                    let name =
                        if n % 2 == 0 { format!("{round}/{n}") } else { format!("shared/{n}") };
                    let value = format!("{round}:{n}:{}", "x".repeat((n * 37 % 900) as usize));
                    let draft = Draft {
                        bytes: Bytes::from(value),
                        revision_at: None,
                        encrypted: n % 5 == 0,
                    };
                    let committed = store
                        .commit(Txn::default().write(Write::Put(Key::from(name.as_str()), draft)))
                        .await
                        .unwrap();
                    let mut out = std::io::stdout().lock();
                    writeln!(out, "ACK {} {name} {round}:{n}:", committed.revision).unwrap();
                    out.flush().unwrap();
                }
            });
        }
        tasks.join_all().await;
    });
    println!("DONE");
    // Wait until the parent kills this process, so that no round ends with a clean close of the
    // store.
    std::thread::sleep(Duration::from_secs(60));
}

#[test]
fn nothing_acknowledged_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    // For each key, the last acknowledged write: its revision, and the beginning of its value.
    let mut acknowledged: BTreeMap<String, (u64, String)> = BTreeMap::new();
    let mut total = 0;
    for round in 0..ROUNDS {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["child", "--exact", "--ignored", "--nocapture", "--test-threads=1"])
            .env(DIR_VARIABLE, dir.path())
            .env(ROUND_VARIABLE, round.to_string())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        // Kill the child after a different number of writes in each round.
        let kill_after = 1 + (round * 389 + u64::from(std::process::id())) % WRITES;
        let mut count = 0;
        for line in BufReader::new(child.stdout.take().unwrap()).lines() {
            let line = line.unwrap();
            // Search the whole line, because the test runner prints the test's name on the same
            // line as the first acknowledgement.
            if let Some((_, acknowledgement)) = line.split_once("ACK ") {
                let fields: Vec<_> = acknowledgement.split(' ').collect();
                let [revision, name, value] = fields[..] else { continue };
                acknowledged.insert(name.into(), (revision.parse().unwrap(), value.into()));
                count += 1;
            }
            if count == kill_after || line == "DONE" {
                // After the kill, the loop still reads the lines that the child has already
                // printed.
                child.kill().unwrap();
            }
        }
        child.wait().unwrap();
        assert!(
            count >= kill_after,
            "round {round}: the child exited before it was killed, after only {count} writes"
        );
        total += count;

        runtime.block_on(async {
            // Opening a store repairs its files. In odd rounds, open only a copy, so that the next
            // child starts from the files exactly as the crash left them.
            let copy = tempfile::tempdir().unwrap();
            let dir = if round % 2 == 1 { copy_dir(dir.path(), copy.path()) } else { dir.path() };
            let store = Store::open(store_config(dir, round)).await.unwrap();
            let snapshot = store.snapshot();
            for (name, (revision, value)) in &acknowledged {
                let entry = snapshot.get(name).unwrap_or_else(|| {
                    panic!("round {round}: the acknowledged key {name} is lost")
                });
                assert!(
                    entry.modified >= Revision(*revision),
                    "round {round}: {name} is older than its acknowledged write"
                );
                if entry.modified == Revision(*revision) {
                    assert!(
                        entry.value.starts_with(value.as_bytes()),
                        "round {round}: the value of {name} differs from the acknowledged value"
                    );
                }
            }
            check_history(&store).await;
            store.close().await.unwrap();
        });
        if round % 3 == 2 {
            // Delete the state tree, which is only a copy that the store can rebuild. The tree may
            // not exist, if the child found it damaged and was killed before its first save.
            let _ = skiff_util::files::remove_tree(&dir.path().join("state"));
        }
    }
    assert!(total > ROUNDS);
}

fn copy_dir<'a>(from: &Path, to: &'a Path) -> &'a Path {
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        let target = to.join(file.file_name());
        if file.file_type().unwrap().is_dir() {
            std::fs::create_dir_all(&target).unwrap();
            copy_dir(&file.path(), &target);
        } else {
            std::fs::copy(file.path(), target).unwrap();
        }
    }
    to
}

/// Checks that the events that the store still keeps have no gap, and lead exactly to the store's
/// current state.
async fn check_history(store: &Store) {
    let floor = store.stats().compacted;
    let mut watch = store.watch(KeyRange::all(), floor).unwrap();
    let mut expected = floor.0;
    let mut last_revisions: BTreeMap<Key, Revision> = BTreeMap::new();
    while watch.revision() < store.revision() {
        let events = match watch.next().await {
            Err(StoreError::Compacted { .. }) => {
                panic!("the history was compacted although nothing was written")
            }
            events => events.unwrap(),
        };
        for event in events {
            expected += 1;
            assert_eq!(event.revision, Revision(expected));
            if let (Some(previous), Some(known)) =
                (&event.previous, last_revisions.get(event.key()))
            {
                assert_eq!(previous.modified, *known, "{}", event.key());
            }
            last_revisions.insert(event.key().clone(), event.revision);
        }
    }
    assert_eq!(Revision(expected), store.revision());
    for (key, revision) in last_revisions {
        assert_eq!(store.snapshot().get(&key).unwrap().modified, revision);
    }
}
