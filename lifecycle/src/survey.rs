//! Gathers the facts for the decision, from the data directory, the store and the other masters.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;

use skiff_apiserver::cluster_id::Stamp;
use skiff_apiserver::pki;
use skiff_store::{Store, StoreError};

use crate::decision::{self, Facts, Intent, Names, Peers, Plan, Recorded, Refused, Store as State};
use crate::disk::keys::Keys;
use crate::disk::membership::Membership;
use crate::disk::record::{Backend, Record};
use crate::disk::{self, FORCED, REPLACED, RESTORING, former, store_dir};
use crate::peers::{self, Answer};
use crate::{caller, join};

/// The facts, with the details that messages and actions need.
pub(crate) struct Survey<'a> {
    pub(crate) data_dir: &'a Path,
    pub(crate) facts: Facts,
    pub(crate) keys: Option<Keys>,
    /// This master, as its store tells, or else its record.
    pub(crate) own: Record,
    /// The answer of this master, if it runs.
    pub(crate) running: Option<Answer>,
    /// Addresses or URLs at which other masters may be.
    pub(crate) places: BTreeSet<String>,
    pub(crate) answers: Vec<Answer>,
    /// The answer that `facts.peers` stands for.
    pub(crate) decisive: Option<Answer>,
    /// Whether `facts.store` waits for [`Survey::examine`].
    pub(crate) can_open: bool,
    position: (Option<u64>, u64),
    successor: Option<String>,
    detail: String,
}

impl<'a> Survey<'a> {
    /// Reads the files of a master that `uses_etcd` or not. Changes nothing.
    pub(crate) fn of_files(data_dir: &'a Path, uses_etcd: bool) -> Self {
        let record = Record::read(data_dir);
        let recorded = match record.as_ref().map(|record| record.backend) {
            None => Recorded::Nothing,
            Some(None) => Recorded::Unknown,
            Some(Some(Backend::BuiltIn)) => Recorded::BuiltIn,
            Some(Some(Backend::Etcd)) => Recorded::Etcd,
        };
        let has_store = if uses_etcd { record.is_some() } else { disk::has_store(data_dir) };
        let store = match has_store {
            _ if !uses_etcd && disk::may_exist(&data_dir.join(RESTORING)) => State::Unfinished,
            false => State::Absent,
            true if !uses_etcd && disk::is_joining(data_dir) => State::Joining,
            true => State::Unreadable,
        };
        let keys = Keys::read(&pki::dir(data_dir));
        let membership = Membership::read(data_dir);
        let error = keys.as_ref().err().or(membership.as_ref().err());
        let detail = error.map(|error| format!("{error:#}")).unwrap_or_default();
        let other_backend = if uses_etcd { Recorded::BuiltIn } else { Recorded::Etcd };
        let has_keys = match &keys {
            Ok(keys) => keys.is_some(),
            Err(error) => !matches!(error.downcast_ref(), Some(pki::PkiError::Damaged { .. })),
        };
        let can_open =
            store == State::Unreadable && recorded != other_backend && has_keys && error.is_none();

        let own = record.unwrap_or_default();
        let successor = disk::read(&data_dir.join(REPLACED)).unwrap_or(Some(String::new()));
        let mut places = BTreeSet::from_iter(own.others().chain(successor.clone()));
        places.extend(
            membership.ok().flatten().filter(|_| own.members.is_empty()).and_then(|it| it.url),
        );
        let peers = match (places.is_empty(), own.members.is_empty()) {
            (false, _) => Peers::Silent,
            (true, false) => Peers::None,
            (true, true) => Peers::Unknown,
        };
        let has_joined = disk::has_joined(data_dir);
        let is_copy = own.is_copy(data_dir);
        let facts =
            Facts { recorded, store, has_joined, has_keys, has_pods: false, is_copy, peers };
        Self {
            data_dir,
            facts,
            keys: keys.ok().flatten(),
            own,
            running: None,
            places,
            answers: Vec::new(),
            decisive: None,
            can_open,
            position: (None, 0),
            successor,
            detail,
        }
    }

