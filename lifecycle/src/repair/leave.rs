//! Removes a master from its Raft group before the master is uninstalled or erased.
//!
//! Otherwise the group would still count the master's vote when it determines the quorum.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow};
use kube::Client;
use skiff_apiserver::{Config, pki};
use tokio::time::{sleep, timeout};

use super::{Master, Outcome, is_local_address};
use crate::decision::{Peers, Recorded, Store};
use crate::disk::membership::{self, Membership};
use crate::disk::record::Backend;
use crate::disk::{self, RESTORING, former, record};
use crate::peers::{self, PeerResponse, Query};
use crate::start::{self, Settings};
use crate::survey::ObservedMasterState;

/// The timeout for removing a member. A removal may have to wait for an election, or for another
/// master that is leaving.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// A marker file that exists after the store's member has left its Raft group. It contains the
/// group's id, so that it no longer counts after a recovery has made a new group from the store.
const LEFT: &str = "store/LEFT";

const NOTHING_TO_DO: Outcome = Outcome::Done(Vec::new());

/// Removes this master from its Raft group. Does nothing if the group has no other members. Also
/// does nothing if the data directory was copied from another master, because the membership
/// belongs to that master.
///
/// If the removal fails, the error contains the command to run on one of the remaining masters.
pub async fn leave(master: Master<'_>) -> anyhow::Result<Outcome> {
    let Master { data_dir, is_running } = master;
    let facts = ObservedMasterState::from_files(data_dir, Backend::BuiltIn).facts;
    let is_master =
        facts.has_joined || matches!(facts.recorded, Recorded::BuiltIn | Recorded::Unknown);
    if !is_master
        || has_left(data_dir)
        || facts.is_copy
        || facts.peers == Peers::None && !is_running
    {
        return Ok(NOTHING_TO_DO);
    }
    let survey = ObservedMasterState::inspect_local_master_for_repair(data_dir, is_running).await;
    let Some(mut survey) = survey else { return Ok(Outcome::NeedsStop) };
    let is_joining = survey.own_record.cluster.is_none() && survey.own_record.members.is_empty();
    if let Some(saved) = Membership::read(data_dir).ok().flatten().filter(|_| is_joining) {
        survey.own_record.member = saved.id;
    }
    let id = survey.own_record.member.max(membership::FIRST_MEMBER_ID);
    // If a restore or a recovery has replaced this master's Raft group, there is no group left to
    // leave.
    //
    // There is one exception. If the first master was started from an old disk image, its store
    // counts as outdated and lists no other member. But that master still has a vote in the current
    // group, so it must leave.
    let is_replaced =
        survey.facts.store == Store::Outdated && !survey.own_record.is_only_raft_member();
    let is_alone = survey.facts.store != Store::Outdated && survey.own_record.is_only_raft_member();
    if is_replaced || is_alone {
        return Ok(NOTHING_TO_DO);
    }
    let not_left_error = |why: String| {
        anyhow!(
            "master {id} has not left its group: {why}. If there is another master, run `skiff \
             member remove {id}` there, or `skiff member recover` if the other masters have no \
             quorum"
        )
    };
    let possible_copy_error = |why: &str| {
        anyhow!(
            "{} may be a copy of another master's directory. If it is not, {}",
            data_dir.display(),
            not_left_error(why.into())
        )
    };
    if !is_running
        && survey.own_record.address().is_some_and(|address| !is_local_address(address.ip()))
    {
        return Err(possible_copy_error("this machine does not have the master's address"));
    }
    survey.query_peers(Query::Thorough).await;
    if survey.facts.is_copy || survey.facts.peers == Peers::Successor {
        return Ok(NOTHING_TO_DO);
    }
    // Select the responding masters in this master's Raft group. If this master never finished
    // joining, it does not know its group. But it cannot be a voter there. So in that case, select
    // every master that does not list this master's id as a voter.
    let is_in_own_group = |response: &&PeerResponse| {
        if is_joining {
            !response.has_voter(id)
        } else {
            response.is_in_same_raft_group(&survey.own_record)
        }
    };
    let others = Vec::from_iter(survey.responses.iter().filter(is_in_own_group).cloned());
    // A copied data directory must not remove its original from the Raft group. A copy is
    // recognized by the path in `store.json`, but a stored file may lack that path.
    // Without the path, remove this master only if the other masters would otherwise have no
    // quorum.
    let is_known_original = is_running || is_joining || survey.own_record.path.is_some();
    if !is_known_original && survey.facts.peers == Peers::Quorum {
        return Err(possible_copy_error(
            "the master's record in store.json contains no directory path",
        ));
    }
    remove_master_from_raft_group(&survey, id, &others)
        .await
        .map_err(|error| not_left_error(format!("{error:#}")))?;
    if !is_joining {
        // Ignore a failure, for example on a full disk. Without the marker, the master's next start
        // learns that it was removed, and says how to rejoin.
        let _ = disk::write_atomically(&data_dir.join(LEFT), survey.own_record.group.as_bytes());
    }
    Ok(Outcome::Done(vec![format!("master {id} has left its group")]))
}

