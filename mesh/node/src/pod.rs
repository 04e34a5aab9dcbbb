//! The mesh proxy's record of a pod on its own node.
//!
//! The record is based on the description that the agent sends, because the proxy may not have
//! received the pod from the API server yet.

use std::sync::Arc;

use parking_lot::RwLock;
use skiff_gateway_control::mesh::Table;
use skiff_gateway_dataplane::server::NotServed;
use skiff_gateway_dataplane::table::Policy;
use skiff_gateway_dataplane::table::policy::Guards;
use skiff_mesh_capture::{Guarded, PodInfo};
use skiff_mesh_identity::directory::{Directory, Workload};

/// The newest description of a pod on this node. All connections of the pod share it.
#[derive(Default)]
pub(crate) struct LocalPod(RwLock<LocalPodState>);

#[derive(Default)]
struct LocalPodState {
    /// The agent's description of the pod, or `None` after the agent has told the proxy to stop
    /// serving the pod.
    info: Option<Arc<PodInfo>>,
    workload: Arc<Workload>,
    has_ended: bool,
}

impl LocalPod {
    /// Stores the agent's latest description of the pod. Returns whether anything has changed.
    pub(crate) fn update(&self, info: &Arc<PodInfo>, has_ended: bool) -> bool {
        let state = &mut *self.0.write();
        let has_changed = state.info.as_ref() != Some(info) || state.has_ended != has_ended;
        if has_changed {
            let workload = Arc::new(workload_from_info(info));
            *state = LocalPodState { info: Some(info.clone()), workload, has_ended };
        }
        has_changed
    }

    /// Records that the agent has told the proxy to stop serving this pod. The pod has either left
    /// the mesh or terminated. To find out which, the pod is looked up in `directory`, the cache of
    /// the cluster's pods. Returns whether the pod's state has changed.
    pub(crate) fn mark_no_longer_served(&self, directory: &Directory) -> bool {
        let state = &mut *self.0.write();
        let workload = &state.workload;
        // A pod with the same name but another UID is a different pod.
        let in_directory = directory
            .pod(&workload.namespace, &workload.name)
            .filter(|pod| pod.uid == workload.uid);
        let has_ended = state.has_ended || in_directory.is_none();
        let is_member = in_directory.is_some_and(|pod| pod.is_member);
        let has_changed = state.has_ended != has_ended || workload.is_member != is_member;
        state.info = None;
        state.has_ended = has_ended;
        Arc::make_mut(&mut state.workload).is_member = is_member;
        has_changed
    }

    pub(crate) fn workload(&self) -> Arc<Workload> {
        self.0.read().workload.clone()
    }

    /// Returns the pod's description, or an error if the pod has terminated.
    ///
    /// The error makes the proxy close the pod's connections. They must close while the pod still
    /// has a network. Open connections would also keep the pod's network namespace and private key
    /// in memory.
    pub(crate) fn running_workload(&self) -> Result<Arc<Workload>, NotServed> {
        let state = self.0.read();
        if state.has_ended { Err(NotServed::PodEnded) } else { Ok(state.workload.clone()) }
    }

    /// Returns the policies that apply to a port of the pod. A pod that is leaving the mesh has
    /// none, because its clients are switching to plaintext.
    pub(crate) fn policies_for_port(&self, table: &Table, port: u16) -> Vec<Arc<Policy>> {
        let pod = self.workload();
        if pod.is_member { table.guards(&pod, port) } else { Vec::new() }
    }

    /// Returns the pod's ports that access rules restrict. Connections from before the pod joined
    /// the mesh bypass these rules. So the agent resets such connections to these ports.
    pub(crate) fn ports_with_access_rules(&self, table: &Table) -> Guarded {
        let restricts = |port| Guards(&self.policies_for_port(table, port)).restricts();
        // Find out whether access rules apply to the ports that no policy mentions. Use port 0 as
        // an example of such a port, because no policy can mention it.
        let by_default = restricts(0);
        let mut except = table.guarded_ports(&self.workload());
        except.retain(|port| restricts(*port) != by_default);
        Guarded { by_default, except }
    }
}

/// Converts the agent's description of a pod into a `Workload`. The result has the fields that
/// routes and policies use to select the pod.
fn workload_from_info(info: &PodInfo) -> Workload {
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

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_client::Change;

    use super::*;

    #[test]
    fn connections_outlast_a_membership_but_not_their_pod() {
        let pod = LocalPod::default();
        let directory = Directory::default();
        let info = Arc::new(PodInfo { uid: "1".into(), name: "db".into(), ..PodInfo::default() });
        let listed = |uid| Change::Put(json!({"metadata": {"name": "db", "uid": uid}}));
        directory.apply(Change::Listed([].into()));
        directory.apply(listed("1"));
        for _round in 0..2 {
            assert!(pod.update(&info, false) && !pod.update(&info, false));
            assert!(pod.running_workload().unwrap().is_member);
            assert!(
                pod.mark_no_longer_served(&directory) && !pod.mark_no_longer_served(&directory)
            );
            assert!(!pod.running_workload().unwrap().is_member);
        }
        directory.apply(listed("a namesake"));
        assert!(pod.mark_no_longer_served(&directory) && pod.running_workload().is_err());
    }
}
