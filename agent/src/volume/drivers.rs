//! Sets volumes up and tears them down through their [`Driver`].
//!
//! For each volume, the agent saves on disk which driver has set the volume up, and at which path
//! (see [`Record`]). A volume is *intact* if it is still at that path. A pod whose volume is intact
//! never waits for the driver or the API server.
//!
//! So after a restart of the agent, a running pod continues at once with the saved path, and the
//! driver is called later. After a reboot of the machine, no volume is intact.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Volume};
use parking_lot::Mutex;
use skiff_api::messages::DRIVER;
use skiff_api::pod::{spec, uid};
use skiff_api::volume::claim_name;
use skiff_api::{account, mount_options};
use tokio::sync::watch;

use super::driver::{
    Driver, MountedVolume, SetUpRequest, StorageUsage, UnlimitedClaim, UnlimitedClaims,
    VolumeSource,
};
use super::nfs::NfsDriver;
use super::on_node::{NodeLocalDriver, is_block_device};
use super::overfilled::ClaimSizes;
use super::ownership::{FsGroupChangePolicy, apply_fs_group_by_policy};
use super::record::{self, Ready, Record};
use super::{Lookup, Prepared, VolumeError, Volumes, data_dir_of, marks, mounts};
use crate::boot::boot_id;
use crate::error::describe;
use crate::metrics::operations::record_storage_call;
use crate::selinux;

/// The annotation of a PersistentVolume that specifies a supplementary group for the pods that use
/// the volume.
const GROUP_ANNOTATION: &str = "pv.beta.kubernetes.io/gid";

/// The time of each volume's next set-up, by pod UID and volume name. A volume without an entry
/// must be set up now.
type NextSetUpTimes = HashMap<(String, String), Timestamp>;

/// The volume drivers of a node.
pub(crate) struct Drivers {
    registered: Mutex<Vec<Arc<dyn Driver>>>,
    next_set_ups: Mutex<NextSetUpTimes>,
    unlimited_claims: watch::Sender<UnlimitedClaims>,
    pub(crate) claim_sizes: ClaimSizes,
}

impl Default for Drivers {
    fn default() -> Self {
        let registered: Vec<Arc<dyn Driver>> = vec![Arc::new(NfsDriver), Arc::new(NodeLocalDriver)];
        Self {
            registered: Mutex::new(registered),
            next_set_ups: Mutex::default(),
            unlimited_claims: watch::Sender::default(),
            claim_sizes: ClaimSizes::default(),
        }
    }
}

/// A volume that a pod needs, with the pod's data for preparing the volume.
#[derive(Clone, Copy)]
pub(super) struct WantedVolume<'a> {
    pub(super) pod: &'a Pod,
    pub(super) volume: &'a Volume,
    pub(super) pod_dir: &'a Path,
    pub(super) lookup: &'a dyn Lookup,
}

impl Drivers {
    /// Adds a driver. It takes precedence over the drivers that were added earlier.
    pub(crate) fn register(&self, driver: Arc<dyn Driver>) {
        self.registered.lock().insert(0, driver);
    }

    /// Forgets when the next set-up of each volume of the pod `uid` is due. The next time the pod's
    /// volumes are prepared, the drivers therefore set them up again.
    pub(crate) fn mark_volumes_outdated(&self, uid: &str) {
        self.next_set_ups.lock().retain(|(pod, _), _| pod != uid);
    }

