//! Makes room for a new generation, by giving up older generations.
//!
//! A fresh backup is worth more than the configured number of generations. But the newest
//! generation and the last copy of each volume always stay, and no generation is given up for a
//! volume that would not fit anyway.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::{Client, ResourceExt};
use skiff_util::files::backups::bytes_on_disk;

use super::survey::{Copies, is_on_other_disk};
use crate::backup::archive::Archive;
use crate::backup::prune::OldBackupPruner;
use crate::backup::volumes::{Agent, home_among};

/// The timeout for a node to measure the size of a volume.
const MEASURING_TIME: Duration = Duration::from_secs(30);
/// The number of volumes that are measured at the same time.
const MEASURED_AT_ONCE: usize = 8;
/// The room for tar headers, and for the steps in which a write checks the free space.
pub(super) const MARGIN_BYTES: u64 = 2 << 20;

/// The disk space that one volume needs during a backup.
pub(super) struct Need {
    volume: String,
    /// The size of the volume's archive.
    bytes: u64,
    /// Whether `bytes` is the size before compression.
    is_uncompressed: bool,
    /// The size of the temporary copy that the volume's node may make on the backup disk.
    temporary_bytes: u64,
}

impl Need {
    /// The need of an archive that another master has written.
    pub(super) fn of_archive(volume: String, bytes: u64) -> Self {
        Self { volume, bytes, is_uncompressed: false, temporary_bytes: 0 }
    }
}

/// Asks the nodes for the sizes of the volumes that go into the backup `file`. Leaves out the
/// volumes whose nodes do not respond.
pub(super) async fn measure_needs(
    client: &Client,
    volumes: &[PersistentVolume],
    nodes: &[Node],
    file: &Path,
) -> Vec<Need> {
    let measurements = volumes.iter().map(|volume| measure_need(client, volume, nodes, file));
    let measurements = futures::stream::iter(measurements).buffered(MEASURED_AT_ONCE);
    let needs: Vec<Option<Need>> = measurements.collect().await;
    needs.into_iter().flatten().collect()
}

async fn measure_need(
    client: &Client,
    volume: &PersistentVolume,
    nodes: &[Node],
    file: &Path,
) -> Option<Need> {
    let agent = Agent::new(client, home_among(volume, nodes).ok()?, volume).ok()?;
    let bytes = tokio::time::timeout(MEASURING_TIME, agent.usage()).await.ok()?.ok()?;
    let temporary_bytes = if is_on_other_disk(file, volume, nodes) { 0 } else { bytes };
    Some(Need { volume: volume.name_any(), bytes, is_uncompressed: true, temporary_bytes })
}

/// Returns the bytes that a new backup could use if all generations except the newest were given
/// up. `left` is the room that the backup has now, and `older` is sorted newest first.
pub(super) fn budget(left: u64, older: &[PathBuf]) -> u64 {
    let copies = Copies::find(older, |_| false);
    let mut budget = left;
    for file in older.iter().skip(1) {
        let last_copies = copies.newest.values().filter(|member| member.path == *file);
        let kept: u64 = last_copies.map(|member| member.length).sum();
        budget = budget.saturating_add(bytes_on_disk(file).saturating_sub(kept));
    }
    budget
}

/// Gives up the oldest of the `older` generations until the volumes in `needs` fit into the backup
/// `file`. `period` is the time between two generations.
///
/// Returns the [`budget`] if it is probably too small for all volumes.
pub(super) fn make_room(
    pruner: &OldBackupPruner<'_>,
    file: &Path,
    older: &mut Vec<PathBuf>,
    mut needs: Vec<Need>,
    period: Duration,
) -> io::Result<Option<u64>> {
    let room = pruner.thresholds.room(file)?;
    // The objects exist twice for a moment: as a temporary file, and inside the backup.
    let newest = older.first().and_then(|file| Archive::open(file).ok()).unwrap_or_default();
    let overhead = MARGIN_BYTES + newest.objects_member().map_or(0, |objects| 2 * objects.length);
    if room.left()? >= plan_bytes(&needs, u64::MAX).saturating_add(overhead) {
        return Ok(None);
    }

    predict_compression(&mut needs, older);
    let budget = budget(room.left()?, older);
    let wanted = plan_bytes(&needs, budget.saturating_sub(overhead)).saturating_add(overhead);
    let generations = older.len().min(pruner.keep.into());
    for whole in (1..generations).rev() {
        if room.left()? >= wanted {
            break;
        }
        pruner.prune_to_fewer_backups(older, whole, period);
    }
    if room.left()? < wanted {
        pruner.prune_to_last_copies(older, period);
    }
    let wanted_for_all = plan_bytes(&needs, u64::MAX).saturating_add(overhead);
    Ok((budget < wanted_for_all).then_some(budget))
}

/// Assumes that each volume can be compressed as well as its last copy. This reads the whole copy.
fn predict_compression(needs: &mut [Need], older: &[PathBuf]) {
    let copies = Copies::find(older, |_| false);
    for need in needs.iter_mut().filter(|need| need.is_uncompressed) {
        let Some(copy) = copies.newest.get(&need.volume) else { continue };
        let Ok(unpacked) = copy.verify_checksum(&|_| {}) else { continue };
        // The old copy says nothing about the data that was added since.
        let added = need.bytes.saturating_sub(unpacked);
        need.bytes = need.bytes.min(copy.length.saturating_add(added));
    }
}

/// Returns the room for those volumes that fit into `budget`. A backup saves the smallest volumes
/// first. The result includes a reserve, because the sizes are estimates.
fn plan_bytes(needs: &[Need], budget: u64) -> u64 {
    let mut smallest_first: Vec<&Need> = needs.iter().collect();
    smallest_first.sort_by_key(|need| need.bytes);
    let mut archives = 0_u64;
    let mut temporary = 0_u64;
    for need in smallest_first {
        if archives.saturating_add(need.bytes) > budget {
            break;
        }
        archives = archives.saturating_add(need.bytes);
        // The claims of one pod are copied together, so all temporary copies may exist at once.
        temporary = temporary.saturating_add(need.temporary_bytes);
    }
    archives.saturating_add(archives / 16).saturating_add(temporary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::testing::TestBackup;

    #[test]
    fn no_room_is_made_for_a_volume_that_cannot_fit() {
        let local = Need { temporary_bytes: 500, ..Need::of_archive("db".into(), 160) };
        let needs = [Need::of_archive("films".into(), 1600), local];
        for (budget, expected) in [(100, 0), (1000, 170 + 500), (1760, 1870 + 500)] {
            assert_eq!(plan_bytes(&needs, budget), expected, "{budget}");
        }
    }

    #[tokio::test]
    async fn the_budget_excludes_the_newest_generation_and_the_last_copies() {
        const MIB: usize = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let files = ["tuesday", "monday"].map(|day| dir.path().join(day));
        let with_db = || TestBackup::default().with_volume("db", 2 * MIB);
        with_db().write(&files[0]).await;
        with_db().with_volume("films", 4 * MIB).write(&files[1]).await;
        assert_eq!(budget(10 << 20, &files) >> 20, 12);
    }
}
