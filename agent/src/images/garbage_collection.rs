//! Image garbage collection, which frees space when the runtime's disk is nearly full.
//!
//! It removes unused images that Skiff pulled, starting with the least recently used image. An
//! image that the user loaded is kept as long as it has its tag.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use skiff_util::clock::{earlier, signed};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::Images;
use super::pull_records::PullRecord;
use crate::config::GcThresholds;
use crate::runtime::image_name::canonical;
use crate::runtime::{Image, Runtime, RuntimeError};

/// The interval at which the free disk space is checked if no new image arrives.
const DISK_CHECK_PERIOD: Duration = Duration::from_secs(300);

/// Size and free space of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Disk {
    /// The total size of the disk in bytes.
    pub capacity: u64,
    /// The free space on the disk in bytes.
    pub available: u64,
}

impl Disk {
    /// Measures the file system that contains `path`. Returns `None` if that fails.
    pub(crate) fn of(path: &Path) -> Option<Self> {
        let file_system = nix::sys::statvfs::statvfs(path).ok()?;
        let block_size = file_system.fragment_size();
        Some(Self {
            capacity: file_system.blocks() * block_size,
            available: file_system.blocks_available() * block_size,
        })
    }

    /// Returns how many bytes must be freed to reach the low threshold. Returns zero if the disk
    /// usage is below the high threshold.
    fn bytes_to_free(self, thresholds: GcThresholds) -> u64 {
        let used = self.capacity.saturating_sub(self.available);
        // As in the kubelet, a threshold of 100 disables garbage collection.
        if self.capacity == 0
            || thresholds.high_percent >= 100
            || used.saturating_mul(100) / self.capacity < thresholds.high_percent.into()
        {
            return 0;
        }
        used.saturating_sub(self.capacity.saturating_mul(thresholds.low_percent.into()) / 100)
    }
}

/// Chooses the images to remove in order to free `bytes`, and returns their names, least recently
/// used first. Skips images that are in use or were used after `unused_since`.
fn plan_image_removals(
    records: &BTreeMap<String, PullRecord>,
    images: &[Image],
    in_use: &BTreeSet<String>,
    bytes: u64,
    unused_since: Timestamp,
) -> Vec<String> {
    let mut idle: Vec<(&PullRecord, &String, &Image)> = records
        .iter()
        .filter(|(_, record)| record.used <= unused_since)
        .filter_map(|(name, record)| {
            let image = images.iter().find(|image| image.id == record.id)?;
            let is_removable = image_has_recorded_name(name, image) && !in_use.contains(&image.id);
            is_removable.then_some((record, name, image))
        })
        .collect();
    idle.sort_by_key(|(record, name, _)| (record.used, *name));
    let mut freed: u64 = 0;
    let mut names = Vec::new();
    let mut counted = BTreeSet::new();
    for (_, name, image) in idle {
        if freed >= bytes {
            break;
        }
        names.push(name.clone());
        // An image's disk space is freed only when its last tag is removed.
        if image.tags.iter().all(|tag| names.contains(&canonical(tag))) && counted.insert(&image.id)
        {
            freed = freed.saturating_add(u64::try_from(image.size).unwrap_or(0));
        }
    }
    names
}

/// Returns whether `image` still has the `name` in Skiff's record of its pull. If a newer image has
/// taken over the tag, Skiff records the old image under its ID. If `name` is such an ID, the image
/// must have no tags to match.
fn image_has_recorded_name(name: &str, image: &Image) -> bool {
    let mut names = image.tags.iter().chain(&image.digests);
    if name == image.id {
        image.tags.is_empty()
    } else {
        names.any(|image_name| canonical(image_name) == name)
    }
}

impl Images {
    /// Runs image garbage collection until it is cancelled. Checks the free disk space at the
    /// start, after each pull, and at regular intervals.
    pub(crate) async fn keep_room(self, cancel: CancellationToken) {
        loop {
            if let Err(error) = self.make_room().await {
                warn!(%error, "image garbage collection failed");
            }
            if let Err(error) = self.remove_outdated_pull_records().await {
                warn!(%error, "cannot remove outdated image pull records");
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                () = self.image_added.notified() => {}
                () = tokio::time::sleep(DISK_CHECK_PERIOD) => {}
            }
        }
    }

    /// Removes the records of images that no longer exist, and of interrupted pulls that brought no
    /// image. Otherwise such a record would wrongly apply to an image that the user pulls or builds
    /// later.
    async fn remove_outdated_pull_records(&self) -> Result<(), RuntimeError> {
        let mut records = self.records.all();
        if !records.is_empty() {
            let ids = BTreeSet::from_iter(self.all().await?.into_iter().map(|image| image.id));
            records.retain(|_, record| record.pulling.is_some() || !ids.contains(&record.id));
        }
        for name in records.into_keys() {
            let Ok(_no_pull) = self.cache_slot(&name).try_lock_owned() else { continue };
            let Some(record) = self.records.get(&name) else { continue };
            if record.pulling.is_some() {
                let image = self.runtime.image(&name).await?;
                if image.is_none_or(|image| !self.records.is_from_unfinished_pull(&name, &image)) {
                    self.records.failed(&name);
                }
            } else if self.runtime.image(&record.id).await?.is_none() {
                self.records.gone(&name);
            }
        }
        Ok(())
    }