    /// Prepares one volume, and calls its driver if a set-up is due. `is_known` is true if the pod
    /// worker has prepared this volume before.
    ///
    /// The time of the next set-up is stored in `volumes`. If the set-up fails but the volume is
    /// still usable, the function succeeds, and stores the error in `volumes`.
    pub(super) async fn prepare(
        &self,
        wanted: WantedVolume<'_>,
        is_known: bool,
        volumes: &mut Volumes,
    ) -> Result<Prepared, VolumeError> {
        let name = &wanted.volume.name;
        let failed = |message| VolumeError::Mount { volume: name.clone(), message };
        let mut records =
            Record::read_all(wanted.pod_dir).map_err(|error| failed(error.to_string()))?;
        let mut existing_record = records.iter_mut().find(|record| record.volume == *name);
        if let Some(record) = &mut existing_record {
            forget_set_up_if_files_lost(record, wanted.pod_dir)
                .await
                .map_err(|error| failed(error.to_string()))?;
        }
        let intact_volume = match existing_record {
            Some(Record { ready: Some(ready), .. }) => {
                ready.is_volume_still_set_up().await.then(|| ready.to_prepared_volume())
            }
            Some(_) => None,
            // No file describes a driver's set-up of this volume. The volume of an adopted pod may
            // still be set up, and be marked only by a symbolic link to the volume. Look for that
            // link.
            None => match super::find_previously_prepared(wanted.volume, wanted.pod_dir) {
                // Ignore a link that points into the kubelet's directory, because every volume
                // there has a file about its set-up. Such a link means that the agent has lost that
                // file. The volume may no longer be mounted at that path.
                Some(earlier)
                    if earlier.path.starts_with(record::kubelet_pod_dir(wanted.pod_dir)) =>
                {
                    None
                }
                Some(earlier) => {
                    tokio::fs::metadata(&earlier.path).await.is_ok().then_some(earlier)
                }
                None => None,
            },
        };
        let key = (uid(wanted.pod).to_owned(), name.clone());
        let now = skiff_util::clock::now();
        let due = *self.next_set_ups.lock().entry(key.clone()).or_insert(now);
        let can_skip_driver = !is_known || due > now;
        if let Some(prepared) = intact_volume.clone().filter(|_| can_skip_driver) {
            volumes.schedule_refresh_no_later_than(due);
            return Ok(prepared);
        }
        match self.set_up_volume_with_driver(wanted, &records, intact_volume.is_some()).await {
            Ok((prepared, next_set_up)) => {
                // Store the time of the volume's next set-up, but only if `next_set_ups` still has
                // the volume. If `mark_volumes_outdated` has removed the volume in the meantime,
                // the volume needs another set-up at once.
                self.next_set_ups.lock().entry(key).and_modify(|due| *due = next_set_up);
                volumes.schedule_refresh_no_later_than(next_set_up);
                Ok(prepared)
            }
            Err(error) => {
                self.next_set_ups.lock().remove(&key);
                let error = failed(describe(&error));
                volumes.failed.get_or_insert(error.clone());
                intact_volume.ok_or(error)
            }
        }
    }

