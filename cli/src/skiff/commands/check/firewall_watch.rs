//! Repeats the firewall check of `skiff check` inside a running agent, and reports the result in
//! the log and as an Event on the Node.

use std::path::PathBuf;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::ListParams;
use skiff_agent::cluster_settings;
use skiff_api::node::HOLLOW;
use skiff_client::{Api, machine_problems};
use skiff_network_pods::firewall::left_alone;
use skiff_util::ip::{Cidrs, Ips};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::finding::{Finding, Level};
use super::running::ProcessFlags;
use super::{REQUEST_TIMEOUT, describe_machine_network, firewall};

/// The time from the agent's start to the first regular check. A new Node registers in this time.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(5);

/// The time between two regular checks. Events are deleted after an hour, so this time must be
/// shorter. A Node then has an Event for as long as its firewall blocks the cluster.
const REGULAR_CHECK_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// The shortest time between two checks. Docker changes the firewall's rules for every port that it
/// publishes, and without this pause each change would cause another check.
const PAUSE: Duration = Duration::from_secs(5);

/// The task that warns while the host's firewall blocks the cluster's packets.
pub(crate) struct FirewallWatch {
    pub(crate) client: Client,
    pub(crate) data_dir: PathBuf,
    pub(crate) node_ips: Ips,
    pub(crate) pod_ranges: Cidrs,
    /// Whether a master runs in the same process as the agent.
    pub(crate) is_master: bool,
}

impl FirewallWatch {
    /// Checks the firewall soon after the agent's start, at regular times afterwards, and whenever
    /// the agent meets rules that it does not change itself. This function never returns.
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let mut reports = Reports::default();
        let mut next_regular_check = skiff_util::clock::after(Instant::now(), FIRST_CHECK_DELAY);
        loop {
            let has_unmanaged_rules = timeout_at(next_regular_check, left_alone()).await.is_ok();
            let now = Instant::now();
            let is_regular = next_regular_check <= now;
            if is_regular {
                next_regular_check = skiff_util::clock::after(now, REGULAR_CHECK_INTERVAL);
            }

            let finding = self.check().await;
            let occasion = Occasion { is_regular, has_unmanaged_rules };
            if let Some(warning) = reports.plan_warning(finding, occasion) {
                machine_problems::warn("HostFirewall", warning);
            }
            sleep(PAUSE).await;
        }
    }

    async fn check(&self) -> Finding {
        // The firewall itself may be the reason why no master answers. So go on without the Nodes.
        let nodes = self.list_real_nodes().await.unwrap_or_default();
        let masters = if self.is_master {
            Vec::new()
        } else {
            cluster_settings::remembered_masters(&self.data_dir)
        };
        let flags = ProcessFlags::for_current_process();
        let addresses = Some(self.node_ips);
        let mut network =
            describe_machine_network(addresses, &flags, self.pod_ranges, &masters, &nodes);
        network.may_be_master = self.is_master;
        firewall::check_present_traffic(&network).await
    }

    /// Lists all Nodes except the hollow ones. Returns `None` if no master answers.
    async fn list_real_nodes(&self) -> Option<Vec<Node>> {
        let nodes = Api::<Node>::all(self.client.clone());
        let not_hollow = ListParams::default().labels(&format!("!{HOLLOW}"));
        timeout(REQUEST_TIMEOUT, nodes.list(&not_hollow)).await.ok()?.ok()
    }
}

/// Why the firewall was checked. Both reasons can be true at the same time.
#[derive(Clone, Copy)]
struct Occasion {
    /// Whether a regular check was due.
    is_regular: bool,
    /// Whether the agent has just met rules that it does not change itself.
    has_unmanaged_rules: bool,
}

/// Remembers which problem was reported last, so that not every check repeats the same Event.
#[derive(Default)]
struct Reports {
    /// The fix of the last reported problem. Two findings with the same fix are the same problem.
    last_fix: Option<String>,
}

impl Reports {
    /// Returns the warning for `finding`, or `None` if the finding should not be reported now.
    fn plan_warning(&mut self, finding: Finding, occasion: Occasion) -> Option<String> {
        let Some(fix) = finding.cure else {
            self.last_fix = None;
            return None;
        };

        let is_certain = finding.level == Level::Error;
        let should_report = if self.last_fix.as_ref() == Some(&fix) {
            // Repeat a known problem, because its last Event will be deleted.
            occasion.is_regular
        } else {
            // Many harmless firewalls have a rule that Skiff cannot judge. So report an uncertain
            // problem only for a firewall to which Skiff cannot add its own rules.
            is_certain || occasion.has_unmanaged_rules
        };
        if !should_report {
            return None;
        }

        let verb = if is_certain { "blocks" } else { "may block" };
        let warning = format!(
            "the host's firewall {verb} the cluster's traffic: {}. Run `skiff check` on that \
             machine for more tests. The fix: {fix}",
            finding.message
        );
        self.last_fix = Some(fix);
        Some(warning)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGULAR: Occasion = Occasion { is_regular: true, has_unmanaged_rules: false };
    const UNMANAGED_RULES: Occasion = Occasion { is_regular: false, has_unmanaged_rules: true };

    #[test]
    fn a_blocked_cluster_is_reported_at_each_regular_check() {
        let blocked = || Finding::error("firewall", "ufw stops 10250/tcp", "ufw allow 10250/tcp");
        let mut reports = Reports::default();

        let warning = reports.plan_warning(blocked(), REGULAR).unwrap();
        assert!(warning.ends_with("The fix: ufw allow 10250/tcp"), "{warning}");
        assert_eq!(reports.plan_warning(blocked(), UNMANAGED_RULES), None);
        assert_eq!(reports.plan_warning(blocked(), REGULAR), Some(warning));
    }

    #[test]
    fn a_possible_problem_is_reported_only_for_unmanaged_rules() {
        let possible = || Finding::warning("firewall", "may stop 6443/tcp", "open the port");
        let mut reports = Reports::default();

        assert_eq!(reports.plan_warning(possible(), REGULAR), None);
        assert!(reports.plan_warning(possible(), UNMANAGED_RULES).is_some());
        assert_eq!(reports.plan_warning(possible(), UNMANAGED_RULES), None);
        assert!(reports.plan_warning(possible(), REGULAR).is_some());

        assert_eq!(reports.plan_warning(Finding::ok("firewall", "is open"), REGULAR), None);
        assert!(reports.plan_warning(possible(), UNMANAGED_RULES).is_some());
    }
}