    /// Frees space if the runtime's disk is nearly full. Returns the number of removed
    /// images.
    pub(crate) async fn make_room(&self) -> Result<usize, RuntimeError> {
        let dir = self.runtime.version().await?.root_dir;
        match Disk::of(Path::new(&dir)) {
            Some(disk) => self.collect(disk, Timestamp::now()).await,
            None => Ok(0),
        }
    }

    /// Removes unused images if the usage of `disk` has reached the high threshold. Stops when the
    /// usage is down to the low threshold. Returns the number of removed images.
    pub(crate) async fn collect(&self, disk: Disk, now: Timestamp) -> Result<usize, RuntimeError> {
        let in_use = self.record_images_in_use(now).await?;
        match disk.bytes_to_free(self.gc_thresholds) {
            0 => Ok(0),
            bytes => self.remove_images_to_free(bytes, &in_use, now).await,
        }
    }

    /// Removes all unused images that Skiff pulled. Returns the number of removed images.
    pub(crate) async fn remove_unused(&self, now: Timestamp) -> Result<usize, RuntimeError> {
        let in_use = self.record_images_in_use(now).await?;
        self.remove_images_to_free(u64::MAX, &in_use, now).await
    }

    /// Returns the ids of all images that have a container, even a container that Skiff did not
    /// create. Also records that these images are used `now`, so that the image of a long-running
    /// pod does not look old.
    async fn record_images_in_use(&self, now: Timestamp) -> Result<BTreeSet<String>, RuntimeError> {
        let in_use = self.runtime.images_in_use().await?;
        self.records.in_use(&in_use, now);
        Ok(in_use)
    }

