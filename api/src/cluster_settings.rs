//! The cluster-wide settings that every node needs: the address ranges, the DNS settings and the
//! addresses of the masters.
//!
//! The leader publishes these settings in the ConfigMap `kube-public/skiff-cluster`, which nodes
//! may read.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use skiff_util::ip::Cidrs;

/// The namespace of the ConfigMap that contains the cluster settings.
pub const NAMESPACE: &str = "kube-public";
/// The name of the ConfigMap that contains the cluster settings. A Role and a RoleBinding allow
/// nodes to read this ConfigMap, and they use this name too.
pub const NAME: &str = "skiff-cluster";
/// The key under which the ConfigMap stores the cluster settings as JSON.
pub const KEY: &str = "cluster.json";

/// The settings that all machines of a cluster share.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterSettings {
    /// The IP address ranges for the addresses of pods.
    pub cluster_cidr: Cidrs,
    /// The IP address ranges for the cluster IPs of Services.
    pub service_cidr: Cidrs,
    /// The IP address of the cluster's DNS server.
    pub cluster_dns: IpAddr,
    /// The DNS domain at the end of Service names, such as `cluster.local`.
    pub cluster_domain: String,
    /// Addresses of the masters.
    #[serde(default)]
    pub masters: Vec<SocketAddr>,
}

impl ClusterSettings {
    /// Reads the settings from their ConfigMap.
    pub fn parse(map: &ConfigMap) -> serde_json::Result<Self> {
        let missing = || format!("the ConfigMap {NAMESPACE}/{NAME} has no key {KEY}");
        let text = map.data.as_ref().and_then(|data| data.get(KEY));
        serde_json::from_str(text.ok_or_else(|| serde::de::Error::custom(missing()))?)
    }
}
