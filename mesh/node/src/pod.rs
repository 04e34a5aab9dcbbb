//! A pod of this node, as its agent describes it. The directory may not know it yet.

use std::sync::Arc;

use parking_lot::RwLock;
use skiff_gateway::table::Policy;
use skiff_gateway::table::traffic::Guards;
use skiff_gateway_control::mesh::Table;
use skiff_mesh_capture::{Guarded, PodInfo};
use skiff_mesh_identity::directory::Workload;

/// The newest description of a pod, shared by all of its connections.
#[derive(Default)]
pub(crate) struct LocalPod(RwLock<(Arc<PodInfo>, Arc<Workload>)>);

impl LocalPod {
    /// Returns whether the description differs.
    pub(crate) fn update(&self, info: &Arc<PodInfo>) -> bool {
        let differs = self.0.read().0 != *info;
        if differs {
            *self.0.write() = (info.clone(), Arc::new(workload(info)));
        }
        differs
    }

    pub(crate) fn workload(&self) -> Arc<Workload> {
        self.0.read().1.clone()
    }

    /// The policies of a port. A leaving pod has none, because its clients turn to plain text.
    pub(crate) fn guards(&self, table: &Table, port: u16) -> Vec<Arc<Policy>> {
        let pod = self.workload();
        if pod.is_member { table.guards(&pod, port) } else { Vec::new() }
    }

    /// The ports on which connections from before the mesh must end.
    pub(crate) fn guarded(&self, table: &Table) -> Guarded {
        let restricts = |port| Guards(&self.guards(table, port)).restricts();
        // No policy names port 0, so it stands for all ports that none names.
        let by_default = restricts(0);
        let mut except = table.guarded_ports(&self.workload());
        except.retain(|port| restricts(*port) != by_default);
        Guarded { by_default, except }
    }
}

/// The fields by which routes and policies select a pod.
fn workload(info: &PodInfo) -> Workload {
    let PodInfo { uid, namespace, name, account, labels, mut ports, addresses, .. } = info.clone();
    ports.retain(|(name, _)| !name.is_empty());
    Workload {
        uid,
        namespace,
        name,
        account,
        labels: Arc::new(labels),
        addresses,
        ports,
        is_member: !info.is_leaving,
        ..Workload::default()
    }
}
