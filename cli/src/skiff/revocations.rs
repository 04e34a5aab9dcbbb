//! Records the revocations of `skiff user` and `skiff token`, so that they outlast a restore.
//!
//! The record is in the cluster. A lab has a copy in a file, because its reset erases the stores.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context;
use kube::Client;
use skiff_files::Access;
use skiff_lifecycle::access::{Record, Revocation};

/// The lab's copy of the record.
const LAB_REVOCATIONS_FILE: &str = "revoked-accounts";

/// Records revocations in the cluster of `dir`. Call this before the objects are deleted: after an
/// interruption between the two steps, nothing would tell which objects they were.
pub(super) async fn record_revocations(
    dir: &Path,
    client: &Client,
    revocations: &[Revocation],
) -> anyhow::Result<()> {
    // A full store or a webhook may refuse the record. That must not prevent the revocation.
    if let Err(error) = Record::add_in_cluster(client, revocations).await {
        eprintln!(
            "warning: cannot record this revocation in the cluster, so the restore of an earlier \
             backup would undo it: {error}"
        );
    }

    // `dir` may be that of one of the lab's masters.
    let places = [dir.to_owned(), dir.join("..")];
    let Some(lab) = places.iter().find(|place| place.join("lab.json").exists()) else {
        return Ok(());
    };
    let mut copy = read_lab_revocations(lab)?;
    copy.add(revocations);
    let file = lab.join(LAB_REVOCATIONS_FILE);
    skiff_files::replace(&file, copy.to_string().as_bytes(), Access::Private)
        .with_context(|| format!("cannot write {}", file.display()))
}

/// Reads the revocations of the lab in `dir`.
pub(super) fn read_lab_revocations(dir: &Path) -> anyhow::Result<Record> {
    let file = dir.join(LAB_REVOCATIONS_FILE);
    match std::fs::read_to_string(&file) {
        Ok(text) => Ok(Record::parse(&text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Record::default()),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", file.display())),
    }
}