    /// Calls the volume's driver. Returns the prepared volume, and the time at which the driver
    /// must be called again.
    async fn set_up_volume_with_driver(
        &self,
        wanted: WantedVolume<'_>,
        records: &[Record],
        is_intact: bool,
    ) -> anyhow::Result<(Prepared, Timestamp)> {
        let WantedVolume { pod, volume, pod_dir, lookup } = wanted;
        let claimed = match claim_name_of(pod, volume) {
            Some(claim) => Some(lookup.claimed_volume(&claim, volume.ephemeral.is_some()).await?),
            None => None,
        };
        let source =
            claimed.as_ref().map_or(VolumeSource::Inline(volume), VolumeSource::Persistent);
        let driver = self
            .find_driver(|driver| driver.handles(source))
            .with_context(|| unsupported_volume_message(source))?;
        let persistent = claimed.as_ref().and_then(|volume| volume.metadata.name.clone());
        let mut record =
            plan_volume_set_up_record(records, &volume.name, driver.plugin_name(), persistent)?;
        record.write(pod_dir).await?;

        let place = record.volume_location(pod_dir);
        let data_dir = data_dir_of(pod_dir);
        let options = source.mount_options();
        let has_read_only_option = mount_options::is_read_only(&options);
        let read_only = has_read_only_option || are_all_uses_of_claim_read_only(pod, volume);
        let request = SetUpRequest { pod, source, place: &place, read_only, data_dir, lookup };
        let mut mounted =
            record_storage_call("volume_mount", driver.plugin_name(), driver.set_up(&request))
                .await?;

        // The agent enforces the restricting options itself, so that they hold for every driver.
        // For example, a shared volume is an NFS mount on other nodes, but a plain directory on its
        // own node.
        mounted.read_only |= has_read_only_option;
        let mut mount_flags = mount_options::flags(&options);
        mount_flags.extend(has_read_only_option.then_some(mount_options::READ_ONLY));
        let ready = Ready {
            path: mounted.path.clone(),
            read_only: mounted.read_only || super::is_read_only_claim(volume),
            is_block: source.is_block(),
            is_mount: mounts::is_mounted(&mounted.path).await?,
            mount_flags: mount_flags.into_iter().map(str::to_owned).collect(),
            group: claimed.as_ref().and_then(supplementary_group_of),
            boot_id: boot_id(),
        };
        verify_driver_result(&ready, record.ready.as_ref()).await?;
        let writable_claim = claimed.as_ref().filter(|_| !ready.read_only);
        let unlimited =
            writable_claim.and_then(|claim| unlimited_claim(wanted, claim, &ready.path));
        if !is_intact && let Some(claim) = &unlimited {
            self.claim_sizes.check_new_pod(pod, &volume.name, claim).await?;
        }
        // A driver may be called regularly for an inline volume of the pod. Each call may write new
        // files, such as a renewed certificate. These files need the pod's `fsGroup` and SELinux
        // labels too.
        let is_renewed = mounted.renew_at.is_some() && claimed.is_none();
        if !ready.is_block && (!is_intact || is_renewed) {
            let is_read_only = read_only || mounted.read_only;
            apply_fs_group_and_labels(wanted, &mounted, is_read_only, record.persistent.clone())
                .await?;
        }
        let prepared = record.ready.insert(ready).to_prepared_volume();
        record.write(pod_dir).await?;
        if let Some(claim) = unlimited {
            let key = (uid(pod).to_owned(), volume.name.clone());
            self.unlimited_claims.send_modify(|claims| drop(claims.insert(key, claim)));
        }
        Ok((prepared, mounted.renew_at.unwrap_or(Timestamp::MAX)))
    }

    /// Returns the claims that this node's pods can fill beyond their capacity.
    pub(crate) fn unlimited_claims(&self) -> watch::Receiver<UnlimitedClaims> {
        self.unlimited_claims.subscribe()
    }

    /// Tears down the volumes of a pod whose containers have exited. If one volume fails, the other
    /// volumes are still torn down, and the error lists all failures.
    pub(crate) async fn tear_down(&self, pod_dir: &Path) -> anyhow::Result<()> {
        let pod_uid = record::pod_uid_of(pod_dir);
        self.mark_volumes_outdated(pod_uid);
        self.unlimited_claims.send_modify(|claims| claims.retain(|(pod, _), _| pod != pod_uid));
        marks::mark_volumes_if_pod_has_kubelet_dir(pod_dir);
        if !super::has_volumes_to_tear_down(pod_dir) {
            return Ok(());
        }
        // Unmount the `subPath` mounts first, because they keep the file system of their volume in
        // use.
        mounts::detach_and_remove_tree(&pod_dir.join("subpaths")).await?;
        let mut failures = Vec::new();
        for record in Record::read_all(pod_dir)? {
            if let Err(error) = self.tear_down_volume(&record, pod_dir).await {
                let name = &record.volume;
                let error = describe(&error);
                failures
                    .push(format!("UnmountVolume.TearDown failed for volume {name:?} : {error}"));
            }
        }
        if !failures.is_empty() {
            bail!(failures.join("; "));
        }
        mounts::detach_and_remove_tree(&record::kubelet_pod_dir(pod_dir)).await?;
        Ok(skiff_util::files::remove_tree(&record::records_dir(pod_dir))?)
    }