    /// Examines a master for a repair, without asking the others. `None` if it `is_running` and
    /// does not answer.
    pub(crate) async fn of_master(data_dir: &'a Path, is_running: bool) -> Option<Self> {
        let mut survey = Self::of_files(data_dir, false);
        // Without them, living masters could not be told from dead ones.
        if survey.keys.as_ref().is_some_and(|keys| keys.authority().is_none()) {
            survey.facts.has_keys = false;
            survey.detail =
                format!("the CA in {} is missing or damaged", pki::dir(data_dir).display());
        }
        if is_running && !survey.facts.has_keys {
            return Some(survey);
        } else if is_running {
            return survey.ask_own_master().await.map(|()| survey);
        }
        if let Some(keys) = survey.keys.as_ref().filter(|_| survey.can_open) {
            let opened = keys.open(&store_dir(data_dir), data_dir.join(FORCED).exists()).await;
            survey.examine(opened.as_ref());
            if let Ok(store) = opened {
                // A repair must get past a store that fails.
                let _ = store.close().await;
            }
        }
        Some(survey)
    }

    /// Takes over the state of a store, or its error.
    pub(crate) fn examine(&mut self, opened: Result<&Store, &StoreError>) {
        self.facts.store = match opened {
            Ok(store) => self.state_of(store),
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

    fn state_of(&mut self, store: &Store) -> State {
        match Stamp::of(store) {
            None if store.is_etcd() => return State::Absent,
            Some(stamp) if !self.own.has_cluster_of(&stamp) => return State::Foreign,
            _ if store.is_etcd() => return State::Member,
            _ => {}
        }
        let reached = self.own.revision;
        self.own.follow(store);
        self.own.revision = store.revision().0;
        self.places.extend(self.own.others());
        self.facts.peers = if self.places.is_empty() { Peers::None } else { Peers::Silent };
        let voters = store.members().into_iter().filter(|member| member.voter);
        match voters.map(|member| member.id).eq([self.own.member]) {
            _ if self.successor.is_some() => State::Outdated,
            true if self.own.revision < reached => {
                self.detail = format!(
                    "is at revision {}, and this master had reached {reached}",
                    self.own.revision
                );
                State::Older
            }
            is_alone => {
                // An outdated or older store is ahead of no peer, whatever its log says.
                self.position = (Some(store.last_term()), store.stats().last_index);
                if is_alone { State::Alone } else { State::Member }
            }
        }
    }

    async fn ask_own_master(&mut self) -> Option<()> {
        let url = disk::read(&self.data_dir.join(pki::URL_FILE)).ok()??;
        let answer = peers::ask_all(self.keys.as_ref()?, &[url].into(), true).await.pop()?;
        let group = &answer.status.as_ref()?.group;
        let stamp = answer.stamp.as_ref()?;
        // Seen from another network namespace, the URL may lead to another master.
        if group.member != self.own.member && self.facts.recorded != Recorded::Etcd {
            return None;
        }
        self.own.group = format!("{:016x}", stamp.group());
        self.own.revision = stamp.revision();
        self.own.members = group.members.iter().map(|one| (one.id, one.address.clone())).collect();
        self.places.extend(self.own.others());
        self.position = answer.position();
        self.facts.store = if answer.is_serving() { State::Serving } else { State::Member };
        self.running = Some(answer);
        Some(())
    }

    /// Whether this member of a group has another `address` than last time, and still answers at
    /// the old one, as the original of a cloned machine does.
    pub(crate) async fn has_twin(&self, address: SocketAddr) -> bool {
        let old = self.own.address().filter(|old| *old != address && self.own.members.len() > 1);
        let Some((old, keys)) = old.zip(self.keys.as_ref()) else { return false };
        let answer = peers::ask_all(keys, &[old.to_string()].into(), false).await.pop();
        let Some(answer) = answer.filter(|it| it.is_in(&self.own)) else { return false };
        let status = peers::members(&answer.client, "GET", "").await;
        status.is_ok_and(|status| status.group.member == self.own.member)
    }

    /// Adds the masters of the state that was set aside last, which an interrupted or mistaken
    /// repair has forgotten.
    pub(crate) fn recall_former_masters(&mut self) {
        let Some(former) = former::list(self.data_dir).pop() else { return };
        self.places.extend(Record::read(&former).iter().flat_map(Record::others));
        self.places.extend(disk::read(&former.join(REPLACED)).ok().flatten());
    }

    /// Asks the other masters. A thorough survey also learns of their members and their quorum.
    pub(crate) async fn ask_peers(&mut self, is_thorough: bool) {
        if let Some(keys) = self.keys.clone() {
            self.ask_peers_with(&keys, is_thorough).await;
        }
    }

    pub(crate) async fn ask_peers_with(&mut self, keys: &Keys, is_thorough: bool) {
        let mut asked = self.places.clone();
        // The original of a copy answers at the own address.

        asked.extend(self.own.address().filter(|_| is_thorough).map(|own| own.to_string()));
        self.add(peers::ask_all(keys, &asked, is_thorough).await);
        if is_thorough
            && self.answers.is_empty()
            && let Some(ca) = keys.authority()
        {
            let calling = caller::wait_for_peer(&ca, self.listening_address()).await;
            asked.extend(calling.clone());
            self.add(peers::ask_all(keys, &calling.into_iter().collect(), true).await);
        }
        let members =
            self.answers.iter().flat_map(|it| &it.status).flat_map(|it| &it.group.members);
        let listed = BTreeSet::from_iter(members.map(|member| member.address.clone()));
        self.add(peers::ask_all(keys, &(&listed - &asked), is_thorough).await);
    }

    /// The address on which this master has listened. It may be unspecified.
    pub(crate) fn listening_address(&self) -> SocketAddr {
        let url = disk::read(&self.data_dir.join(pki::URL_FILE)).ok().flatten().unwrap_or_default();
        let bound = url.trim_start_matches("https://").parse::<SocketAddr>().ok();
        // The URL has 127.0.0.1 for a master that listens on all addresses.
        let known = [self.own.address(), bound.filter(|it| it.ip() != Ipv4Addr::LOCALHOST)];
        let any = SocketAddr::new(
            disk::family(self.data_dir).unspecified(),
            bound.map_or(join::PORT, |it| it.port()),
        );
        known.into_iter().flatten().find(|it| is_local(it.ip())).unwrap_or(any)
    }

    /// Adds answers, and judges all of them. Of two groups, the later one counts.
    pub(crate) fn add(&mut self, mut answers: Vec<Answer>) {
        let is_own = |it: &Answer| it.is_in(&self.own) && it.member() == Some(self.own.member);
        if self.running.is_some() {
            answers.retain(|answer| !is_own(answer));
        }
        self.facts.is_copy |= answers.iter().any(is_own);
        // An old image of a founder serves alone, and no leader looks for it after its removal.
        let has_removed = |it: &Answer| {
            it.stamp.is_some()
                && it.is_in(&self.own)
                && it.is_serving()
                && !it.lists(self.own.member)
        };
        if matches!(self.facts.store, State::Serving | State::Alone | State::Member)
            && answers.iter().any(has_removed)
        {
            self.examine(Err(&StoreError::Removed));
        }
        self.answers.append(&mut answers);
        let judge = |answer: &Answer| answer.judge(&self.answers, &self.own, self.position);
        let rank =
            |it: &&Answer| (judge(it), it.stamp.as_ref().map(Stamp::revision), it.position());
        if let Some(answer) = self.answers.iter().max_by_key(rank) {
            (self.facts.peers, self.decisive) = (judge(answer), Some(answer.clone()));
        }
    }

    pub(crate) fn decide(&self, intent: Intent) -> Result<Plan, Refused> {
        self.decide_about(intent, "BACKUP")
    }

    /// Decides, and puts a refusal into words. `backup` are the arguments of a restore.
    pub(crate) fn decide_about(&self, intent: Intent, backup: &str) -> Result<Plan, Refused> {
        let answering = self.decisive.as_ref().filter(|_| self.facts.peers > Peers::Silent);
        let saved = self.successor.clone().filter(|_| matches!(intent, Intent::Start(_)));
        let peer = saved.or(answering.map(|answer| answer.address().to_owned()));
        let names = Names {
            data_dir: self.data_dir,
            uses_etcd: matches!(intent, Intent::Start(flags) if flags.uses_etcd),
            has_keys: self.facts.has_keys,
            detail: &self.detail,
            peer: &peer.unwrap_or_else(|| Vec::from_iter(self.places.clone()).join(", ")),
            backup,
        };
        decision::decide(intent, self.facts).map_err(|refusal| refusal.explain(&names))
    }

    /// Saves the address of a successor, because a service keeps starting this master, also while
    /// the successor is down. Two such masters of three would take writes beside it.
    pub(crate) fn note_successor(&mut self, address: &str) {
        if let Err(error) = disk::write(&self.data_dir.join(REPLACED), address.as_bytes()) {
            tracing::error!("{error:#}; disable this master's service");
        }
        (self.facts.store, self.successor) = (State::Outdated, Some(address.to_owned()));
    }
}

/// Whether this machine has the address.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    !ip.is_unspecified() && TcpListener::bind((ip, 0)).is_ok()
}