    async fn remove_images_to_free(
        &self,
        bytes: u64,
        in_use: &BTreeSet<String>,
        now: Timestamp,
    ) -> Result<usize, RuntimeError> {
        let runtime: &dyn Runtime = self.runtime.as_ref();
        let images = runtime.images().await?;
        let unused_since = earlier(now, signed(self.gc_thresholds.least_age));
        let mut removed = 0;
        for name in plan_image_removals(
            &self.records.removable_image_records(),
            &images,
            in_use,
            bytes,
            unused_since,
        ) {
            match runtime.remove_image(&name).await {
                Ok(()) => {
                    info!(image = name, "removed an unused image to free disk space");
                    self.records.gone(&name);
                    self.clear_cached_look_up(&name);
                    removed += 1;
                }
                Err(error) => warn!(image = name, %error, "cannot remove an unused image"),
            }
        }
        Ok(removed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::access::Access;
    use super::super::pull_records::PullRecords;
    use super::*;
    use crate::runtime::ContainerSpec;
    use crate::runtime::fake::FakeRuntime;

    #[test]
    fn garbage_collection_runs_from_the_high_to_the_low_threshold() {
        for (used, expected) in [(0, 0), (84, 0), (85, 5), (90, 10), (100, 20)] {
            let disk = Disk { capacity: 100, available: 100 - used };
            assert_eq!(disk.bytes_to_free(GcThresholds::default()), expected, "{used}%");
        }
        assert_eq!(Disk { capacity: 0, available: 0 }.bytes_to_free(GcThresholds::default()), 0);
        let full = Disk { capacity: 100, available: 0 };
        assert_eq!(
            full.bytes_to_free(GcThresholds {
                high_percent: 50,
                low_percent: 40,
                ..GcThresholds::default()
            }),
            60
        );
        assert_eq!(
            full.bytes_to_free(GcThresholds { high_percent: 100, ..GcThresholds::default() }),
            0,
            "switched off"
        );
    }

    #[test]
    fn records_match_images_by_any_spelling_of_the_name() {
        let time = Timestamp::from_second(1).unwrap();
        let digest = format!("sha256:{}", "d".repeat(64));
        let records = PullRecords::default();
        records.brought("docker.io/me/app:1", "sha256:a", Access::Everybody, time);
        records.brought(&format!("redis:7@{digest}"), "sha256:b", Access::Everybody, time);
        records.brought("web", "sha256:c", Access::Everybody, time);
        records.brought("web", "sha256:d", Access::Everybody, time);
        let image = |id: &str, tags: &[&str], digests: &[String]| Image {
            id: id.into(),
            tags: tags.iter().map(|&tag| tag.into()).collect(),
            digests: digests.to_vec(),
            ..Image::default()
        };
        let images = [
            image("sha256:a", &["me/app:1"], &[]),
            image("sha256:b", &[], &[format!("redis@{digest}")]),
            image("sha256:c", &[], &[]),
            image("sha256:d", &["web:latest"], &[]),
        ];
        let mut planned =
            plan_image_removals(&records.all(), &images, &BTreeSet::new(), u64::MAX, time);
        planned.sort();
        let redis = format!("docker.io/library/redis@{digest}");
        let all = [&redis, "docker.io/library/web:latest", "docker.io/me/app:1", "sha256:c"];
        assert_eq!(planned, all);
        // Another user has tagged the old image, so Skiff must no longer remove it.
        let retagged = [image("sha256:c", &["mine:1"], &[])];
        assert_eq!(
            plan_image_removals(&records.all(), &retagged, &BTreeSet::new(), u64::MAX, time),
            [""; 0]
        );
    }

    #[tokio::test]
    async fn unused_pulled_images_are_removed_oldest_first() {
        let fake = Arc::new(FakeRuntime::new());
        let images = Images::new(fake.clone());
        let at_second = |second| Timestamp::from_second(second).unwrap();
        for (name, second) in [("used:1", 1), ("old:1", 2), ("newer:1", 3), ("fresh:1", 1000)] {
            fake.add_image(name);
            let id = fake.image(name).await.unwrap().unwrap().id;
            images.records.brought(name, &id, Access::Everybody, at_second(second));
        }
        fake.add_image("theirs:1");
        images.records.brought("replaced:1", "sha256:before", Access::Everybody, at_second(1));
        fake.add_image("replaced:1");
        let spec = ContainerSpec { name: "c".into(), image: "used:1".into(), ..Default::default() };
        let container = fake.create(&spec).await.unwrap();

        let names = |images: Vec<Image>| {
            images.into_iter().flat_map(|image| image.tags).collect::<BTreeSet<_>>()
        };
        let half_full = Disk { capacity: 100, available: 50 };
        assert_eq!(images.collect(half_full, at_second(1010)).await.unwrap(), 0);
        let size = fake.image("old:1").await.unwrap().unwrap().size.unsigned_abs();
        let one_image_too_full = Disk { capacity: size * 5, available: 0 };
        assert_eq!(images.collect(one_image_too_full, at_second(1010)).await.unwrap(), 1);
        assert!(!names(fake.images().await.unwrap()).contains("old:1"), "the oldest suffices");
        let full = Disk { capacity: size * 1000, available: 0 };
        images.collect(full, at_second(1010)).await.unwrap();
        let left: Vec<String> = names(fake.images().await.unwrap()).into_iter().collect();
        assert_eq!(left, ["fresh:1", "replaced:1", "theirs:1", "used:1"]);
        assert_eq!(images.remove_unused(at_second(1010)).await.unwrap(), 0);
        assert_eq!(images.remove_unused(at_second(2000)).await.unwrap(), 1, "nobody waits for it");
        // The image `used:1` was in use until now, so it is not yet old enough to be removed.
        fake.remove(&container).await.unwrap();
        assert_eq!(images.remove_unused(at_second(2100)).await.unwrap(), 0);
        assert_eq!(images.remove_unused(at_second(2120)).await.unwrap(), 1);
    }

    #[test]
    fn only_the_last_tag_frees_space() {
        let records = PullRecords::default();
        let time = Timestamp::UNIX_EPOCH;
        let tags = vec!["a:1".to_owned(), "a:2".to_owned()];
        tags.iter().for_each(|tag| records.brought(tag, "sha256:a", Access::Everybody, time));
        let image = Image { id: "sha256:a".into(), tags, size: 10, ..Image::default() };
        assert_eq!(
            plan_image_removals(&records.all(), &[image], &BTreeSet::new(), 1, time).len(),
            2
        );
    }

    #[tokio::test]
    async fn records_without_an_image_are_pruned() {
        let fake = Arc::new(FakeRuntime::new());
        let time = Timestamp::UNIX_EPOCH;
        let images = Images::new(fake.clone());
        for name in ["r.io/kept:1", "r.io/removed:1"] {
            images.records.brought(name, &format!("sha256:{name}"), Access::of([]), time);
        }
        for name in ["r.io/arrived:1", "r.io/cancelled:1", "r.io/running:1"] {
            images.records.begins(name, &Access::of([]), time);
        }
        fake.add_image("r.io/kept:1");
        fake.add_image("r.io/arrived:1");
        let _pull = images.cache_slot("r.io/running:1").lock_owned().await;
        images.remove_outdated_pull_records().await.unwrap();
        let left = Vec::from_iter(images.records.all().into_keys());
        assert_eq!(left, ["r.io/arrived:1", "r.io/kept:1", "r.io/running:1"]);
    }
}
