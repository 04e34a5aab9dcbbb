//! Records the credentials that `skiff user` and `skiff token` have revoked. This keeps them
//! revoked after a backup is restored.
//!
//! The record is stored in the cluster. A lab also has a copy in a file, because resetting a lab
//! erases its stores.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context;
use kube::Client;
use skiff_files::Access;
use skiff_lifecycle::access::{Record, Revocation};

/// This file in a lab's directory lists the credentials that `skiff user` and `skiff token` have
/// revoked. It is a copy of the list in the cluster.
const LAB_REVOCATIONS_FILE: &str = "revoked-accounts";

/// Records revocations in the cluster of `dir`. Call this before the revoked objects are deleted.
/// Otherwise, after an interruption between the two steps, nothing would tell which objects were
/// revoked.
pub(super) async fn record_revocations(
    dir: &Path,
    client: &Client,
    revocations: &[Revocation],
) -> anyhow::Result<()> {
    // Add the credentials to the cluster's list of revoked credentials. A full store or a webhook
    // may reject this write. In that case only warn, so that the credentials are still revoked.
    if let Err(error) = Record::add_in_cluster(client, revocations).await {
        eprintln!(
            "warning: cannot record this revocation in the cluster, so the restore of an earlier \
             backup would undo it: {error}"
        );
    }

    // `dir` may be a lab's directory, or the data directory of one of the lab's masters.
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

/// Reads the list of revoked user credentials and tokens from the lab's directory `dir`.
pub(super) fn read_lab_revocations(dir: &Path) -> anyhow::Result<Record> {
    let file = dir.join(LAB_REVOCATIONS_FILE);
    match std::fs::read_to_string(&file) {
        Ok(text) => Ok(Record::parse(&text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Record::default()),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", file.display())),
    }
}
