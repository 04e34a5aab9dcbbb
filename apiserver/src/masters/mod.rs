//! Tracks the addresses and the health of the cluster's masters.
//!
//! The built-in store has a list of its members. etcd has no list of its clients. So on etcd, each
//! master registers its address under its own store key, once after each start.
//!
//! No event reports that a master hangs or has an unusable certificate. So the leader requests
//! `/readyz` from the other masters on a new connection, as a pod would. This check writes nothing,
//! and a cluster with a single master needs no check.
//!
//! The response reveals two further problems. Its `Date` header shows whether the master's clock is
//! behind. Such a master refuses the new tokens of the other masters. Its `Stamp` shows whether a
//! master at a member's address was newly bootstrapped or was restored from a backup.

pub mod cluster_id;
pub mod cluster_settings;
pub(crate) mod leader_tasks;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use jiff::fmt::rfc2822::DateTimeParser;
use kube::client::Body;
use skiff_store::{Draft, KeyRange, Leadership, Store, StoreError, Txn, Write};
use skiff_util::clock::WallTimer;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use self::cluster_id::Stamp;
use crate::pki::Pki;

/// A new master sends its join request to this URL path.
pub const JOIN_PATH: &str = "/skiff/v1/join";
/// At this URL path, a master serves only its own report about its disk and its backups.
pub(crate) const OWN_REPORT_PATH: &str = "/skiff/v1/masters/self";

/// On etcd, masters register under store keys with this prefix. The rest of a key is the master's
/// address, and the value is the master's id.
const REGISTRATION_PREFIX: &str = "/~store/masters/";

/// The pause between two health checks, and before a failed operation is tried again.
const PAUSE: Duration = Duration::from_secs(2);
/// A health check of another master waits until that master has read from the store. This time is
/// added to the time-out for that read, to allow for opening the connection.
const HANDSHAKE_TIME: Duration = Duration::from_secs(1);

/// The minimum time-out for the read from the store that a health check performs.
const MIN_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The greatest difference between two masters' clocks that ServiceAccount tokens tolerate, in
/// seconds.
const MAX_CLOCK_SKEW_SECONDS: i64 = 60;

/// If the health checks of a master fail for this long, its registration on etcd is deleted.
const FORGET_AFTER: Duration = Duration::from_secs(24 * 3600);

/// If a master has no leader for this long, it disconnects its clients.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(10);

/// One master's view of all masters in the cluster.
#[derive(Clone)]
pub(crate) struct Masters {
    pub(crate) store: Store,
    pub(crate) pki: Arc<Pki>,
    pub(crate) local_address: SocketAddr,
    pub(crate) own_node: crate::stored::OwnNode,
    /// Announces the address of a master that has started a new Raft group for the same cluster,
    /// for example by restoring a backup. The data of this master's Raft group is then obsolete.
    pub(crate) successor_tx: watch::Sender<Option<SocketAddr>>,
}

/// Returns the id and the address of each master, and whether the master is a voter.
pub(crate) fn known_masters(store: &Store) -> Vec<(u64, SocketAddr, bool)> {
    if !store.is_etcd() {
        let masters = store.members().into_iter().filter_map(|member| {
            let address = member.contact.address.parse().ok()?;
            Some((member.id, address, member.voter))
        });
        return masters.collect();
    }
    let snapshot = store.snapshot();
    let registered = snapshot.range(&KeyRange::prefix(REGISTRATION_PREFIX)).filter_map(|entry| {
        let address = entry.key.strip_prefix(REGISTRATION_PREFIX)?.parse().ok()?;
        Some((serde_json::from_slice(&entry.value).ok()?, address, true))
    });
    registered.collect()
}

/// Returns the time-out for the read that a health check performs. That read must wait for the
/// disks of several masters.
pub(crate) fn health_check_read_timeout(store: &Store) -> Duration {
    MIN_READ_TIMEOUT.max(store.election_timeout())
}

/// Whether a read from the store succeeds in time. The read needs both a quorum and this master's
/// disk.
pub(crate) async fn can_read_from_store(store: &Store) -> bool {
    matches!(timeout(health_check_read_timeout(store), store.snapshot_confirmed()).await, Ok(Ok(_)))
}

/// Returns the address of the leading master, or `None` if no leader is known.
pub(crate) fn leader_address(store: &Store) -> Option<SocketAddr> {
    let leader = store.leadership().borrow().leader?;
    known_masters(store).into_iter().find_map(|(id, address, _)| (id == leader).then_some(address))
}

/// Waits until this master has been without a leader for much longer than an election takes.
pub(crate) async fn wait_for_quorum_loss(mut leadership: watch::Receiver<Leadership>) {
    while leadership.wait_for(|now| now.leader.is_none()).await.is_ok() {
        let elected = async { leadership.wait_for(|now| now.leader.is_some()).await.is_ok() };
        if timeout(LEADERLESS_TIMEOUT, elected).await != Ok(true) {
            return;
        }
    }
}

