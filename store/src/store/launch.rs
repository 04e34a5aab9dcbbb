//! Starts the driver's thread, and reports its end.

use std::fs::File;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::keys::{Medium, unusable};
use super::validate::Limits;
use super::{Inner, Store};
use crate::checkpointer::{self, MemoryCheckpointer};
use crate::core::timing::DEFAULT_ELECTION_TIMEOUT;
use crate::core::{Core, CoreParts, TICK};
use crate::disk::{self, StoreConfig};
use crate::driver::{Driver, Parts};
use crate::encryption::Cipher;
use crate::log::engine::write_durably;
use crate::log::memory::MemoryLog;
use crate::log::{FIRST, LogStore};
use crate::members::{Contact, Members};
use crate::messages::request::{QUEUE, Request};
use crate::peers::stream::Streams;
use crate::peers::{Alone, Transport};
use crate::state_machine::StateMachine;
use crate::types::{Revision, StoreError};
use crate::view::history::History;
use crate::view::{Applied, Shared, View};

fn in_memory(
    member: u64,
    members: Members,
    config: &StoreConfig,
) -> Result<Parts<MemoryLog>, StoreError> {
    let mut log = MemoryLog::default();
    log.initialize(&members).map_err(|error| StoreError::Disk(error.to_string()))?;
    Ok(Parts {
        member,
        log,
        machine: StateMachine::default(),
        applied: Applied { position: FIRST, members: Arc::new(members) },
        history: History::new(Revision(0), config.history_window, config.history_bytes),
        checkpointer: Box::new(|_, _| Ok(Box::new(MemoryCheckpointer))),
        kept_log_bytes: checkpointer::MEMORY_KEPT_BYTES,
        lock: None,
    })
}

/// Settings of a store that do not depend on its files.
pub(super) struct Launch {
    pub(super) cipher: Arc<Cipher>,
    pub(super) medium: Medium,
    pub(super) limits: Limits,
    pub(super) request_timeout: Duration,
    pub(super) election_timeout: Duration,
    /// Address and name of this member.
    pub(super) contact: Option<Contact>,
    pub(super) transport: Arc<dyn Transport>,
    /// The same transport, if it accepts incoming streams.
    pub(super) streams: Option<Arc<Streams>>,
}

impl Launch {
    pub(super) fn new(
        encryption_key: &[u8; 32],
        max_txn_bytes: usize,
        request_timeout: Duration,
    ) -> Result<Self, StoreError> {
        let cipher = Cipher::new(encryption_key).map_err(unusable)?;
        Ok(Self {
            cipher: Arc::new(cipher),
            medium: Medium::Memory,
            limits: Limits { txn_bytes: max_txn_bytes },
            request_timeout,
            election_timeout: DEFAULT_ELECTION_TIMEOUT,
            contact: None,
            transport: Arc::new(Alone),
            streams: None,
        })
    }

    /// Adds keys for decryption.
    pub(super) fn with_keys(self, keys: &[[u8; 32]]) -> Result<Self, StoreError> {
        keys.iter().try_for_each(|key| self.cipher.add(key, false)).map_err(unusable)?;
        Ok(self)
    }

    /// Creates the handle of a store that runs in `thread`, or in a task that
    /// ends when `requests_tx` is dropped.
    pub(super) fn store(
        self,
        shared: Arc<Shared>,
        requests_tx: mpsc::Sender<Request>,
        thread: Option<JoinHandle<()>>,
    ) -> Store {
        let Self { cipher, medium, limits, request_timeout, streams, .. } = self;
        let thread = Mutex::new(thread);
        Store {
            inner: Arc::new(Inner {
                shared,
                cipher,
                encrypting: Default::default(),
                medium,
                recovery: Mutex::default(),
                requests_tx,
                limits,
                request_timeout,
                streams,
                thread,
            }),
        }
    }
}

/// A store that is starting. Boxed, or each crate that opens one would compile the Raft core.
type Starting = Pin<Box<dyn Future<Output = Result<Store, StoreError>> + Send>>;

/// Starts a store in `config.dir`.
pub(super) fn start_on_disk(launch: Launch, config: StoreConfig) -> Starting {
    let cipher = launch.cipher.clone();
    Box::pin(start(launch, move || disk::open(&config, cipher)))
}

/// Starts a `member` of a group without a disk.
pub(super) fn start_in_memory(
    launch: Launch,
    member: u64,
    members: Members,
    config: StoreConfig,
) -> Starting {
    Box::pin(start(launch, move || in_memory(member, members, &config)))
}

