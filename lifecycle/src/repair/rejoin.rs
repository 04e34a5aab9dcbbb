//! `skiff member rejoin`: a master sets its store aside, and gets the state of the others.
//!
//! It joins under a new id, because the votes of the old one may be lost. Its files change only
//! after the others have admitted it.
//!
//! The old member is removed only while the others have a quorum. It must have this master's id in
//! the same group, or this machine's address and a port that is free here.

use std::net::{IpAddr, SocketAddr, TcpListener};

use anyhow::Context;

use super::{Master, Outcome, is_local, leave, told_aside};
use crate::decision::{Intent, Plan, Store};
use crate::disk::membership::Membership;
use crate::peers::{self, Answer};
use crate::survey::Survey;
use crate::{disk, join};

/// The arguments of a rejoin, and the master's installed settings.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Rejoin {
    /// URLs of masters, with commas. Without them, the known masters are asked.
    pub urls: Option<String>,
    /// A token for masters. Without it, this master's keys are used.
    pub token: Option<String>,
    /// The master's name, unless it has a node.
    pub name: String,
    /// Its address, if the settings have one.
    pub ip: Option<IpAddr>,
    /// Its port, if the settings have one.
    pub port: Option<u16>,
}

impl Rejoin {
    /// Checks, and with a stopped master joins.
    pub async fn run(&self, master: Master<'_>) -> anyhow::Result<Outcome> {
        let Master { data_dir, is_running } = master;
        let Some(mut survey) = Survey::of_master(data_dir, is_running).await else {
            return Ok(Outcome::NeedsStop);
        };
        match &self.urls {
            Some(urls) => {
                let (_, named) =
                    join::try_each(urls, async |url| self.ask_named(&survey, url).await).await?;
                survey.places.clear();
                survey.add(vec![named]);
            }
            None => survey.recall_former_masters(),
        }
        survey.ask_peers(true).await;
        if survey.decide(Intent::Rejoin)? == Plan::Resume {
            let done = "this master serves with a quorum; nothing to repair. To join another cluster, give its URL and --token";
            return Ok(Outcome::Done(vec![done.into()]));
        }
        if is_running {
            return Ok(Outcome::NeedsStop);
        }

        let target = survey.decisive.as_ref().context("no master answers")?;
        let address = self.address(&survey, target)?;
        let node = disk::node_name(data_dir)?;
        let failed = || format!("{} does not let us join", target.url);
        // A restore uses ids again, so the old id counts only within its group.
        let old = survey.own.member;
        let is_same_group = target.is_in(&survey.own);
        if is_same_group && target.lists(old) {
            peers::members(&target.client, "DELETE", &format!("/{old}"))
                .await
                .with_context(failed)?;
        }
        let unfinished = Membership::read(data_dir)
            .ok()
            .flatten()
            .filter(|it| survey.own.members.is_empty() && it.url.as_ref() == Some(&target.url));
        let name = node.as_ref().unwrap_or(&self.name);
        let request = join::request(name, address, node.is_some(), unfinished.map(|it| it.id));
        let answer =
            join::ask(&target.client, &request.taking_address()).await.with_context(failed)?;

        let mut lines = vec![format!(
            "this machine has joined {} as master {} at {address}",
            target.url, answer.id
        )];
        let changes_cluster =
            target.stamp.as_ref().is_some_and(|it| !survey.own.has_cluster_of(it));
        if changes_cluster && survey.facts.store != Store::Unfinished {
            lines.extend(leave(master).await.err().map(|error| format!("{error:#}")));
        }
        lines.extend(told_aside(join::save(data_dir, &target.url, self.token.as_deref(), answer)?));
        Ok(Outcome::Done(lines))
    }

    /// Asks a master with this one's keys, which learn more than a token, or else with the token.
    async fn ask_named(&self, survey: &Survey<'_>, url: &str) -> anyhow::Result<Answer> {
        if let Some(keys) = &survey.keys
            && let Some(answer) = peers::ask_all(keys, &[url.to_owned()].into(), true).await.pop()
        {
            return Ok(Answer { is_named: true, ..answer });
        }
        let token = self.token.as_ref().context(
            "it does not answer, or has other keys; for another cluster add --token, from \
             `skiff token create --master` there",
        )?;
        peers::ask_with_token(url, token, true).await
    }

    /// The address of the next start. A member that the group has there cannot be running.
    fn address(&self, survey: &Survey, target: &Answer) -> anyhow::Result<SocketAddr> {
        let last = survey.listening_address();
        let id = Membership::read(survey.data_dir).ok().flatten().map(|it| it.id);
        let mut members = target.status.iter().flat_map(|it| &it.group.members);
        let listed = members.find(|it| it.id == id.unwrap_or(survey.own.member));
        let listed = listed
            .and_then(|it| it.address.parse::<SocketAddr>().ok())
            .filter(|_| target.is_in(&survey.own));
        let mut known = [last].into_iter().chain(listed).map(|it| it.ip());
        let ip = match (self.ip.or(known.find(|ip| is_local(*ip))), target.address().parse()) {
            (Some(ip), _) => ip,
            (None, Ok(other)) => skiff_agent::address::towards(other)?,
            (None, Err(_)) => skiff_agent::address::own_in(disk::family(survey.data_dir))?,
        };
        let address = SocketAddr::new(ip, self.port.unwrap_or(last.port()));
        TcpListener::bind(address)
            .with_context(|| format!("this master could not listen on {address}"))?;
        Ok(address)
    }
}
