//! Keeps the state of the driver's volumes, which are directories that the driver bind-mounts. If
//! the CSI specification forbids a call in a volume's current state, the call is rejected and
//! recorded as a violation.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use tonic::Status;

use super::Fault;
use super::messages::{PublishRequest, StageRequest, VolumePathRequest};

/// The name of a node and the ID of a volume.
type NodeAndVolume = (String, String);

fn node_and_volume(node: &str, volume: &str) -> NodeAndVolume {
    (node.into(), volume.into())
}

#[derive(Default)]
pub(super) struct Storage {
    pub(super) dir: PathBuf,
    /// The injected faults, by method name and volume ID.
    pub(super) faults: BTreeMap<(String, String), Fault>,
    /// One line for each call so far, in the form `METHOD VOLUME NODE FAULT REQUEST`.
    pub(super) calls: Vec<String>,
    pub(super) violations: Vec<String>,
    pub(super) attached: BTreeSet<NodeAndVolume>,
    /// The staged volumes, by their staging path.
    pub(super) staged: BTreeMap<String, NodeAndVolume>,
    /// The published volumes, by their target path.
    pub(super) published: BTreeMap<String, NodeAndVolume>,
}

impl Storage {
    pub(super) fn attach(&mut self, node: &str, volume: &str) -> Result<(), Status> {
        let elsewhere = self.attached.iter().any(|(attached_node, attached_volume)| {
            attached_volume == volume && attached_node != node
        });
        self.require(!elsewhere, volume, "attached to two nodes")?;
        self.attached.insert(node_and_volume(node, volume));
        Ok(())
    }

    pub(super) fn detach(&mut self, node: &str, volume: &str) -> Result<(), Status> {
        let key = node_and_volume(node, volume);
        self.require(
            self.staged.values().all(|staged| *staged != key),
            volume,
            "detached while staged",
        )?;
        self.attached.remove(&key);
        Ok(())
    }

    pub(super) fn stage(&mut self, node: &str, call: &StageRequest) -> Result<(), Status> {
        let key = node_and_volume(node, &call.volume);
        let volume = &call.volume;
        self.require(self.attached.contains(&key), volume, "staged while detached")?;
        self.require(call.attachment.get("node") == Some(&key.0), volume, "no publish context")?;
        self.require(call.capability.is_some(), volume, "no capability")?;
        self.require(Path::new(&call.staging).is_dir(), volume, "no staging directory")?;
        if self.staged.insert(call.staging.clone(), key).is_none() {
            bind_mount(&self.dir.join(volume), &call.staging)?;
        }
        Ok(())
    }

    pub(super) fn unstage(&mut self, node: &str, call: &VolumePathRequest) -> Result<(), Status> {
        let in_use = self
            .published
            .values()
            .any(|published| *published == node_and_volume(node, &call.volume));
        self.require(!in_use, &call.volume, "unstaged while published")?;
        if self.staged.remove(&call.path).is_some() {
            unmount(&call.path);
        }
        Ok(())
    }

    pub(super) fn publish(&mut self, node: &str, call: &PublishRequest) -> Result<(), Status> {
        let key = node_and_volume(node, &call.volume);
        let volume = &call.volume;
        let target = Path::new(&call.target);
        let is_inline =
            call.context.get("csi.storage.k8s.io/ephemeral").is_some_and(|value| value == "true");
        if !is_inline && self.staged.get(&call.staging) != Some(&key) {
            // This is no violation if an injected fault made the driver falsely report that it had
            // staged the volume.
            let stage = format!("NodeStageVolume {volume} {node} Some(Lie)");
            let has_lied = self.calls.iter().any(|line| line.starts_with(&stage));
            self.require(has_lied, volume, "published before it is staged")?;
            return Err(Status::failed_precondition("not staged"));
        }
        self.require(target.parent().is_some_and(Path::is_dir), volume, "no parent of the target")?;
        if self.published.insert(call.target.clone(), key).is_some() {
            return Ok(());
        }
        if call.capability.as_ref().is_some_and(|capability| capability.block.is_some()) {
            // Linux reserves the major device number 60 for local use.
            let made = mknod(target, SFlag::S_IFBLK, Mode::S_IRWXU, makedev(60, 1));
            return Ok(made.map_err(std::io::Error::from)?);
        }
        Ok(bind_mount(&self.dir.join(volume), &call.target)?)
    }

    pub(super) fn unpublish(&mut self, call: &VolumePathRequest) -> Result<(), Status> {
        if self.published.remove(&call.path).is_some() {
            unmount(&call.path);
            fs::remove_dir(&call.path).or_else(|_| fs::remove_file(&call.path))?;
        }
        Ok(())
    }

    pub(super) fn require_mounted(&mut self, path: &str) -> Result<(), Status> {
        let is_known = self.published.contains_key(path) || self.staged.contains_key(path);
        self.require(is_known, path, "neither staged nor published")
    }

    /// Removes the mounts of the nodes whose names start with `node`.
    pub(super) fn lose_mounts(&mut self, node: &str) {
        for mounts in [&mut self.published, &mut self.staged] {
            mounts
                .iter()
                .filter(|(_, key)| key.0.starts_with(node))
                .for_each(|(path, _)| unmount(path));
            mounts.retain(|_, key| !key.0.starts_with(node));
        }
    }

    fn require(&mut self, condition: bool, volume: &str, violation: &str) -> Result<(), Status> {
        if condition {
            return Ok(());
        }
        self.violations.push(format!("{volume}: {violation}"));
        Err(Status::failed_precondition(violation))
    }
}

fn bind_mount(source: &Path, target: &str) -> std::io::Result<()> {
    fs::create_dir_all(source)?;
    fs::create_dir_all(target)?;
    Ok(mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

fn unmount(path: &str) {
    // Errors are ignored, because the path may be a block device instead of a mount point.
    let _ = umount2(path, MntFlags::MNT_DETACH);
}
