//! Elects a leader among the masters that share an etcd cluster. The election uses one key, which
//! is attached to an etcd lease.
//!
//! A master that finds no leader key creates the key, with a lease of a few seconds. That master is
//! then the leader, and renews the lease regularly. Its term is the revision at which the key was
//! created. The other masters wait until the key disappears.
//!
//! A leader that cannot renew its lease steps down *before* the lease expires. It measures the time
//! since it sent its last successful request, so two masters never lead at once. A leader that
//! shuts down deletes the key immediately.

use std::sync::Arc;
use std::time::Duration;

use skiff_util::clock::after;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::client::{Client, revision_from_response_header};
use super::grpc::CallError;
use super::proto::{
    CREATED, EQUAL, EmptyResponse, KeyValue, LEASE_GRANT, LEASE_KEEP_ALIVE, LEASE_REVOKE,
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseRequest, Operand,
    Operation, PutRequest, TxnCondition, TxnRequest,
};
use crate::types::Leadership;
use crate::view::SharedStoreState;

/// The duration of the leader's lease. If the leader dies, another master can take over after this
/// time.
pub(super) const LEASE_TTL: Duration = Duration::from_secs(3);

/// The leader renews its lease this long after the last successful renewal. If no renewal succeeds
/// within `GIVE_UP_AFTER`, the leader steps down.
const RENEW_AFTER: Duration = Duration::from_secs(1);
const GIVE_UP_AFTER: Duration = Duration::from_millis(2500);

/// Pause before the next attempt to reach etcd.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The current leader and its term, as recorded in etcd's leader key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Leader {
    member: u64,
    term: u64,
}

impl Leader {
    /// Parses etcd's leader key. Returns `None` if its value is not a member id.
    pub(super) fn from_key_value(kv: &KeyValue) -> Option<Self> {
        let member = std::str::from_utf8(&kv.value).ok()?.parse().ok()?;
        Some(Self { member, term: kv.create_revision as u64 })
    }
}

/// The state of the leader election, as this master's watch on etcd reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct ElectionState {
    pub(super) connected: bool,
    pub(super) leader: Option<Leader>,
}

/// The task that takes part in the leader election for this master.
pub(super) struct LeaderElectionCandidate {
    client: Client,
    shared: Arc<SharedStoreState>,
    election_rx: watch::Receiver<ElectionState>,
    resign_rx: watch::Receiver<bool>,
    /// This master's id in the election. It is chosen at random at each start, so a restarted
    /// master counts as a different candidate.
    member: u64,
}

impl LeaderElectionCandidate {
    pub(super) fn new(
        client: Client,
        shared: Arc<SharedStoreState>,
        election_rx: watch::Receiver<ElectionState>,
        resign_rx: watch::Receiver<bool>,
    ) -> Self {
        let member = rand::random();
        shared.counters.member.store(member, std::sync::atomic::Ordering::Relaxed);
        Self { client, shared, election_rx, resign_rx, member }
    }

