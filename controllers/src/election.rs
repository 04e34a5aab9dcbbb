//! Leader election with other programs, through the Leases `kube-scheduler` and
//! `kube-controller-manager` in `kube-system`.
//!
//! Raft chooses among the masters, so all of them hold a Lease under one name, and a failover
//! writes nothing. Candidates wait for the duration that a Lease states. Skiff states the longest
//! and never renews: while no master leads, nobody else could write either.
//!
//! Another program's Lease expires by this machine's clock, counted from its last change.

use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::PostParams;
use kube::runtime::watcher;
use kube::{Client, ResourceExt as _};
use skiff_client::{Api, Change, Reflector};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::framework::error::{is_already_exists, is_conflict};
use crate::without::Without;

const SKIFF_IDENTITY: &str = "skiff";
/// Annotation of the Leases `kube-scheduler` and `kube-controller-manager`: the value of
/// `--without` on the master that last wrote the Lease.
const WITHOUT_ANNOTATION: &str = "skiff.dev/without";
/// Duration of a Lease that states none: upstream's default.
const DEFAULT_LEASE_SECONDS: u32 = 15;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The holder of a Lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Holder {
    /// This cluster's leading master.
    Skiff,
    /// Another program, by its identity.
    Other(String),
    /// The part is left out, and no program has taken the Lease.
    Nobody,
}

/// Skiff's part in the election for one Lease.
pub struct Election {
    api: Api<Lease>,
    name: &'static str,
    is_candidate: bool,
    without: Without,
}

impl Election {
    /// The election of the scheduler.
    pub fn scheduler(client: Client, without: &Without) -> Self {
        let api = Api::namespaced(client, "kube-system");
        let is_candidate = !without.scheduler();
        Self { api, name: "kube-scheduler", is_candidate, without: without.clone() }
    }

    /// The election of the controller manager.
    pub fn manager(client: Client, without: &Without) -> Self {
        let name = "kube-controller-manager";
        let is_candidate = !without.manager();
        Self { name, is_candidate, ..Self::scheduler(client, without) }
    }

    /// Runs `work` for each holder in turn, until cancelled. When the holder changes, the
    /// work's token is cancelled, and the next work waits for its end.
    pub async fn run<F: Future<Output = anyhow::Result<()>>>(
        self,
        cancel: &CancellationToken,
        work: impl Fn(Holder, CancellationToken) -> F,
    ) -> anyhow::Result<()> {
        let (holder_tx, mut holder_rx) = watch::channel(None);
        let terms = async {
            cancel.run_until_cancelled(holder_rx.changed()).await;
            while !cancel.is_cancelled() {
                let holder = holder_rx.borrow_and_update().clone().unwrap_or(Holder::Nobody);
                info!(lease = self.name, ?holder, "elected");
                let term = cancel.child_token();
                let cancel_on_new_holder = async {
                    cancel.run_until_cancelled(holder_rx.changed()).await;
                    term.cancel();
                    Ok(())
                };
                tokio::try_join!(work(holder, term.clone()), cancel_on_new_holder)?;
            }
            Ok(())
        };
        tokio::select! {
            ended = terms => ended,
            never = self.watch_and_campaign(holder_tx) => match never {},
        }
    }

    /// Follows the Lease, and reports each new holder.
    async fn watch_and_campaign(&self, holder_tx: watch::Sender<Option<Holder>>) -> Infallible {
        let only_this_lease =
            watcher::Config::default().fields(&format!("metadata.name={}", self.name));
        let mut changes = Reflector::new(self.api.clone(), only_this_lease);
        let mut observed = Lease::default();
        let mut renewed = Instant::now();
        let mut due = None;
        loop {
            let change = match due.take() {
                Some(due) => timeout_at(due, changes.next()).await.ok(),
                None => Some(changes.next().await),
            };
            match change {
                Some(Change::Listing) => continue,
                Some(Change::Put(lease)) => {
                    if lease.spec != observed.spec {
                        renewed = Instant::now();
                    }
                    observed = lease;
                }
                Some(Change::Delete(_)) => observed = Lease::default(),
                Some(Change::Listed(leases)) if leases.is_empty() => observed = Lease::default(),
                Some(Change::Listed(_)) | None => {}
            }
            let mut holder = if self.is_candidate { Holder::Skiff } else { Holder::Nobody };
            if let Some((identity, duration)) = external_holder(&observed)
                && renewed.elapsed() < duration
            {
                holder = Holder::Other(identity.to_owned());
                due = Some(skiff_clock::after(renewed, duration));
            } else if let Err(error) = self.ensure_lease(&mut observed).await {
                due = Some(skiff_clock::after(Instant::now(), RETRY_DELAY));
                if is_conflict(&error) || is_already_exists(&error) {
                    continue;
                }
                // No other program holds it, so the cluster need not stand still.
                warn!(lease = self.name, %error, "cannot write the Lease, will try again");
            }
            holder_tx.send_if_modified(|known| known.replace(holder.clone()) != Some(holder));
        }
    }

    /// Takes or releases a Lease that no other program holds.
    async fn ensure_lease(&self, observed: &mut Lease) -> kube::Result<()> {
        let desired = self.plan_lease(observed, jiff::Timestamp::now());
        let params = PostParams::default();
        if observed.metadata.uid.is_none() {
            *observed = self.api.create(&params, &desired).await?;
        } else if desired != *observed {
            *observed = self.api.replace(self.name, &params, &desired).await?;
        }
        Ok(())
    }

    fn plan_lease(&self, observed: &Lease, now: jiff::Timestamp) -> Lease {
        let mut lease = observed.clone();
        lease.metadata.name = Some(self.name.to_owned());
        lease.annotations_mut().insert(WITHOUT_ANNOTATION.to_owned(), self.without.to_string());
        let spec = lease.spec.get_or_insert_default();
        let holder = self.is_candidate.then(|| SKIFF_IDENTITY.to_owned());
        if spec.holder_identity != holder {
            let new_transitions = i32::from(self.is_candidate);
            *spec = LeaseSpec {
                holder_identity: holder,
                acquire_time: Some(MicroTime(now)),
                renew_time: Some(MicroTime(now)),
                lease_transitions: Some(
                    spec.lease_transitions.map_or(0, |n| n.saturating_add(new_transitions)),
                ),
                ..LeaseSpec::default()
            };
        }
        spec.lease_duration_seconds = Some(if self.is_candidate { i32::MAX } else { 1 });
        lease
    }
}

/// The identity and duration in another program's Lease.
fn external_holder(lease: &Lease) -> Option<(&str, Duration)> {
    let spec = lease.spec.as_ref()?;
    let identity =
        spec.holder_identity.as_deref().filter(|name| !["", SKIFF_IDENTITY].contains(name))?;
    // One who changes only the holder has stated no duration.
    let seconds = spec.lease_duration_seconds.filter(|seconds| *seconds != i32::MAX);
    Some((
        identity,
        Duration::from_secs(seconds.map_or(DEFAULT_LEASE_SECONDS, i32::unsigned_abs).into()),
    ))
}
