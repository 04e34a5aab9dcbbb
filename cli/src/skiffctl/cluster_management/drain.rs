//! The `drain` command cordons a node and evicts its pods.
//!
//! Evictions respect PodDisruptionBudgets, so an eviction is retried until the budget allows it.
//! Pods of DaemonSets are not evicted, because their controller would replace them immediately.
//!
//! Unlike kubectl, this command trusts a pod's owner reference, and does not check that the
//! DaemonSet exists.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use http::Method;
use jiff::Timestamp;
use serde_json::{Value, json};
use skiff_api::meta;
use skiff_api::pod::is_terminal_phase;
use skiff_api::untyped::{Place as _, items};

use super::cordon::{self, Scheduling};
use crate::skiffctl::additions::volume;
use crate::skiffctl::advanced::wait;
use crate::skiffctl::args::DryRun;
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::errors::{Failures, api_status_of, is_conflict, is_not_found};
use crate::skiffctl::shared::select::Selector;
use crate::skiffctl::shared::write::dry_run_suffix;
use crate::skiffctl::shared::{duration, target};

/// The delay between two attempts to evict a pod that a PodDisruptionBudget protects.
const EVICTION_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The annotation that marks the mirror pod of a static pod. Only the pod's node can remove a
/// static pod, so `drain` skips these pods.
const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// The arguments of `skiffctl drain`.
#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    /// Names of the nodes
    nodes: Vec<String>,
    /// Select the nodes that have these labels
    #[arg(short = 'l', long, default_value = "", hide_default_value = true)]
    selector: Selector,
    /// Skip pods of DaemonSets instead of failing
    #[arg(long)]
    ignore_daemonsets: bool,
    /// Also evict pods with emptyDir volumes, whose data is then deleted
    #[arg(long, visible_alias = "delete-local-data")]
    delete_emptydir_data: bool,
    /// Also evict pods that have no controller, although nothing recreates them
    #[arg(long)]
    force: bool,
    /// Seconds that pods get to shut down; -1 uses each pod's own grace period
    #[arg(long, default_value_t = -1, allow_negative_numbers = true)]
    grace_period: i64,
    /// Delete pods instead of evicting them, regardless of disruption budgets
    #[arg(long)]
    disable_eviction: bool,
    /// Evict only pods that have these labels
    #[arg(long, default_value = "", hide_default_value = true)]
    pod_selector: Selector,
    /// Maximum time to wait for each node, such as 60s; 0s means no limit
    #[arg(long, default_value = "0s")]
    timeout: String,
    /// Stop waiting for a pod this many seconds after its grace period has ended
    ///
    /// With 0, the command keeps waiting.
    #[arg(long, default_value_t = 0, hide_short_help = true)]
    skip_wait_for_delete_timeout: i64,
    /// Change nothing: `client` only shows the request, `server` also checks it
    #[arg(long, value_enum, default_value_t, hide_possible_values = true, value_name = "MODE")]
    dry_run: DryRun,
}

pub(crate) async fn run(session: &Session, args: DrainArgs) -> anyhow::Result<()> {
    let limit = duration::parse(&args.timeout)?;
    let limit = if limit.is_zero() { duration::FOREVER } else { limit };
    args.pod_selector.to_label_selector().context("invalid --pod-selector")?;
    let nodes = cordon::find_nodes(session, &args.nodes, &args.selector).await?;
    for node in &nodes {
        cordon::set_scheduling(session, node, Scheduling::Disabled, args.dry_run).await?;
    }
    let mut failures = Failures::default();
    for node in &nodes {
        match tokio::time::timeout(limit, evict_pods_on_node(session, &args, node.name())).await {
            Ok(Ok(())) => {
                println!("{} drained{}", node.type_and_name(), dry_run_suffix(args.dry_run));
                if let Some(hint) = volume::drained_node_advice(session, node.name()).await {
                    warn(&hint);
                }
            }
            Ok(Err(error)) => {
                failures.add(anyhow!("unable to drain node {:?}: {error:#}", node.name()));
            }
            Err(_) => failures.add(anyhow!(
                "unable to drain node {:?}: global timeout reached: {limit:?}",
                node.name()
            )),
        }
    }
    failures.into_result()
}

