//! Starts the thread that does all writes to the store, and reports why that thread has stopped.
//!
//! Opening a store waits for the disk, which an asynchronous task must not do. So the new thread
//! opens the files and applies the log itself, while the caller waits on a channel. When the thread
//! stops, even by a panic, it publishes the reason, so that later requests fail with a useful
//! error.

use std::fs::File;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::keys::{StorageBackend, encryption_to_store_error};
use super::validate::TxnLimits;
use super::{Store, StoreInner};
use crate::checkpointer::{self, MemoryCheckpointer};
use crate::core::timing::DEFAULT_ELECTION_TIMEOUT;
use crate::core::{RaftMemberCore, RaftMemberSetup, TICK};
use crate::disk::{self, StoreConfig};
use crate::disk_error::DiskError;
use crate::driver::{DriverExit, LoadedStoreParts, RaftDriver};
use crate::encryption::Cipher;
use crate::log::engine::write_durably;
use crate::log::memory::MemoryLog;
use crate::log::{FIRST_POSITION, LogStore};
use crate::members::{Contact, Members};
use crate::messages::request::{QUEUE_CAPACITY, Request};
use crate::peers::stream::TlsPeerTransport;
use crate::peers::{NoPeersTransport, Transport};
use crate::state_machine::StateMachine;
use crate::types::{Revision, StoreError};
use crate::view::history::WatchEventHistory;
use crate::view::{AppliedLogState, ReadableStoreState, SharedStoreState};

/// Creates an empty Raft log and empty data for a store that runs only in memory.
fn create_empty_log_and_data(
    member: u64,
    members: Members,
    config: &StoreConfig,
) -> Result<LoadedStoreParts<MemoryLog>, StoreError> {
    let mut log = MemoryLog::default();
    log.initialize(&members).map_err(|error| StoreError::Disk(DiskError::caused_by(&error)))?;
    Ok(LoadedStoreParts {
        member,
        log,
        machine: StateMachine::default(),
        applied: AppliedLogState { position: FIRST_POSITION, members: Arc::new(members) },
        history: WatchEventHistory::new(Revision(0), config.history_window, config.history_bytes),
        checkpointer: Box::new(|_, _| Ok(Box::new(MemoryCheckpointer))),
        kept_log_bytes: checkpointer::MEMORY_KEPT_BYTES,
        lock: None,
    })
}

/// The settings for starting a store, such as its encryption keys, its timeouts and its connections
/// to other members.
pub(super) struct StoreStartSettings {
    pub(super) cipher: Arc<Cipher>,
    pub(super) backend: StorageBackend,
    pub(super) limits: TxnLimits,
    pub(super) request_timeout: Duration,
    pub(super) election_timeout: Duration,
    /// Address and name of this member.
    pub(super) contact: Option<Contact>,
    /// Sends messages to the other members.
    pub(super) transport: Arc<dyn Transport>,
    /// Accepts incoming TLS connections from other members. It is `None` if the store has no peers
    /// on the network. Otherwise `transport` points to this value too.
    pub(super) streams: Option<Arc<TlsPeerTransport>>,
}

impl StoreStartSettings {
    pub(super) fn new(
        encryption_key: &[u8; 32],
        decryption_keys: &[[u8; 32]],
        max_txn_bytes: usize,
        request_timeout: Duration,
    ) -> Result<Self, StoreError> {
        let cipher = Cipher::with_extra_decryption_keys(encryption_key, decryption_keys)
            .map_err(encryption_to_store_error)?;
        Ok(Self {
            cipher: Arc::new(cipher),
            backend: StorageBackend::Memory,
            limits: TxnLimits { txn_bytes: max_txn_bytes },
            request_timeout,
            election_timeout: DEFAULT_ELECTION_TIMEOUT,
            contact: None,
            transport: Arc::new(NoPeersTransport),
            streams: None,
        })
    }

    /// Creates the handle for a running store. `thread` is the driver's thread. It is `None` on
    /// etcd, where a task serves the requests until `requests_tx` is dropped.
    pub(super) fn into_store(
        self,
        shared: Arc<SharedStoreState>,
        requests_tx: mpsc::Sender<Request>,
        thread: Option<JoinHandle<()>>,
    ) -> Store {
        let Self { cipher, backend, limits, request_timeout, streams, .. } = self;
        let thread = Mutex::new(thread);
        Store {
            inner: Arc::new(StoreInner {
                shared,
                cipher,
                key_change_lock: Default::default(),
                backend,
                recovery_source: Mutex::default(),
                requests_tx,
                limits,
                request_timeout,
                streams,
                thread,
            }),
        }
    }
}

