//! Sets volumes up and tears them down through their [`Driver`].
//!
//! A volume that is intact never waits for its driver or the API: after a restart of the agent
//! its pod is adopted from the [`Record`], and the driver is asked afterwards. After a reboot
//! no volume is intact.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Volume};
use parking_lot::Mutex;
use skiff_api::messages::DRIVER;
use skiff_api::pod::{spec, uid};
use skiff_api::volume::claim_name;

use super::driver::{Driver, Mounted, Request, Source, Usage};
use super::nfs::Nfs;
use super::on_node::{OnNode, is_block_device};
use super::ownership::{GroupChange, give_volume_to_group};
use super::record::{self, Ready, Record};
use super::{Lookup, Prepared, VolumeError, Volumes, data_dir_of, marks, mounts};
use crate::boot::boot_id;
use crate::error::StepError;
use crate::metrics::operations::storage;
use crate::selinux;

/// Annotation of a PersistentVolume: a group that its pods get.
const GROUP: &str = "pv.beta.kubernetes.io/gid";

/// Times of the next set-up by pod UID and volume. A volume without an entry is due.
type Due = HashMap<(String, String), Timestamp>;

/// The volume drivers of a node.
pub(crate) struct Drivers {
    all: Mutex<Vec<Arc<dyn Driver>>>,
    due: Mutex<Due>,
}

impl Default for Drivers {
    fn default() -> Self {
        let all: Vec<Arc<dyn Driver>> = vec![Arc::new(Nfs), Arc::new(OnNode)];
        Self { all: Mutex::new(all), due: Mutex::default() }
    }
}

/// One volume of a pod.
#[derive(Clone, Copy)]
pub(super) struct Wanted<'a> {
    pub(super) pod: &'a Pod,
    pub(super) volume: &'a Volume,
    pub(super) pod_dir: &'a Path,
    pub(super) lookup: &'a dyn Lookup,
}

impl Drivers {
    /// Adds a driver, ahead of the earlier ones.
    pub(crate) fn register(&self, driver: Arc<dyn Driver>) {
        self.all.lock().insert(0, driver);
    }

    /// Makes the pod's volumes due for another set-up.
    pub(crate) fn outdate(&self, uid: &str) {
        self.due.lock().retain(|(pod, _), _| pod != uid);
    }

    /// Sets the volume up if that is due. Notes in `volumes` the next time, or the failure of
    /// a volume that stays usable. `is_known` says that the pod's worker has it already.
    pub(super) async fn prepare(
        &self,
        wanted: Wanted<'_>,
        is_known: bool,
        volumes: &mut Volumes,
    ) -> Result<Prepared, VolumeError> {
        let name = &wanted.volume.name;
        let failed = |message| VolumeError::Mount { volume: name.clone(), message };
        let mut records = Record::all(wanted.pod_dir).map_err(|error| failed(error.to_string()))?;
        let mut own = records.iter_mut().find(|record| record.volume == *name);
        if let Some(record) = &mut own {
            reset_if_lost(record, wanted.pod_dir)
                .await
                .map_err(|error| failed(error.to_string()))?;
        }
        let intact = match own {
            Some(Record { ready: Some(ready), .. }) => {
                ready.is_intact().await.then(|| ready.prepared())
            }
            Some(_) => None,
            // Older agents wrote only the mark.
            None => match super::already_prepared(wanted.volume, wanted.pod_dir) {
                // Not one of theirs: the record is lost, and the path may be a bare mount point.
                Some(earlier) if earlier.path.starts_with(record::kubelet_dir(wanted.pod_dir)) => {
                    None
                }
                Some(earlier) => {
                    tokio::fs::metadata(&earlier.path).await.is_ok().then_some(earlier)
                }
                None => None,
            },
        };
        let key = (uid(wanted.pod).to_owned(), name.clone());
        let now = skiff_clock::now();
        let due = *self.due.lock().entry(key.clone()).or_insert(now);
        if let Some(intact) = intact.clone().filter(|_| !is_known || due > now) {
            volumes.renew_by(due);
            return Ok(intact);
        }
        match self.set_up(wanted, &records, intact.is_some()).await {
            Ok((prepared, next)) => {
                // An entry that was outdated meanwhile stays away.
                self.due.lock().entry(key).and_modify(|due| *due = next);
                volumes.renew_by(next);
                Ok(prepared)
            }
            Err(error) => {
                self.due.lock().remove(&key);
                let error = failed(error.to_string());
                volumes.failed.get_or_insert(error.clone());
                intact.ok_or(error)
            }
        }
    }

