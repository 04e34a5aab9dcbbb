//! The protobuf messages of the CSI service `csi.v1.Node`, with only the fields that the agent
//! uses. The fields of each message are numbered in their order here, starting at 1.

pub(super) type StringMap = std::collections::BTreeMap<String, String>;

/// An optional capability of a CSI driver. The CSI specification calls this enum
/// `NodeServiceCapability.RPC.Type`.
#[derive(Debug, Clone, Copy)]
pub(super) enum NodeFeature {
    Stage = 1,
    Stats = 2,
    Expand = 3,
    SingleNodeMultiWriter = 5,
    MountGroup = 6,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum AccessMode {
    SingleNodeWriter = 1,
    MultiNodeReaderOnly = 3,
    MultiNodeMultiWriter = 5,
    SingleNodeSingleWriter = 6,
    SingleNodeMultiWriter = 7,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum UsageUnit {
    Bytes = 1,
    Inodes = 2,
}

/// The CSI message `NodeGetInfoResponse`, in which a driver describes this node.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct NodeInfo {
    #[prost(string)]
    pub(super) node_id: String,
    #[prost(int64)]
    pub(super) max_volumes_per_node: i64,
    #[prost(message, optional)]
    pub(super) accessible_topology: Option<Topology>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Topology {
    #[prost(btree_map = "string, string")]
    pub(super) segments: StringMap,
}

/// The CSI message `NodeGetCapabilitiesResponse`, which lists a driver's optional capabilities.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct CapabilitiesResponse {
    #[prost(message, repeated)]
    pub(super) capabilities: Vec<NodeServiceCapability>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct NodeServiceCapability {
    #[prost(message, optional)]
    pub(super) rpc: Option<EnumMessage>,
}

/// A CSI message whose only field is an enum value. It stands for both `NodeServiceCapability.RPC`
/// and `VolumeCapability.AccessMode`.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct EnumMessage {
    #[prost(int32)]
    pub(super) value: i32,
}

/// Tells a driver how the volume will be accessed. Exactly one of the fields `block` and `mount` is
/// set.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct VolumeCapability {
    #[prost(message, optional)]
    pub(super) block: Option<()>,
    #[prost(message, optional)]
    pub(super) mount: Option<FileSystemMountOptions>,
    #[prost(message, optional)]
    pub(super) access_mode: Option<EnumMessage>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct FileSystemMountOptions {
    #[prost(string)]
    pub(super) fs_type: String,
    #[prost(string, repeated)]
    pub(super) mount_flags: Vec<String>,
    #[prost(string)]
    pub(super) volume_mount_group: String,
}

/// The CSI message `NodeStageVolumeRequest`, which asks a driver to mount a volume once for the
/// whole node.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StageVolumeRequest {
    #[prost(string)]
    pub(super) volume_id: String,
    #[prost(btree_map = "string, string")]
    pub(super) publish_context: StringMap,
    #[prost(string)]
    pub(super) staging_target_path: String,
    #[prost(message, optional)]
    pub(super) volume_capability: Option<VolumeCapability>,
    #[prost(btree_map = "string, string")]
    pub(super) secrets: StringMap,
    #[prost(btree_map = "string, string")]
    pub(super) volume_context: StringMap,
}

/// The CSI message `NodePublishVolumeRequest`, which asks a driver to mount a volume for one pod.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PublishVolumeRequest {
    #[prost(string)]
    pub(super) volume_id: String,
    #[prost(btree_map = "string, string")]
    pub(super) publish_context: StringMap,
    #[prost(string)]
    pub(super) staging_target_path: String,
    #[prost(string)]
    pub(super) target_path: String,
    #[prost(message, optional)]
    pub(super) volume_capability: Option<VolumeCapability>,
    #[prost(bool)]
    pub(super) readonly: bool,
    #[prost(btree_map = "string, string")]
    pub(super) secrets: StringMap,
    #[prost(btree_map = "string, string")]
    pub(super) volume_context: StringMap,
}

/// The request for the CSI calls `NodeUnpublishVolume`, `NodeUnstageVolume` and
/// `NodeGetVolumeStats`. All three take a volume ID and a path.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct VolumePathRequest {
    #[prost(string)]
    pub(super) volume_id: String,
    #[prost(string)]
    pub(super) path: String,
}

/// The CSI message `NodeExpandVolumeRequest`, which asks a driver to expand a volume on the node.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ExpandVolumeRequest {
    #[prost(string)]
    pub(super) volume_id: String,
    #[prost(string)]
    pub(super) volume_path: String,
    #[prost(message, optional)]
    pub(super) capacity_range: Option<CapacityRange>,
    #[prost(string)]
    pub(super) staging_target_path: String,
    #[prost(message, optional)]
    pub(super) volume_capability: Option<VolumeCapability>,
    #[prost(btree_map = "string, string")]
    pub(super) secrets: StringMap,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct CapacityRange {
    #[prost(int64)]
    pub(super) required_bytes: i64,
}

/// The CSI message `NodeGetVolumeStatsResponse`, which reports a volume's usage of bytes and
/// inodes.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct VolumeStatsResponse {
    #[prost(message, repeated)]
    pub(super) usage: Vec<VolumeUsage>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct VolumeUsage {
    #[prost(int64)]
    pub(super) available: i64,
    #[prost(int64)]
    pub(super) total: i64,
    #[prost(int64)]
    pub(super) used: i64,
    #[prost(int32)]
    pub(super) unit: i32,
}