    async fn tear_down_volume(&self, record: &Record, pod_dir: &Path) -> anyhow::Result<()> {
        let driver = self.find_driver(|driver| driver.plugin_name() == record.plugin);
        let driver = driver
            .with_context(|| format!("this agent has no volume driver named {}", record.plugin))?;
        let place = record.volume_location(pod_dir);
        record_storage_call("volume_unmount", driver.plugin_name(), driver.tear_down(&place))
            .await?;
        mounts::detach_and_remove_tree(&place.dir).await?;
        // First remove the symbolic link that marks the volume as set up. Only then remove the file
        // about the driver's set-up. With the link alone, the volume would seem to be still set up.
        skiff_util::files::remove_tree(&marks::prepared_volume_marker_path(
            pod_dir,
            &record.volume,
        ))?;
        Ok(skiff_util::files::remove_tree(&record.file_path(pod_dir))?)
    }

    /// Measures the usage of a pod's volumes, and returns it with each volume's name in the pod.
    /// Volumes that do not respond in time are left out.
    pub(crate) async fn measure_usage(&self, pod_dir: &Path) -> Vec<(String, StorageUsage)> {
        let measure = |record: Record| async move {
            let driver = self.find_driver(|driver| driver.plugin_name() == record.plugin)?;
            let place = record.volume_location(pod_dir);
            let ready = record.ready?;
            if !ready.is_volume_still_set_up().await {
                return None;
            }
            let measured =
                tokio::time::timeout(USAGE_TIMEOUT, driver.usage(&place, &ready.path)).await;
            Some((record.volume, measured.ok()?.ok()??))
        };
        let records = Record::read_all(pod_dir).unwrap_or_default();
        join_all(records.into_iter().map(measure)).await.into_iter().flatten().collect()
    }

    fn find_driver(&self, matches: impl Fn(&dyn Driver) -> bool) -> Option<Arc<dyn Driver>> {
        self.registered.lock().iter().find(|&driver| matches(driver.as_ref())).cloned()
    }
}

/// The timeout for measuring a volume's usage. It is much shorter than the ten seconds that a
/// metrics scrape may take.
const USAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Describes the claim of `volume`, or returns `None` if a pod cannot exceed its capacity.
fn unlimited_claim(
    wanted: WantedVolume<'_>,
    volume: &PersistentVolume,
    path: &Path,
) -> Option<UnlimitedClaim> {
    let capacity_bytes = account::unenforced_capacity(volume)?;
    Some(UnlimitedClaim {
        name: claim_name_of(wanted.pod, wanted.volume).unwrap_or_default(),
        volume: volume.metadata.name.clone().unwrap_or_default(),
        capacity_bytes,
        path: path.to_owned(),
    })
}

/// Marks a provisioned volume as not set up if its directory is missing. The user may restore the
/// volume's files later. The set-up then starts from the beginning, and applies `fsGroup` to those
/// files.
async fn forget_set_up_if_files_lost(record: &mut Record, pod_dir: &Path) -> std::io::Result<()> {
    let volumes_dir = super::persistent::volumes_dir(data_dir_of(pod_dir));
    let lost =
        record.ready.take_if(|ready| ready.path.starts_with(volumes_dir) && !ready.path.exists());
    if lost.is_some() {
        skiff_util::files::remove_tree(&marks::prepared_volume_marker_path(
            pod_dir,
            &record.volume,
        ))?;
        record.write(pod_dir).await?;
    }
    Ok(())
}