    /// Calls the driver. Returns the volume and the time of the next call.
    async fn set_up(
        &self,
        wanted: Wanted<'_>,
        records: &[Record],
        is_intact: bool,
    ) -> Result<(Prepared, Timestamp), StepError> {
        let Wanted { pod, volume, pod_dir, lookup } = wanted;
        let claimed = match claim_of(pod, volume) {
            Some(claim) => Some(lookup.claimed_volume(&claim, volume.ephemeral.is_some()).await?),
            None => None,
        };
        let source = claimed.as_ref().map_or(Source::Inline(volume), Source::Persistent);
        let driver =
            self.find(|driver| driver.handles(source)).ok_or_else(|| unsupported(source))?;
        let persistent = claimed.as_ref().and_then(|volume| volume.metadata.name.clone());
        let mut record = plan_record(records, &volume.name, driver.plugin(), persistent)?;
        record.write(pod_dir).await?;

        let place = record.place(pod_dir);
        let data_dir = data_dir_of(pod_dir);
        let read_only = is_only_read(pod, volume);
        let request = Request { pod, source, place: &place, read_only, data_dir, lookup };
        let mounted = storage("volume_mount", driver.plugin(), driver.set_up(&request)).await?;
        let ready = Ready {
            path: mounted.path.clone(),
            read_only: mounted.read_only || super::is_read_only(volume),
            is_block: source.is_block(),
            is_mount: mounts::is_mounted(&mounted.path).await?,
            group: claimed.as_ref().and_then(group_of),
            boot_id: boot_id(),
        };
        verify(&ready, record.ready.as_ref()).await?;
        // The driver of an inline volume may have written new files, such as a certificate.
        let is_renewed = mounted.renew_at.is_some() && claimed.is_none();
        if !ready.is_block && (!is_intact || is_renewed) {
            set_ownership(
                wanted,
                &mounted,
                read_only || mounted.read_only,
                record.persistent.clone(),
            )
            .await?;
        }
        let prepared = record.ready.insert(ready).prepared();
        record.write(pod_dir).await?;
        Ok((prepared, mounted.renew_at.unwrap_or(Timestamp::MAX)))
    }

    /// Tears down the volumes of a pod whose containers have ended. Carries on past failures
    /// and returns them all.
    pub(crate) async fn tear_down(&self, pod_dir: &Path) -> Result<(), StepError> {
        self.outdate(record::uid_of(pod_dir));
        if !super::has_drivers(pod_dir) {
            return Ok(());
        }
        // A subPath keeps its volume's file system in use.
        mounts::detach_tree(&pod_dir.join("subpaths")).await?;
        let mut failures = Vec::new();
        for record in Record::all(pod_dir)? {
            if let Err(error) = self.tear_down_one(&record, pod_dir).await {
                let name = &record.volume;
                failures
                    .push(format!("UnmountVolume.TearDown failed for volume {name:?} : {error}"));
            }
        }
        if !failures.is_empty() {
            return Err(failures.join("; ").into());
        }
        mounts::detach_tree(&record::kubelet_dir(pod_dir)).await?;
        Ok(skiff_files::remove_tree(&record::dir(pod_dir))?)
    }

    async fn tear_down_one(&self, record: &Record, pod_dir: &Path) -> Result<(), StepError> {
        let driver = self.find(|driver| driver.plugin() == record.plugin);
        let driver = driver.ok_or_else(|| format!("this agent has no driver {}", record.plugin))?;
        let place = record.place(pod_dir);
        storage("volume_unmount", driver.plugin(), driver.tear_down(&place)).await?;
        mounts::detach_tree(&place.dir).await?;
        // A mark without a record would count as an older agent's.
        skiff_files::remove_tree(&marks::mark_of(pod_dir, &record.volume))?;
        Ok(skiff_files::remove_tree(&record.file(pod_dir))?)
    }