impl Masters {
    /// Returns the sorted addresses of all voters, whether they are healthy or not. The list is
    /// never empty.
    pub(crate) fn voter_addresses(&self) -> Vec<SocketAddr> {
        let known = known_masters(&self.store).into_iter();
        let mut addresses =
            Vec::from_iter(known.filter_map(|(_, address, voter)| voter.then_some(address)));
        if addresses.is_empty() || self.store.is_etcd() {
            addresses.push(self.local_address);
        }
        addresses.sort();
        addresses.dedup();
        addresses
    }

    /// Returns a future that completes when [`Masters::voter_addresses`] may have changed since
    /// this call.
    pub(crate) fn wait_for_change(&self) -> impl Future<Output = ()> + Send + use<> {
        let store = self.store.clone();
        let mut members = store.members_changed();
        let seen = store.revision();
        async move {
            let registered =
                async { store.watch(KeyRange::prefix(REGISTRATION_PREFIX), seen)?.next().await };
            let has_failed = match store.is_etcd() {
                true => registered.await.is_err(),
                false => members.changed().await.is_err(),
            };
            if has_failed {
                sleep(PAUSE).await;
            }
        }
    }

    /// Checks the health of all masters, and returns the addresses of the masters that are ready.
    pub(crate) async fn healthy_addresses(&self) -> Vec<SocketAddr> {
        let addresses = self.voter_addresses();
        let clock_offsets = self.check_masters(&addresses).await;
        plan_healthy_masters(addresses, &clock_offsets, !self.store.is_etcd())
    }

    /// Converts the masters' addresses into the endpoints that pods use to reach the API.
    ///
    /// An endpoint must not be a loopback address. So if the only master listens on loopback and
    /// also runs pods, a fixed placeholder address is used instead (see `Family::offline`). The
    /// node's proxy redirects that address to the master.
    pub(crate) fn as_endpoints(&self, masters: &[SocketAddr]) -> Vec<SocketAddr> {
        let ip = self.local_address.ip();
        let port = self.local_address.port();
        let is_only_master = masters == [self.local_address];
        if is_only_master && ip.is_loopback() && self.own_node.get().is_some() {
            vec![SocketAddr::new(skiff_util::ip::Family::of(ip).offline(), port)]
        } else {
            masters.to_vec()
        }
    }

    async fn check_masters(&self, addresses: &[SocketAddr]) -> Vec<Option<i64>> {
        join_all(Vec::from_iter(addresses.iter().map(|address| self.check_master(*address)))).await
    }

    /// Checks the health of one master. Returns how many seconds that master's clock is ahead of
    /// the local clock. Returns `None` if the master is not ready.
    async fn check_master(&self, master: SocketAddr) -> Option<i64> {
        if master == self.local_address {
            return Some(0);
        }
        let request = http::Request::get("/readyz").header(cluster_id::HEADER, cluster_id::ANY);
        let request = request.body(Body::empty()).ok()?;
        let client = self.pki.master_client(master).ok()?;
        let limit = health_check_read_timeout(&self.store).saturating_add(HANDSHAKE_TIME);
        let response = timeout(limit, client.send(request)).await.ok()?.ok()?;
        if let Some((remote_stamp, local_stamp)) =
            Stamp::read(response.headers()).zip(Stamp::of(&self.store))
            && !remote_stamp.shares_store_with(&local_stamp)
        {
            if remote_stamp.replaces(&local_stamp) && !self.store.is_etcd() {
                self.successor_tx.send_replace(Some(master));
            }
            return None;
        }
        let date = response.headers().get(http::header::DATE)?;
        let date = DateTimeParser::new().parse_timestamp(date.as_bytes()).ok()?;
        response
            .status()
            .is_success()
            .then(|| date.duration_since(skiff_util::clock::now()).as_secs())
    }

    /// Hands over the leadership whenever this master's clock jumps and no longer agrees with any
    /// other master. With a wrong clock, a leader cannot judge the health of the other masters,
    /// sign certificates or follow schedules.
    pub(crate) async fn hand_over_leadership_if_clock_is_wrong(&self) {
        let mut timer = WallTimer::start();
        while !self.store.is_etcd() {
            timer.jumped().await;
            timer = WallTimer::start();
            // This machine's clock has just jumped. Wait before comparing it with the other
            // masters' clocks. If their clocks have jumped too, they need a moment to renew their
            // TLS certificates.
            sleep(PAUSE).await;
            if is_local_clock_outlier(&self.check_masters(&self.voter_addresses()).await) {
                tracing::warn!(
                    "this machine's time differs from that of all other masters; check its clock"
                );
                let _ = self.store.hand_over().await;
            }
        }
    }

