//! Runs the tasks that only the leading master performs.
//!
//! The leader runs the controllers and the scheduler, publishes the cluster's settings, and serves
//! DNS for kubelets.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context;
use futures::FutureExt as _;
use kube::Client;
use skiff_api::cluster_settings::ClusterSettings;
use skiff_apiserver::ApiServer;
use skiff_apiserver::authn::secret_token;
use skiff_apiserver::user::UserInfo;
use skiff_controllers::{Election, Holder, IssueToken, MasterDns, Watched, Without};
use skiff_proxy::dns::answer::Zone;
use skiff_proxy::master_dns;
use skiff_store::{Leadership, Revision, Store};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::info;

/// Everything that a master needs to run the controllers and the scheduler while it is the leader.
pub struct Leader {
    /// This master's API server.
    pub api: Arc<ApiServer>,
    /// The cluster's settings, which the leader publishes for the nodes.
    pub info: ClusterSettings,
    /// This master's store.
    pub store: Store,
    /// The controllers' settings. In each term, the leader adds those that depend on this master.
    pub config: skiff_controllers::Config,
    /// This master's address.
    pub address: IpAddr,
    /// The controllers and other components that are switched off.
    pub without: Without,
    /// Time at which this master became ready.
    pub ready_at: Instant,
}

impl Leader {
    /// Runs the controllers and the scheduler whenever this master is the leader.
    ///
    /// These tasks are stopped before a change of leadership is handled, so this master never runs
    /// two instances of them at once. Each of their writes carries the Raft term, so the store
    /// rejects the late writes of an old term.
    pub async fn lead(
        self,
        mut leadership: watch::Receiver<Leadership>,
        cancel: CancellationToken,
    ) -> anyhow::Result<()> {
        loop {
            let current = *leadership.borrow_and_update();
            if current.is_leader {
                self.run_tasks_for_term(current.term, &mut leadership, cancel.child_token())
                    .await?;
                if cancel.is_cancelled() {
                    return Ok(());
                }
                continue;
            }
            tokio::select! {
                () = cancel.cancelled() => return Ok(()),
                changed = leadership.changed() => changed.context("the store has closed")?,
            }
        }
    }

    /// Runs the leader's tasks until this master is no longer the leader in `term`, or until
    /// `cancel` is triggered.
    async fn run_tasks_for_term(
        &self,
        term: u64,
        leadership: &mut watch::Receiver<Leadership>,
        cancel: CancellationToken,
    ) -> anyhow::Result<()> {
        info!(term, "this master is the leader: starting the controllers and the scheduler");
        let loopback_client = || self.api.unreviewed_client(UserInfo::loopback().in_term(term));
        let dns = MasterDns {
            address: SocketAddr::new(self.address, master_dns::PORT),
            kubelets_tx: watch::Sender::default(),
        };
        let control = |holder, cancel| self.run_controllers(term, dns.clone(), holder, cancel);
        let schedule = |holder, cancel| self.run_scheduler(term, holder, cancel);
        let work = async {
            tokio::try_join!(
                Election::manager(loopback_client(), &self.without).run(&cancel, control),
                Election::scheduler(loopback_client(), &self.without).run(&cancel, schedule),
                cancel
                    .run_until_cancelled(self.api.publish_settings(&self.info, loopback_client()))
                    .map(Ok),
                self.serve_dns(&dns, loopback_client(), &cancel),
            )
        };
        tokio::pin!(work);
        tokio::select! {
            result = &mut work => return result.map(drop),
            () = wait_for_lost_leadership(leadership, term) => info!(
                term,
                "this master is no longer the leader"
            ),
        }
        // Stop explaining scheduling decisions, because that is now the task of the next leader.
        self.api.set_scheduler(None);
        cancel.cancel();
        work.await.map(drop)
    }

    /// Runs the controllers. If Skiff does not hold the controller manager's Lease, this skips all
    /// controllers that Kubernetes' kube-controller-manager also has.
    async fn run_controllers(
        &self,
        term: u64,
        dns: MasterDns,
        holder: Holder,
        cancel: CancellationToken,
    ) -> anyhow::Result<()> {
        let pki = Arc::clone(self.api.pki());
        let issue_token: IssueToken =
            Arc::new(move |account, secret| Ok(secret_token::issue(&pki, account, secret)?));
        // The controllers measure the age of a node's last heartbeat. Limit that age to the time
        // since this master became ready. The node of a `skiff up` cannot send heartbeats before
        // then.
        let ages = self.store.ages();
        let longest = self.ready_at.elapsed();
        let watched = Watched::new(move |revision| ages.of(Revision(revision)).min(longest));
        let without = match holder {
            Holder::Skiff => self.without.clone(),
            Holder::Other(_) | Holder::Nobody => self.without.and_manager(),
        };
        let user = system_user("kube-controller-manager").in_term(term);
        let config = skiff_controllers::Config {
            without,
            issue_token: Some(issue_token),
            dns: Some(dns),
            watched,
            unreviewed_client: Some(self.api.unreviewed_client(user.clone())),
            ..self.config.clone()
        };
        skiff_controllers::run(self.api.client(user), config, cancel).await
    }

    /// Runs the scheduler if Skiff holds the scheduler's Lease. Otherwise this only lets
    /// `skiffctl why` explain that another scheduler, or no scheduler, holds the Lease.
    async fn run_scheduler(
        &self,
        term: u64,
        holder: Holder,
        cancel: CancellationToken,
    ) -> anyhow::Result<()> {
        let other = match holder {
            Holder::Skiff => {
                let (explainer, questions) = skiff_scheduler::Explainer::new();
                self.api.set_scheduler(Some(Arc::new(move |pod| {
                    let explainer = explainer.clone();
                    Box::pin(async move { explainer.explain(pod).await })
                })));
                let client = self.api.client(system_user("kube-scheduler").in_term(term));
                return skiff_scheduler::run(client, questions, cancel).await;
            }
            Holder::Other(identity) => Some(identity),
            Holder::Nobody => None,
        };
        self.api.set_scheduler(Some(Arc::new(move |pod| {
            let explanation = skiff_scheduler::explain_absence(&pod, other.as_deref());
            Box::pin(std::future::ready(Some(explanation)))
        })));
        Ok(())
    }

    async fn serve_dns(
        &self,
        dns: &MasterDns,
        client: Client,
        cancel: &CancellationToken,
    ) -> anyhow::Result<()> {
        let info = &self.info;
        let zone =
            Zone::new(&info.cluster_domain, info.cluster_dns, info.cluster_cidr, info.service_cidr);
        let serving = master_dns::run(zone, dns.address, client, dns.kubelets_tx.subscribe());
        cancel.run_until_cancelled(serving).await;
        Ok(())
    }
}

/// Waits until this master no longer leads in `term`, or the store has closed.
async fn wait_for_lost_leadership(leadership: &mut watch::Receiver<Leadership>, term: u64) {
    let _ = leadership.wait_for(|current| !current.is_leader || current.term != term).await;
}

fn system_user(name: &str) -> UserInfo {
    UserInfo::new(&format!("system:{name}"), ["system:authenticated"])
}
