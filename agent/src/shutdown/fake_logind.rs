//! A fake logind for tests, which runs on a private `dbus-daemon`. It counts delay locks, and sends
//! shutdown signals when a test requests them.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skiff_test_needs::scaled;
use zbus::Connection;
use zbus::object_server::SignalEmitter;

use crate::dbus::testing::TestDbusDaemon;

const PATH: &str = "/org/freedesktop/login1";

/// A private D-Bus on which the fake logind service runs.
pub(crate) struct FakeLogind {
    /// The address of the private D-Bus at which clients reach this fake logind.
    pub address: String,
    _daemon: TestDbusDaemon,
    bus: Connection,
    state: Arc<Mutex<FakeLogindState>>,
}

struct FakeLogindState {
    /// A client delays a shutdown by holding a lock, which is one end of a pipe. These are the
    /// other ends, one for each lock. A lock is released when the client closes its end.
    locks: Vec<OwnedFd>,
    delay: Duration,
    /// The directory from which the fake logind reads its settings.
    conf_dir: PathBuf,
    begun: bool,
}

impl FakeLogind {
    /// Starts a fake logind, and creates the socket of its D-Bus in `dir`. At first it lets clients
    /// delay a shutdown by at most `delay`. When it is told to reload its settings, it reads a new
    /// maximum from the files in `conf_dir`.
    pub(crate) async fn start(dir: &Path, conf_dir: &Path, delay: Duration) -> Self {
        let daemon = TestDbusDaemon::start(dir);
        let address = daemon.address.clone();
        let conf_dir = conf_dir.to_owned();
        let state = FakeLogindState { locks: vec![], delay, conf_dir, begun: false };
        let state = Arc::new(Mutex::new(state));
        let bus = zbus::connection::Builder::address(address.as_str())
            .name("org.freedesktop.login1")
            .name("org.freedesktop.systemd1")
            .serve_at(PATH, LogindManagerInterface(state.clone()))
            .serve_at("/org/freedesktop/systemd1", Systemd(state.clone()));
        let bus = bus.build().await.unwrap();
        Self { address, _daemon: daemon, bus, state }
    }

    /// Signals the start of a shutdown if `begins` is true, and otherwise its cancellation.
    pub(crate) async fn prepare_for_shutdown(&self, begins: bool) {
        self.state.lock().begun = begins;
        let emitter = SignalEmitter::new(&self.bus, PATH).unwrap();
        LogindManagerInterface::prepare_for_shutdown(&emitter, begins).await.unwrap();
    }

    /// Returns the number of locks that clients currently hold to delay a shutdown.
    pub(crate) fn locks(&self) -> usize {
        let mut state = self.state.lock();
        state.locks.retain(|end| !is_closed(end));
        state.locks.len()
    }

    /// Waits until clients hold exactly `count` locks that delay a shutdown.
    pub(crate) async fn until_locks(&self, count: usize) {
        let wait = async {
            while self.locks() != count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let waited = tokio::time::timeout(scaled(Duration::from_secs(30)), wait).await;
        assert!(waited.is_ok(), "{} locks are held, not {count}", self.locks());
    }

    /// Returns the maximum time by which this fake logind currently lets clients delay a shutdown.
    pub(crate) fn delay(&self) -> Duration {
        self.state.lock().delay
    }
}

/// Whether the other end of this pipe is closed.
fn is_closed(end: &OwnedFd) -> bool {
    use std::os::fd::AsFd;

    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    let mut ends = [PollFd::new(end.as_fd(), PollFlags::POLLIN)];
    poll(&mut ends, PollTimeout::ZERO).unwrap();
    ends[0].revents().is_some_and(|events| events.contains(PollFlags::POLLHUP))
}

struct LogindManagerInterface(Arc<Mutex<FakeLogindState>>);

#[zbus::interface(name = "org.freedesktop.login1.Manager")]
impl LogindManagerInterface {
    fn inhibit(&self, what: &str, who: &str, _why: &str, mode: &str) -> zbus::OwnedFd {
        assert_eq!((what, who, mode), ("shutdown", "skiff", "delay"));
        let (ours, theirs) = nix::unistd::pipe().unwrap();
        self.0.lock().locks.push(ours);
        theirs.into()
    }

    #[zbus(property, name = "InhibitDelayMaxUSec")]
    fn longest_delay(&self) -> u64 {
        u64::try_from(self.0.lock().delay.as_micros()).unwrap()
    }

    #[zbus(property)]
    fn preparing_for_shutdown(&self) -> bool {
        self.0.lock().begun
    }

    /// The D-Bus signal that announces the start or the cancellation of a shutdown.
    #[zbus(signal)]
    async fn prepare_for_shutdown(emitter: &SignalEmitter<'_>, begins: bool) -> zbus::Result<()>;
}

struct Systemd(Arc<Mutex<FakeLogindState>>);

#[zbus::interface(name = "org.freedesktop.systemd1.Manager")]
impl Systemd {
    /// Simulates sending SIGHUP to logind, which makes logind reload its settings.
    fn kill_unit(&self, name: &str, whom: &str, signal: i32) {
        assert_eq!((name, whom, signal), ("systemd-logind.service", "all", 1));
        let mut state = self.0.lock();
        let files = std::fs::read_dir(&state.conf_dir).into_iter().flatten().flatten();
        let texts = files.map(|file| std::fs::read_to_string(file.path()).unwrap());
        let seconds = texts.flat_map(|text| {
            let lines: Vec<_> = text.lines().map(str::to_owned).collect();
            lines
                .into_iter()
                .filter_map(|line| line.strip_prefix("InhibitDelayMaxSec=")?.parse().ok())
        });
        if let Some(seconds) = seconds.last() {
            state.delay = Duration::from_secs(seconds);
        }
    }
}
