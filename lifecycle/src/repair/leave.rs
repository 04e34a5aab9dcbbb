//! Takes a master out of its group before it is erased, so that its vote is not missed.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow};
use kube::Client;
use skiff_apiserver::{Config, pki};
use tokio::time::{sleep, timeout};

use super::{Master, Outcome, is_local};
use crate::decision::{Peers, Recorded, Store};
use crate::disk::membership::{self, Membership};
use crate::disk::{self, RESTORING, former, record};
use crate::peers::{self, Answer};
use crate::start::{self, Settings};
use crate::survey::Survey;

/// Time for a removal, which may have to wait for an election or for another master that leaves.
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_millis(300);

const NOTHING: Outcome = Outcome::Done(Vec::new());

/// Leaves the group, if this master has one with others and is no copy. The error has the command
/// for the survivors.
pub async fn leave(master: Master<'_>) -> anyhow::Result<Outcome> {
    let Master { data_dir, is_running } = master;
    let facts = Survey::of_files(data_dir, false).facts;
    let is_master =
        facts.has_joined || matches!(facts.recorded, Recorded::BuiltIn | Recorded::Unknown);
    if !is_master || facts.is_copy || facts.peers == Peers::None && !is_running {
        return Ok(NOTHING);
    }
    let survey = Survey::of_master(data_dir, is_running).await;
    let Some(mut survey) = survey else { return Ok(Outcome::NeedsStop) };
    let is_joining = survey.own.cluster.is_none() && survey.own.members.is_empty();
    if let Some(saved) = Membership::read(data_dir).ok().flatten().filter(|_| is_joining) {
        survey.own.member = saved.id;
    }
    let id = survey.own.member.max(membership::FIRST);
    // A founder's old image is outdated within the group in which it has a vote.
    let is_replaced = survey.facts.store == Store::Outdated && !survey.own.is_alone();
    let is_alone = survey.facts.store != Store::Outdated && survey.own.is_alone();
    if is_replaced || is_alone {
        return Ok(NOTHING);
    }
    let stays = |why: String| {
        anyhow!(
            "master {id} has not left its group: {why}. If there is another master, run there `skiff member remove {id}`, \
             or `skiff member recover` if the others have no quorum"
        )
    };
    let doubt = |why: &str| {
        anyhow!("{} may be a copy. If it is not, {}", data_dir.display(), stays(why.into()))
    };
    if !is_running && survey.own.address().is_some_and(|own| !is_local(own.ip())) {
        return Err(doubt("this machine lacks its address"));
    }
    survey.ask_peers(true).await;
    if survey.facts.is_copy || survey.facts.peers == Peers::Successor {
        return Ok(NOTHING);
    }
    // A master that has received nothing does not know its group, and has no vote there.
    let is_ours = |it: &Answer| if is_joining { !it.counts_on(id) } else { it.is_in(&survey.own) };
    let others = Vec::from_iter(survey.answers.iter().filter(|it| is_ours(it)).cloned());
    // Nothing tells a copy of an earlier release's directory, so that leaves only to save the quorum.
    let is_known = is_running || is_joining || survey.own.path.is_some();
    if !is_known && survey.facts.peers == Peers::Quorum {
        return Err(doubt("its record names no directory"));
    }
    remove(&survey, id, &others).await.map_err(|error| stays(format!("{error:#}")))?;
    Ok(Outcome::Done(vec![format!("master {id} has left its group")]))
}

/// Leaves the group after a join that has failed, and sets the master's files aside. A node in the
/// directory stays as it was. The directory is locked.
pub async fn undo_join(data_dir: &Path) -> anyhow::Result<()> {
    leave(Master { data_dir, is_running: false }).await?;
    former::set_aside(data_dir, true)?;
    let files = ["pki", pki::URL_FILE, membership::FILE, record::FILE, RESTORING];
    files.iter().try_for_each(|name| disk::remove(&data_dir.join(name)))?;
    Ok(())
}

async fn remove(survey: &Survey<'_>, id: u64, others: &[Answer]) -> anyhow::Result<()> {
    let missing = others.iter().map(|it| it.missing_votes(others, Some(id))).min();
    let missing = missing.context("no other master answers")?;
    let clients = Vec::from_iter(others.iter().map(|other| &other.client));
    if missing == 0 || survey.running.is_some() {
        return ask_for_removal(&clients, id).await;
    }
    // The others need this master's vote for its removal, and reach its store through its API server.
    let address = survey.own.address().context("its address is unknown")?;
    let members = others.iter().flat_map(|it| &it.status).flat_map(|it| &it.group.members);
    let name = members.into_iter().find(|member| member.id == id).map(|own| own.name.clone());
    let settings = Settings::new(
        Config::new(survey.data_dir, address, address.ip()),
        name.unwrap_or_default(),
    );
    let opened = start::open(&settings).await.ok().context("its store does not open")?;
    let api = skiff_apiserver::serve(opened.api, opened.pki, opened.store.clone()).await?;
    let removed = ask_for_removal(&clients, id).await;
    api.shutdown().await;
    // The store of a removed member ends with an error.
    let _ = opened.store.close().await;
    removed
}

/// Asks the survivors in turn, until one of them has applied the removal.
async fn ask_for_removal(survivors: &[&Client], id: u64) -> anyhow::Result<()> {
    let mut last = anyhow!("no answer");
    let attempts = async {
        let mut silent = 0;
        for client in survivors.iter().cycle() {
            let removed = peers::members(client, "DELETE", &format!("/{id}")).await;
            match peers::members(client, "GET", "").await {
                Ok(status) if status.group.members.iter().all(|it| it.id != id) => return true,
                Ok(_) => silent = 0,
                Err(_) if silent == survivors.len() => break,
                Err(_) => silent += 1,
            }
            if let Err(error) = removed {
                // The user may still interrupt, and start the master that is missed.
                if error.to_string() != last.to_string() {
                    tracing::warn!("master {id} has not left its group yet: {error}");
                }
                last = error;
            }
            sleep(RETRY).await;
        }
        false
    };
    if timeout(TIMEOUT, attempts).await == Ok(true) { Ok(()) } else { Err(last) }
}
