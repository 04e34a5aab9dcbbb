//! Keeps an interrupted restore of several claims from leaving files of different times behind.
//!
//! When a restore has written the files of a volume, it records the backup in the ID of the
//! volume's transfer. A repeated command can then tell these files from the files that pods have
//! written. The record disappears with the transfer, so it exists only while no pod can change the
//! files.

use anyhow::bail;
use k8s_openapi::api::core::v1::PersistentVolume;
use skiff_api::volume_transfer::Transfer;

/// In the ID of a transfer, this text is followed by the revision of a backup.
const REVISION_MARK: &str = "-from-";

/// The place from which the files of a volume come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The volume has the files that its pods have left.
    Present,
    /// The volume has the files of the backup that was made at this revision of the store.
    Backup { revision: u64 },
}

impl Origin {
    /// Returns the origin that the volume's transfer records.
    pub(crate) fn of(volume: &PersistentVolume) -> Self {
        let Some(Transfer::Import { attempt }) = Transfer::of(volume) else { return Self::Present };
        let revision = attempt.split_once(REVISION_MARK).and_then(|(_, text)| text.parse().ok());
        revision.map_or(Self::Present, |revision| Self::Backup { revision })
    }

    /// Builds an import that records this origin, and whose ID begins with `attempt`.
    pub(crate) fn to_transfer(self, attempt: &str) -> Transfer {
        let attempt = match self {
            Self::Present => attempt.to_owned(),
            Self::Backup { revision } => format!("{attempt}{REVISION_MARK}{revision}"),
        };
        Transfer::Import { attempt }
    }
}

/// Fails if the files of the claims would have different origins after a restore.
pub(crate) fn check_same_origin(claims: &[(&str, Origin)]) -> anyhow::Result<()> {
    let Some((first_name, first_origin)) = claims.first() else { return Ok(()) };
    if let Some((other_name, _)) = claims.iter().find(|(_, origin)| origin != first_origin) {
        bail!(
            "{first_name} and {other_name} would have files from different times, because a \
             volume that has files keeps them, so nothing was changed; --overwrite deletes the \
             present files, and restores all claims from this backup"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kube::ResourceExt;
    use skiff_api::volume_transfer::TRANSFER;

    use super::*;
    use crate::backup::volumes::attempt;

    const MONDAY: Origin = Origin::Backup { revision: 100 };
    const TUESDAY: Origin = Origin::Backup { revision: 200 };

    #[test]
    fn a_transfer_records_the_origin() {
        let mut volume = PersistentVolume::default();
        assert_eq!(Origin::of(&volume), Origin::Present);
        for origin in [Origin::Present, MONDAY] {
            let transfer = origin.to_transfer(&format!("backup-{}", attempt())).to_string();
            assert!(transfer.starts_with("import:backup-"), "{transfer}");
            volume.annotations_mut().insert(TRANSFER.into(), transfer);
            assert_eq!(Origin::of(&volume), origin);
        }
    }

    #[test]
    fn the_claims_of_one_restore_are_never_mixed() {
        let cases = [
            ("the same command is repeated", MONDAY, MONDAY, true),
            ("both claims keep their files", Origin::Present, Origin::Present, true),
            ("--overwrite is missing the second time", MONDAY, Origin::Present, false),
            ("another backup is given the second time", MONDAY, TUESDAY, false),
        ];
        for (name, data, log, is_allowed) in cases {
            let checked = check_same_origin(&[("shop/data", data), ("shop/log", log)]);
            assert_eq!(checked.is_ok(), is_allowed, "{name}");
        }
    }
}
