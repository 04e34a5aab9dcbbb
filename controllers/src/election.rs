//! Leader election between Skiff and an external scheduler or controller manager. The election uses
//! the Leases `kube-scheduler` and `kube-controller-manager` in `kube-system`.
//!
//! Raft already chooses a leader among the masters. All masters therefore share one identity in the
//! Lease, and a failover needs no write. Other candidates wait for the duration that the Lease
//! specifies. Skiff specifies the longest possible duration and never renews the Lease. This is
//! safe because no other candidate could write while the masters have no leader.
//!
//! If an external component holds a Lease, Skiff measures the expiry with this machine's clock,
//! starting at the Lease's last change.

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
/// The duration of a Lease that specifies no duration. Kubernetes has the same default.
const DEFAULT_LEASE_SECONDS: u32 = 15;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The holder of a Lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Holder {
    /// Skiff holds the leader election Lease. Skiff's own scheduler or controllers therefore run,
    /// on the master that is the Raft leader.
    Skiff,
    /// An external scheduler or controller manager. The string is its identity in the Lease.
    Other(String),
    /// Nobody holds the leader election Lease. Skiff's own scheduler or controller manager is
    /// disabled with `--without`, and no external one has taken the Lease.
    Nobody,
}

/// Takes part in the leader election for one Lease on behalf of Skiff.
pub struct Election {
    api: Api<Lease>,
    name: &'static str,
    is_candidate: bool,
    without: Without,
}

impl Election {
    /// Creates the election for the Lease `kube-scheduler`.
    pub fn scheduler(client: Client, without: &Without) -> Self {
        let api = Api::namespaced(client, "kube-system");
        let is_candidate = !without.scheduler();
        Self { api, name: "kube-scheduler", is_candidate, without: without.clone() }
    }

    /// Creates the leader election that decides who runs the controllers. It uses the Lease
    /// `kube-controller-manager`.
    pub fn manager(client: Client, without: &Without) -> Self {
        let name = "kube-controller-manager";
        let is_candidate = !without.manager();
        Self { name, is_candidate, ..Self::scheduler(client, without) }
    }

    /// Takes part in the leader election until `cancel` is cancelled.
    ///
    /// Calls `work` with two arguments: the current holder of the Lease, and a new
    /// `CancellationToken`. When the holder changes, that token is cancelled. After `work` has
    /// returned, it is called again with the new holder.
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
                info!(lease = self.name, ?holder, "the holder of the Lease was elected");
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

    /// Watches the Lease, takes or releases it when necessary, and sends each new holder to
    /// `holder_tx`.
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
                due = Some(skiff_util::clock::after(renewed, duration));
            } else if let Err(error) = self.ensure_lease(&mut observed).await {
                due = Some(skiff_util::clock::after(Instant::now(), RETRY_DELAY));
                if is_conflict(&error) || is_already_exists(&error) {
                    continue;
                }
                // Only log the failed write, and still send `holder` to `holder_tx` below. This
                // keeps the cluster working, and it is safe because no external component holds the
                // Lease.
                warn!(lease = self.name, %error, "cannot write the Lease, will try again");
            }
            holder_tx.send_if_modified(|known| known.replace(holder.clone()) != Some(holder));
        }
    }

    /// Takes the Lease if Skiff is a candidate in the leader election, and releases it otherwise.
    /// Skiff is not a candidate if `--without` has disabled its scheduler or controllers. Call this
    /// only if no external component holds the Lease.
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

/// Returns the holder's identity and the Lease's duration, if a component other than Skiff holds
/// the Lease.
fn external_holder(lease: &Lease) -> Option<(&str, Duration)> {
    let spec = lease.spec.as_ref()?;
    let identity =
        spec.holder_identity.as_deref().filter(|name| !["", SKIFF_IDENTITY].contains(name))?;
    // When Skiff takes a Lease, it sets the Lease's duration to `i32::MAX`. Another component may
    // later take the Lease by changing only the holder's identity. So ignore `i32::MAX`, and use
    // the default duration instead.
    let seconds = spec.lease_duration_seconds.filter(|seconds| *seconds != i32::MAX);
    Some((
        identity,
        Duration::from_secs(seconds.map_or(DEFAULT_LEASE_SECONDS, i32::unsigned_abs).into()),
    ))
}
