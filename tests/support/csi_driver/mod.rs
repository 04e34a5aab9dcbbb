//! A fake CSI driver for the nodes of a lab. It runs in the test's process, and shares no code with
//! the agent.
//!
//! The driver also does the work of the node registrar and the external attacher. It checks the
//! order of calls, and in each call it can hang, break the connection or report a false success.
//! Tests provision its volumes with [`CsiDriver::volume`].

mod messages;
mod node;
mod storage;

use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{Api, Patch, PatchParams};
use kube::config::Kubeconfig;
use kube::runtime::{WatchStreamExt, watcher};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::{Lab, client_of, eventually};
use storage::Storage;

const LIMIT: Duration = Duration::from_secs(60);

/// A fault that a test can inject into a call of the CSI driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The call waits until the test removes the fault with [`CsiDriver::heal`].
    Hang,
    /// The call does its work, but then breaks the connection instead of responding.
    Die,
    /// The call does nothing, but reports success with an empty response.
    Lie,
}

/// The fake CSI driver. Its mounts and volumes are removed when this value is dropped.
pub struct CsiDriver {
    runtime: Runtime,
    storage: watch::Sender<Storage>,
    nodes: BTreeMap<String, (PathBuf, JoinHandle<()>)>,
    lab_dir: PathBuf,
    dir: TempDir,
}

impl CsiDriver {
    /// The driver's name in CSIDriver, StorageClass and PersistentVolume objects.
    pub const NAME: &'static str = "csi.example.com";

    /// Creates the CSIDriver object and the StorageClass `csi`, and starts the attacher.
    pub fn install(lab: &Lab) -> Self {
        lab.apply(&[
            json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIDriver", "metadata": {"name": Self::NAME},
                "spec": {"podInfoOnMount": true, "tokenRequests": [{"audience": "vault"}],
                    "volumeLifecycleModes": ["Persistent", "Ephemeral"]}}),
            json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "csi"},
                "provisioner": Self::NAME, "allowVolumeExpansion": true}),
        ]);
        let dir = tempfile::Builder::new().prefix("skiff-csi-").tempdir().expect("a directory");
        let storage = watch::Sender::new(Storage { dir: dir.path().into(), ..Storage::default() });
        let runtime = Runtime::new().expect("a runtime");
        let mut config = Kubeconfig::read_from(lab.kubeconfig()).expect("the kubeconfig");
        let server =
            config.clusters.remove(0).cluster.and_then(|cluster| cluster.server).expect("a server");
        let attachments = Api::all(runtime.block_on(client_of(&lab.kubeconfig(), &server)));
        runtime.spawn(run_attacher(attachments, storage.clone()));
        Self { runtime, storage, nodes: BTreeMap::new(), lab_dir: lab.path(), dir }
    }

    /// Builds a `ReadWriteOnce` PersistentVolume and its claim for the namespace `default`. `name`
    /// is the name of both objects and also the volume's ID.
    pub fn volume(name: &str) -> [Value; 2] {
        let modes = ["ReadWriteOnce"];
        let size = json!({"storage": "1Mi"});
        [
            json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name},
                "spec": {"accessModes": modes, "capacity": size, "storageClassName": "csi",
                    "csi": {"driver": Self::NAME, "volumeHandle": name, "fsType": "ext4"}}}),
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
                "spec": {"accessModes": modes, "resources": {"requests": size},
                    "storageClassName": "csi", "volumeName": name}}),
        ]
    }

    /// Starts or restarts the driver on a node.
    pub fn start(&mut self, node: &str) {
        self.stop(node);
        let _entered = self.runtime.enter();
        let registry = self.lab_dir.join(node).join("agent/kubelet/plugins_registry");
        // Bind the socket through `/proc/self/fd`, because the full path may be too long for a Unix
        // socket address.
        let dir = std::fs::File::open(&registry).expect("the node's plug-in registry");
        let listener = UnixListener::bind(format!("/proc/self/fd/{}/csi.sock", dir.as_raw_fd()));
        let socket = registry.join("csi.sock");
        let service = node::NodeService {
            name: node.into(),
            socket: socket.clone(),
            storage: self.storage.clone(),
        };
        let task = tokio::spawn(service.serve(listener.expect("a socket")));
        self.nodes.insert(node.into(), (socket, task));
    }

    /// Stops the driver on a node. The driver's mounts are kept.
    pub fn stop(&mut self, node: &str) {
        if let Some((socket, task)) = self.nodes.remove(node) {
            task.abort();
            std::fs::remove_file(socket).expect("its socket");
        }
    }

    /// Removes the driver's mounts on a node, as a power cut would.
    pub fn lose_mounts(&self, node: &str) {
        self.storage.send_modify(|storage| storage.lose_mounts(node));
    }

    /// Injects a fault into the calls of `method` for one volume. If the method takes no volume,
    /// pass `""` as the volume.
    pub fn inject(&self, method: &str, volume: &str, fault: Fault) {
        self.storage.send_modify(|storage| {
            storage.faults.extend([((method.into(), volume.into()), fault)])
        });
    }

    /// Removes all injected faults.
    pub fn heal(&self) {
        self.storage.send_modify(|storage| storage.faults.clear());
    }

    /// Returns the directory that contains a volume's data.
    pub fn data(&self, volume: &str) -> PathBuf {
        self.dir.path().join(volume)
    }

    /// Returns the recorded calls that contain `text`. Each call is a line of the form
    /// `METHOD VOLUME NODE FAULT REQUEST`.
    pub fn calls(&self, text: &str) -> Vec<String> {
        self.storage.borrow().calls.iter().filter(|call| call.contains(text)).cloned().collect()
    }

    /// Waits until a recorded call contains `text`, and returns the latest such call.
    #[track_caller]
    pub fn called(&self, text: &str) -> String {
        eventually(text, LIMIT, || self.calls(text).pop().ok_or_else(|| "no such call".to_owned()))
    }

    /// Waits until no volume is in use. Panics if a call was out of order.
    #[track_caller]
    pub fn assert_released(&self) {
        eventually("all volumes are released", LIMIT, || {
            let storage = self.storage.borrow();
            let Storage { violations, attached, staged, published, .. } = &*storage;
            assert!(violations.is_empty(), "{violations:#?}");
            let is_idle = attached.is_empty() && staged.is_empty() && published.is_empty();
            is_idle.then_some(()).ok_or_else(|| format!("{attached:?} {staged:?} {published:?}"))
        });
    }
}

