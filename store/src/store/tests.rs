//! Tests of a store whose disk fails or is slow.

use bytes::Bytes;
use raft::eraftpb::{Entry, HardState};

use super::launch::spawn_store_writer_thread;
use super::*;
use crate::checkpointer::MemoryCheckpointer;
use crate::disk_error::DiskError;
use crate::driver::LoadedStoreParts;
use crate::log::memory::MemoryLog;
use crate::log::{FIRST_POSITION, LogError, LogPosition, LogStore};
use crate::state_machine::StateMachine;
use crate::types::{Draft, Key, Write};
use crate::view::AppliedLogState;
use crate::view::history::WatchEventHistory;

/// A disk delay that is longer than the request timeout in these tests.
const STUCK_DISK_DELAY: Duration = Duration::from_secs(1);

/// A log that delays each append, and reports a full disk after a given number of appends.
struct FaultyLog {
    log: MemoryLog,
    appends_left: u32,
    delay: Duration,
}

impl LogStore for FaultyLog {
    fn initial_members(&self) -> Option<Members> {
        self.log.initial_members()
    }

    fn initialize(&mut self, members: &Members) -> Result<(), LogError> {
        self.log.initialize(members)
    }

    fn hard_state(&self) -> HardState {
        self.log.hard_state()
    }

    fn last_truncated_entry(&self) -> LogPosition {
        self.log.last_truncated_entry()
    }

    fn last_index(&self) -> u64 {
        self.log.last_index()
    }

    fn append(&mut self, entries: &[Entry], hard_state: &HardState) -> Result<(), LogError> {
        let full = || LogError::Io { doing: "written", reason: DiskError::new("no space left") };
        self.appends_left = self.appends_left.checked_sub(1).ok_or_else(full)?;
        std::thread::sleep(self.delay);
        self.log.append(entries, hard_state)
    }

    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        self.log.entries(low, high, max_bytes)
    }

    fn term(&self, index: u64) -> Result<u64, LogError> {
        self.log.term(index)
    }

    fn truncate(&mut self, to: LogPosition) -> Result<(), LogError> {
        self.log.truncate(to)
    }

    fn reset(&mut self, to: LogPosition, hard_state: &HardState) -> Result<(), LogError> {
        self.log.reset(to, hard_state)
    }

    fn size_bytes(&self) -> u64 {
        self.log.size_bytes()
    }

    fn close(&mut self) -> Result<(), LogError> {
        self.log.close()
    }
}

async fn store_with_faulty_log(appends_left: u32, delay: Duration) -> Result<Store, StoreError> {
    let mut config = StoreConfig::new("", [0; 32]);
    if delay == STUCK_DISK_DELAY {
        config.request_timeout = Duration::from_millis(200);
    }
    spawn_store_writer_thread(launch_settings(&config).unwrap(), move || {
        let members = Members::with_single_voter(1);
        let mut log = FaultyLog { log: MemoryLog::default(), appends_left, delay };
        log.initialize(&members).unwrap();
        Ok(LoadedStoreParts {
            member: 1,
            log,
            machine: StateMachine::default(),
            applied: AppliedLogState { position: FIRST_POSITION, members: Arc::new(members) },
            history: WatchEventHistory::new(Revision(0), Duration::from_secs(1), 1000),
            checkpointer: Box::new(|_, _| Ok(Box::new(MemoryCheckpointer))),
            kept_log_bytes: 0,
            lock: None,
        })
    })
    .await
}

fn put_txn(key: &str) -> Txn {
    let draft = Draft { bytes: Bytes::from_static(b"v"), revision_at: None, encrypted: false };
    Txn::default().write(Write::Put(Key::from(key), draft))
}

#[tokio::test]
async fn a_failing_disk_ends_the_store() {
    // The store's start already appends once, to save the vote and the first entry of the term.
    assert!(matches!(store_with_faulty_log(0, Duration::ZERO).await, Err(StoreError::Disk(_))));
    let store = store_with_faulty_log(4, Duration::ZERO).await.unwrap();
    let mut watch = store.watch(KeyRange::all(), Revision(0)).unwrap();
    let failed = tokio::spawn({
        let store = store.clone();
        async move { store.failed().await }
    });
    for n in 1..=3 {
        assert_eq!(store.commit(put_txn("a")).await.unwrap().revision, Revision(n));
    }
    let error = store.commit(put_txn("a")).await.unwrap_err();
    assert!(
        matches!(&error, StoreError::Disk(reason) if reason.description.contains("no space left")),
        "{error}"
    );
    assert!(matches!(failed.await.unwrap(), StoreError::Disk(_)));
    assert!(matches!(store.commit(put_txn("a")).await, Err(StoreError::Disk(_))));
    assert!(matches!(store.snapshot_latest().await, Err(StoreError::Disk(_))));
    // Earlier commits are still readable and were reported to watches.
    assert_eq!(watch.next().await.unwrap().len(), 3);
    assert!(matches!(watch.next().await, Err(StoreError::Disk(_))));
    assert_eq!(store.revision(), Revision(3));
    assert!(matches!(store.close().await, Err(StoreError::Disk(_))));
}

#[tokio::test]
async fn a_sole_leader_reads_while_its_disk_is_busy() {
    let store = store_with_faulty_log(100, Duration::from_millis(100)).await.unwrap();
    store.commit(put_txn("a")).await.unwrap();
    let writing = tokio::spawn({
        let store = store.clone();
        async move { store.commit(put_txn("b")).await }
    });
    // The read arrives during the write.
    tokio::time::sleep(Duration::from_millis(20)).await;
    let snapshot = tokio::select! {
        biased;
        read = store.snapshot_latest() => read.unwrap(),
        () = std::future::ready(()) => panic!("a read waits for the disk"),
    };
    assert!(snapshot.get("a").is_some(), "acknowledged writes are there");
    writing.await.unwrap().unwrap();
    assert!(store.snapshot_latest().await.unwrap().get("b").is_some());
    store.clone().close().await.unwrap();
    assert!(matches!(store.snapshot_latest().await, Err(StoreError::Closed)));
}

#[tokio::test]
async fn requests_time_out_on_a_stuck_disk() {
    let store = store_with_faulty_log(100, STUCK_DISK_DELAY).await.unwrap();
    let error = store.commit(put_txn("a")).await.unwrap_err();
    assert!(matches!(error, StoreError::Unavailable(_)), "{error}");
    assert!(error.is_retryable());
    // A write that has timed out may still take effect. This write does, so the watch sees it.
    store.watch(KeyRange::all(), Revision(0)).unwrap().next().await.unwrap();
    store.close().await.unwrap();
}

#[tokio::test]
async fn a_confirmed_read_hangs_with_a_sole_voters_disk() {
    let store = store_with_faulty_log(9, STUCK_DISK_DELAY).await.unwrap();
    let (_, read) = tokio::join!(store.commit(put_txn("a")), store.snapshot_confirmed());
    assert!(matches!(read, Err(StoreError::Unavailable(_))), "{read:?}");
    assert!(store.snapshot_latest().await.is_ok());
}
