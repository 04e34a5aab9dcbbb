//! Gathers the facts for the decision, from the data directory, the store and the other masters.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;

use skiff_apiserver::cluster_id::Stamp;
use skiff_apiserver::pki;
use skiff_store::{Store, StoreError};

use crate::decision::{
    self, Facts, Intent, MessageContext, Peers, Plan, Recorded, Refused, Store as State,
};
use crate::disk::keys::ClusterKeys;
use crate::disk::membership::Membership;
use crate::disk::record::{Backend, Record};
use crate::disk::{self, FORCED, REPLACED, RESTORING, former, store_dir};
use crate::peers::{self, PeerResponse};
use crate::{caller, join};

/// The facts, with the details that messages and actions need.
pub(crate) struct MasterSurvey<'a> {
    pub(crate) data_dir: &'a Path,
    pub(crate) facts: Facts,
    pub(crate) keys: Option<ClusterKeys>,
    /// This master, as its store tells, or else its record.
    pub(crate) own_record: Record,
    /// The answer of this master, if it runs.
    pub(crate) own_response: Option<PeerResponse>,
    /// Addresses or URLs at which other masters may be.
    pub(crate) peer_addresses: BTreeSet<String>,
    pub(crate) responses: Vec<PeerResponse>,
    /// The answer that `facts.peers` stands for.
    pub(crate) decisive_response: Option<PeerResponse>,
    /// Whether `facts.store` waits for [`Survey::examine`].
    pub(crate) can_open_store: bool,
    log_position: (Option<u64>, u64),
    successor: Option<String>,
    detail: String,
}

impl<'a> MasterSurvey<'a> {
    /// Reads the files of a master that `uses_etcd` or not. Changes nothing.
    pub(crate) fn from_files(data_dir: &'a Path, uses_etcd: bool) -> Self {
        let record = Record::read(data_dir);
        let recorded = match record.as_ref().map(|record| record.backend) {
            None => Recorded::Nothing,
            Some(None) => Recorded::Unknown,
            Some(Some(Backend::BuiltIn)) => Recorded::BuiltIn,
            Some(Some(Backend::Etcd)) => Recorded::Etcd,
        };
        let has_store = if uses_etcd { record.is_some() } else { disk::has_store(data_dir) };
        let store = if !uses_etcd && disk::may_exist(&data_dir.join(RESTORING)) {
            State::Unfinished
        } else if !has_store {
            State::Absent
        } else if !uses_etcd && disk::is_joining(data_dir) {
            State::Joining
        } else {
            // An existing store counts as unreadable until it has been opened.
            State::Unreadable
        };
        let keys = ClusterKeys::read(&pki::dir(data_dir));
        let membership = Membership::read(data_dir);
        let error = keys.as_ref().err().or(membership.as_ref().err());
        let detail = error.map(|error| format!("{error:#}")).unwrap_or_default();
        let other_backend = if uses_etcd { Recorded::BuiltIn } else { Recorded::Etcd };
        let has_keys = match &keys {
            Ok(keys) => keys.is_some(),
            Err(error) => !matches!(error.downcast_ref(), Some(pki::PkiError::Damaged { .. })),
        };
        let can_open_store =
            store == State::Unreadable && recorded != other_backend && has_keys && error.is_none();

        let own_record = record.unwrap_or_default();
        let successor = disk::read_trimmed(&data_dir.join(REPLACED)).unwrap_or(Some(String::new()));
        let mut peer_addresses =
            BTreeSet::from_iter(own_record.peer_addresses().chain(successor.clone()));
        peer_addresses.extend(
            membership
                .ok()
                .flatten()
                .filter(|_| own_record.members.is_empty())
                .and_then(|membership| membership.url),
        );
        let peers = match (peer_addresses.is_empty(), own_record.members.is_empty()) {
            (false, _) => Peers::Silent,
            (true, false) => Peers::None,
            (true, true) => Peers::Unknown,
        };
        let has_joined = disk::has_joined(data_dir);
        let is_copy = own_record.is_copy(data_dir);
        let facts =
            Facts { recorded, store, has_joined, has_keys, has_pods: false, is_copy, peers };
        Self {
            data_dir,
            facts,
            keys: keys.ok().flatten(),
            own_record,
            own_response: None,
            peer_addresses,
            responses: Vec::new(),
            decisive_response: None,
            can_open_store,
            log_position: (None, 0),
            successor,
            detail,
        }
    }

    /// Examines a master for a repair, without asking the others. `None` if it `is_running` and
    /// does not answer.
    pub(crate) async fn for_repair(data_dir: &'a Path, is_running: bool) -> Option<Self> {
        let mut survey = Self::from_files(data_dir, false);
        // Without them, living masters could not be told from dead ones.
        if survey.keys.as_ref().is_some_and(|keys| keys.certificate_authority().is_none()) {
            survey.facts.has_keys = false;
            survey.detail =
                format!("the CA in {} is missing or damaged", pki::dir(data_dir).display());
        }
        if is_running && !survey.facts.has_keys {
            return Some(survey);
        } else if is_running {
            return survey.query_own_master().await.map(|()| survey);
        }
        if let Some(keys) = survey.keys.as_ref().filter(|_| survey.can_open_store) {
            let opened =
                keys.open_store(&store_dir(data_dir), data_dir.join(FORCED).exists()).await;
            survey.examine_store(opened.as_ref());
            if let Ok(store) = opened {
                // A repair must get past a store that fails.
                let _ = store.close().await;
            }
        }
        Some(survey)
    }