async fn evict_pods_on_node(session: &Session, args: &DrainArgs, node: &str) -> anyhow::Result<()> {
    let pods = session.kinds().await?.find("pods")?;
    let mut path =
        format!("{}?fieldSelector=spec.nodeName%3D{}", pods.path(None), percent_encode(node));
    if let Some(selector) = args.pod_selector.text() {
        path.push_str(&format!("&labelSelector={}", percent_encode(selector)));
    }
    let mut listed = target::into_list_items(session.get(&path).await?);
    listed
        .retain(|pod| remaining_deletion_wait(args, pod, Timestamp::now()) != Some(Duration::ZERO));
    let plan = plan_evictions(&listed, args)?;
    if !plan.warnings.is_empty() {
        warn(&plan.warnings.join("; "));
    }
    let evictions = plan.pods_to_evict.iter().map(|pod| evict_pod_and_wait(session, args, pod));
    let results = futures::future::join_all(evictions).await;
    let mut failures = Failures::default();
    results.into_iter().filter_map(Result::err).for_each(|error| failures.add(error));
    failures.into_result()
}

/// The pods to evict, and warnings about pods that are skipped or are evicted only because of a
/// flag.
#[derive(Debug, Default)]
struct EvictionPlan<'a> {
    pods_to_evict: Vec<&'a Value>,
    warnings: Vec<String>,
}

/// Decides which pods to evict. Returns an error if a pod belongs to a DaemonSet, has `emptyDir`
/// data or has no controller, unless the matching flag is set.
fn plan_evictions<'a>(pods: &'a [Value], args: &DrainArgs) -> anyhow::Result<EvictionPlan<'a>> {
    const DAEMON_SET_REFUSAL: &str =
        "cannot delete DaemonSet-managed Pods (use --ignore-daemonsets to ignore)";
    const LOCAL_STORAGE_REFUSAL: &str =
        "cannot delete Pods with local storage (use --delete-emptydir-data to override)";
    const NO_CONTROLLER_REFUSAL: &str =
        "cannot delete Pods that declare no controller (use --force to override)";
    let mut plan = EvictionPlan::default();
    // Collect the warnings and errors that `drain` reports about pods. Each tuple contains the
    // message, a flag that is `true` for an error, and the names of the affected pods.
    let mut remarks: Vec<(&str, bool, Vec<String>)> = Vec::new();
    let mut add_remark =
        |is_allowed: bool, warning: &'static str, refusal: &'static str, pod: &Value| {
            let (text, refused) = if is_allowed { (warning, false) } else { (refusal, true) };
            let name = format!("{}/{}", meta::namespace(pod), meta::name(pod));
            match remarks.iter_mut().find(|(known, ..)| *known == text) {
                Some((_, _, names)) => names.push(name),
                None => remarks.push((text, refused, vec![name])),
            }
        };
    for pod in pods {
        let owners = items(&pod["metadata"]["ownerReferences"]).iter();
        let controller = owners.into_iter().find(|owner| owner["controller"] == true);
        let has_finished = pod["status"]["phase"].as_str().is_some_and(is_terminal_phase);
        let volumes = items(&pod["spec"]["volumes"]).iter();
        let has_local_storage = volumes.into_iter().any(|volume| volume["emptyDir"].is_object());
        if !pod["metadata"]["annotations"][MIRROR_POD_ANNOTATION].is_null() {
            continue;
        }
        if controller.is_some_and(|owner| owner["kind"] == "DaemonSet") && !has_finished {
            add_remark(
                args.ignore_daemonsets,
                "ignoring DaemonSet-managed Pods",
                DAEMON_SET_REFUSAL,
                pod,
            );
            continue;
        }
        if has_local_storage && !has_finished {
            add_remark(
                args.delete_emptydir_data,
                "deleting Pods with local storage",
                LOCAL_STORAGE_REFUSAL,
                pod,
            );
        }
        if controller.is_none() && !has_finished {
            add_remark(
                args.force,
                "deleting Pods that declare no controller",
                NO_CONTROLLER_REFUSAL,
                pod,
            );
        }
        plan.pods_to_evict.push(pod);
    }
    let format_remark =
        |(text, _, names): &(&str, bool, Vec<String>)| format!("{text}: {}", names.join(", "));
    let refused: Vec<String> =
        remarks.iter().filter(|(_, refused, _)| *refused).map(format_remark).collect();
    if !refused.is_empty() {
        bail!("{}", refused.join(", "));
    }
    plan.warnings = remarks.iter().map(format_remark).collect();
    Ok(plan)
}

