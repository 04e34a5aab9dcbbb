//! Decides whether, and how, an archive may replace the files of a volume.
//!
//! Three commands put an archive into a volume: the restore of a whole cluster,
//! `skiff restore --volume` and `skiffctl volume import`. A wrong decision destroys a user's files,
//! so all three collect the same [`Facts`] and ask [`plan_replacement`].
//!
//! The volume's node makes the final decision. It takes a lock and checks again, so that it
//! replaces files only at the user's request.

use std::io::Read;
use std::time::Duration;

use crate::backup::Messages;

/// The delay before an empty archive erases a volume's files. A user at a terminal can cancel the
/// command in this time.
const TIME_TO_CANCEL: Duration = Duration::from_secs(10);

/// The state of a volume and of an archive. A command uses it to decide whether the archive may
/// replace the volume's files. The command collects this state before it stops a pod or changes a
/// file.
#[derive(Debug, Clone, Copy)]
pub struct Facts {
    /// Whether the archive contains anything but directories.
    pub archive_has_files: bool,
    /// Whether the volume has files now.
    pub volume_has_files: bool,
    /// Whether the user has passed `--overwrite`.
    pub overwrite: bool,
    /// Whether stopping the volume's pods would erase files. This is the case if a claim is being
    /// deleted, and only these pods delay its deletion. See [`Endangered`](super::Endangered).
    pub stopping_pods_erases_files: bool,
}

/// The decision whether a restore or an import writes an archive into a volume, or leaves the
/// volume's files alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plan {
    /// Protect the files of the claims that are being deleted, and do nothing else.
    Rescue,
    /// Leave the volume's files as they are.
    Keep,
    /// Make the archive's files the content of the volume.
    Write,
    /// Write the archive, but tell the user that it contains no files.
    WriteEmpty,
    /// The archive is empty, so writing it erases all files of the volume. Warn the user, and then
    /// write it.
    Erase,
}

/// Decides whether, and how, an archive may replace the files of a volume.
pub fn plan_replacement(facts: Facts) -> Plan {
    // To replace a volume's files, its pods must stop. But if a claim is being deleted, its files
    // are erased as soon as these pods stop. In that case, protect the files first.
    if facts.stopping_pods_erases_files {
        return Plan::Rescue;
    }
    if facts.volume_has_files && !facts.overwrite {
        return Plan::Keep;
    }
    if facts.archive_has_files {
        return Plan::Write;
    }
    if facts.volume_has_files { Plan::Erase } else { Plan::WriteEmpty }
}

impl Facts {
    /// Returns advice for the user when an archive was not written because the volume already has
    /// files. The advice suggests `overwrite`, the flag or command that replaces these files. For
    /// an empty archive, `overwrite` is not suggested, because it would only erase files.
    pub fn advice_about_kept_files(&self, overwrite: &str) -> String {
        if self.archive_has_files {
            format!("{overwrite} deletes these files and replaces them with those of the archive")
        } else {
            "the archive is empty, so the volume keeps its files; use another one".to_owned()
        }
    }
}

impl Plan {
    /// Warns the user if the archive contains no files. Call this before any pod is stopped.
    /// `volume` is the name of the volume that the warning shows.
    pub async fn warn_if_empty(self, volume: &str, messages: Messages) {
        match self {
            Self::WriteEmpty => (messages.warn)(&format!(
                "the archive of {volume} is empty, so it brings no files; if you expected \
                 files, use an older archive"
            )),
            Self::Erase => {
                (messages.warn)(&format!(
                    "the archive of {volume} is empty, so --overwrite erases all files of that \
                     volume and brings none back"
                ));
                // Pause, so that the user can read the warning before the files are erased.
                if messages.shows_progress {
                    let seconds = TIME_TO_CANCEL.as_secs();
                    (messages.warn)(&format!("to keep the files, press Ctrl-C within {seconds} s"));
                    tokio::time::sleep(TIME_TO_CANCEL).await;
                }
            }
            Self::Rescue | Self::Keep | Self::Write => {}
        }
    }
}

/// Whether an uncompressed tar file contains anything except directories. This reads only up to the
/// first file. A tar file that cannot be read counts as having files; it is rejected later, when it
/// is unpacked.
pub fn tar_has_files(tar: impl Read) -> bool {
    let mut archive = tar::Archive::new(tar);
    let Ok(mut entries) = archive.entries() else { return true };
    let has_only_directories =
        entries.all(|entry| entry.is_ok_and(|entry| entry.header().entry_type().is_dir()));
    !has_only_directories
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORDINARY: Facts = Facts {
        archive_has_files: true,
        volume_has_files: true,
        overwrite: false,
        stopping_pods_erases_files: false,
    };
    const EMPTY_ARCHIVE: Facts = Facts { archive_has_files: false, ..ORDINARY };

    #[test]
    fn files_are_replaced_only_on_request_and_erased_only_with_a_warning() {
        let deleted_claim = Facts { stopping_pods_erases_files: true, ..ORDINARY };
        let cases = [
            ("the volume has files", ORDINARY, Plan::Keep),
            ("the volume is empty", Facts { volume_has_files: false, ..ORDINARY }, Plan::Write),
            ("--overwrite", Facts { overwrite: true, ..ORDINARY }, Plan::Write),
            ("an empty archive", EMPTY_ARCHIVE, Plan::Keep),
            ("both empty", Facts { volume_has_files: false, ..EMPTY_ARCHIVE }, Plan::WriteEmpty),
            ("empty with --overwrite", Facts { overwrite: true, ..EMPTY_ARCHIVE }, Plan::Erase),
            ("a deleted claim", deleted_claim, Plan::Rescue),
            ("deleted with --overwrite", Facts { overwrite: true, ..deleted_claim }, Plan::Rescue),
        ];
        for (name, facts, expected) in cases {
            assert_eq!(plan_replacement(facts), expected, "{name}");
        }
    }

    #[test]
    fn nobody_is_advised_to_overwrite_files_with_an_empty_archive() {
        assert!(ORDINARY.advice_about_kept_files("--overwrite").contains("--overwrite"));
        assert!(!EMPTY_ARCHIVE.advice_about_kept_files("--overwrite").contains("--overwrite"));
    }

    #[test]
    fn directories_alone_are_no_files() {
        let tar_of = |kinds: &[tar::EntryType]| {
            let mut builder = tar::Builder::new(Vec::new());
            for kind in kinds {
                let mut header = tar::Header::new_gnu();
                header.set_entry_type(*kind);
                header.set_size(0);
                builder.append_data(&mut header, "name", std::io::empty()).unwrap();
            }
            builder.into_inner().unwrap()
        };
        let directory = tar::EntryType::Directory;
        assert!(!tar_has_files(tar_of(&[]).as_slice()));
        assert!(!tar_has_files(tar_of(&[directory, directory]).as_slice()));
        assert!(tar_has_files(tar_of(&[directory, tar::EntryType::Regular]).as_slice()));
        assert!(tar_has_files([7; 2000].as_slice()), "this is no tar");
    }
}