/// The future of a store that is starting. It is boxed, because otherwise each crate that opens a
/// store would compile the Raft core again.
type StartFuture = Pin<Box<dyn Future<Output = Result<Store, StoreError>> + Send>>;

/// Starts a store in `config.dir`.
pub(super) fn start_store_on_disk(
    settings: StoreStartSettings,
    config: StoreConfig,
) -> StartFuture {
    let cipher = settings.cipher.clone();
    Box::pin(spawn_store_writer_thread(settings, move || disk::open(&config, cipher)))
}

/// Starts a store that has no disk, as the member with the id `member`.
pub(super) fn start_store_in_memory(
    settings: StoreStartSettings,
    member: u64,
    members: Members,
    config: StoreConfig,
) -> StartFuture {
    Box::pin(spawn_store_writer_thread(settings, move || {
        create_empty_log_and_data(member, members, &config)
    }))
}

/// Starts the store's writer thread, and waits until the store is ready. The new thread calls
/// `open`, because opening the files waits for the disk.
pub(super) async fn spawn_store_writer_thread<L: LogStore>(
    settings: StoreStartSettings,
    open: impl FnOnce() -> Result<LoadedStoreParts<L>, StoreError> + Send + 'static,
) -> Result<Store, StoreError> {
    // Copy the settings that the thread needs.
    let (requests_tx, requests_rx) = mpsc::channel(QUEUE_CAPACITY);
    let (ready_tx, ready_rx) = oneshot::channel();
    let driver_settings = DriverSettings {
        cipher: settings.cipher.clone(),
        election_timeout: settings.election_timeout,
        timeout_ticks: settings.request_timeout.as_millis().div_ceil(TICK.as_millis()) as u64,
        contact: settings.contact.clone(),
        transport: settings.transport.clone(),
        requests_tx: requests_tx.downgrade(),
    };
    let runtime = Handle::current();
    let marker = OutdatedStoreMarker::for_store(&settings);

    // Start the thread. It opens the store, and then serves requests until the store stops.
    let thread_main = move || match open_store_and_apply_log(open, driver_settings) {
        Ok(started) => run_until_stopped(started, ready_tx, requests_rx, &runtime, marker),
        Err(error) => {
            let _ = ready_tx.send(Err(error));
        }
    };
    let builder = std::thread::Builder::new().name("skiff-store".into());
    let thread = builder.spawn(thread_main).map_err(|error| {
        StoreError::Unavailable(format!("cannot start the store's thread: {error}"))
    })?;

    // Wait until the store is open. The channel closes without a result if the thread panics.
    let Ok(opened) = ready_rx.await else {
        return Err(StoreError::Disk(DiskError::new(
            "the store's thread panicked while it was starting",
        )));
    };
    let shared = opened?;
    Ok(settings.into_store(shared, requests_tx, Some(thread)))
}

/// Runs on the store's writer thread. Reports that the store is ready, serves requests until the
/// store is closed or fails, and then cleans up.
fn run_until_stopped<L: LogStore>(
    started: StartedStoreWriter<L>,
    ready_tx: oneshot::Sender<Result<Arc<SharedStoreState>, StoreError>>,
    mut requests_rx: mpsc::Receiver<Request>,
    runtime: &Handle,
    marker: Option<OutdatedStoreMarker>,
) {
    // The order of these two declarations matters. In a panic, `stop_reporter` is dropped first,
    // and records the panic. Only then is `driver` dropped, which closes the clients' reply
    // channels. So the clients can see why the store has stopped.
    let StartedStoreWriter { mut driver, shared, lock } = started;
    let stop_reporter = StoreExitReporter(shared.clone());

    // Tell the caller that the store is ready, and serve requests. If the caller has stopped
    // waiting, no handle of the store exists, so the store closes immediately.
    let _ = ready_tx.send(Ok(shared));
    let DriverExit { result, close_reply } = driver.run(&mut requests_rx, runtime);

    // Record why the store has stopped. If a peer has shown that this member's data is an old copy,
    // also record that in a file.
    if let Some(marker) = marker
        && let Some(peer) = driver.peer_that_proved_data_outdated()
    {
        marker.write_peer_address(peer);
    }
    stop_reporter.publish_exit_reason(&result);

    // Close the files before the directory is unlocked, and answer the close request last.
    drop(driver);
    drop(lock);
    drop(requests_rx);
    if let Some(close_reply) = close_reply {
        // Sending fails only if the caller of `close` has stopped waiting.
        let _ = close_reply.send(result);
    }
}

