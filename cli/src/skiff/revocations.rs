//! Records the credentials that `skiff user` and `skiff token` have revoked. This keeps them
//! revoked after a backup is restored.
//!
//! The record is stored in the cluster. A lab also has a copy in a file, because resetting a lab
//! erases its stores. For the same reason, a lab has a copy of what `skiff kubeconfig revoke` has
//! revoked.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context;
use kube::Client;
use skiff_apiserver::pki::CertificateAuthority;
use skiff_apiserver::pki::revocation::Revocations;
use skiff_apiserver::pki::revocation::storage::RevocationFile;
use skiff_lab::Lab;
use skiff_lifecycle::access::{Record, Revocation};
use skiff_util::files::Access;

use super::access;

/// This file in a lab's directory lists the credentials that `skiff user` and `skiff token` have
/// revoked. It is a copy of the list in the cluster.
const LAB_REVOCATIONS_FILE: &str = "revoked-accounts";

/// Records a revocation in the cluster of `dir`. Call this before the revoked object is deleted.
/// Otherwise, after an interruption between the two steps, nothing would tell that the object was
/// revoked.
pub(super) async fn record_revocation(
    dir: &Path,
    client: &Client,
    revocation: Revocation,
) -> anyhow::Result<()> {
    // A master with a full disk may reject this write. In that case only warn, so that the
    // credentials are still revoked.
    if let Err(error) = revocation.publish(client).await {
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
    copy.add(&[revocation]);
    let file = lab.join(LAB_REVOCATIONS_FILE);
    skiff_util::files::replace(&file, copy.to_string().as_bytes(), Access::Private)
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

/// Gives the lab's directory and each of its masters all revoked certificates and tokens that one
/// of them knows. A reset calls this before and after it replaces the masters' data directories.
pub(super) fn share_within_lab(lab: &Lab) -> anyhow::Result<()> {
    // A reset must also repair a lab whose keys are lost or damaged. The lab's own copy is enough
    // then, because `skiff kubeconfig revoke` has written it.
    let ca = access::find_keys_dir(&lab.plan.dir).and_then(|keys| access::read_ca(&keys));
    let Ok(ca) = ca else { return Ok(()) };
    let known = access::known_revocations(&lab.plan.dir, &ca)?;
    save_in_lab(lab, &ca, &known)?;
    for master in lab.plan.masters().filter(|master| lab.has_joined(master)) {
        RevocationFile::new(&lab.plan.data_dir(master), &ca).add(&known)?;
    }
    Ok(())
}

/// Adds revoked certificates and tokens to the copy in the lab's directory.
pub(super) fn save_in_lab(
    lab: &Lab,
    ca: &CertificateAuthority,
    revocations: &Revocations,
) -> anyhow::Result<()> {
    Ok(RevocationFile::new(&lab.plan.dir, ca).add(revocations)?)
}