/// Whether the master in `data_dir` has left its group with [`leave`], and has not finished
/// rejoining. An interrupted rejoin may already have moved the store to the directory `former`.
pub fn must_rejoin(data_dir: &Path) -> bool {
    if has_left(data_dir) {
        return true;
    }
    let is_interrupted = data_dir.join(RESTORING).exists();
    let newest_store = former::list(data_dir).into_iter().rfind(|dir| disk::has_store(dir));
    is_interrupted && newest_store.is_some_and(|dir| has_left(&dir))
}

/// Whether the store in `data_dir` belongs to a master that [`leave`] has removed from its group.
fn has_left(data_dir: &Path) -> bool {
    let Ok(Some(left_group)) = disk::read_trimmed(&data_dir.join(LEFT)) else { return false };
    record::Record::read(data_dir).is_some_and(|record| record.group == left_group)
}

/// Undoes a failed join: leaves the Raft group, and sets the master's files aside. The files of a
/// node in the same data directory are not changed. The caller must have locked the directory.
pub async fn undo_join(data_dir: &Path) -> anyhow::Result<()> {
    leave(Master { data_dir, is_running: false }).await?;
    let replaces_keys = true;
    former::move_store_to_former_dir(data_dir, replaces_keys)?;
    let files = ["pki", pki::URL_FILE, membership::FILE, record::FILE, RESTORING];
    files.iter().try_for_each(|name| disk::remove_durably(&data_dir.join(name)))?;
    Ok(())
}

async fn remove_master_from_raft_group(
    survey: &ObservedMasterState<'_>,
    id: u64,
    others: &[PeerResponse],
) -> anyhow::Result<()> {
    let missing = others.iter().map(|other| other.missing_votes(others, Some(id))).min();
    let missing = missing.context("no other master answers")?;
    let clients = Vec::from_iter(others.iter().map(|other| &other.client));
    if missing == 0 || survey.own_response.is_some() {
        return request_removal(&clients, id).await;
    }
    // This master is stopped, but the other masters need its vote to remove it from the Raft group.
    // So start its store and its API server for a moment. The API server is needed because the
    // other masters reach the store through it.
    let address = survey.own_record.address().context("this master's address is unknown")?;
    let statuses = others.iter().flat_map(|other| &other.status);
    let mut members = statuses.flat_map(|status| &status.group.members);
    let name = members.find(|member| member.id == id).map(|member| member.name.clone());
    let settings = Settings::new(
        Config::new(survey.data_dir, address, address.ip()),
        name.unwrap_or_default(),
    );
    let opened =
        start::open(&settings).await.ok().context("this master's store cannot be opened")?;
    let api = skiff_apiserver::serve(opened.api, opened.pki, opened.store.clone()).await?;
    let removed = request_removal(&clients, id).await;
    api.shutdown().await;
    // Ignore the result, because the store of a removed member always closes with an error.
    let _ = opened.store.close().await;
    removed
}

/// Asks the remaining masters in turn to remove the member `id`. Stops when one of them no longer
/// lists that member.
async fn request_removal(survivors: &[&Client], id: u64) -> anyhow::Result<()> {
    let mut last_error = anyhow!("no answer from the other masters");
    let attempts = async {
        let mut failures_in_a_row = 0;
        for client in survivors.iter().cycle() {
            let removed = peers::members(client, "DELETE", &format!("/{id}")).await;
            match peers::group_status(client).await {
                Ok(status) if status.group.members.iter().all(|member| member.id != id) => {
                    return true;
                }
                Ok(_) => failures_in_a_row = 0,
                Err(_) if failures_in_a_row == survivors.len() => break,
                Err(_) => failures_in_a_row += 1,
            }
            if let Err(error) = removed {
                // Report each new error at once, so that the user can interrupt the command and
                // start a master that is down.
                if error.to_string() != last_error.to_string() {
                    tracing::warn!("master {id} has not left its group yet: {error}");
                }
                last_error = error;
            }
            sleep(RETRY_INTERVAL).await;
        }
        false
    };
    if timeout(REMOVAL_TIMEOUT, attempts).await == Ok(true) { Ok(()) } else { Err(last_error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_rejoin_is_repeated_only_by_a_master_that_has_left() {
        for (left_group, expected) in [("present", true), ("earlier", false)] {
            let dir = tempfile::tempdir().unwrap();
            let dir = dir.path();
            std::fs::create_dir_all(dir.join("store/log")).unwrap();
            record::Record { group: "present".into(), ..Default::default() }.save(dir).unwrap();
            std::fs::write(dir.join(LEFT), left_group).unwrap();
            assert_eq!(must_rejoin(dir), expected);

            // The second attempt saves only the keys.
            for _ in 0..2 {
                former::move_store_to_former_dir(dir, true).unwrap();
                assert_eq!(must_rejoin(dir), expected);
            }
            std::fs::remove_file(dir.join(RESTORING)).unwrap();
            assert!(!must_rejoin(dir));
        }
    }
}