/// Evicts a pod, and waits until the pod is removed.
async fn evict_pod_and_wait(
    session: &Session,
    args: &DrainArgs,
    pod: &Value,
) -> anyhow::Result<()> {
    let metadata_field = |field: &str| pod["metadata"][field].as_str().unwrap_or_default();
    let namespace = metadata_field("namespace");
    let name = metadata_field("name");
    let action = if args.disable_eviction { "deleting" } else { "evicting" };
    println!("{action} pod {namespace}/{name}{}", dry_run_suffix(args.dry_run));
    if args.dry_run == DryRun::Client {
        return Ok(());
    }
    let mut options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": metadata_field("uid")}});
    if args.grace_period >= 0 {
        options.put(&["gracePeriodSeconds"], args.grace_period);
    }
    let pods = session.kinds().await?.find("pods")?;
    let path = pods.object_path(namespace, name);
    loop {
        let sent = if args.disable_eviction {
            session.request_json(Method::DELETE, &path, Some(&options)).await
        } else {
            let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction",
                "metadata": {"name": name, "namespace": namespace}, "deleteOptions": options});
            session.request_json(Method::POST, &format!("{path}/eviction"), Some(&eviction)).await
        };
        match sent {
            Ok(_) => break,
            Err(error) if is_not_found(&error) => break,
            // The pod's namespace is being deleted, which removes the pod anyway.
            Err(error) if api_status_of(&error).is_some_and(is_namespace_terminating) => break,
            // A conflict can mean that a new pod has the same name. In that case, the original pod
            // is already gone.
            Err(error) if is_conflict(&error) => match session.get(&path).await {
                Ok(live) if live["metadata"]["uid"] != pod["metadata"]["uid"] => break,
                Err(missing) if is_not_found(&missing) => break,
                _ => return Err(error),
            },
            // A PodDisruptionBudget does not allow the eviction yet, so retry later.
            Err(error) if api_status_of(&error).is_some_and(|status| status.code == 429) => {
                eprintln!(
                    "error when evicting pods/{name:?} -n {namespace:?} (will retry after 5s): {}",
                    api_status_of(&error).map_or("", |status| &status.message)
                );
                tokio::time::sleep(EVICTION_RETRY_DELAY).await;
            }
            Err(error) => return Err(error),
        }
    }
    if args.dry_run != DryRun::None {
        return Ok(());
    }
    // Read the pod again, because the eviction has set its `deletionTimestamp`. The time limit for
    // the wait is computed from this field.
    let limit = match session.get(&path).await {
        Ok(pod) => remaining_deletion_wait(args, &pod, Timestamp::now()),
        Err(error) if is_not_found(&error) => None,
        Err(error) => return Err(error),
    };
    let gone = wait::wait_until_object_deleted(
        session,
        pods,
        namespace,
        name,
        Some(metadata_field("uid")),
    );
    if let Ok(gone) = tokio::time::timeout(limit.unwrap_or(Duration::MAX), gone).await {
        gone?;
        println!("pod/{name} {}", if args.disable_eviction { "deleted" } else { "evicted" });
    }
    Ok(())
}

