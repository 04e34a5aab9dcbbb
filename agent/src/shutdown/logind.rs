//! A thin D-Bus client for systemd-logind. It reads the maximum delay of a shutdown, takes a delay
//! lock, and receives shutdown signals.

use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt;
use nix::sys::signal::Signal;
use zbus::proxy::SignalStream;
use zbus::{Connection, OwnedFd, OwnedVariant, Proxy};

use crate::dbus;

/// A connection to logind.
pub(crate) struct Logind {
    bus: Connection,
    manager: Proxy<'static>,
}

/// Stream of shutdown signals.
pub(crate) struct Notices(SignalStream<'static>);

impl Logind {
    /// Connects to the bus at `address`, or to the system bus if `address` is `None`.
    pub(crate) async fn connect(address: Option<&str>) -> anyhow::Result<Self> {
        let bus = dbus::connect(address).await?;
        let manager = Proxy::new(
            &bus,
            "org.freedesktop.login1",
            "/org/freedesktop/login1",
            "org.freedesktop.login1.Manager",
        )
        .await?;
        Ok(Self { bus, manager })
    }

    /// Returns the maximum time by which logind lets a lock delay a shutdown.
    pub(crate) async fn longest_delay(&self) -> anyhow::Result<Duration> {
        let micros: u64 = self.read_property("InhibitDelayMaxUSec").await?;
        Ok(Duration::from_micros(micros))
    }

    /// Whether a shutdown has begun.
    pub(crate) async fn is_shutting_down(&self) -> anyhow::Result<bool> {
        self.read_property("PreparingForShutdown").await
    }

    /// Reads a D-Bus property of logind. This bypasses the proxy's cache, because logind does not
    /// signal a change for every property.
    async fn read_property<T>(&self, name: &str) -> anyhow::Result<T>
    where
        T: TryFrom<OwnedVariant>,
        T::Error: Into<zbus::Error>,
    {
        let properties = zbus::fdo::PropertiesProxy::new(
            &self.bus,
            self.manager.destination().to_owned(),
            self.manager.path().to_owned(),
        )
        .await?;
        let value = properties
            .get(self.manager.interface().to_owned(), name)
            .await
            .context("systemd-logind does not answer")?;
        T::try_from(value).map_err(|error| anyhow::Error::new(error.into()))
    }

    /// Subscribes to shutdown signals.
    pub(crate) async fn notices(&self) -> anyhow::Result<Notices> {
        let signals = self.manager.receive_signal("PrepareForShutdown").await;
        Ok(Notices(signals.context("cannot subscribe to shutdown signals")?))
    }

    /// Takes a delay lock. Logind then delays a shutdown until the returned file descriptor is
    /// closed.
    pub(crate) async fn delay_shutdowns(&self) -> anyhow::Result<OwnedFd> {
        let what = ("shutdown", "skiff", "Pods have to end in order", "delay");
        let lock = self.manager.call("Inhibit", &what).await;
        lock.map_err(dbus::without_source).context("cannot delay shutdowns")
    }

    /// Makes logind reload its settings, by having systemd send it SIGHUP.
    pub(crate) async fn reload(&self) -> anyhow::Result<()> {
        let systemd = Proxy::new(
            &self.bus,
            "org.freedesktop.systemd1",
            "/org/freedesktop/systemd1",
            "org.freedesktop.systemd1.Manager",
        )
        .await?;
        let whom = ("systemd-logind.service", "all", Signal::SIGHUP as i32);
        let signalled = systemd.call("KillUnit", &whom).await;
        signalled.map_err(dbus::without_source).context("cannot make logind reload its settings")
    }
}

impl Notices {
    /// Waits for the next signal from logind. The value is true if a shutdown starts, and false if
    /// it is cancelled. Returns `None` if the bus is closed.
    pub(crate) async fn next(&mut self) -> Option<anyhow::Result<bool>> {
        let message = self.0.next().await?;
        Some(message.body().deserialize().context("logind sent an invalid signal"))
    }
}
