//! Starts a master: decides whether it bootstraps, joins or resumes a cluster, and opens its keys
//! and its store.

mod settings;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use skiff_client::Delays;
use skiff_store::{Change, Contact, Store, StoreError};
use tokio::sync::watch;
use tracing::warn;

use crate::decision::{Flags, Intent, Join, Peers, Plan, Recorded};
use crate::disk::membership::{Membership, hash_token};
use crate::disk::record::{Backend, Record};
use crate::disk::{self, FORCED, store_dir};
use crate::join;
use crate::peers::{self, Query};
use crate::survey::ObservedMasterState;
pub use settings::{Opened, Settings};

/// Bootstraps, joins or resumes a cluster, and returns the master's keys and open store. If the
/// master is not allowed to start, for example because its store is missing, no new keys are
/// created in the data directory.
pub async fn open(settings: &Settings) -> anyhow::Result<Opened> {
    let data_dir = &settings.api.data_dir;
    let flags = start_flags_from_settings(settings);

    // Check the condition of the store, to decide whether this master may start. This check cannot
    // rely on a quorum. The other masters reach the store only through the API server, which is not
    // running yet.
    let backend = if flags.uses_etcd { Backend::Etcd } else { Backend::BuiltIn };
    let mut survey = ObservedMasterState::from_files(data_dir, backend);
    if survey.facts.recorded == Recorded::Etcd && !disk::has_cluster(data_dir) {
        // This master uses etcd, but has no `store.json`, so write that file now. If that fails,
        // the next start tries again.
        let _ = survey.own_record.save(data_dir);
    }
    survey.facts.has_pods = settings.runs_node && disk::has_pods(data_dir);
    // If this data directory is a copy of another master's directory, refuse to start only while
    // the original master is running. A copy may take the place of a master that is stopped.
    survey.facts.is_copy = survey.is_clone_of_running_master(settings.address()).await;
    let mut examined = None;
    if survey.can_open_store && !survey.facts.is_copy {
        match settings.open_store(settings.forces && !flags.forces).await {
            Ok((pki, store)) => {
                survey.examine_store(Ok(&store));
                examined = Some((pki, store));
                query_peers_at_start(&mut survey, settings, flags).await;
            }
            Err(error) if flags.uses_etcd => return Err(error),
            Err(error) => survey.examine_store(Err(&to_repairable_error(error, data_dir)?)),
        }
    }

    let plan = survey.decide_start_or_repair(Intent::Start(flags));
    if let Some((_, store)) = examined.take_if(|_| !matches!(plan, Ok(Plan::Resume))) {
        // Close the store, and ignore any error. If the master may not start, the reason for that
        // is the more useful error. In all other cases, the store is opened again below.
        let _ = store.close().await;
    }
    match plan? {
        Plan::Join => join_cluster(settings).await?,
        Plan::Found if settings.token.is_some() => {
            warn!("creating a new cluster: --token has no effect without --join");
        }
        _ => {}
    }
    let (pki, store) = match examined {
        Some(opened) => opened,
        None => settings
            .open_store(settings.forces)
            .await
            .map_err(|error| add_repair_advice(error, data_dir))?,
    };
    settings.record_and_complete(pki, store)
}

/// Updates the record `store.json` from the store. A master calls this when it has reached its
/// cluster, and when it stops.
pub fn record(data_dir: &Path, store: &Store) -> anyhow::Result<()> {
    Record::update_on_disk(data_dir, store, None)
}

/// Updates the file `store.json` whenever the members of the Raft group change.
///
/// Returns only with an error that must stop the master. There are two causes. The store may have
/// failed. Or the leader has found out that a newer Raft group, from a restore or a recovery, has
/// replaced this group.
pub async fn watch(
    data_dir: PathBuf,
    store: Store,
    mut successor_rx: watch::Receiver<Option<SocketAddr>>,
) -> anyhow::Error {
    let mut members_rx = store.members_changed();
    members_rx.mark_changed();
    successor_rx.mark_changed();
    let record = Record::read(&data_dir).unwrap_or_default();
    let mut publishing = std::pin::pin!(publish_new_master_addresses(&record, &store).fuse());
    loop {
        tokio::select! {
            () = &mut publishing => {}
            error = store.failed() => return add_repair_advice(error.into(), &data_dir),
            Ok(()) = members_rx.changed(), if !store.is_etcd() => {
                // Ignore the result, because `update_on_disk` logs its own warning.
                let _ = Record::update_on_disk(&data_dir, &store, None);
            }
            Ok(()) = successor_rx.changed() => {
                let Some(successor) = *successor_rx.borrow() else { continue };
                let mut survey = ObservedMasterState::from_files(&data_dir, Backend::BuiltIn);
                survey.mark_as_replaced_by_newer_group(&successor.to_string());
                if let Err(refused) = survey.decide_start_or_repair(Intent::Start(Flags::default())) {
                    return refused.into();
                }
            }
        }
    }
}

/// Saves the masters' new addresses from `skiff member set-address` in the Raft group, as soon as
/// the group has a quorum. Otherwise only this master would know them, but the leader needs them
/// too. If an address is wrong, the affected master corrects it itself.
async fn publish_new_master_addresses(record: &Record, store: &Store) {
    for (&id, address) in
        record.moved.iter().filter(|(id, new)| record.members.get(id) != Some(new))
    {
        let publish = async || {
            store.snapshot_latest().await?;
            let has_old_address = |address: &String| record.members.get(&id) == Some(address);
            let mut members = store.members().into_iter();
            let old =
                members.find(|member| member.id == id && has_old_address(&member.contact.address));
            let Some(old) = old else { return Ok(id) };
            let contact = Contact { address: address.clone(), ..old.contact };
            store.change_members(Change::Contact { id, contact }).await
        };
        for pause in Delays::new(Duration::from_millis(250), Duration::from_secs(5)) {
            match publish().await {
                Err(error) if error.is_retryable() => tokio::time::sleep(pause).await,
                _ => break,
            }
        }
    }
}

