//! Registers device plug-ins, and watches their lists of devices.
//!
//! A plug-in registers by calling `kubelet.sock`, or by creating a socket in the plug-in registry.
//! The registration lasts until the plug-in's `ListAndWatch` stream ends, or until another plug-in
//! registers for the same resource.

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use async_trait::async_trait;
use futures::{FutureExt, StreamExt};
use prost::Message;
use skiff_api::validation::names::qualified_name;
use skiff_util::panics::{Work, guard};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};
use tracing::{info, warn};

use super::DevicePlugins;
use super::messages::{self, DeviceList, DevicePluginOptions, RegisterRequest, VERSION};
use super::state::Resource;
use crate::error::describe;
use crate::layout::Layout;
use crate::plugins::{Plugin, PluginHandler, grpc};

/// Timeout for each gRPC call to a device plug-in.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time that a plug-in gets to open its socket after it has registered.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The socket and the options of a registered device plug-in. Each new registration creates a new
/// value.
#[derive(Debug, Default)]
pub(super) struct Connection {
    socket: PathBuf,
    pub(super) options: DevicePluginOptions,
    /// Held during an allocation, because plug-ins expect only one allocation at a time.
    pub(super) allocation_lock: tokio::sync::Mutex<()>,
}

impl Connection {
    pub(super) async fn call<Q, A>(&self, method: &'static str, request: Q) -> anyhow::Result<A>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        grpc::call(&self.socket, method, request, CALL_TIMEOUT).await.map_err(|status| {
            let name = method.rsplit('/').next().unwrap_or(method);
            anyhow!("{name} failed: {}; see the device plug-in's log", grpc::format_status(&status))
        })
    }
}

impl DevicePlugins {
    /// Accepts and watches device plug-ins until `cancel` fires. Calls `changed` whenever the
    /// node's resources may have changed.
    pub(crate) async fn run(self: Arc<Self>, changed: impl Fn(), cancel: CancellationToken) {
        let serve = async {
            let dir = Layout::of(&self.data_dir).device_plugins();
            if let Err(error) = self.clone().serve_registrations(dir.clone()).await {
                warn!(
                    %error,
                    ?dir,
                    "cannot open the socket through which device plug-ins register"
                );
            }
        };
        cancel
            .run_until_cancelled(futures::future::join(
                self.clone().supervise_plugins(changed),
                serve,
            ))
            .await;
    }

    async fn serve_registrations(self: Arc<Self>, dir: PathBuf) -> io::Result<()> {
        if Layout::of(&self.data_dir).has_kubelet() {
            return Err(io::Error::other(
                "a kubelet uses the directory for device plug-ins; remove that kubelet, or run \
                 `skiff down`",
            ));
        }
        remove_sockets(&dir)?;
        let listener = grpc::listen(&dir.join("kubelet.sock"))?;
        let register = move |request: RegisterRequest| {
            let plugins = self.clone();
            let socket = dir.join(request.endpoint.trim_start_matches('/'));
            let connect = async move {
                let resource = request.resource_name;
                plugins.connect(&resource, socket, &[request.version]).await.map_err(|error| {
                    let error = describe(&error);
                    warn!(resource, error, "cannot register the device plug-in");
                    Status::unknown(error)
                })
            };
            connect.boxed()
        };
        grpc::serve_single_method(listener, register).await;
        Ok(())
    }

    async fn connect(
        &self,
        name: &str,
        socket: PathBuf,
        versions: &[String],
    ) -> anyhow::Result<()> {
        if !versions.iter().any(|version| version == VERSION) {
            bail!("the plug-in's API versions {versions:?} are not supported; use {VERSION}");
        }
        if !is_extended_resource_name(name) {
            bail!("{name:?} is not the name of an extended resource, such as example.com/device");
        }
        let begun = Instant::now();
        let options = loop {
            match grpc::call::<(), DevicePluginOptions>(
                &socket,
                messages::OPTIONS,
                (),
                CALL_TIMEOUT,
            )
            .await
            {
                Ok(options) => break options,
                Err(status)
                    if status.code() == Code::Unavailable && begun.elapsed() < CONNECT_TIMEOUT => {}
                Err(status) => {
                    let cause = grpc::format_status(&status);
                    bail!("GetDevicePluginOptions failed: {cause}");
                }
            }
            sleep(CONNECT_RETRY_DELAY).await;
        };
        info!(resource = name, ?socket, "device plug-in registered");
        let plugin = Arc::new(Connection { socket, options, ..Connection::default() });
        self.state
            .send_modify(|state| state.resources.entry(name.into()).or_default().connect(plugin));
        Ok(())
    }