/// Starts the driver's thread. The thread itself opens the files, because that
/// waits for the disk.
pub(super) async fn start<L: LogStore>(
    launch: Launch,
    open: impl FnOnce() -> Result<Parts<L>, StoreError> + Send + 'static,
) -> Result<Store, StoreError> {
    let (requests_tx, mut requests_rx) = mpsc::channel(QUEUE);
    let (ready_tx, ready_rx) = oneshot::channel();
    let wiring = Wiring {
        cipher: launch.cipher.clone(),
        election_timeout: launch.election_timeout,
        timeout_ticks: launch.request_timeout.as_millis().div_ceil(TICK.as_millis()) as u64,
        contact: launch.contact.clone(),
        transport: launch.transport.clone(),
        incoming: requests_tx.downgrade(),
    };
    let runtime = Handle::current();
    let on_disk = match &launch.medium {
        Medium::Disk(dir) => Some(dir.clone()).zip(launch.streams.clone()),
        Medium::Memory | Medium::Etcd(_) => None,
    };
    let thread = std::thread::Builder::new()
        .name("skiff-store".into())
        .spawn(move || match prepare(open, wiring) {
            Ok(Prepared { mut driver, shared, lock }) => {
                // Declared after the driver, so that a panic is reported before
                // the driver drops its clients' reply channels.
                let end = End(shared.clone());
                // If the caller has stopped waiting, the store closes at once.
                let _ = ready_tx.send(Ok(shared));
                let (result, closer) = driver.run(&mut requests_rx, &runtime);
                if let Some((peer, (dir, streams))) = driver.outdated_by().zip(on_disk) {
                    mark_replaced(&dir, &streams.address(peer).unwrap_or_default());
                }
                end.note(&result);
                drop(driver);
                drop(lock);
                drop(requests_rx);
                if let Some(closer) = closer {
                    // Sending fails if the caller of close has stopped waiting.
                    let _ = closer.send(result);
                }
            }
            Err(error) => {
                let _ = ready_tx.send(Err(error));
            }
        })
        .map_err(|error| {
            StoreError::Unavailable(format!("cannot start the store's thread: {error}"))
        })?;
    let shared = ready_rx
        .await
        .unwrap_or_else(|_| Err(StoreError::Disk("the store did not survive its start".into())))?;
    Ok(launch.store(shared, requests_tx, Some(thread)))
}

/// Saves the address of a peer that has shown the store to be outdated. A master does not start
/// beside this file: it would serve the old state again until a peer reaches it.
fn mark_replaced(dir: &Path, peer: &str) {
    let file = dir.join("REPLACED");
    if let Err(error) = write_durably(&file, peer.as_bytes()) {
        tracing::error!(%error, "cannot write {}; keep this master stopped", file.display());
    }
}

/// Settings for the driver's thread.
struct Wiring {
    cipher: Arc<Cipher>,
    election_timeout: Duration,
    timeout_ticks: u64,
    contact: Option<Contact>,
    transport: Arc<dyn Transport>,
    incoming: mpsc::WeakSender<Request>,
}

/// A started driver. A group of one has a leader.
struct Prepared<L: LogStore> {
    driver: Driver<L>,
    shared: Arc<Shared>,
    lock: Option<File>,
}

fn prepare<L: LogStore>(
    open: impl FnOnce() -> Result<Parts<L>, StoreError>,
    wiring: Wiring,
) -> Result<Prepared<L>, StoreError> {
    let Parts { member, log, machine, applied, history, checkpointer, kept_log_bytes, lock } =
        open()?;
    let shared = Arc::new(Shared::new(View::new(&machine, applied.clone(), history)));
    shared.counters.member.store(member, Ordering::Relaxed);
    shared.counters.loaded_index.store(applied.position.index, Ordering::Relaxed);
    let core = Core::new(CoreParts {
        member,
        run: rand::random(),
        seed: rand::random(),
        election_timeout: wiring.election_timeout,
        timeout_ticks: wiring.timeout_ticks,
        contact: wiring.contact,
        log,
        machine,
        applied,
        checkpointer: checkpointer(shared.clone(), wiring.incoming.clone())?,
        kept_log_bytes,
        cipher: wiring.cipher,
        shared: shared.clone(),
    })?;
    wiring.transport.begin(member, wiring.incoming);
    let mut driver = Driver::new(core, shared.clone(), wiring.transport);
    driver.start()?;
    Ok(Prepared { driver, shared, lock })
}

/// Reports the reason for the driver's end, even after a panic.
struct End(Arc<Shared>);

impl End {
    fn note(&self, result: &Result<(), StoreError>) {
        let end = match result {
            Ok(()) => StoreError::Closed,
            Err(error) => {
                tracing::error!(%error, "the store has failed");
                error.clone()
            }
        };
        self.0.end(end);
    }
}

impl Drop for End {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.note(&Err(StoreError::Disk("the store's driver panicked".into())));
        }
    }
}