    /// Takes over the state of a store, or its error.
    pub(crate) fn examine_store(&mut self, opened: Result<&Store, &StoreError>) {
        self.facts.store = match opened {
            Ok(store) => self.classify_open_store(store),
            Err(error) => {
                self.detail = error.to_string();
                match error {
                    StoreError::Damaged(_) => State::Damaged,
                    StoreError::Removed => State::Removed,
                    _ => State::Unreadable,
                }
            }
        };
    }

    fn classify_open_store(&mut self, store: &Store) -> State {
        match Stamp::of(store) {
            None if store.is_etcd() => return State::Absent,
            Some(stamp) if !self.own_record.matches_cluster(&stamp) => return State::Foreign,
            _ if store.is_etcd() => return State::Member,
            _ => {}
        }
        let recorded_revision = self.own_record.revision;
        self.own_record.update_from_store(store);
        self.own_record.revision = store.revision().0;
        self.peer_addresses.extend(self.own_record.peer_addresses());
        self.facts.peers = if self.peer_addresses.is_empty() { Peers::None } else { Peers::Silent };
        let voters = store.members().into_iter().filter(|member| member.voter);
        let is_alone = voters.map(|member| member.id).eq([self.own_record.member]);
        if self.successor.is_some() {
            return State::Outdated;
        }
        if is_alone && self.own_record.revision < recorded_revision {
            self.detail = format!(
                "is at revision {}, and this master had reached {recorded_revision}",
                self.own_record.revision
            );
            return State::Older;
        }
        // Record the log position only now. An outdated or older store must never count as being
        // ahead of another master, whatever its log contains.
        self.log_position = (Some(store.last_term()), store.stats().last_index);
        if is_alone { State::Alone } else { State::Member }
    }

    async fn query_own_master(&mut self) -> Option<()> {
        let url = disk::read_trimmed(&self.data_dir.join(pki::URL_FILE)).ok()??;
        let response =
            peers::query_masters(self.keys.as_ref()?, &[url].into(), true).await.pop()?;
        let group = &response.status.as_ref()?.group;
        let stamp = response.stamp.as_ref()?;
        // Seen from another network namespace, the URL may lead to another master.
        if group.member != self.own_record.member && self.facts.recorded != Recorded::Etcd {
            return None;
        }
        self.own_record.group = format!("{:016x}", stamp.group());
        self.own_record.revision = stamp.revision();
        self.own_record.members =
            group.members.iter().map(|member| (member.id, member.address.clone())).collect();
        self.peer_addresses.extend(self.own_record.peer_addresses());
        self.log_position = response.log_position();
        self.facts.store = if response.is_serving() { State::Serving } else { State::Member };
        self.own_response = Some(response);
        Some(())
    }

    /// Whether this member of a group has another `address` than last time, and still answers at
    /// the old one, as the original of a cloned machine does.
    pub(crate) async fn is_clone_of_running_master(&self, address: SocketAddr) -> bool {
        let old = self
            .own_record
            .address()
            .filter(|old| *old != address && self.own_record.members.len() > 1);
        let Some((old, keys)) = old.zip(self.keys.as_ref()) else { return false };
        let response = peers::query_masters(keys, &[old.to_string()].into(), false).await.pop();
        let Some(response) = response.filter(|response| response.is_in_group_of(&self.own_record))
        else {
            return false;
        };
        let status = peers::members(&response.client, "GET", "").await;
        status.is_ok_and(|status| status.group.member == self.own_record.member)
    }

    /// Adds the masters of the state that was set aside last, which an interrupted or mistaken
    /// repair has forgotten.
    pub(crate) fn add_former_peer_addresses(&mut self) {
        let Some(former) = former::list(self.data_dir).pop() else { return };
        self.peer_addresses.extend(Record::read(&former).iter().flat_map(Record::peer_addresses));
        self.peer_addresses.extend(disk::read_trimmed(&former.join(REPLACED)).ok().flatten());
    }

    /// Asks the other masters. A thorough survey also learns of their members and their quorum.
    pub(crate) async fn query_peers(&mut self, is_thorough: bool) {
        if let Some(keys) = self.keys.clone() {
            self.query_peers_with_keys(&keys, is_thorough).await;
        }
    }