/// Returns the `Record` that names the driver of this volume of the pod. The caller writes it to
/// disk before the set-up. Fails if the volume would share its directory with another volume of the
/// pod. Also fails if the volume's source has changed since an earlier set-up.
fn plan_volume_set_up_record(
    records: &[Record],
    volume: &str,
    plugin: &str,
    persistent: Option<String>,
) -> anyhow::Result<Record> {
    let new_record =
        Record { volume: volume.into(), plugin: plugin.into(), persistent, ready: None };
    let directory_name =
        |record: &Record| record.persistent.as_ref().unwrap_or(&record.volume).clone();
    let collides = |other: &Record| {
        other.plugin == plugin
            && directory_name(other) == directory_name(&new_record)
            && other.persistent != new_record.persistent
    };
    if records.iter().any(collides) {
        let name = directory_name(&new_record);
        bail!(
            "the pod has both a PersistentVolume and an inline volume named {name}; rename \
             the inline volume"
        );
    }
    match records.iter().find(|known| known.volume == volume) {
        None => Ok(new_record),
        Some(known) if known.plugin == plugin && known.persistent == new_record.persistent => {
            Ok(known.clone())
        }
        Some(_) => Err(anyhow!(
            "the claim is now bound to a different volume than at the previous set-up of \
                 this pod's volumes; delete the pod"
        )),
    }
}

/// Checks that the driver has really provided the mount or the block device. If a container used a
/// mount point without a mount, it would write to the node's disk.
async fn verify_driver_result(ready: &Ready, before: Option<&Ready>) -> anyhow::Result<()> {
    let path = ready.path.display();
    let was_mount = before.is_some_and(|before| before.is_mount && before.path == ready.path);
    if was_mount && !ready.is_mount {
        bail!("{path} is not mounted any more; mount it, or delete the pod");
    }
    if ready.is_block && !is_block_device(&ready.path).await.unwrap_or(false) {
        bail!("the {DRIVER} has put no block device at {path}; see the driver's log");
    }
    Ok(())
}

/// Applies the pod's `fsGroup` and the SELinux labels to the volume's files. Then marks the volume
/// as set up.
async fn apply_fs_group_and_labels(
    wanted: WantedVolume<'_>,
    mounted: &MountedVolume,
    read_only: bool,
    persistent: Option<String>,
) -> anyhow::Result<()> {
    let WantedVolume { pod, volume, pod_dir, lookup } = wanted;
    let group = spec(pod).security_context.as_ref().and_then(|context| context.fs_group);
    let is_persistent = persistent.is_some();
    // Apply `fsGroup` to a PersistentVolume only once for each pod, and never while a pod uses the
    // volume. It changes file modes, and databases and ssh reject unexpected modes.
    let is_already_applied =
        is_persistent && marks::prepared_volume_marker_path(pod_dir, &volume.name).is_symlink();
    let group = group.filter(|_| mounted.needs_fs_group && !read_only && !is_already_applied);
    let active_pod_dirs = if is_persistent { lookup.active_pod_dirs() } else { Vec::new() };
    let relabel = mounted.relabel && lookup.needs_labels().await?;
    let change_policy = FsGroupChangePolicy::from_pod(pod);
    let pod_dir = pod_dir.to_owned();
    let name = volume.name.clone();
    let apply_to_files = move |path: &Path| {
        let mut conflicting_group = None;
        if let Some(group) = group {
            // Find out whether a running pod already uses this volume. Each pod has a different
            // path to a disk or a CSI volume. So search for the PersistentVolume's name in the
            // files that describe the pods' volumes. An adopted pod may have only a symbolic link
            // to each volume, so search those links too.
            let is_mounted = persistent
                .is_some_and(|name| record::is_mounted_for_any_pod(&name, &active_pod_dirs));
            if is_mounted || super::is_set_up_for_any_pod(path, &active_pod_dirs) {
                conflicting_group = Some(i64::from(path.metadata()?.gid()))
                    .filter(|current_group| *current_group != group);
            } else {
                apply_fs_group_by_policy(path, group, change_policy)?;
            }
        }
        // Set the files' SELinux labels again for each new pod. A file that an earlier pod created
        // may have that pod's private SELinux level, which denies access to other pods.
        if relabel && !(is_already_applied && selinux::has_container_file_type(path)) {
            selinux::relabel(path, selinux::level::SHARED);
        }
        Ok(conflicting_group)
    };
    // There is no timeout, because a volume may contain millions of files.
    let applied = mounts::run_with_hang_timeout(&mounted.path, Duration::MAX, apply_to_files).await;
    if let Some(other_group) = applied? {
        let message = format!(
            "fsGroup is not applied to volume {name:?}: another pod uses it with the group \
             {other_group}; give both pods the same fsGroup"
        );
        lookup.warn("AlreadyMountedVolume", message);
    }
    Ok(marks::mark_volume_as_prepared(&pod_dir, &name, &mounted.path)?)
}