    /// The usage of a pod's volumes, by their names in the pod. Leaves out those that do not
    /// answer in time.
    pub(crate) async fn usage(&self, pod_dir: &Path) -> Vec<(String, Usage)> {
        let measure = |record: Record| async move {
            let driver = self.find(|driver| driver.plugin() == record.plugin)?;
            let place = record.place(pod_dir);
            let ready = record.ready?;
            if !ready.is_intact().await {
                return None;
            }
            let asked = tokio::time::timeout(USAGE, driver.usage(&place, &ready.path)).await;
            Some((record.volume, asked.ok()?.ok()??))
        };
        let records = Record::all(pod_dir).unwrap_or_default();
        join_all(records.into_iter().map(measure)).await.into_iter().flatten().collect()
    }

    fn find(&self, fits: impl Fn(&dyn Driver) -> bool) -> Option<Arc<dyn Driver>> {
        self.all.lock().iter().find(|&driver| fits(driver.as_ref())).cloned()
    }
}

/// Time for a volume's figures, well within the ten seconds of a scrape.
const USAGE: Duration = Duration::from_secs(3);

/// Forgets the set-up of a volume whose files are missing. Those that come back need `fsGroup`.
async fn reset_if_lost(record: &mut Record, pod_dir: &Path) -> std::io::Result<()> {
    let ours = super::persistent::volumes_dir(data_dir_of(pod_dir));
    if record.ready.take_if(|ready| ready.path.starts_with(ours) && !ready.path.exists()).is_some()
    {
        skiff_files::remove_tree(&marks::mark_of(pod_dir, &record.volume))?;
        record.write(pod_dir).await?;
    }
    Ok(())
}

/// The record to write before a set-up. Refuses one that would take the place of another.
fn plan_record(
    records: &[Record],
    volume: &str,
    plugin: &str,
    persistent: Option<String>,
) -> Result<Record, StepError> {
    let new = Record { volume: volume.into(), plugin: plugin.into(), persistent, ready: None };
    let name = |record: &Record| record.persistent.as_ref().unwrap_or(&record.volume).clone();
    let collides = |other: &Record| {
        other.plugin == plugin && name(other) == name(&new) && other.persistent != new.persistent
    };
    if records.iter().any(collides) {
        let name = name(&new);
        return Err(
            format!("{name} names a PersistentVolume and an inline volume; rename that").into()
        );
    }
    match records.iter().find(|known| known.volume == volume) {
        None => Ok(new),
        Some(known) if known.plugin == plugin && known.persistent == new.persistent => {
            Ok(known.clone())
        }
        Some(_) => Err("the claim has another volume than before; delete the pod".into()),
    }
}

/// Checks a driver's result: a container on a bare mount point would write to the node's disk.
async fn verify(ready: &Ready, before: Option<&Ready>) -> Result<(), StepError> {
    let path = ready.path.display();
    if !ready.is_mount && before.is_some_and(|before| before.is_mount && before.path == ready.path)
    {
        return Err(format!("{path} is not mounted any more; mount it, or delete the pod").into());
    }
    if ready.is_block && !is_block_device(&ready.path).await.unwrap_or(false) {
        return Err(format!("the {DRIVER} has put no block device at {path}; see its log").into());
    }
    Ok(())
}

