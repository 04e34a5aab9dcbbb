//! Deletes old scheduled backups from a disk that is short of space.
//!
//! This happens before the measurement is compared with the eviction thresholds. So if the backups
//! free enough space, the node neither reports `DiskPressure` nor evicts a pod. The masters of this
//! machine decide which backups may go; see [`skiff_util::files::backups`].

use std::collections::BTreeMap;
use std::path::Path;

use skiff_util::files::backups::{LISTS_DIR, delete_spare_backups};
use tracing::warn;

use super::pressure::measure_eviction_signals;
use super::pressure_watch::ResourceMeasurement;
use crate::config::Config;
use crate::config::thresholds::{Signal, Thresholds};

/// Measures the eviction signals. If a disk is below a threshold, first deletes spare backups
/// there.
pub(super) fn make_room_and_measure(
    config: &Config,
    runtime_dir: Option<&Path>,
) -> BTreeMap<Signal, ResourceMeasurement> {
    let data_dir = config.data_dir.as_path();
    let mut readings = measure_eviction_signals(data_dir, runtime_dir);
    for (signal, dir) in [(Signal::Nodefs, Some(data_dir)), (Signal::Imagefs, runtime_dir)] {
        let Some((dir, reading)) = dir.zip(readings.get(&signal).copied()) else { continue };
        let missing = missing_bytes(&config.thresholds, signal, reading);
        if missing == 0 {
            continue;
        }
        let lists_dir = Path::new(LISTS_DIR);
        let deleted = delete_spare_backups(lists_dir, &config.server_ca_pem, dir, missing);
        for (file, bytes) in &deleted {
            warn!(file = %file.display(), bytes, "deleted an old backup, because its disk is full");
        }
        if !deleted.is_empty() {
            // Both signals may refer to the same disk.
            readings = measure_eviction_signals(data_dir, runtime_dir);
        }
    }
    readings
}

/// Returns the bytes that must be freed to end a shortage, or zero if no threshold is crossed.
fn missing_bytes(thresholds: &Thresholds, signal: Signal, reading: ResourceMeasurement) -> u64 {
    let bounds = [&thresholds.hard, &thresholds.soft].map(|bounds| bounds.get(&signal));
    let enabled = bounds.into_iter().flatten().filter(|bound| bound.is_enabled());
    let least = enabled.map(|bound| bound.of(reading.all)).max().unwrap_or(0);
    if reading.left >= least {
        return 0;
    }
    let min_reclaim = thresholds.reclaim.get(&signal).map_or(0, |bound| bound.of(reading.all));
    least.saturating_add(min_reclaim) - reading.left
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_go_only_below_a_threshold_and_only_as_many_as_needed() {
        let thresholds = Thresholds::default();
        let all = 20 << 30;
        let least = thresholds.hard[&Signal::Nodefs].of(all);
        for (left, expected) in [(all, 0), (least, 0), (least - 7, 7), (0, least)] {
            let reading = ResourceMeasurement { left, all };
            assert_eq!(missing_bytes(&thresholds, Signal::Nodefs, reading), expected, "{left}");
        }
    }
}
