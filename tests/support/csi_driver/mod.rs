//! A CSI driver in the test's process, for the nodes of a lab. It shares no code with the agent.
//!
//! It plays the registrar and the attacher too, checks the order of calls, and can hang, die or
//! lie in each. Tests provision its volumes by [`CsiDriver::volume`].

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

/// A fault of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Waits until the driver is healed.
    Hang,
    /// Does the work, and breaks the connection in place of an answer.
    Die,
    /// Does nothing, and reports success with an empty answer.
    Lie,
}

/// The driver. It removes its mounts and volumes when dropped.
pub struct CsiDriver {
    runtime: Runtime,
    storage: watch::Sender<Storage>,
    nodes: BTreeMap<String, (PathBuf, JoinHandle<()>)>,
    lab_dir: PathBuf,
    dir: TempDir,
}

impl CsiDriver {
    /// Its name in the API.
    pub const NAME: &'static str = "csi.example.com";

    /// Creates the CSIDriver and its class `csi`, and starts the attacher.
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

    /// A `ReadWriteOnce` volume and its claim in `default`, both named like the volume's id.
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

    /// Starts or restarts it on a node.
    pub fn start(&mut self, node: &str) {
        self.stop(node);
        let _entered = self.runtime.enter();
        let registry = self.lab_dir.join(node).join("agent/kubelet/plugins_registry");
        // The whole path may be too long for a socket's address.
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

    /// Stops it on a node. Its mounts stay.
    pub fn stop(&mut self, node: &str) {
        if let Some((socket, task)) = self.nodes.remove(node) {
            task.abort();
            std::fs::remove_file(socket).expect("its socket");
        }
    }

    /// Removes a node's mounts, as a power cut does.
    pub fn lose_mounts(&self, node: &str) {
        self.storage.send_modify(|storage| storage.lose_mounts(node));
    }

    /// Gives a method a fault for one volume; `""` for a method without a volume.
    pub fn inject(&self, method: &str, volume: &str, fault: Fault) {
        self.storage.send_modify(|storage| {
            storage.faults.extend([((method.into(), volume.into()), fault)])
        });
    }

    /// Ends all faults.
    pub fn heal(&self) {
        self.storage.send_modify(|storage| storage.faults.clear());
    }

    /// The directory with a volume's data.
    pub fn data(&self, volume: &str) -> PathBuf {
        self.dir.path().join(volume)
    }

    /// The calls that contain a text, each as `METHOD VOLUME NODE FAULT REQUEST`.
    pub fn calls(&self, text: &str) -> Vec<String> {
        self.storage.borrow().calls.iter().filter(|call| call.contains(text)).cloned().collect()
    }

    /// Waits for one of [`Self::calls`], and returns the latest.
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

/// Attaches and detaches as VolumeAttachments ask.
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
        // Each write causes the event for the next step, and fails only if the object is gone.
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
