//! Fetches the archives of volumes from the master that has just copied them, so that the pods are
//! not paused a second time.
//!
//! The result is an ordinary backup with this master's own objects, keys and settings. The caller
//! verifies the checksum of each archive.

use std::fs::File;
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use futures::AsyncReadExt;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;
use skiff_api::volume_transfer::Transfer;
use skiff_apiserver::scheduled_backups::{Saved, Source};
use skiff_util::files::progress::size;
use skiff_util::files::room::Thresholds;
use tempfile::NamedTempFile;
use tokio::time::timeout;

use super::space::MARGIN_BYTES;
use crate::backup::archive::{OBJECTS_MEMBER, volume_member_name};
use crate::backup::selection::command_to_exclude_from_backups;
use crate::backup::volumes::{self, shown};

/// If the other master sends nothing for this long, the connection counts as lost.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Fails if this master would get more of the `wanted` volumes by copying them itself. `budget` is
/// the disk space that this master can use for the backup.
pub(super) fn check_worth_fetching(
    offered: &Saved,
    wanted: &[PersistentVolume],
    budget: u64,
) -> anyhow::Result<()> {
    if let Some(offered_budget) = offered.exhausted_budget {
        let has_more_room = budget > offered_budget.saturating_add(offered_budget / 4);
        ensure!(!has_more_room, "the other master has less room for backups than this master");
    }
    for volume in wanted.iter().filter(|volume| volumes::claim(volume).is_some()) {
        let name = volume.name_any();
        let was_tried = offered.archives.contains_key(&name)
            || offered.failures.iter().any(|failure| failure.claims.contains_key(&name));
        // No backup contains an unfinished clone.
        let is_clone = matches!(Transfer::of(volume), Some(Transfer::Clone { .. }));
        ensure!(was_tried || is_clone, "the other master's backup lacks {}", shown(volume));
    }
    Ok(())
}

/// Lists the `wanted` volumes that the other master has saved, with the size of each archive. The
/// smallest archive comes first.
pub(super) fn list_archives<'a>(
    offered: &Saved,
    wanted: &'a [PersistentVolume],
) -> Vec<(&'a PersistentVolume, u64)> {
    let mut archives = Vec::new();
    for volume in wanted {
        let range = offered.archives.get(&volume.name_any());
        archives.extend(range.map(|range| (volume, range.end.saturating_sub(range.start))));
    }
    archives.sort_by_key(|(_, bytes)| *bytes);
    archives
}

/// Writes the archives of the `wanted` volumes and then the `objects` into the tar file `part`.
/// Returns the reasons why volumes are missing.
pub(super) async fn write_tar(
    source: &Source,
    wanted: &[PersistentVolume],
    thresholds: &Thresholds,
    part: &NamedTempFile,
    mut objects: File,
) -> anyhow::Result<Vec<anyhow::Error>> {
    let room = thresholds.room(part.path())?;
    let mut tar = tar::Builder::new(thresholds.room(part.path())?.guard(part.as_file()));
    let reserved = objects.metadata()?.len() + MARGIN_BYTES;
    let inherited = source.saved.failures.iter().map(|failure| anyhow!("{}", failure.reason));
    let mut failures: Vec<anyhow::Error> = inherited.collect();
    for (volume, bytes) in list_archives(&source.saved, wanted) {
        if let Err(error) = room.check(bytes.saturating_add(reserved)) {
            failures.push(anyhow!(
                "{} does not fit on the backup disk ({error}), because it needs {}; use a larger \
                 disk, or exclude the volume with {}",
                shown(volume),
                size(bytes),
                command_to_exclude_from_backups(volume)
            ));
            continue;
        }
        let name = volume.name_any();
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&part.as_file().metadata()?);
        let mut member = tar.append_writer(&mut header, volume_member_name(&name))?;
        let received = download(source, &name, &mut member).await;
        let received = received.with_context(|| format!("cannot fetch {}", shown(volume)))?;
        ensure!(received == bytes, "the archive of {} arrived incomplete", shown(volume));
        member.finish()?;
    }
    tar.append_file(OBJECTS_MEMBER, &mut objects)?;
    tar.finish()?;
    Ok(failures)
}

/// Writes the archive of a volume to `out`, and returns its length.
async fn download(source: &Source, volume: &str, out: &mut dyn Write) -> anyhow::Result<u64> {
    let path = source.paths.get(volume).context("the other master does not offer the volume")?;
    let request = http::Request::get(path.as_str()).body(Vec::new())?;
    let mut response = timeout(SILENCE_TIMEOUT, source.client.request_stream(request)).await??;
    let mut buffer = vec![0; 256 << 10];
    let mut received = 0;
    loop {
        let count = timeout(SILENCE_TIMEOUT, response.read(&mut buffer)).await??;
        if count == 0 {
            return Ok(received);
        }
        out.write_all(&buffer[..count])?;
        received += count as u64;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;
    use skiff_apiserver::scheduled_backups::Failure;

    use super::*;

    #[test]
    fn a_copy_is_refused_if_it_lacks_a_claim_that_this_master_could_save() {
        let claim = json!({"namespace": "shop", "name": "data"});
        let volume = json!({"metadata": {"name": "db"}, "spec": {"claimRef": claim}});
        let wanted: [PersistentVolume; 1] = [serde_json::from_value(volume).unwrap()];
        let archives = BTreeMap::from([("db".to_owned(), 512..900)]);
        let claims = BTreeMap::from([("db".to_owned(), Default::default())]);
        let failures = vec![Failure { reason: String::new(), claims }];
        let failed = Saved { failures, ..Saved::default() };
        let with_budget = |bytes| Saved { exhausted_budget: Some(bytes), ..failed.clone() };
        for (case, offered, expected) in [
            ("complete", Saved { archives, ..Saved::default() }, true),
            ("the claim is newer", Saved::default(), false),
            ("the claim cannot be saved", failed.clone(), true),
            ("as little room as here", with_budget(900), true),
            ("less room than here", with_budget(100), false),
        ] {
            assert_eq!(check_worth_fetching(&offered, &wanted, 1000).is_ok(), expected, "{case}");
        }
    }
}
