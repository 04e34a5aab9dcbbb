//! Keeps public functions that released versions exported, so that other crates that call them
//! still compile. Skiff's own code does not use these functions.

use crate::cluster::{Cluster, PodInfo};
use crate::volumes::{Volumes, Wants};

impl Volumes {
    /// Returns what the pod's PersistentVolumeClaims require of a node. The error is the reason why
    /// no node can meet these requirements.
    pub fn wants<'a>(&'a self, pod: &PodInfo, cluster: &'a Cluster) -> Result<Wants<'a>, String> {
        self.node_requirements_of_pod_claims(pod, cluster.pods()).map_err(|error| error.to_string())
    }
}