fn start_flags_from_settings(settings: &Settings) -> Flags {
    let data_dir = &settings.api.data_dir;
    let saved = Membership::read(data_dir).ok().flatten();
    let join = match (&settings.join, &settings.token, saved) {
        (None, ..) => Join::No,
        (_, None, _) => Join::WithoutToken,
        (_, Some(token), Some(saved))
            if saved
                .token_hash
                .as_ref()
                .is_none_or(|saved_hash| *saved_hash == hash_token(token)) =>
        {
            Join::Leftover
        }
        _ => Join::New,
    };
    let forces = settings.forces && !data_dir.join(FORCED).exists();
    Flags { join, forces, uses_etcd: settings.etcd.is_some() }
}

/// Queries the other members of the store's Raft group, and the masters that `--join` specifies.
async fn query_peers_at_start(
    survey: &mut ObservedMasterState<'_>,
    settings: &Settings,
    flags: Flags,
) {
    if flags.uses_etcd {
        return;
    }
    survey.peer_addresses.extend(settings.moved.iter().map(|(_, address)| address.clone()));
    // With `--force-new-group`, do not query the masters that `--join` lists. Skiff allows that
    // flag only if the other masters have no quorum, but a query with a join token cannot show
    // whether they have one.
    let queries_join_urls = survey.facts.has_joined && !flags.forces;
    let urls = settings
        .join
        .as_deref()
        .filter(|_| queries_join_urls)
        .map(join::expand_url_list)
        .unwrap_or_default();
    let named = settings.token.iter().flat_map(|token| {
        urls.iter().map(|url| peers::query_master_with_token(url, token, Query::Quick))
    });
    let query = if flags.forces { Query::Thorough } else { Query::Quick };
    let ((), named) = tokio::join!(survey.query_peers(query), join_all(named));
    survey.add_responses(named.into_iter().flatten().collect());
    if let Some(successor) =
        survey.decisive_response.clone().filter(|_| survey.facts.peers == Peers::Successor)
    {
        return survey.mark_as_replaced_by_newer_group(successor.address());
    }
    for other in survey
        .responses
        .iter()
        .filter(|response| !response.is_in_same_raft_group(&survey.own_record))
    {
        warn!("the master at {} serves another cluster or group than this master", other.address());
    }
}

async fn join_cluster(settings: &Settings) -> anyhow::Result<()> {
    let Some(urls) = &settings.join else { return Ok(()) };
    let Some(token) = &settings.token else { return Ok(()) };
    let data_dir = &settings.api.data_dir;
    let unfinished = Membership::read(data_dir)?.map(|saved| saved.id);
    let request = join::build_join_request(
        &settings.name,
        settings.address(),
        settings.runs_node,
        unfinished,
    );
    let send_request = async |url: &str| {
        join::send_join_request(&skiff_agent::token_client(url, token).await?, &request).await
    };
    match (join::try_each_master(urls, send_request).await, unfinished) {
        (Ok((url, answer)), _) => {
            if let Some(former) = join::save_join_answer(data_dir, &url, Some(token), answer)? {
                warn!("the former keys of this machine are in {}", former.display());
            }
        }
        (Err(error), Some(id)) => {
            warn!(%error, "an earlier join did not finish; cannot repeat the join, so this master \
                 continues as member {id}")
        }
        (Err(error), None) => return Err(error.into()),
    }
    Ok(())
}

/// Adds advice about the right repair to an error of the store.
fn add_repair_advice(error: anyhow::Error, data_dir: &Path) -> anyhow::Error {
    let mut survey = ObservedMasterState::from_files(data_dir, Backend::BuiltIn);
    let store_error = match to_repairable_error(error, data_dir) {
        Ok(store_error) => store_error,
        Err(other_error) => return other_error,
    };
    survey.examine_store(Err(&store_error));
    match survey.decide_start_or_repair(Intent::Start(Flags::default())) {
        Err(refused) if disk::has_store(data_dir) => refused.into(),
        _ => store_error.into(),
    }
}

/// Sorts the errors from a store into two groups. If replacing the store would fix the error, it is
/// returned inside `Ok`, so that the caller can recommend a repair. Any other error is returned as
/// `Err`. An error about a full disk also gets advice on how to make room.
fn to_repairable_error(error: anyhow::Error, data_dir: &Path) -> anyhow::Result<StoreError> {
    let is_disk_full = |cause: &(dyn std::error::Error + 'static)| {
        cause.downcast_ref().map(std::io::Error::kind) == Some(std::io::ErrorKind::StorageFull)
            || cause.downcast_ref().is_some_and(StoreError::is_disk_full)
    };
    anyhow::ensure!(
        !error.chain().any(is_disk_full),
        "{error:#}. The disk of {} is full, and no acknowledged write is lost. Make room, for \
         example with `docker image prune`, and start the master again; an installed service \
         restarts by itself",
        store_dir(data_dir).display()
    );
    match error.downcast_ref() {
        Some(
            store_error @ (StoreError::Damaged(_) | StoreError::Disk(_) | StoreError::Removed),
        ) => Ok(store_error.clone()),
        _ => Err(error),
    }
}