fn claim_name_of(pod: &Pod, volume: &Volume) -> Option<String> {
    claim_name(pod.metadata.name.as_deref().unwrap_or_default(), volume)
}

/// Returns whether the pod uses the claim of `volume` only in read-only volumes. All of the pod's
/// volumes for one claim share one mount. That mount can be read-only only if all of them are.
fn are_all_uses_of_claim_read_only(pod: &Pod, volume: &Volume) -> bool {
    let all = spec(pod).volumes.iter().flatten();
    all.filter(|other| claim_name_of(pod, other) == claim_name_of(pod, volume))
        .all(super::is_read_only_claim)
}

fn supplementary_group_of(volume: &PersistentVolume) -> Option<u32> {
    volume.metadata.annotations.as_ref()?.get(GROUP_ANNOTATION)?.parse().ok()
}

/// Builds the error message for a volume that no driver handles. The message gives the kind of the
/// volume, and tells the user what to use instead.
fn unsupported_volume_message(source: VolumeSource<'_>) -> String {
    let fields = match source {
        VolumeSource::Inline(volume) => serde_json::to_value(volume),
        VolumeSource::Persistent(volume) => serde_json::to_value(&volume.spec),
    };
    let fields = fields.unwrap_or_default();
    let kind = fields.as_object().into_iter().flatten().find(|(key, value)| {
        value.is_object() && !matches!(key.as_str(), "capacity" | "claimRef" | "nodeAffinity")
    });
    let kind = kind.map_or("such", |(key, _)| key.as_str());
    let advice = match kind {
        "gitRepo" => "clone the repository into an emptyDir with an init container",
        _ => &format!(
            "install the CSI {DRIVER} for that storage, and use a csi volume or a claim with \
             its StorageClass"
        ),
    };
    format!("{kind} volumes are not supported; {advice}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::testing::from_json;

    #[test]
    fn no_volume_takes_the_place_of_another() {
        let known = [plan_volume_set_up_record(&[], "a", "nfs", Some("pv".into())).unwrap()];
        for (volume, plugin, persistent, is_accepted) in [
            ("a", "nfs", Some("pv"), true),
            ("b", "nfs", Some("pv"), true),
            ("pv", "csi", None, true),
            ("pv", "nfs", None, false),
            ("a", "nfs", Some("other"), false),
        ] {
            let planned =
                plan_volume_set_up_record(&known, volume, plugin, persistent.map(String::from));
            assert_eq!(planned.is_ok(), is_accepted, "{volume} {plugin} {persistent:?}");
        }
    }

    #[test]
    fn unsupported_kinds_are_named() {
        let inline = from_json(json!({"name": "v", "gitRepo": {"repository": "r"}}));
        assert!(
            unsupported_volume_message(VolumeSource::Inline(&inline)).ends_with("init container")
        );
        let volume = from_json(json!({"spec": {"capacity": {}, "claimRef": {}, "fc": {}}}));
        assert!(
            unsupported_volume_message(VolumeSource::Persistent(&volume)).starts_with("fc volumes")
        );
    }
}