/// Writes the file `REPLACED`, which marks a store as an outdated copy. A master refuses to start
/// while this file exists, because it would serve the old state until a peer contacts it.
struct OutdatedStoreMarker {
    dir: PathBuf,
    streams: Arc<TlsPeerTransport>,
}

impl OutdatedStoreMarker {
    /// Returns a value that can mark this store's directory as outdated. Returns `None` if the
    /// store is not on disk or has no peers.
    fn for_store(settings: &StoreStartSettings) -> Option<Self> {
        let StorageBackend::Disk(dir) = &settings.backend else { return None };
        let streams = settings.streams.clone()?;
        Some(Self { dir: dir.clone(), streams })
    }

    /// Writes the file `REPLACED`, which records that this member's data is an old copy. The file
    /// contains the address of `peer`, whose message has revealed the problem.
    fn write_peer_address(&self, peer: u64) {
        let address = self.streams.address(peer).unwrap_or_default();
        let file = self.dir.join("REPLACED");
        if let Err(error) = write_durably(&file, address.as_bytes()) {
            tracing::error!(
                %error,
                "cannot write {}; keep this master stopped, because its store is outdated",
                file.display()
            );
        }
    }
}

/// The settings that are moved to the store's writer thread.
struct DriverSettings {
    cipher: Arc<Cipher>,
    election_timeout: Duration,
    timeout_ticks: u64,
    contact: Option<Contact>,
    transport: Arc<dyn Transport>,
    /// The channel for requests to the store's writer thread. Peers' connections use it, and so
    /// does the background thread that saves the data. The sender is weak, so that it does not keep
    /// the store open.
    requests_tx: mpsc::WeakSender<Request>,
}

/// The state of the store's writer thread after it has applied the Raft log. The store is then
/// ready to serve requests.
struct StartedStoreWriter<L: LogStore> {
    driver: RaftDriver<L>,
    shared: Arc<SharedStoreState>,
    /// The lock on the store's directory.
    lock: Option<File>,
}

/// Opens the store's files, sets up the Raft member, and applies the log. When this returns, a Raft
/// group with one member has a leader.
fn open_store_and_apply_log<L: LogStore>(
    open: impl FnOnce() -> Result<LoadedStoreParts<L>, StoreError>,
    settings: DriverSettings,
) -> Result<StartedStoreWriter<L>, StoreError> {
    // Load the saved state, and publish it to readers.
    let LoadedStoreParts {
        member,
        log,
        machine,
        applied,
        history,
        checkpointer,
        kept_log_bytes,
        lock,
    } = open()?;
    let shared = Arc::new(SharedStoreState::new(ReadableStoreState::new(
        &machine,
        applied.clone(),
        history,
    )));
    shared.counters.member.store(member, Ordering::Relaxed);
    shared.counters.loaded_index.store(applied.position.index, Ordering::Relaxed);

    // Create this member's Raft logic, which orders the writes and applies them to the data.
    let core = RaftMemberCore::new(RaftMemberSetup {
        member,
        run: rand::random(),
        seed: rand::random(),
        election_timeout: settings.election_timeout,
        timeout_ticks: settings.timeout_ticks,
        contact: settings.contact,
        log,
        machine,
        applied,
        checkpointer: checkpointer(shared.clone(), settings.requests_tx.clone())?,
        kept_log_bytes,
        cipher: settings.cipher,
        shared: shared.clone(),
    })?;

    // Connect to the other members, and apply the log entries that are newer than the data loaded
    // from disk.
    settings.transport.start(member, settings.requests_tx);
    let mut driver = RaftDriver::new(core, shared.clone(), settings.transport);
    driver.start()?;
    Ok(StartedStoreWriter { driver, shared, lock })
}

/// Tells all handles of the store why its writer thread has stopped. If the thread panics, dropping
/// this value reports the panic.
struct StoreExitReporter(Arc<SharedStoreState>);

impl StoreExitReporter {
    fn publish_exit_reason(&self, result: &Result<(), StoreError>) {
        let reason = match result {
            Ok(()) => StoreError::Closed,
            Err(error) => {
                tracing::error!(%error, "the store has failed");
                error.clone()
            }
        };
        self.0.set_stop_reason(reason);
    }
}

impl Drop for StoreExitReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.publish_exit_reason(&Err(StoreError::Disk(DiskError::new(
                "the store's driver panicked, so no thread handles writes",
            ))));
        }
    }
}
