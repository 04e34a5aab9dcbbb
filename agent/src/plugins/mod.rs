//! Registers CSI drivers and device plug-ins, which announce themselves by creating a socket below
//! `plugins_registry`.
//!
//! inotify triggers a scan of that directory. For each new socket, the agent calls `GetInfo` and
//! passes the response to the handler for the plug-in's type. Then it tells the plug-in whether the
//! registration succeeded.
//!
//! A registration lasts as long as the socket's file exists. Nothing is saved to disk, so the next
//! agent calls all sockets again.

pub(crate) mod grpc;

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::anyhow;
use async_trait::async_trait;
use futures::{FutureExt, StreamExt};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::net::unix::pipe::Receiver;
use tokio_stream::StreamMap;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::error::describe;

const GET_INFO: &str = "/pluginregistration.Registration/GetInfo";
const NOTIFY: &str = "/pluginregistration.Registration/NotifyRegistrationStatus";
const TIMEOUT: Duration = Duration::from_secs(5);
/// The first delay before a failed registration is retried. It is short, because a socket's file
/// appears just before the plug-in listens on it.
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_secs(120);

/// The information that a plug-in reports about itself when it registers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plugin {
    pub(crate) name: String,
    /// The path of the plug-in's API socket, as the plug-in sees it. `Layout::on_host` translates
    /// it to the real path.
    pub(crate) endpoint: PathBuf,
    pub(crate) versions: Vec<String>,
    /// The plug-in's socket in the registry directory. It tells two instances of the same plug-in
    /// apart.
    pub(crate) socket: PathBuf,
}

/// Handles the registration of all plug-ins of one type, such as CSI drivers.
#[async_trait]
pub(crate) trait PluginHandler: Send + Sync {
    /// Accepts a plug-in, or returns an error. The error is sent to the plug-in for its log, and
    /// the registration is retried.
    async fn register(&self, plugin: &Plugin) -> anyhow::Result<()>;
    /// Removes a plug-in. This is called once after each `register`. The call happens when the
    /// registration fails or is interrupted, the socket disappears, or the agent stops.
    fn deregister(&self, plugin: &Plugin);
}

/// The handlers by plug-in type, which is `CSIPlugin` or `DevicePlugin`.
pub(crate) type Handlers = HashMap<&'static str, Arc<dyn PluginHandler>>;

/// Registers each plug-in that creates a socket below `registry`, until `cancel` fires.
pub(crate) async fn watch_plugin_socket_dir(
    registry: PathBuf,
    handlers: Handlers,
    cancel: CancellationToken,
) {
    let watch_forever = async {
        loop {
            let Err(error) = skiff_util::panics::keep_running("plug-ins", || {
                register_sockets_as_they_appear(&registry, &handlers)
            })
            .await;
            warn!(
                %error,
                dir = %registry.display(),
                "plug-ins cannot register; check the directory and the sysctls fs.inotify.*"
            );
            tokio::time::sleep(RETRY_MAX).await;
        }
    };
    let _: Option<()> = cancel.run_until_cancelled(watch_forever).await;
}

/// Identifies a socket by its path, inode and modification time. A plug-in that restarts reuses the
/// path and often the inode, so the time is needed too.
type SocketIdentity = (PathBuf, u64, Option<SystemTime>);

async fn register_sockets_as_they_appear(
    registry: &Path,
    handlers: &Handlers,
) -> io::Result<Infallible> {
    let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    let inotify = Receiver::from_owned_fd_unchecked(inotify)?;
    let mut registrations = StreamMap::<SocketIdentity, _>::new();
    let mut known = BTreeSet::new();
    loop {
        std::fs::create_dir_all(registry)?;
        let sockets = scan_for_sockets(registry, &inotify)?;
        for gone in known.difference(&sockets) {
            registrations.remove(gone);
        }
        for new in sockets.difference(&known) {
            let registration = keep_plugin_registered(new.0.clone(), handlers).boxed();
            registrations.insert(new.clone(), registration.into_stream());
        }
        known = sockets;
        tokio::select! {
            ready = inotify.readable() => ready?,
            Some(_) = registrations.next() => {}
        }
        while inotify.try_read(&mut [0; 1024]).is_ok() {}
    }
}

/// Finds all sockets below `dir`, skipping hidden files. Also adds an inotify watch to each
/// directory that it visits.
fn scan_for_sockets(dir: &Path, inotify: &Receiver) -> io::Result<BTreeSet<SocketIdentity>> {
    inotify::add_watch(inotify, dir, WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE)?;
    let mut sockets = BTreeSet::new();
    for entry in std::fs::read_dir(dir)?.flatten() {
        let path = entry.path();
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        }
        // Ignore errors, because an entry may be deleted during the scan.
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            sockets.extend(scan_for_sockets(&path, inotify).unwrap_or_default());
        } else if let Ok(file) = path.metadata()
            && file.file_type().is_socket()
        {
            sockets.insert((path, file.ino(), file.modified().ok()));
        }
    }
    Ok(sockets)
}

