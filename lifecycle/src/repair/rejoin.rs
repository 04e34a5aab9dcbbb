//! Implements `skiff member rejoin`. This command replaces a master's store by a new copy of the
//! other masters' data. The old store is kept in the directory `former`.
//!
//! The master joins with a new member id, because the record of its earlier Raft votes may be lost.
//! The master's files change only after the other masters have admitted it.
//!
//! The master's old entry in the Raft group is removed, but only while the other masters have a
//! quorum. The old entry is recognized in one of two ways:
//! - It has this master's id, and is in the same Raft group.
//! - It has this machine's IP address, and its port is free on this machine.

use std::net::{IpAddr, SocketAddr, TcpListener};

use anyhow::Context;

use super::{Master, Outcome, is_local_address, leave, old_data_location_message};
use crate::decision::{Intent, Plan, Store};
use crate::disk::membership::Membership;
use crate::peers::{self, PeerResponse, Query};
use crate::survey::ObservedMasterState;
use crate::{disk, join};

/// The arguments of `skiff member rejoin`, together with the settings of the installed master.
#[derive(Debug, Default)]
pub struct Rejoin {
    /// The URLs of other masters, separated by commas. Without URLs, the command queries the
    /// masters that are recorded in the data directory.
    pub urls: Option<String>,
    /// A join token for masters. Without a token, this master authenticates with its own keys.
    pub token: Option<String>,
    /// The name for this master. If the data directory also has a node, the node's name is used
    /// instead.
    pub name: String,
    /// This master's IP address, if its settings specify an address.
    pub ip: Option<IpAddr>,
    /// This master's port, if its settings specify a port.
    pub port: Option<u16>,
}

impl Rejoin {
    /// Runs `skiff member rejoin`, which replaces this master's store by the data of the other
    /// masters. While this master is running, the function only checks whether that is allowed.
    pub async fn run(&self, master: Master<'_>) -> anyhow::Result<Outcome> {
        let Master { data_dir, is_running } = master;
        let Some(mut survey) =
            ObservedMasterState::inspect_local_master_for_repair(data_dir, is_running).await
        else {
            return Ok(Outcome::NeedsStop);
        };
        match &self.urls {
            Some(urls) => {
                let (_, named) = join::try_each_master(urls, async |url| {
                    self.query_given_master(&survey, url).await
                })
                .await?;
                survey.peer_addresses.clear();
                survey.add_responses(vec![named]);
            }
            None => survey.add_former_peer_addresses(),
        }
        survey.query_peers(Query::Thorough).await;
        if survey.decide_start_or_repair(Intent::Rejoin)? == Plan::Resume {
            let done = "this master serves with a quorum; nothing to repair. To join another cluster, \
                 give that cluster's URL and --token";
            return Ok(Outcome::Done(vec![done.into()]));
        }
        if is_running {
            return Ok(Outcome::NeedsStop);
        }

        let target = survey.decisive_response.as_ref().context("no master answers")?;
        let address = self.choose_free_address(&survey, target)?;
        let node = disk::node_name(data_dir)?;
        let join_error = || format!("cannot join through {}", target.url);
        // Remove the old member id only within the same Raft group. After a restore, the same id
        // may belong to a different master.
        let old_id = survey.own_record.member;
        let is_same_group = target.is_in_same_raft_group(&survey.own_record);
        if is_same_group && target.lists_member(old_id) {
            peers::members(&target.client, "DELETE", &format!("/{old_id}"))
                .await
                .with_context(join_error)?;
        }
        let unfinished = Membership::read(data_dir).ok().flatten().filter(|saved| {
            survey.own_record.members.is_empty() && saved.url.as_ref() == Some(&target.url)
        });
        let name = node.as_ref().unwrap_or(&self.name);
        let mut request = join::build_join_request(
            name,
            address,
            node.is_some(),
            unfinished.map(|saved| saved.id),
        );
        request.takes_address = true;
        let answer =
            join::send_join_request(&target.client, &request).await.with_context(join_error)?;

        let mut lines = vec![format!(
            "this machine has joined {} as master {} at {address}",
            target.url, answer.id
        )];
        let changes_cluster =
            target.stamp.as_ref().is_some_and(|stamp| !survey.own_record.matches_cluster(stamp));
        if changes_cluster && survey.facts.store != Store::Unfinished {
            lines.extend(leave(master).await.err().map(|error| format!("{error:#}")));
        }
        lines.extend(old_data_location_message(join::save_join_answer(
            data_dir,
            &target.url,
            self.token.as_deref(),
            answer,
        )?));
        Ok(Outcome::Done(lines))
    }

    /// Queries the master whose URL the user has given. This tries this master's own keys first,
    /// because they give access to more information than a token. Otherwise it uses the token.
    async fn query_given_master(
        &self,
        survey: &ObservedMasterState<'_>,
        url: &str,
    ) -> anyhow::Result<PeerResponse> {
        if let Some(keys) = &survey.keys
            && let Some(response) =
                peers::query_masters(keys, &[url.to_owned()].into(), Query::Thorough).await.pop()
        {
            return Ok(PeerResponse { is_given_by_user: true, ..response });
        }
        let token = self.token.as_ref().context(
            "that master does not answer, or has other keys than this master; to join another \
             cluster, add --token with a token from `skiff token create --master` on that master",
        )?;
        peers::query_master_with_token(url, token, Query::Thorough).await
    }

    /// Chooses this master's listening address for its next start, and checks that nothing listens
    /// there now. The Raft group may list a member at this address. The check then also proves that
    /// this member is not running.
    fn choose_free_address(
        &self,
        survey: &ObservedMasterState,
        target: &PeerResponse,
    ) -> anyhow::Result<SocketAddr> {
        let last = survey.listening_address();

        // Find the address at which the Raft group lists this master.
        let joined_id = Membership::read(survey.data_dir).ok().flatten().map(|saved| saved.id);
        let id = joined_id.unwrap_or(survey.own_record.member);
        let mut members = target.status.iter().flat_map(|status| &status.group.members);
        let listed = members
            .find(|member| member.id == id)
            .and_then(|member| member.address.parse::<SocketAddr>().ok())
            .filter(|_| target.is_in_same_raft_group(&survey.own_record));

        // Prefer the configured IP address. Otherwise take this master's last listening address, or
        // its address in the Raft group. This machine must still have that address.
        let mut known = [last].into_iter().chain(listed).map(|address| address.ip());
        let ip =
            match (self.ip.or(known.find(|ip| is_local_address(*ip))), target.address().parse()) {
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
