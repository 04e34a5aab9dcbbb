//! Keeps this master's revocations and the revocations in the store equal.
//!
//! A revocation travels in both directions. If the store has a new one, this master starts to
//! refuse the credential, and saves the revocation in its file. If the store lacks one, as it does
//! after a restore, this master stores it again.

use std::net::SocketAddr;
use std::time::Duration;

use kube::Client;
use skiff_client::chain;
use skiff_store::{KeyRange, Store};
use tokio::sync::watch;

use super::master_reports::MasterReports;
use crate::pki::Pki;
use crate::pki::revocation::storage::{LIST_SECRET, NAME_PREFIX, NAMESPACE};
use crate::pki::revocation::{Revocation, Revocations};
use crate::stored::{decode, object_keys};

const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Reads the revocations in this master's copy of the store.
pub(crate) fn read_from_store(store: &Store) -> Revocations {
    let keys = KeyRange::prefix(&object_keys::object("", "secrets", NAMESPACE, NAME_PREFIX));
    let snapshot = store.snapshot();
    let secrets =
        snapshot.range(&keys).filter_map(|entry| skiff_codec::decode(&decode(entry)?).ok());
    let mut revocations =
        Revocations::from_iter(secrets.filter_map(|secret| Revocation::from_secret(&secret)));

    // Include the list, so that its entries also reach the master's file.
    let list = snapshot.get(&object_keys::object("", "secrets", NAMESPACE, LIST_SECRET));
    if let Some(list) = list.and_then(|entry| skiff_codec::decode(&decode(&entry)?).ok()) {
        revocations.extend(Revocations::from_list_secret(&list).iter());
    }
    revocations
}

/// Applies the store's revocations to this master whenever `changes` reports a change. Never
/// returns. `server` is the address for a new `admin.kubeconfig`.
pub(crate) async fn apply_stored_revocations(
    store: &Store,
    mut changes: watch::Receiver<()>,
    pki: &Pki,
    server: SocketAddr,
    reports: &MasterReports,
) {
    loop {
        pki.add_revocations(&read_from_store(store));
        let known = pki.revocations().clone();
        if !known.is_empty() {
            // Only log the errors, because this master refuses the credentials in any case.
            if let Err(error) = pki.revocation_file().add(&known) {
                tracing::error!(%error, "cannot save the revocations, so a restore may undo them");
            }
            if let Err(error) = pki.ensure_admin_kubeconfig(server) {
                tracing::error!(%error, "cannot replace the administrator's certificate");
            }
        }
        reports.set_newest_revocation(known.newest());
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Stores each revocation that this master knows and the store lacks, whenever `changes` reports a
/// change. Never returns.
pub(crate) async fn store_missing_revocations(
    store: &Store,
    mut changes: watch::Receiver<()>,
    pki: &Pki,
    client: &Client,
) {
    let mut retry_delay = FIRST_RETRY_DELAY;
    loop {
        if let Err(error) = publish_missing(store, pki, client).await {
            tracing::info!(error = chain(&error), "cannot store a revocation yet, will try again");
            tokio::time::sleep(retry_delay).await;
            retry_delay = retry_delay.saturating_mul(2).min(LONGEST_RETRY_DELAY);
            continue;
        }
        retry_delay = FIRST_RETRY_DELAY;
        if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn publish_missing(store: &Store, pki: &Pki, client: &Client) -> kube::Result<()> {
    let known = pki.revocations().clone();
    let stored = read_from_store(store);
    for revocation in known.iter() {
        if !stored.cover(&revocation.target, revocation.time) {
            revocation.publish(client).await?;
        }
    }
    Ok(())
}
