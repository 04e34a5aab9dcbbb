//! Starts the driver's thread, and reports why the thread has stopped.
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
use crate::core::{Core, CoreParts, TICK};
use crate::disk::{self, StoreConfig};
use crate::driver::{Driver, DriverExit, DriverParts};
use crate::encryption::Cipher;
use crate::log::engine::write_durably;
use crate::log::memory::MemoryLog;
use crate::log::{FIRST_POSITION, LogStore};
use crate::members::{Contact, Members};
use crate::messages::request::{QUEUE_CAPACITY, Request};
use crate::peers::stream::Streams;
use crate::peers::{NoPeersTransport, Transport};
use crate::state_machine::StateMachine;
use crate::types::{Revision, StoreError};
use crate::view::history::History;
use crate::view::{Applied, Shared, View};

/// Creates an empty log and an empty state for a store that has no disk.
fn empty_parts_in_memory(
    member: u64,
    members: Members,
    config: &StoreConfig,
) -> Result<DriverParts<MemoryLog>, StoreError> {
    let mut log = MemoryLog::default();
    log.initialize(&members).map_err(|error| StoreError::Disk(error.to_string()))?;
    Ok(DriverParts {
        member,
        log,
        machine: StateMachine::default(),
        applied: Applied { position: FIRST_POSITION, members: Arc::new(members) },
        history: History::new(Revision(0), config.history_window, config.history_bytes),
        checkpointer: Box::new(|_, _| Ok(Box::new(MemoryCheckpointer))),
        kept_log_bytes: checkpointer::MEMORY_KEPT_BYTES,
        lock: None,
    })
}

/// The settings of a store that do not depend on its files.
pub(super) struct LaunchSettings {
    pub(super) cipher: Arc<Cipher>,
    pub(super) backend: StorageBackend,
    pub(super) limits: TxnLimits,
    pub(super) request_timeout: Duration,
    pub(super) election_timeout: Duration,
    /// Address and name of this member.
    pub(super) contact: Option<Contact>,
    /// Sends messages to the other members.
    pub(super) transport: Arc<dyn Transport>,
    /// The same object as `transport`, if the transport accepts connections from other members.
    pub(super) streams: Option<Arc<Streams>>,
}