fn is_namespace_terminating(refusal: &kube::core::Status) -> bool {
    let mut causes = refusal.details.iter().flat_map(|details| &details.causes);
    refusal.code == 403 && causes.any(|cause| cause.reason == "NamespaceTerminating")
}

/// Returns how much longer to wait for a terminating pod according to
/// `--skip-wait-for-delete-timeout`. Returns `None` if there is no limit.
fn remaining_deletion_wait(args: &DrainArgs, pod: &Value, now: Timestamp) -> Option<Duration> {
    let limit = Some(args.skip_wait_for_delete_timeout).filter(|seconds| *seconds > 0)?;
    let grace_period_end: Timestamp =
        pod["metadata"]["deletionTimestamp"].as_str()?.parse().ok()?;
    let seconds_left = limit.saturating_sub(now.duration_since(grace_period_end).as_secs());
    Some(Duration::from_secs(seconds_left.try_into().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::skiffctl::args::Cli;
    use crate::skiffctl::verbs::Command;

    fn count_planned_evictions(flags: &str, pods: &[Value]) -> anyhow::Result<usize> {
        let line = format!("skiffctl drain n {flags}");
        let Command::Drain(args) = Cli::parse_from(line.split_whitespace()).command else {
            panic!("not drain")
        };
        Ok(plan_evictions(pods, &args)?.pods_to_evict.len())
    }

    #[test]
    fn a_terminating_namespace_differs_from_other_refusals() {
        for (reason, expected) in [("NamespaceTerminating", true), ("Other", false)] {
            let refusal = json!({"status": "Failure", "message": "no", "reason": "Forbidden",
                "code": 403, "details": {"causes": [{"reason": reason}]}});
            let refusal: kube::core::Status = serde_json::from_value(refusal).unwrap();
            assert_eq!(is_namespace_terminating(&refusal), expected);
        }
    }

    #[test]
    fn pods_that_would_be_lost_need_a_flag() {
        let pod = |owner: Option<&str>, volumes: Value, phase: &str| {
            let owners = owner.map(|kind| json!([{"kind": kind, "controller": true}]));
            json!({"metadata": {"name": "p", "namespace": "d", "ownerReferences": owners},
                "spec": {"volumes": volumes}, "status": {"phase": phase}})
        };
        let replicated = pod(Some("ReplicaSet"), json!([]), "Running");
        let daemon = pod(Some("DaemonSet"), json!([]), "Running");
        let with_local_storage = pod(Some("ReplicaSet"), json!([{"emptyDir": {}}]), "Running");
        let without_controller = pod(None, json!([]), "Running");
        let finished = pod(None, json!([{"emptyDir": {}}]), "Succeeded");
        let cases = [
            ("", vec![&replicated, &finished], Ok(2)),
            ("", vec![&daemon], Err("--ignore-daemonsets")),
            ("--ignore-daemonsets", vec![&daemon, &replicated], Ok(1)),
            ("", vec![&with_local_storage], Err("--delete-emptydir-data")),
            ("--delete-emptydir-data", vec![&with_local_storage], Ok(1)),
            ("", vec![&without_controller], Err("--force")),
            ("--force", vec![&without_controller], Ok(1)),
        ];
        for (flags, pods, expected) in cases {
            let pods: Vec<Value> = pods.into_iter().cloned().collect();
            match (count_planned_evictions(flags, &pods), expected) {
                (Ok(count), Ok(expected)) => assert_eq!(count, expected, "{flags}"),
                (Err(error), Err(expected)) => {
                    assert!(error.to_string().contains(expected), "{error}")
                }
                other => panic!("{flags}: {other:?}"),
            }
        }
    }
}
