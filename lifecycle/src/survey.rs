//! Finds out the state of a master before it is started or repaired. For example, it checks whether
//! the store is intact, and whether the other masters have a quorum.
//!
//! The information comes from the data directory, from the store and from the other masters.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;

use skiff_apiserver::cluster_id::Stamp;
use skiff_apiserver::pki;
use skiff_store::{Store, StoreError};

use crate::decision::{
    self, Facts, Intent, MessageContext, Peers, Plan, Recorded, Refused, Store as State,
};
use crate::disk::keys::{ClusterKeys, RaftGroup};
use crate::disk::membership::Membership;
use crate::disk::record::{Backend, Record};
use crate::disk::{self, FORCED, REPLACED, RESTORING, former, store_dir};
use crate::peers::{self, PeerResponse, Query};
use crate::{caller, join};

/// Everything that has been found out about this machine's master and the other masters. It is used
/// to decide how to start or repair the master, and to explain that decision to the user.
pub(crate) struct ObservedMasterState<'a> {
    pub(crate) data_dir: &'a Path,
    pub(crate) facts: Facts,
    pub(crate) keys: Option<ClusterKeys>,
    /// This master's id, Raft group and members. The values come from the store if it could be
    /// opened, and otherwise from the file `store.json`.
    pub(crate) own_record: Record,
    /// The response of this machine's own master, if that master is running.
    pub(crate) own_response: Option<PeerResponse>,
    /// The addresses or URLs at which other masters may be listening.
    pub(crate) peer_addresses: BTreeSet<String>,
    pub(crate) responses: Vec<PeerResponse>,
    /// The response that decides the state in `facts.peers`. It comes from another master. If
    /// several masters respond, it is the highest-ranking response, for example one from a newer
    /// Raft group.
    pub(crate) decisive_response: Option<PeerResponse>,
    /// Whether this master's store exists and can be opened. If so, the store's state in
    /// `facts.store` is only a placeholder until [`Self::examine_store`] has been called.
    pub(crate) can_open_store: bool,
    log_position: (Option<u64>, u64),
    successor: Option<String>,
    detail: String,
}

impl<'a> ObservedMasterState<'a> {
    /// Reads the master's state from the files in the data directory, such as whether it has a
    /// store and keys. The files are not changed. `backend` is the kind of store that the master is
    /// configured to use.
    pub(crate) fn from_files(data_dir: &'a Path, backend: Backend) -> Self {
        let uses_etcd = backend == Backend::Etcd;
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
        let is_copy = own_record.is_copy_of_other_data_dir(data_dir);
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

    /// Finds out the state of this machine's master before a repair, without querying the other
    /// masters. Returns `None` if the master is running but does not respond.
    pub(crate) async fn inspect_local_master_for_repair(
        data_dir: &'a Path,
        is_running: bool,
    ) -> Option<Self> {
        let mut survey = Self::from_files(data_dir, Backend::BuiltIn);
        // Without the CA, the other masters cannot be queried, and running masters would look dead.
        // So a missing CA counts as missing keys.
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
            let was_forced = data_dir.join(FORCED).exists();
            let group = if was_forced { RaftGroup::ForceNew } else { RaftGroup::Keep };
            let opened = keys.open_store(&store_dir(data_dir), group).await;
            survey.examine_store(opened.as_ref());
            if let Ok(store) = opened {
                // Close the store again, and ignore any error. Commands that repair a master must
                // also work if its store is failing.
                let _ = store.close().await;
            }
        }
        Some(survey)
    }

    /// Sets `facts.store` from the result of opening the store.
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