/// Gives the volume's files the pod's `fsGroup` and SELinux labels, and marks it as set up.
async fn set_ownership(
    wanted: Wanted<'_>,
    mounted: &Mounted,
    read_only: bool,
    persistent: Option<String>,
) -> Result<(), StepError> {
    let Wanted { pod, volume, pod_dir, lookup } = wanted;
    let group = spec(pod).security_context.as_ref().and_then(|context| context.fs_group);
    let is_persistent = persistent.is_some();
    // Once, and not while a pod uses the volume: databases and ssh insist on their modes.
    let is_given = is_persistent && marks::mark_of(pod_dir, &volume.name).is_symlink();
    let group = group.filter(|_| mounted.fs_group && !read_only && !is_given);
    let active = if is_persistent { lookup.active_pod_dirs() } else { Vec::new() };
    let relabel = mounted.relabel && lookup.needs_labels().await?;
    let change = GroupChange::of(pod);
    let pod_dir = pod_dir.to_owned();
    let name = volume.name.clone();
    let give = move |path: &Path| {
        let mut kept_group = None;
        if let Some(group) = group {
            // Each pod has its own path to a disk or a CSI volume. Older agents wrote only marks.
            let is_mounted = persistent.is_some_and(|name| record::is_mounted_for(&name, &active));
            if is_mounted || super::is_set_up(path, &active) {
                kept_group = Some(i64::from(path.metadata()?.gid())).filter(|kept| *kept != group);
            } else {
                give_volume_to_group(path, group, change)?;
            }
        }
        // For each new pod, since a policy may give files the level of their creator.
        if relabel && !(is_given && selinux::is_labelled(path)) {
            selinux::relabel(path, selinux::level::SHARED);
        }
        Ok(kept_group)
    };
    // Millions of files take their time.
    let given = mounts::may_hang(&mounted.path, Duration::MAX, give).await;
    if let Some(kept) = given? {
        let message = format!(
            "fsGroup is not applied to volume {name:?}: another pod uses it with the group \
             {kept}; give both pods the same fsGroup"
        );
        lookup.warn("AlreadyMountedVolume", message);
    }
    Ok(marks::mark(&pod_dir, &name, &mounted.path)?)
}

fn claim_of(pod: &Pod, volume: &Volume) -> Option<String> {
    claim_name(pod.metadata.name.as_deref().unwrap_or_default(), volume)
}

/// Whether no volume of the pod writes to this one's claim. They share one mount.
fn is_only_read(pod: &Pod, volume: &Volume) -> bool {
    let all = spec(pod).volumes.iter().flatten();
    all.filter(|other| claim_of(pod, other) == claim_of(pod, volume)).all(super::is_read_only)
}

fn group_of(volume: &PersistentVolume) -> Option<u32> {
    volume.metadata.annotations.as_ref()?.get(GROUP)?.parse().ok()
}

/// Names the kind of a volume without a driver, and says what to do.
fn unsupported(source: Source<'_>) -> String {
    let fields = match source {
        Source::Inline(volume) => serde_json::to_value(volume),
        Source::Persistent(volume) => serde_json::to_value(&volume.spec),
    };
    let fields = fields.unwrap_or_default();
    let kind = fields.as_object().into_iter().flatten().find(|(key, value)| {
        value.is_object() && !matches!(key.as_str(), "capacity" | "claimRef" | "nodeAffinity")
    });
    let kind = kind.map_or("such", |(key, _)| key.as_str());
    let advice = match kind {
        "gitRepo" => "clone into an emptyDir with an init container",
        _ => &format!(
            "install the CSI {DRIVER} of that storage, and use a csi volume or a claim of its class"
        ),
    };
    format!("{kind} volumes are not supported; {advice}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::testing::typed;

    #[test]
    fn no_volume_takes_the_place_of_another() {
        let known = [plan_record(&[], "a", "nfs", Some("pv".into())).unwrap()];
        for (volume, plugin, persistent, fits) in [
            ("a", "nfs", Some("pv"), true),
            ("b", "nfs", Some("pv"), true),
            ("pv", "csi", None, true),
            ("pv", "nfs", None, false),
            ("a", "nfs", Some("other"), false),
        ] {
            let planned = plan_record(&known, volume, plugin, persistent.map(String::from));
            assert_eq!(planned.is_ok(), fits, "{volume} {plugin} {persistent:?}");
        }
    }

    #[test]
    fn unsupported_kinds_are_named() {
        let inline = typed(json!({"name": "v", "gitRepo": {"repository": "r"}}));
        assert!(unsupported(Source::Inline(&inline)).ends_with("init container"));
        let volume = typed(json!({"spec": {"capacity": {}, "claimRef": {}, "fc": {}}}));
        assert!(unsupported(Source::Persistent(&volume)).starts_with("fc volumes"));
    }
}
