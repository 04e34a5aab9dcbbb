//! Messages about volumes of the class `shared`, between the controllers and agents.
//!
//! | request to an agent | body | answer |
//! |---|---|---|
//! | `PUT /sharedVolumes?sender=ID` | [`Assignment`] | [`Report`] |
//! | `PUT /nasDirectories` | [`NasDirectory`] | |

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};

/// The TCP port of NFS. Version 4 needs no other.
pub const NFS_PORT: u16 = 2049;
/// The file of a node's exports. It exists only while there are some.
pub const EXPORTS_FILE: &str = "/etc/exports.d/skiff.exports";
/// Annotation of a Node: the random id of the controller that may send it assignments. A master
/// that was restored elsewhere has the cluster's keys, but writes its id to another store.
pub const SENDER: &str = "skiff.dev/assignments-from";
/// Annotation of a Node whose directory of volumes is behind a link: the path in its exports.
pub const EXPORTED_DIR: &str = "skiff.dev/exported-volumes";

/// A node's whole part in shared volumes. It replaces the previous one.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Assignment {
    /// The nodes that hold shared volumes, by name. Empty in a cluster of one machine.
    pub servers: BTreeMap<String, IpAddr>,
    /// The volumes on this node that pods use, by name.
    pub held: BTreeMap<String, Held>,
    /// The volumes of this node's pods, by name, as far as their homes have answered.
    pub used: BTreeMap<String, Used>,
}

/// A volume, as its home sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Held {
    /// The object.
    pub volume: PersistentVolume,
    /// The nodes of its pods, by name.
    pub clients: BTreeMap<String, Client>,
}

/// A node that runs a pod of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Client {
    /// The home itself, or a node of the same lab.
    SameDisk,
    /// Another machine, which has confirmed that it keeps its pods from the NFS server.
    Guarded(IpAddr),
    /// Another machine. It keeps an export that it has, but gets no new one.
    Unconfirmed(IpAddr),
}

/// A volume, as the node of a pod sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Used {
    /// The node that holds it.
    pub home: String,
    /// That node's answer.
    pub access: Access,
}

/// A node's way to a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    /// A directory on its own disk.
    Directory(String),
    /// An NFS server, and the path there.
    Nfs(IpAddr, String),
    /// None, for this reason.
    Refused(String),
}

/// The access to the volumes that a node holds, by volume and client.
pub type Report = BTreeMap<String, BTreeMap<String, Access>>;

/// The desired state of a volume's directory on a NAS.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NasDirectory {
    /// The object, whose `spec.nfs` names the directory.
    pub volume: PersistentVolume,
    /// Whether to create the directory, or to delete it with its content.
    pub exists: bool,
}
