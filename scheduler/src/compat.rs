//! Names that released versions exported. Skiff's own code does not use them.

use crate::cluster::{Cluster, PodInfo};
use crate::volumes::{Volumes, Wants};

impl Volumes {
    /// Returns the requirements of the pod's claims, or the reason why no node can meet them.
    pub fn wants<'a>(&'a self, pod: &PodInfo, cluster: &'a Cluster) -> Result<Wants<'a>, String> {
        self.claim_requirements_among(pod, cluster.pods()).map_err(|error| error.to_string())
    }
}
