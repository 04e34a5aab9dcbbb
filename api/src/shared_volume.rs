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
/// Annotation of a Node that contains the random ID of the controller from which the node accepts
/// an [`Assignment`].
///
/// Keys alone cannot identify the sender, because a master that was restored on another machine
/// also has the cluster's keys. But such a master writes its ID to a different store, so the node
/// never sees that ID.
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
    /// its home node has responded.
    pub used: BTreeMap<String, Used>,
}

/// The information that a home node needs to serve one shared volume.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Held {
    /// The PersistentVolume object of the shared volume.
    pub volume: PersistentVolume,
    /// The nodes whose pods use the volume, by node name.
    pub clients: BTreeMap<String, Client>,
}

/// A node that runs a pod which uses a shared volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Client {
    /// The client has the volume on its own disk, because it is the home node or a node of the same
    /// lab.
    SameDisk,
    /// The client is another machine. It has confirmed that it blocks its pods from connecting
    /// directly to the NFS server.
    Guarded(IpAddr),
    /// The client is another machine, which has not confirmed that it blocks its pods from the NFS
    /// server. An existing NFS export for this client is kept, but no new export is created.
    Unconfirmed(IpAddr),
}

/// The information that a node needs to mount one shared volume for its pods.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Used {
    /// The name of the home node, which stores the volume's files.
    pub home: String,
    /// The home node's response, which says how this node can reach the volume.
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

/// A home node's response to an [`Assignment`], which says how each client can reach each volume.
/// The outer key is the volume's name, and the inner key is the client node's name.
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