    pub(crate) async fn query_peers_with_keys(&mut self, keys: &ClusterKeys, is_thorough: bool) {
        let mut queried = self.peer_addresses.clone();
        // Also query this master's own address. If the data directory is a copy, the original
        // master responds there.
        queried.extend(
            self.own_record.address().filter(|_| is_thorough).map(|address| address.to_string()),
        );
        self.add_responses(peers::query_masters(keys, &queried, is_thorough).await);
        if is_thorough
            && self.responses.is_empty()
            && let Some(ca) = keys.certificate_authority()
        {
            let calling = caller::wait_for_peer(&ca, self.listening_address()).await;
            queried.extend(calling.clone());
            self.add_responses(
                peers::query_masters(keys, &calling.into_iter().collect(), true).await,
            );
        }
        // Also query the members that the responses list, unless they were queried already.
        let statuses = self.responses.iter().flat_map(|response| &response.status);
        let members = statuses.flat_map(|status| &status.group.members);
        let listed = BTreeSet::from_iter(members.map(|member| member.address.clone()));
        self.add_responses(peers::query_masters(keys, &(&listed - &queried), is_thorough).await);
    }

    /// The address on which this master has listened. It may be unspecified.
    pub(crate) fn listening_address(&self) -> SocketAddr {
        let url = disk::read_trimmed(&self.data_dir.join(pki::URL_FILE))
            .ok()
            .flatten()
            .unwrap_or_default();
        let bound = url.trim_start_matches("https://").parse::<SocketAddr>().ok();
        // The URL has 127.0.0.1 for a master that listens on all addresses.
        let known = [
            self.own_record.address(),
            bound.filter(|address| address.ip() != Ipv4Addr::LOCALHOST),
        ];
        let any = SocketAddr::new(
            disk::family(self.data_dir).unspecified(),
            bound.map_or(join::DEFAULT_PORT, |address| address.port()),
        );
        known.into_iter().flatten().find(|address| is_local_address(address.ip())).unwrap_or(any)
    }

    /// Adds answers, and judges all of them. Of two groups, the later one counts.
    pub(crate) fn add_responses(&mut self, mut responses: Vec<PeerResponse>) {
        let has_own_id = |response: &PeerResponse| {
            response.is_in_group_of(&self.own_record)
                && response.member_id() == Some(self.own_record.member)
        };
        if self.own_response.is_some() {
            responses.retain(|response| !has_own_id(response));
        }
        self.facts.is_copy |= responses.iter().any(has_own_id);
        // An old image of a founder serves alone, and no leader looks for it after its removal.
        let has_removed_this_master = |response: &PeerResponse| {
            response.stamp.is_some()
                && response.is_in_group_of(&self.own_record)
                && response.is_serving()
                && !response.lists_member(self.own_record.member)
        };
        if matches!(self.facts.store, State::Serving | State::Alone | State::Member)
            && responses.iter().any(has_removed_this_master)
        {
            self.examine_store(Err(&StoreError::Removed));
        }
        self.responses.append(&mut responses);
        let peers_state = |response: &PeerResponse| {
            response.to_peers_state(&self.responses, &self.own_record, self.log_position)
        };
        let rank = |response: &&PeerResponse| {
            (
                peers_state(response),
                response.stamp.as_ref().map(Stamp::revision),
                response.log_position(),
            )
        };
        if let Some(response) = self.responses.iter().max_by_key(rank) {
            self.facts.peers = peers_state(response);
            self.decisive_response = Some(response.clone());
        }
    }

    pub(crate) fn decide(&self, intent: Intent) -> Result<Plan, Refused> {
        self.decide_with_backup_arguments(intent, "BACKUP")
    }

    /// Decides, and puts a refusal into words. `backup` are the arguments of a restore.
    pub(crate) fn decide_with_backup_arguments(
        &self,
        intent: Intent,
        backup: &str,
    ) -> Result<Plan, Refused> {
        let responding =
            self.decisive_response.as_ref().filter(|_| self.facts.peers > Peers::Silent);
        let saved = self.successor.clone().filter(|_| matches!(intent, Intent::Start(_)));
        let peer = saved.or(responding.map(|response| response.address().to_owned()));
        let names = MessageContext {
            data_dir: self.data_dir,
            uses_etcd: matches!(intent, Intent::Start(flags) if flags.uses_etcd),
            has_keys: self.facts.has_keys,
            detail: &self.detail,
            peer: &peer.unwrap_or_else(|| Vec::from_iter(self.peer_addresses.clone()).join(", ")),
            backup,
        };
        decision::decide(intent, self.facts).map_err(|refusal| refusal.into_error(&names))
    }

    /// Saves the address of a successor, because a service keeps starting this master, also while
    /// the successor is down. Two such masters of three would take writes beside it.
    pub(crate) fn record_successor(&mut self, address: &str) {
        if let Err(error) =
            disk::write_atomically(&self.data_dir.join(REPLACED), address.as_bytes())
        {
            tracing::error!("{error:#}; disable this master's service");
        }
        self.facts.store = State::Outdated;
        self.successor = Some(address.to_owned());
    }
}

/// Whether this machine has the address.
pub(crate) fn is_local_address(ip: IpAddr) -> bool {
    !ip.is_unspecified() && TcpListener::bind((ip, 0)).is_ok()
}