impl LaunchSettings {
    pub(super) fn new(
        encryption_key: &[u8; 32],
        max_txn_bytes: usize,
        request_timeout: Duration,
    ) -> Result<Self, StoreError> {
        let cipher = Cipher::new(encryption_key).map_err(encryption_to_store_error)?;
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

    /// Adds keys that the store uses only for decryption.
    pub(super) fn with_decryption_keys(self, keys: &[[u8; 32]]) -> Result<Self, StoreError> {
        for key in keys {
            self.cipher.add_key(key, false).map_err(encryption_to_store_error)?;
        }
        Ok(self)
    }

    /// Creates the handle for a running store. `thread` is the driver's thread. It is `None` on
    /// etcd, where a task serves the requests until `requests_tx` is dropped.
    pub(super) fn into_store(
        self,
        shared: Arc<Shared>,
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
pub(super) fn start_on_disk(settings: LaunchSettings, config: StoreConfig) -> StartFuture {
    let cipher = settings.cipher.clone();
    Box::pin(spawn_driver(settings, move || disk::open(&config, cipher)))
}

/// Starts a store that has no disk, as the member with the id `member`.
pub(super) fn start_in_memory(
    settings: LaunchSettings,
    member: u64,
    members: Members,
    config: StoreConfig,
) -> StartFuture {
    Box::pin(spawn_driver(settings, move || empty_parts_in_memory(member, members, &config)))
}

/// Starts the driver's thread, and waits until the store is ready. The new thread calls `open`,
/// because opening the files waits for the disk.
pub(super) async fn spawn_driver<L: LogStore>(
    settings: LaunchSettings,
    open: impl FnOnce() -> Result<DriverParts<L>, StoreError> + Send + 'static,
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
    let marker = ReplacedMarker::for_store(&settings);

    // Start the thread. It opens the store, and then serves requests until the store stops.
    let thread_main = move || match start_driver(open, driver_settings) {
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
        return Err(StoreError::Disk("the store's thread panicked while it was starting".into()));
    };
    let shared = opened?;
    Ok(settings.into_store(shared, requests_tx, Some(thread)))
}

/// Reports that the store is ready, serves requests until the driver stops, and then cleans up.
fn run_until_stopped<L: LogStore>(
    started: StartedDriver<L>,
    ready_tx: oneshot::Sender<Result<Arc<Shared>, StoreError>>,
    mut requests_rx: mpsc::Receiver<Request>,
    runtime: &Handle,
    marker: Option<ReplacedMarker>,
) {
    // The reporter is declared after the driver, so a panic drops the reporter first. The panic
    // is then published before the driver drops the reply channels of its clients.
    let StartedDriver { mut driver, shared, lock } = started;
    let stop_reporter = StopReporter(shared.clone());

    // Serve requests. If the caller has stopped waiting for the store, it closes immediately.
    let _ = ready_tx.send(Ok(shared));
    let DriverExit { result, close_reply } = driver.run(&mut requests_rx, runtime);

    // Record why the driver has stopped.
    if let Some(marker) = marker
        && let Some(peer) = driver.outdated_by()
    {
        marker.write_peer_address(peer);
    }
    stop_reporter.report_result(&result);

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
struct ReplacedMarker {
    dir: PathBuf,
    streams: Arc<Streams>,
}

impl ReplacedMarker {
    /// Returns `None` unless the store is on disk and has peers.
    fn for_store(settings: &LaunchSettings) -> Option<Self> {
        let StorageBackend::Disk(dir) = &settings.backend else { return None };
        let streams = settings.streams.clone()?;
        Some(Self { dir: dir.clone(), streams })
    }

    /// Writes the file with the address of the peer that has proved the store to be outdated.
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

/// The settings that are moved to the driver's thread.
struct DriverSettings {
    cipher: Arc<Cipher>,
    election_timeout: Duration,
    timeout_ticks: u64,
    contact: Option<Contact>,
    transport: Arc<dyn Transport>,
    /// Lets peers and the checkpointer send requests to the driver. The sender is weak, so that it
    /// does not keep the store open.
    requests_tx: mpsc::WeakSender<Request>,
}

/// A driver that has applied its log and is ready to serve requests.
struct StartedDriver<L: LogStore> {
    driver: Driver<L>,
    shared: Arc<Shared>,
    /// The lock on the store's directory.
    lock: Option<File>,
}

/// Opens the store's files, creates the core and the driver, and applies the log. When this
/// returns, a group with one member has a leader.
fn start_driver<L: LogStore>(
    open: impl FnOnce() -> Result<DriverParts<L>, StoreError>,
    settings: DriverSettings,
) -> Result<StartedDriver<L>, StoreError> {
    // Load the saved state, and publish it to readers.
    let DriverParts { member, log, machine, applied, history, checkpointer, kept_log_bytes, lock } =
        open()?;
    let shared = Arc::new(Shared::new(View::new(&machine, applied.clone(), history)));
    shared.counters.member.store(member, Ordering::Relaxed);
    shared.counters.loaded_index.store(applied.position.index, Ordering::Relaxed);

    // Create the core, which makes all decisions.
    let core = Core::new(CoreParts {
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

    // Connect to the other members, and apply the part of the log that was not saved as state.
    settings.transport.start(member, settings.requests_tx);
    let mut driver = Driver::new(core, shared.clone(), settings.transport);
    driver.start()?;
    Ok(StartedDriver { driver, shared, lock })
}

/// Publishes the reason why the driver has stopped. If the driver panics, dropping this value
/// reports the panic.
struct StopReporter(Arc<Shared>);

impl StopReporter {
    fn report_result(&self, result: &Result<(), StoreError>) {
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

impl Drop for StopReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.report_result(&Err(StoreError::Disk("the store's driver panicked".into())));
        }
    }
}
