//! A fake systemd for tests, which runs on a private D-Bus. It stores units by name, with their
//! limits.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use zbus::object_server::SignalEmitter;
use zbus::{Connection, OwnedObjectPath, OwnedVariant};

use crate::dbus::testing::TestDbusDaemon;

const PATH: &str = "/org/freedesktop/systemd1";

type Limits = BTreeMap<String, u64>;
type Units = Arc<Mutex<BTreeMap<String, Limits>>>;

/// A private D-Bus on which the fake systemd service runs.
pub(super) struct FakeSystemd {
    pub(super) bus: TestDbusDaemon,
    _service: Connection,
    units: Units,
}

impl FakeSystemd {
    /// Starts a fake systemd that has no slices yet. The socket of its bus is created in `dir`.
    pub(super) async fn start(dir: &Path) -> Self {
        let bus = TestDbusDaemon::start(dir);
        let units = Units::default();
        let service = zbus::connection::Builder::address(bus.address.as_str())
            .name("org.freedesktop.systemd1")
            .serve_at(PATH, FakeSystemdManager(units.clone()))
            .serve_at("/unit", FakeSystemdUnit);
        Self { bus, _service: service.build().await.unwrap(), units }
    }

    /// Returns the limits of a slice by property name, or `None` if the slice does not exist.
    pub(super) fn limits(&self, slice: &str) -> Option<Limits> {
        self.units.lock().get(slice).cloned()
    }
}

/// Keeps only those properties of a systemd unit whose values are numbers.
fn numeric_properties(properties: Vec<(String, OwnedVariant)>) -> Limits {
    let all = properties.into_iter();
    all.filter_map(|(name, value)| Some((name, u64::try_from(value).ok()?))).collect()
}

/// The D-Bus errors that the fake systemd returns, with the same names as in the real systemd.
#[derive(Debug, zbus::DBusError)]
#[zbus(prefix = "org.freedesktop.systemd1")]
enum SystemdError {
    #[zbus(error)]
    Bus(zbus::Error),
    NoSuchUnit(String),
    UnitExists(String),
}

fn no_such_unit_error(name: &str) -> SystemdError {
    SystemdError::NoSuchUnit(format!("Unit {name} not loaded."))
}

struct FakeSystemdManager(Units);

impl FakeSystemdManager {
    async fn emit_job_finished(emitter: &SignalEmitter<'_>, unit: &str) -> OwnedObjectPath {
        let path = OwnedObjectPath::try_from("/job/7").unwrap();
        // The real systemd also signals the end of unrelated jobs, so send such a signal first.
        let other = OwnedObjectPath::try_from("/job/6").unwrap();
        Self::job_removed(emitter, 6, other, "other.service", "failed").await.unwrap();
        Self::job_removed(emitter, 7, path.clone(), unit, "done").await.unwrap();
        path
    }
}

#[zbus::interface(name = "org.freedesktop.systemd1.Manager")]
impl FakeSystemdManager {
    fn subscribe(&self) {}

    fn get_unit(&self, name: &str) -> Result<OwnedObjectPath, SystemdError> {
        let known = self.0.lock().contains_key(name);
        known
            .then(|| OwnedObjectPath::try_from("/unit").unwrap())
            .ok_or_else(|| no_such_unit_error(name))
    }

    async fn start_transient_unit(
        &self,
        name: &str,
        mode: &str,
        properties: Vec<(String, OwnedVariant)>,
        others: Vec<(String, Vec<(String, OwnedVariant)>)>,
        #[zbus(signal_emitter)] emitter: SignalEmitter<'_>,
    ) -> Result<OwnedObjectPath, SystemdError> {
        assert_eq!((mode, others.len()), ("replace", 0));
        if self.0.lock().insert(name.to_owned(), numeric_properties(properties)).is_some() {
            return Err(SystemdError::UnitExists(format!("Unit {name} already exists.")));
        }
        Ok(Self::emit_job_finished(&emitter, name).await)
    }

    fn set_unit_properties(
        &self,
        name: &str,
        runtime: bool,
        properties: Vec<(String, OwnedVariant)>,
    ) -> Result<(), SystemdError> {
        assert!(runtime, "nothing is to be left after the machine's next start");
        self.0
            .lock()
            .get_mut(name)
            .ok_or_else(|| no_such_unit_error(name))?
            .extend(numeric_properties(properties));
        Ok(())
    }

    async fn stop_unit(
        &self,
        name: &str,
        _mode: &str,
        #[zbus(signal_emitter)] emitter: SignalEmitter<'_>,
    ) -> Result<OwnedObjectPath, SystemdError> {
        self.0.lock().remove(name).ok_or_else(|| no_such_unit_error(name))?;
        Ok(Self::emit_job_finished(&emitter, name).await)
    }

    #[zbus(signal)]
    async fn job_removed(
        emitter: &SignalEmitter<'_>,
        id: u32,
        job: OwnedObjectPath,
        unit: &str,
        result: &str,
    ) -> zbus::Result<()>;
}

struct FakeSystemdUnit;

#[zbus::interface(name = "org.freedesktop.systemd1.Unit")]
impl FakeSystemdUnit {
    #[zbus(property)]
    fn active_state(&self) -> &str {
        "active"
    }
}