    /// Runs one task for each connected plug-in. Also expires the resources whose plug-in has not
    /// returned within the grace period, and saves each change of the state.
    async fn supervise_plugins(self: Arc<Self>, changed: impl Fn()) {
        let mut state_rx = self.state.subscribe();
        let mut tasks = HashMap::<String, (Arc<Connection>, AbortOnDropHandle<()>)>::new();
        loop {
            let mut previous_tasks = std::mem::take(&mut tasks);
            for (name, resource) in &self.state.borrow().resources {
                let Some(plugin) = resource.plugin.clone() else { continue };
                let known =
                    previous_tasks.remove(name).filter(|(known, _)| Arc::ptr_eq(known, &plugin));
                let task = known.unwrap_or_else(|| {
                    let follow = self.clone().watch_device_list(name.clone(), plugin.clone());
                    (plugin, AbortOnDropHandle::new(tokio::spawn(follow.boxed())))
                });
                tasks.insert(name.clone(), task);
            }
            drop(previous_tasks);
            let next_expiry = self
                .state
                .borrow()
                .resources
                .values()
                .filter_map(|resource| resource.expires)
                .min();
            tokio::select! {
                _ = state_rx.changed() => {}
                () = sleep_until(next_expiry.unwrap_or_else(Instant::now)), if next_expiry.is_some() => {}
            }
            self.state.send_if_modified(|state| {
                state.expire_disconnected_plugins(Instant::now(), &self.built_in)
            });
            if let Err(error) = self.save_device_assignments().await {
                warn!(error = describe(&error), "cannot save the device assignments of plug-ins");
            }
            changed();
        }
    }

    async fn watch_device_list(self: Arc<Self>, name: String, plugin: Arc<Connection>) {
        let is_this_plugin = |known: &Connection| std::ptr::eq(known, Arc::as_ptr(&plugin));
        let watch = async {
            let mut lists = grpc::call_streaming::<(), DeviceList>(
                &plugin.socket,
                messages::LIST_AND_WATCH,
                (),
            )
            .await?;
            while let Some(list) = lists.next().await.transpose()? {
                self.update_resource(&name, is_this_plugin, |resource| {
                    resource.set_devices(list.devices)
                });
            }
            Ok::<(), Status>(())
        };
        let ended = guard(Work::Request, || name.clone(), watch).await;
        let error = ended.ok().and_then(Result::err).map(|status| grpc::format_status(&status));
        warn!(resource = name, error, "lost the connection to a device plug-in");
        self.update_resource(&name, is_this_plugin, Resource::disconnect);
    }

    /// Applies `change` to the resource `name`, unless another plug-in has taken over that
    /// resource.
    fn update_resource(
        &self,
        name: &str,
        is_expected_plugin: impl Fn(&Connection) -> bool,
        change: impl FnOnce(&mut Resource),
    ) {
        self.state.send_if_modified(|state| {
            let Some(resource) = state.resources.get_mut(name) else { return false };
            let has_same_plugin = resource.plugin.as_deref().is_some_and(is_expected_plugin);
            if has_same_plugin {
                change(resource);
            }
            has_same_plugin
        });
    }
}

#[async_trait]
impl PluginHandler for DevicePlugins {
    async fn register(&self, plugin: &Plugin) -> anyhow::Result<()> {
        let socket = Layout::of(&self.data_dir).on_host(&plugin.endpoint);
        self.connect(&plugin.name, socket, &plugin.versions).await
    }

    fn deregister(&self, plugin: &Plugin) {
        let socket = Layout::of(&self.data_dir).on_host(&plugin.endpoint);
        self.update_resource(&plugin.name, |known| known.socket == socket, Resource::disconnect);
    }
}

/// Removes all sockets in `dir`, so that running plug-ins register again. Each plug-in watches
/// either its own socket or `kubelet.sock` for this purpose.
fn remove_sockets(dir: &Path) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    for entry in std::fs::read_dir(dir)?.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_socket()) {
            // Ignore errors, because the plug-in may have removed its socket first.
            let _ = std::fs::remove_file(entry.path());
        }
    }
    Ok(())
}

fn is_extended_resource_name(name: &str) -> bool {
    let is_reserved = name.contains("kubernetes.io/") || name.starts_with("requests.");
    name.contains('/') && !is_reserved && qualified_name(&format!("requests.{name}")).is_empty()
}