    /// Waits until the set of healthy masters differs from `published`.
    pub(crate) async fn wait_for_health_change(&self, published: &[SocketAddr]) {
        let mut failing = HashMap::new();
        loop {
            let changed = self.wait_for_change();
            let addresses = self.voter_addresses();
            if addresses == [self.local_address] && addresses == published {
                changed.await;
            } else {
                let _ = timeout(PAUSE, changed).await;
            }
            let healthy = self.healthy_addresses().await;
            if healthy != published {
                return tracing::info!(?healthy, "the healthy masters have changed");
            }
            for master in addresses {
                let since = *failing.entry(master).or_insert_with(Instant::now);
                let is_gone = !healthy.contains(&master) && since.elapsed() > FORGET_AFTER;
                if is_gone && self.store.is_etcd() {
                    failing.remove(&master);
                    let _ = self
                        .update_master_list_in_etcd(Write::Delete(
                            format!("{REGISTRATION_PREFIX}{master}").into(),
                        ))
                        .await;
                }
            }
        }
    }

    /// If the store is etcd, writes this master's address into etcd's list of masters. Writes the
    /// address again after a deletion.
    ///
    /// If another master overwrites the entry, it is not written again. Otherwise two masters with
    /// the same address would overwrite each other's entry forever.
    pub(crate) async fn keep_master_registered_in_etcd(&self) {
        let key = format!("{REGISTRATION_PREFIX}{}", self.local_address);
        let mut is_written = false;
        while self.store.is_etcd() {
            let changed = self.wait_for_change();
            if !is_written || self.store.snapshot().get(&key).is_none() {
                let bytes = self.store.stats().member.to_string().into();
                let draft = Draft { bytes, revision_at: None, encrypted: false };
                is_written = self
                    .update_master_list_in_etcd(Write::Put(key.as_str().into(), draft))
                    .await
                    .is_ok();
            }
            if is_written { changed.await } else { sleep(PAUSE).await }
        }
    }

    async fn update_master_list_in_etcd(&self, write: Write) -> Result<(), StoreError> {
        let written = self.store.commit(Txn::default().write(write)).await.map(drop);
        written.inspect_err(|error| tracing::warn!(%error, "cannot update the list of masters"))
    }
}

/// Returns the ready masters. A master is left out if its clock is too far behind the median clock.
///
/// There is one exception: if this master is the Raft leader and finds no other ready master, all
/// masters are returned. The others must be running, because they keep this master as their leader.
/// So the checks may have failed only because this master's own clock is wrong.
fn plan_healthy_masters<T>(
    masters: Vec<T>,
    clock_offsets: &[Option<i64>],
    has_their_votes: bool,
) -> Vec<T> {
    let mut ready_offsets = Vec::from_iter(clock_offsets.iter().flatten());
    if has_their_votes && ready_offsets.len() <= 1 {
        return masters;
    }
    ready_offsets.sort();
    let earliest = ready_offsets.get(ready_offsets.len() / 2).map_or(0, |median| **median)
        - MAX_CLOCK_SKEW_SECONDS;
    let healthy =
        masters.into_iter().zip(clock_offsets).filter(|(_, clock)| **clock >= Some(earliest));
    healthy.map(|(master, _)| master).collect()
}

/// Whether this master's clock is the outlier. That is the case if the other masters form a
/// majority, and none of them confirms this master's time.
fn is_local_clock_outlier(clock_offsets: &[Option<i64>]) -> bool {
    let agreeing =
        clock_offsets.iter().flatten().filter(|ahead| ahead.abs() <= MAX_CLOCK_SKEW_SECONDS);
    clock_offsets.len() > 2 && agreeing.count() <= 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_masters_are_left_out_unless_the_leader_is_the_odd_one() {
        let cases = [
            ([Some(0), None, Some(-5)], true, &[1, 3][..], false),
            ([Some(0), None, None], true, &[1, 2, 3], true),
            ([Some(0), None, None], false, &[1], true),
            ([Some(0), Some(-300), Some(1)], true, &[1, 3], false),
            ([Some(0), Some(300), Some(1)], true, &[1, 2, 3], false),
            ([Some(0), Some(300), Some(301)], true, &[2, 3], true),
        ];
        for (clocks, has_their_votes, healthy, is_odd) in cases {
            assert_eq!(plan_healthy_masters(vec![1, 2, 3], &clocks, has_their_votes), healthy);
            assert_eq!(is_local_clock_outlier(&clocks), is_odd, "{clocks:?}");
        }
        assert!(!is_local_clock_outlier(&[Some(0)]));
    }

    #[tokio::test(start_paused = true)]
    async fn an_election_is_no_lost_quorum() {
        let leadership_tx = watch::Sender::new(Leadership::default());
        let lost = tokio::spawn(wait_for_quorum_loss(leadership_tx.subscribe()));
        for (leader, seconds, expected) in
            [(None, 9, false), (Some(1), 60, false), (None, 11, true)]
        {
            leadership_tx.send_modify(|now| now.leader = leader);
            sleep(Duration::from_secs(seconds)).await;
            assert_eq!(lost.is_finished(), expected, "{seconds}");
        }
    }
}
