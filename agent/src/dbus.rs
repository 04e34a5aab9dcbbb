//! Connection to the machine's D-Bus, for systemd and logind.

use std::time::Duration;

use anyhow::Context as _;
use zbus::{Connection, connection};

/// Timeout for the reply to a D-Bus method call.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to the bus at `address`, or to the system bus if `address` is `None`.
pub(crate) async fn connect(address: Option<&str>) -> anyhow::Result<Connection> {
    let builder = match address {
        Some(address) => connection::Builder::address(address),
        None => connection::Builder::system(),
    };
    let built = builder.method_timeout(REPLY_TIMEOUT).build();
    built.await.map_err(without_source).context("cannot connect to the system bus (D-Bus)")
}

/// Keeps only the text of a D-Bus error. That text already includes the error's source, so a chain
/// of errors would show the cause twice.
pub(crate) fn without_source(error: zbus::Error) -> anyhow::Error {
    anyhow::Error::msg(error)
}

/// Starts a private `dbus-daemon` for tests.
#[cfg(test)]
pub(crate) mod testing {
    use std::io::{BufRead, BufReader};
    use std::path::Path;
    use std::process::{Child, Command, Stdio};

    /// A running `dbus-daemon`, which is killed when this value is dropped.
    pub(crate) struct TestDbusDaemon {
        /// The address at which clients connect to this bus.
        pub(crate) address: String,
        daemon: Child,
    }

    impl TestDbusDaemon {
        /// Starts a private D-Bus daemon for a test, with its socket in `dir`.
        pub(crate) fn start(dir: &Path) -> Self {
            let mut daemon = Command::new("dbus-daemon")
                .args(["--session", "--nofork", "--nopidfile", "--print-address"])
                .arg(format!("--address=unix:path={}", dir.join("bus").display()))
                .stdout(Stdio::piped())
                .spawn()
                .expect("dbus-daemon is needed: apt-get install dbus");
            let mut address = String::new();
            BufReader::new(daemon.stdout.take().unwrap()).read_line(&mut address).unwrap();
            Self { address: address.trim().to_owned(), daemon }
        }
    }

    impl Drop for TestDbusDaemon {
        fn drop(&mut self) {
            // Ignore errors, because the daemon may have exited already.
            let _ = self.daemon.kill();
            let _ = self.daemon.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_of_the_bus_is_shown_once() {
        let refusal = zbus::fdo::Error::AccessDenied("not allowed".to_owned());
        let error = without_source(refusal.into()).context("cannot delay shutdowns");
        assert_eq!(
            format!("{error:#}"),
            "cannot delay shutdowns: org.freedesktop.DBus.Error.AccessDenied: not allowed"
        );
    }
}