    /// Takes part in the leader election until `resign_rx` tells this master to resign.
    pub(super) async fn run(mut self) {
        loop {
            let election = *self.election_rx.borrow_and_update();
            self.publish_leadership(election, Role::Follower);
            if *self.resign_rx.borrow() {
                return;
            }
            if election.connected && election.leader.is_none() {
                if let Err(error) = self.try_to_become_leader().await {
                    tracing::warn!(
                        %error,
                        "cannot take part in the leader election in etcd, will try again"
                    );
                    sleep(RETRY_DELAY).await;
                }
                continue;
            }
            tokio::select! {
                _ = self.resign_rx.changed() => {}
                changed = self.election_rx.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Tries to become the leader. Returns when this master has lost the election, or has stopped
    /// being the leader.
    async fn try_to_become_leader(&mut self) -> Result<(), CallError> {
        let lease_requested_at = Instant::now();
        let lease = self.with_timeout(self.request_lease()).await?;
        let result = self.campaign(lease, lease_requested_at).await;
        self.publish_leadership(*self.election_rx.borrow(), Role::Follower);
        // Revoking the lease deletes the leader key, so that the other masters do not have to wait
        // until the lease expires.
        let request = LeaseRequest { id: lease };
        let revoke = self.client.channel.call_etcd_method::<EmptyResponse>(LEASE_REVOKE, &request);
        if let Err(error) = self.with_timeout(revoke).await {
            tracing::debug!(%error, "cannot revoke the leader's lease; it will expire by itself");
        }
        result
    }

    /// Tries to win the leader election among the masters, by creating etcd's leader key with
    /// `lease`. If that succeeds, this master acts as the leader until its leadership ends.
    async fn campaign(&mut self, lease: i64, lease_requested_at: Instant) -> Result<(), CallError> {
        let key_is_absent = TxnCondition {
            result: EQUAL,
            target: CREATED,
            key: self.client.metadata_key("leader"),
            operand: Some(Operand::Created(0)),
        };
        let put = PutRequest {
            key: self.client.metadata_key("leader"),
            value: self.member.to_string().into_bytes(),
            lease,
            prev_kv: false,
        };
        let request = TxnRequest {
            compare: vec![key_is_absent],
            success: vec![Operation::Put(put).into()],
            failure: Vec::new(),
        };
        let response = self.with_timeout(self.client.txn(&request)).await?;
        let revision = revision_from_response_header(response.header)?;
        let has_won = response.succeeded;
        let this_master = Leader { member: self.member, term: revision.0 };

        // Wait until this master's watch on etcd shows the result of the election. The winner has
        // then received all writes of the previous leader before it starts to lead.
        let mut election_rx = self.election_rx.clone();
        let result_is_visible = election_rx.wait_for(|election| {
            if has_won {
                election.leader == Some(this_master)
            } else {
                election.leader.is_some() || !election.connected
            }
        });
        let election = match timeout(LEASE_TTL, result_is_visible).await {
            Ok(Ok(election)) => *election,
            Ok(Err(_)) | Err(_) => return Ok(()),
        };

        if has_won {
            self.publish_leadership(election, Role::Leader);
            self.keep_renewing_lease(this_master, lease, lease_requested_at).await;
        }
        Ok(())
    }

    /// Renews the leader's lease regularly. Returns when the lease cannot be renewed in time, when
    /// this master no longer owns the leader key, or when it is told to resign.
    async fn keep_renewing_lease(
        &mut self,
        this_master: Leader,
        lease: i64,
        lease_requested_at: Instant,
    ) {
        let mut renew_at = after(lease_requested_at, RENEW_AFTER);
        let mut deadline = after(lease_requested_at, GIVE_UP_AFTER);
        loop {
            tokio::select! {
                biased;
                () = sleep_until(deadline) => {
                    tracing::warn!("cannot renew the leader's lease, stepping down");
                    return;
                }
                _ = self.resign_rx.wait_for(|resign| *resign) => return,
                guard = self.election_rx.wait_for(|state| state.leader != Some(this_master)) => {
                    drop(guard);
                    return;
                }
                () = sleep_until(renew_at) => {}
            }
            let renewal_requested_at = Instant::now();
            let request = LeaseRequest { id: lease };
            let renewal = (self.client.channel)
                .call_etcd_method::<LeaseKeepAliveResponse>(LEASE_KEEP_ALIVE, &request);
            match tokio::time::timeout_at(deadline, renewal).await {
                Ok(Ok(response)) if response.ttl > 0 => {
                    deadline = after(renewal_requested_at, GIVE_UP_AFTER);
                    renew_at = after(renewal_requested_at, RENEW_AFTER);
                }
                // The lease has already expired.
                Ok(Ok(_)) => return,
                Ok(Err(_)) => renew_at = after(Instant::now(), RETRY_DELAY),
                // The lease was not renewed in time. The loop's next iteration notices this, and
                // gives up the leadership.
                Err(_) => {}
            }
        }
    }

    async fn request_lease(&self) -> Result<i64, CallError> {
        let request = LeaseGrantRequest { ttl: LEASE_TTL.as_secs() as i64 };
        Ok(self
            .client
            .channel
            .call_etcd_method::<LeaseGrantResponse>(LEASE_GRANT, &request)
            .await?
            .id)
    }

    async fn with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        timeout(LEASE_TTL, call)
            .await
            .unwrap_or_else(|_| Err(CallError::Failed("the request timed out".into())))
    }

    fn publish_leadership(&self, election: ElectionState, role: Role) {
        let leader = election.leader.filter(|_| election.connected);
        let leadership = Leadership {
            term: election.leader.map_or(0, |leader| leader.term),
            leader: leader.map(|leader| leader.member),
            is_leader: role == Role::Leader,
        };
        self.shared
            .leadership_tx
            .send_if_modified(|published| std::mem::replace(published, leadership) != leadership);
    }
}

/// This master's role in the election.
#[derive(PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
}
