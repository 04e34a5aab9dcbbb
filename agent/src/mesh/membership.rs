//! Runs the background task that redirects a pod's connections to the mesh proxy. Reports the pod's
//! phase in the mesh to the task that manages the pod: joining, joined or leaving.

use std::io;
use std::net::IpAddr;

use futures::FutureExt;
use k8s_openapi::api::core::v1::Pod;
use skiff_api::mesh::is_member;
use skiff_api::pod::{all_containers, spec, uid};
use skiff_mesh_capture::{Desired, Member, Namespace, Phase, PodInfo};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::Mesh;
use super::dial::MemberRegistration;
use crate::add_on::WakeWorker;

/// Keeps one pod sandbox connected to the service mesh. It is created when the pod first should
/// join the mesh. Dropping it stops its background task, but leaves the firewall rules in the
/// sandbox. These rules redirect the pod's connections to the mesh proxy.
pub(crate) struct MeshMembership {
    pid: i32,
    desired_tx: watch::Sender<Desired>,
    phase_rx: watch::Receiver<Option<Phase>>,
    _registration: MemberRegistration,
    _task: AbortOnDropHandle<()>,
}

impl MeshMembership {
    /// Starts the task that makes a pod's sandbox join or leave the mesh. `pid` is the sandbox's
    /// process. Calls `wake` whenever the sandbox reaches another phase, such as joining or
    /// leaving.
    pub(crate) fn start(
        mesh: &Mesh,
        pod: &Pod,
        pid: i32,
        addresses: &[IpAddr],
        wake: WakeWorker,
    ) -> io::Result<Self> {
        mesh.activate_mesh_on_node();
        let namespace = Namespace::open(format!("/proc/{pid}/ns/net").as_ref())?;
        let (desired_tx, desired_rx) =
            watch::channel(desired_mesh_membership(mesh, pod, addresses.to_vec()));
        let (phase_tx, phase_rx) = watch::channel(None);
        let on_phase = move |phase| {
            if phase_tx.send_if_modified(|known| known.replace(phase) != *known) {
                wake();
            }
        };
        let member = Member::new(mesh.hub.clone(), namespace.clone());
        let task = tokio::spawn(async move { member.run(desired_rx, &on_phase).await }.boxed());
        let _registration = MemberRegistration::new(addresses, namespace, phase_rx.clone());
        Ok(Self { pid, desired_tx, phase_rx, _registration, _task: AbortOnDropHandle::new(task) })
    }

    pub(crate) fn is_for_sandbox(&self, pid: i32, addresses: &[IpAddr]) -> bool {
        self.pid == pid && self.desired_tx.borrow().info.addresses == addresses
    }

    pub(crate) fn update(&self, mesh: &Mesh, pod: &Pod) {
        self.desired_tx.send_if_modified(|known| {
            let new = desired_mesh_membership(mesh, pod, known.info.addresses.clone());
            std::mem::replace(known, new) != *known
        });
    }

    /// Returns whether the pod is outside the mesh, joining it, a member, or leaving it. Returns
    /// `None` until the pod's sandbox has been inspected for the first time.
    pub(crate) fn phase(&self) -> Option<Phase> {
        self.phase_rx.borrow().clone()
    }
}

fn desired_mesh_membership(mesh: &Mesh, pod: &Pod, addresses: Vec<IpAddr>) -> Desired {
    let meta = &pod.metadata;
    let containers = all_containers(pod);
    let owner = meta.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
    let ports = containers
        .iter()
        .flat_map(|container| container.ports.iter().flatten())
        .filter(|port| matches!(port.protocol.as_deref(), None | Some("TCP")))
        .filter_map(|port| {
            Some((port.name.clone().unwrap_or_default(), port.container_port.try_into().ok()?))
        });
    let info = PodInfo {
        uid: uid(pod).to_owned(),
        namespace: super::namespace(pod).to_owned(),
        name: meta.name.clone().unwrap_or_default(),
        account: spec(pod).service_account_name.clone().unwrap_or_default(),
        labels: meta.labels.clone().unwrap_or_default(),
        owner: owner.map(|owner| (owner.kind.clone(), owner.name.clone())),
        ports: ports.collect(),
        addresses,
        ..PodInfo::default()
    };
    Desired { info, is_wanted: mesh.should_be_mesh_member(pod), is_announced: is_member(pod) }
}