impl Drop for CsiDriver {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.calls("Volume").iter().for_each(|call| eprintln!("{call:.70}"));
            eprintln!("violations: {:#?}", self.storage.borrow().violations);
        }
        for (socket, task) in self.nodes.values() {
            task.abort();
            let _ = std::fs::remove_file(socket);
        }
        self.lose_mounts("");
    }
}

/// Watches VolumeAttachments, and attaches or detaches volumes as they request.
async fn run_attacher(api: Api<VolumeAttachment>, storage: watch::Sender<Storage>) {
    let mut changes = watcher(api.clone(), watcher::Config::default())
        .default_backoff()
        .applied_objects()
        .boxed();
    while let Some(change) = changes.next().await {
        let Ok(VolumeAttachment { metadata, spec, status }) = change else { continue };
        let name = metadata.name.unwrap_or_default();
        let node = spec.node_name;
        let volume = spec.source.persistent_volume_name.unwrap_or_default();
        let finalizers = |all: &[&str]| Patch::Merge(json!({"metadata": {"finalizers": all}}));
        let params = PatchParams::default();
        // Each patch causes the watch event that triggers the next step. Errors are ignored,
        // because a patch fails only if the object was deleted.
        if metadata.deletion_timestamp.is_some() {
            if storage.send_if_modified(|storage| storage.detach(&node, &volume).is_ok()) {
                let _ = api.patch(&name, &params, &finalizers(&[])).await;
            }
        } else if metadata.finalizers.is_none() {
            let _ = api.patch(&name, &params, &finalizers(&["example.com/attacher"])).await;
        } else if !status.is_some_and(|status| status.attached)
            && storage.send_if_modified(|storage| storage.attach(&node, &volume).is_ok())
        {
            let status =
                json!({"status": {"attached": true, "attachmentMetadata": {"node": node}}});
            let _ = api.patch_status(&name, &params, &Patch::Merge(status)).await;
        }
    }
}