/// Registers the plug-in at `socket`, and retries until that succeeds. The plug-in is deregistered
/// when the returned future is dropped.
async fn keep_plugin_registered(socket: PathBuf, handlers: &Handlers) {
    let mut pause = RETRY_MIN;
    let mut logged = String::new();
    loop {
        match register(&socket, handlers).await.map_err(|error| describe(&error)) {
            Ok(_registration) => return std::future::pending().await,
            Err(error) if error != logged => {
                warn!(
                    error,
                    socket = %socket.display(),
                    "cannot register the plug-in; the agent will try again"
                );
                logged = error;
            }
            Err(_) => {}
        }
        tokio::time::sleep(pause).await;
        pause = pause.saturating_mul(2).min(RETRY_MAX);
    }
}

async fn register(socket: &Path, handlers: &Handlers) -> anyhow::Result<RegistrationGuard> {
    let info = grpc::call(socket, GET_INFO, (), TIMEOUT).await;
    let PluginInfo { kind, name, endpoint, versions } =
        info.map_err(|status| anyhow!(grpc::format_status(&status)))?;
    let endpoint = match endpoint.trim_start_matches("unix://") {
        "" => socket.to_owned(),
        path => PathBuf::from(path),
    };
    let plugin = Plugin { name, endpoint, versions, socket: socket.to_owned() };
    let outcome = match handlers.get(kind.as_str()) {
        Some(handler) => {
            let registration =
                RegistrationGuard { handler: handler.clone(), plugin: plugin.clone() };
            handler.register(&plugin).await.map(|()| registration)
        }
        None => Err(anyhow!("Skiff does not support plug-ins of the type {kind:?}")),
    };
    let error = outcome.as_ref().err().map(describe).unwrap_or_default();
    let status = RegistrationStatus { is_registered: outcome.is_ok(), error };
    let notified: Result<(), _> = grpc::call(socket, NOTIFY, status, TIMEOUT).await;
    let registration = outcome?;
    notified.map_err(|status| anyhow!(grpc::format_status(&status)))?;
    info!(kind, name = plugin.name, "plug-in registered");
    Ok(registration)
}

/// Deregisters a plug-in when it is dropped.
struct RegistrationGuard {
    handler: Arc<dyn PluginHandler>,
    plugin: Plugin,
}

impl Drop for RegistrationGuard {
    fn drop(&mut self) {
        self.handler.deregister(&self.plugin);
    }
}

#[derive(prost::Message)]
struct PluginInfo {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    endpoint: String,
    #[prost(string, repeated, tag = "4")]
    versions: Vec<String>,
}

#[derive(prost::Message)]
struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    is_registered: bool,
    #[prost(string, tag = "2")]
    error: String,
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    use super::*;

    #[derive(Clone)]
    struct Log(UnboundedSender<String>);

    impl Log {
        fn record(&self, line: String) {
            let _ = self.0.send(line);
        }

        fn start_fake_plugin(&self, socket: &Path, kind: &'static str, name: &'static str) {
            std::fs::create_dir_all(socket.parent().unwrap()).unwrap();
            let log = self.clone();
            let info = move |(): ()| {
                ready(Ok(PluginInfo { kind: kind.into(), name: name.into(), ..Default::default() }))
            };
            let notify = move |status: RegistrationStatus| {
                log.record(format!("{name} {}", status.is_registered));
                ready(Ok(()))
            };
            tokio::spawn(grpc::serve(grpc::listen(socket).unwrap(), move |request| {
                match request.uri().path() == GET_INFO {
                    true => grpc::handle_unary_request(request, info).boxed(),
                    false => grpc::handle_unary_request(request, notify.clone()).boxed(),
                }
            }));
        }
    }

    #[async_trait]
    impl PluginHandler for Log {
        async fn register(&self, plugin: &Plugin) -> anyhow::Result<()> {
            self.record(format!("+{}", plugin.name));
            Ok(())
        }

        fn deregister(&self, plugin: &Plugin) {
            self.record(format!("-{}", plugin.name));
        }
    }

    #[tokio::test]
    async fn a_registration_lasts_as_long_as_its_socket() {
        let dir = tempfile::tempdir().unwrap();
        let (log_tx, mut log_rx) = unbounded_channel();
        let log = Log(log_tx);
        let socket = dir.path().join("a.sock");
        let mut expect = async |lines: &[&str]| {
            for line in lines {
                assert_eq!(log_rx.recv().await.unwrap(), *line);
            }
        };
        log.start_fake_plugin(&dir.path().join(".hidden"), "Known", "hidden");
        log.start_fake_plugin(&socket, "Known", "early");
        let handlers = Handlers::from([("Known", Arc::new(log.clone()) as Arc<dyn PluginHandler>)]);
        tokio::spawn(watch_plugin_socket_dir(
            dir.path().to_owned(),
            handlers,
            CancellationToken::new(),
        ));
        expect(&["+early", "early true"]).await;
        log.start_fake_plugin(&socket, "Known", "restarted");
        expect(&["-early", "+restarted", "restarted true"]).await;
        std::fs::remove_file(&socket).unwrap();
        expect(&["-restarted"]).await;
        log.start_fake_plugin(&dir.path().join("new/b.sock"), "Other", "unknown");
        expect(&["unknown false", "unknown false"]).await;
    }
}
