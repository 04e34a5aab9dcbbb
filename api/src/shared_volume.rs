//! The requests and responses that controllers and agents exchange about volumes of the
//! StorageClass `shared`.
//!
//! | request to an agent | body | response |
//! |---|---|---|
//! | `PUT /sharedVolumes?sender=ID` | [`Assignment`] | [`Report`] |
//! | `PUT /nasDirectories` | [`NasDirectory`] | |

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};

/// The TCP port of NFS. NFS version 4 needs no other port.
pub const NFS_PORT: u16 = 2049;
/// The file that lists a node's NFS exports. The file exists only while the node exports a volume.
pub const EXPORTS_FILE: &str = "/etc/exports.d/skiff.exports";
/// Annotation of a Node with the random ID of a controller. Only that controller may tell the node
/// which shared volumes to serve and mount (an [`Assignment`]).
///
/// The cluster's keys are not enough to identify the controller, because a master that was restored
/// on another machine has them too. That master writes its ID to its own store, so the node never
/// sees it.
pub const SENDER: &str = "skiff.dev/assignments-from";
/// Annotation of a Node that contains the real path of the node's volume directory, as it appears
/// in NFS exports. The annotation is set only if the configured path goes through a symbolic link.
pub const EXPORTED_DIR: &str = "skiff.dev/exported-volumes";

/// Tells a node which shared volumes it must serve, and how it reaches the shared volumes that its
/// pods use. Each assignment completely replaces the previous assignment.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Assignment {
    /// The addresses of the nodes that store shared volumes, by node name. The map is empty if the
    /// cluster has only one machine.
    pub servers: BTreeMap<String, IpAddr>,
    /// The shared volumes that this node stores and that pods currently use, by volume name.
    pub held: BTreeMap<String, Held>,
    /// The shared volumes that this node's pods use, by volume name. A volume is listed only after
    /// its home node has said how to reach it. The home node stores the volume's files.
    pub used: BTreeMap<String, Used>,
}

/// A shared volume whose files a node stores (holds). The node needs this information to serve the
/// volume to other nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Held {
    /// The PersistentVolume object of the shared volume.
    pub volume: PersistentVolume,
    /// The nodes whose pods use the volume, by node name.
    pub clients: BTreeMap<String, Client>,
}

/// A client of a shared volume. A node is a client if one of its pods uses the volume. The variant
/// says whether the client may reach the volume's files directly or over NFS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Client {
    /// The client node finds the volume's files on its own disk. Either it is the node that stores
    /// the volume, or both nodes are simulated on the same computer.
    SameDisk,
    /// The client is another machine. It has confirmed that it blocks direct connections from its
    /// pods to the NFS server.
    Guarded(IpAddr),
    /// The client is another machine, which has not confirmed that it blocks its pods from the NFS
    /// server. An existing NFS export for this client is kept, but no new export is created.
    Unconfirmed(IpAddr),
}

/// A shared volume that a node's pods use. The node needs this information to mount the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Used {
    /// The name of the home node, which stores the volume's files.
    pub home: String,
    /// How this node can reach the volume, as reported by the node that stores the volume's files.
    pub access: Access,
}

/// Describes how a node can reach a shared volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    /// The volume is this directory on the node's own disk.
    Directory(String),
    /// The volume is reached over NFS, at this server address and path.
    Nfs(IpAddr, String),
    /// The node cannot use the volume. The string gives the reason.
    Refused(String),
}

/// The response to an [`Assignment`] from a node that stores shared volumes. It says how each
/// client node can reach each volume. The outer key is the volume's name, and the inner key is the
/// client node's name.
pub type Report = BTreeMap<String, BTreeMap<String, Access>>;

/// The desired state of a volume's directory on a NAS.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NasDirectory {
    /// The PersistentVolume, whose `spec.nfs` specifies the directory.
    pub volume: PersistentVolume,
    /// If `true`, the agent creates the directory. If `false`, the agent deletes the directory and
    /// its content.
    pub exists: bool,
}
