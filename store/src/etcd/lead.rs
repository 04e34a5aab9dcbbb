//! Leader election among masters on one etcd cluster: a key kept by a lease.
//!
//! A master that finds no key creates it with a lease of a few seconds. It then
//! leads, in the term of the revision that created the key, and renews the
//! lease. The others wait until the key disappears. A leader that cannot renew
//! its lease stops leading *before* the lease expires, counted from its last
//! request, so two masters never lead at once. A leader that closes deletes the
//! key at once.

use std::sync::Arc;
use std::time::Duration;

use skiff_clock::after;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::client::{Client, revision};
use super::grpc::CallError;
use super::proto::{
    CREATED, Compare, EQUAL, KeyValue, LEASE_GRANT, LEASE_KEEP_ALIVE, LEASE_REVOKE,
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseRequest, Nothing, Op,
    Operand, PutRequest, TxnRequest,
};
use crate::types::Leadership;
use crate::view::Shared;

/// Duration of the lease: time until another master can take over from a dead
/// leader.
pub(super) const LEASE_TTL: Duration = Duration::from_secs(3);

/// Intervals after which the leader renews its lease, and after which it steps
/// down.
const RENEW_AFTER: Duration = Duration::from_secs(1);
const GIVE_UP_AFTER: Duration = Duration::from_millis(2500);

/// Pause before the next attempt to reach etcd.
const RETRY: Duration = Duration::from_millis(500);

/// Content of the leader's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Leader {
    member: u64,
    term: u64,
}

impl Leader {
    /// Parses the leader's key.
    pub(super) fn of(kv: &KeyValue) -> Option<Self> {
        let member = std::str::from_utf8(&kv.value).ok()?.parse().ok()?;
        Some(Self { member, term: kv.create_revision as u64 })
    }
}

/// State of the election, as the mirror sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Seen {
    pub(super) connected: bool,
    pub(super) leader: Option<Leader>,
}

/// Takes part in the election.
pub(super) struct Candidate {
    client: Client,
    shared: Arc<Shared>,
    seen_rx: watch::Receiver<Seen>,
    resign_rx: watch::Receiver<bool>,
    /// Random number of each start: a restarted master counts as another one.
    member: u64,
}

impl Candidate {
    pub(super) fn new(
        client: Client,
        shared: Arc<Shared>,
        seen_rx: watch::Receiver<Seen>,
        resign_rx: watch::Receiver<bool>,
    ) -> Self {
        let member = rand::random();
        shared.counters.member.store(member, std::sync::atomic::Ordering::Relaxed);
        Self { client, shared, seen_rx, resign_rx, member }
    }

    /// Runs until asked to resign.
    pub(super) async fn run(mut self) {
        loop {
            let seen = *self.seen_rx.borrow_and_update();
            self.announce(seen, false);
            if *self.resign_rx.borrow() {
                return;
            }
            if seen.connected && seen.leader.is_none() {
                if let Err(error) = self.lead().await {
                    tracing::warn!(%error, "cannot ask etcd for leadership, will try again");
                    sleep(RETRY).await;
                }
                continue;
            }
            tokio::select! {
                _ = self.resign_rx.changed() => {}
                changed = self.seen_rx.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Tries to become the leader. Returns when this master does not lead any
    /// more.
    async fn lead(&mut self) -> Result<(), CallError> {
        let asked = Instant::now();
        let lease = self.in_time(self.grant()).await?;
        let result = self.campaign(lease, asked).await;
        self.announce(*self.seen_rx.borrow(), false);
        // Revoking the lease deletes the key, so that others need not wait for
        // its expiry.
        let request = LeaseRequest { id: lease };
        let revoke = self.client.channel.call::<Nothing>(LEASE_REVOKE, &request);
        if let Err(error) = self.in_time(revoke).await {
            tracing::debug!(%error, "the lease ends by itself");
        }
        result
    }

    async fn campaign(&mut self, lease: i64, asked: Instant) -> Result<(), CallError> {
        let absent = Compare {
            result: EQUAL,
            target: CREATED,
            key: self.client.aside("leader"),
            operand: Some(Operand::Created(0)),
        };
        let put = PutRequest {
            key: self.client.aside("leader"),
            value: self.member.to_string().into_bytes(),
            lease,
            prev_kv: false,
        };
        let request = TxnRequest {
            compare: vec![absent],
            success: vec![Op::Put(put).into()],
            failure: Vec::new(),
        };
        let answer = self.in_time(self.client.txn(&request)).await?;
        let at = revision(answer.header)?;
        let me = Leader { member: self.member, term: at.0 };
        // A new leader must first have received all writes of the previous one.
        let until = if answer.succeeded { Some(me) } else { None };
        let mut seen_rx = self.seen_rx.clone();
        let seen = seen_rx.wait_for(|seen| match until {
            Some(me) => seen.leader == Some(me),
            None => seen.leader.is_some() || !seen.connected,
        });
        let seen = timeout(LEASE_TTL, seen).await.ok().and_then(Result::ok).map(|seen| *seen);
        match seen {
            Some(seen) if answer.succeeded => {
                self.announce(seen, true);
                self.hold(me, lease, asked).await;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Renews the lease until that fails, or another master leads.
    async fn hold(&mut self, me: Leader, lease: i64, asked: Instant) {
        let mut renew_at = after(asked, RENEW_AFTER);
        let mut deadline = after(asked, GIVE_UP_AFTER);
        loop {
            tokio::select! {
                biased;
                () = sleep_until(deadline) => {
                    tracing::warn!("cannot renew the leader's lease, stepping down");
                    return;
                }
                _ = self.resign_rx.wait_for(|resign| *resign) => return,
                lost = self.seen_rx.wait_for(|seen| seen.leader != Some(me)) => {
                    drop(lost);
                    return;
                }
                () = sleep_until(renew_at) => {}
            }
            let asked = Instant::now();
            let request = LeaseRequest { id: lease };
            let renewal =
                (self.client.channel).call::<LeaseKeepAliveResponse>(LEASE_KEEP_ALIVE, &request);
            match tokio::time::timeout_at(deadline, renewal).await {
                Ok(Ok(answer)) if answer.ttl > 0 => {
                    deadline = after(asked, GIVE_UP_AFTER);
                    renew_at = after(asked, RENEW_AFTER);
                }
                Ok(Ok(_)) => return,
                Ok(Err(_)) => renew_at = after(Instant::now(), RETRY),
                Err(_) => {}
            }
        }
    }

    async fn grant(&self) -> Result<i64, CallError> {
        let request = LeaseGrantRequest { ttl: LEASE_TTL.as_secs() as i64 };
        Ok(self.client.channel.call::<LeaseGrantResponse>(LEASE_GRANT, &request).await?.id)
    }

    async fn in_time<T>(
        &self,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        timeout(LEASE_TTL, call)
            .await
            .unwrap_or_else(|_| Err(CallError::Failed("no answer in time".into())))
    }

    fn announce(&self, seen: Seen, is_leader: bool) {
        let leader = seen.leader.filter(|_| seen.connected);
        let leadership = Leadership {
            term: seen.leader.map_or(0, |leader| leader.term),
            leader: leader.map(|leader| leader.member),
            is_leader,
        };
        self.shared
            .leadership_tx
            .send_if_modified(|known| std::mem::replace(known, leadership) != leadership);
    }
}
