//! The protobuf messages of CSI's node service and of the kubelet's plug-in registration. The field
//! numbers are those of the specifications. Where a nested message has the type `i64`, it stands
//! for a message whose first field is a number.

use std::collections::BTreeMap;

use prost::Message;

#[derive(Message)]
pub(super) struct PluginInfo {
    #[prost(string, tag = "1")]
    pub(super) kind: String,
    #[prost(string, tag = "2")]
    pub(super) name: String,
    #[prost(string, tag = "3")]
    pub(super) endpoint: String,
    #[prost(string, repeated, tag = "4")]
    pub(super) versions: Vec<String>,
}

#[derive(Message)]
pub(super) struct NodeInfo {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(int64, tag = "2")]
    pub(super) max_volumes: i64,
    #[prost(message, optional, tag = "3")]
    pub(super) topology: Option<Topology>,
}

#[derive(Message)]
pub(super) struct Topology {
    #[prost(btree_map = "string, string", tag = "1")]
    pub(super) segments: BTreeMap<String, String>,
}

#[derive(Message)]
pub(super) struct Capabilities {
    #[prost(message, repeated, tag = "1")]
    pub(super) all: Vec<NodeCapability>,
}

#[derive(Message)]
pub(super) struct NodeCapability {
    #[prost(message, optional, tag = "1")]
    pub(super) rpc: Option<i64>,
}

#[derive(Message)]
pub(super) struct Capability {
    #[prost(message, optional, tag = "1")]
    pub(super) block: Option<()>,
    #[prost(message, optional, tag = "2")]
    pub(super) mount: Option<Mount>,
    #[prost(message, optional, tag = "3")]
    pub(super) mode: Option<i64>,
}

#[derive(Message)]
pub(super) struct Mount {
    #[prost(string, tag = "1")]
    pub(super) fs_type: String,
    #[prost(string, repeated, tag = "2")]
    pub(super) flags: Vec<String>,
}

#[derive(Message)]
pub(super) struct StageRequest {
    #[prost(string, tag = "1")]
    pub(super) volume: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub(super) attachment: BTreeMap<String, String>,
    #[prost(string, tag = "3")]
    pub(super) staging: String,
    #[prost(message, optional, tag = "4")]
    pub(super) capability: Option<Capability>,
    #[prost(btree_map = "string, string", tag = "5")]
    pub(super) secrets: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "6")]
    pub(super) context: BTreeMap<String, String>,
}

#[derive(Message)]
pub(super) struct PublishRequest {
    #[prost(string, tag = "1")]
    pub(super) volume: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub(super) attachment: BTreeMap<String, String>,
    #[prost(string, tag = "3")]
    pub(super) staging: String,
    #[prost(string, tag = "4")]
    pub(super) target: String,
    #[prost(message, optional, tag = "5")]
    pub(super) capability: Option<Capability>,
    #[prost(bool, tag = "6")]
    pub(super) read_only: bool,
    #[prost(btree_map = "string, string", tag = "7")]
    pub(super) secrets: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "8")]
    pub(super) context: BTreeMap<String, String>,
}

/// The request to unstage or unpublish a volume, or to get its statistics.
#[derive(Message)]
pub(super) struct VolumePathRequest {
    #[prost(string, tag = "1")]
    pub(super) volume: String,
    #[prost(string, tag = "2")]
    pub(super) path: String,
}

#[derive(Message)]
pub(super) struct ExpandRequest {
    #[prost(string, tag = "1")]
    pub(super) volume: String,
    #[prost(string, tag = "2")]
    pub(super) path: String,
    #[prost(message, optional, tag = "3")]
    pub(super) bytes: Option<i64>,
}

#[derive(Message)]
pub(super) struct VolumeStats {
    #[prost(message, repeated, tag = "1")]
    pub(super) usage: Vec<VolumeUsage>,
}

#[derive(Message)]
pub(super) struct VolumeUsage {
    #[prost(int64, tag = "1")]
    pub(super) available: i64,
    #[prost(int64, tag = "2")]
    pub(super) total: i64,
    #[prost(int64, tag = "3")]
    pub(super) used: i64,
    #[prost(int64, tag = "4")]
    pub(super) unit: i64,
}