    /// Returns the state of an open store. If it is a built-in store of this cluster, also saves
    /// its Raft members and its log position in `self`.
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
        // Save the end of the Raft log, which is later compared with the logs of other masters.
        // This comes after the checks above, because an outdated store must never count as being
        // ahead, however long its log is.
        let stats = store.stats();
        self.log_position = (Some(stats.last_term), stats.last_index);
        if is_alone { State::Alone } else { State::Member }
    }

    /// Asks the master that is running on this machine for its Raft group and state, and saves the
    /// answers in `self`. Returns `None` if that master does not respond.
    async fn query_own_master(&mut self) -> Option<()> {
        let url = disk::read_trimmed(&self.data_dir.join(pki::URL_FILE)).ok()??;
        let response = peers::query_masters(self.keys.as_ref()?, &[url].into(), Query::Thorough)
            .await
            .pop()?;
        let group = &response.status.as_ref()?.group;
        let stamp = response.stamp.as_ref()?;
        // Check that the response really comes from the master of this data directory, by comparing
        // the member ids. If this command runs in another network namespace, the URL saved in the
        // data directory may lead to a different master.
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

    /// Whether this master is a clone of a running master. A clone has a new `address`, while a
    /// member with the same id still responds at the old address.
    pub(crate) async fn is_clone_of_running_master(&self, address: SocketAddr) -> bool {
        let old = self
            .own_record
            .address()
            .filter(|old| *old != address && self.own_record.members.len() > 1);
        let Some((old, keys)) = old.zip(self.keys.as_ref()) else { return false };
        let response =
            peers::query_masters(keys, &[old.to_string()].into(), Query::Quick).await.pop();
        let Some(response) =
            response.filter(|response| response.is_in_same_raft_group(&self.own_record))
        else {
            return false;
        };
        let status = peers::group_status(&response.client).await;
        status.is_ok_and(|status| status.group.member == self.own_record.member)
    }

    /// A repair moves a master's old store and files to a separate directory. This function reads
    /// the other masters' addresses from the newest such directory. After an interrupted or
    /// mistaken repair, only that directory still has these addresses.
    pub(crate) fn add_former_peer_addresses(&mut self) {
        let Some(former) = former::list(self.data_dir).pop() else { return };
        self.peer_addresses.extend(Record::read(&former).iter().flat_map(Record::peer_addresses));
        self.peer_addresses.extend(disk::read_trimmed(&former.join(REPLACED)).ok().flatten());
    }

    /// Asks the other masters which cluster and Raft group they belong to, and saves their
    /// responses.
    pub(crate) async fn query_peers(&mut self, query: Query) {
        if let Some(keys) = self.keys.clone() {
            self.query_peers_using_cluster_keys(&keys, query).await;
        }
    }

    pub(crate) async fn query_peers_using_cluster_keys(
        &mut self,
        keys: &ClusterKeys,
        query: Query,
    ) {
        let is_thorough = query == Query::Thorough;
        let mut queried = self.peer_addresses.clone();
        // Also query this master's own address. If the data directory is a copy, the original
        // master responds there.
        queried.extend(
            self.own_record.address().filter(|_| is_thorough).map(|address| address.to_string()),
        );
        self.add_responses(peers::query_masters(keys, &queried, query).await);
        if is_thorough
            && self.responses.is_empty()
            && let Some(ca) = keys.certificate_authority()
        {
            let calling = caller::wait_for_peer(&ca, self.listening_address()).await;
            queried.extend(calling.clone());
            self.add_responses(
                peers::query_masters(keys, &calling.into_iter().collect(), Query::Thorough).await,
            );
        }
        // Also query the members that the responses list, unless they were queried already.
        let statuses = self.responses.iter().flat_map(|response| &response.status);
        let members = statuses.flat_map(|status| &status.group.members);
        let listed = BTreeSet::from_iter(members.map(|member| member.address.clone()));
        self.add_responses(peers::query_masters(keys, &(&listed - &queried), query).await);
    }

    /// Returns this master's last listening address. If this machine has none of the recorded IP
    /// addresses, the result has the unspecified address, such as `0.0.0.0`.
    pub(crate) fn listening_address(&self) -> SocketAddr {
        let url = disk::read_trimmed(&self.data_dir.join(pki::URL_FILE))
            .ok()
            .flatten()
            .unwrap_or_default();
        let bound = url.trim_start_matches("https://").parse::<SocketAddr>().ok();
        // The master's last address comes from its Raft membership, or from the URL saved in the
        // data directory. Do not take 127.0.0.1 from that URL. The URL has this address if the
        // master listens on all addresses.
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

    /// Adds responses of other masters. Then ranks all responses so far, and takes the state of the
    /// other masters (`facts.peers`) from the highest. For example, if two Raft groups respond, the
    /// newer group ranks higher.
    pub(crate) fn add_responses(&mut self, mut responses: Vec<PeerResponse>) {
        let has_own_id = |response: &PeerResponse| {
            response.is_in_same_raft_group(&self.own_record)
                && response.member_id() == Some(self.own_record.member)
        };
        if self.own_response.is_some() {
            responses.retain(|response| !has_own_id(response));
        }
        self.facts.is_copy |= responses.iter().any(has_own_id);
        // Check whether the Raft group has removed this master. If the first master starts from an
        // old disk image, it runs alone, and no leader contacts it to report its removal.
        let has_removed_this_master = |response: &PeerResponse| {
            response.stamp.is_some()
                && response.is_in_same_raft_group(&self.own_record)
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
            response.classify_other_masters(&self.responses, &self.own_record, self.log_position)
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

    pub(crate) fn decide_start_or_repair(&self, intent: Intent) -> Result<Plan, Refused> {
        self.decide_start_or_repair_with_backup_hint(intent, "BACKUP")
    }

    /// Decides how to carry out the user's command (`intent`), such as a start or a repair. If the
    /// command is refused, the error contains advice, which may suggest `skiff restore`. `backup`
    /// is the text that is shown as the arguments of that command.
    pub(crate) fn decide_start_or_repair_with_backup_hint(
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

    /// Records on disk that this master is outdated, because a newer Raft group has replaced its
    /// group. `address` is a master of the newer group.
    ///
    /// The service manager keeps restarting this master, even while the newer group is down.
    /// Without this record, two outdated masters out of three could then form a quorum, and accept
    /// writes that the newer group never sees.
    pub(crate) fn mark_as_replaced_by_newer_group(&mut self, address: &str) {
        if let Err(error) =
            disk::write_atomically(&self.data_dir.join(REPLACED), address.as_bytes())
        {
            tracing::error!(
                "{error:#}; this master is outdated and must not start again, so disable its \
                 service"
            );
        }
        self.facts.store = State::Outdated;
        self.successor = Some(address.to_owned());
    }
}

/// Whether `ip` is one of this machine's own addresses.
pub(crate) fn is_local_address(ip: IpAddr) -> bool {
    !ip.is_unspecified() && TcpListener::bind((ip, 0)).is_ok()
}
