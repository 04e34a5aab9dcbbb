//! Checks the state of a cluster: its masters, nodes, certificates, pods, Services and claims.

use std::collections::{BTreeMap, HashMap};

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ContainerStatus, Node, PersistentVolume, PersistentVolumeClaim, Pod, Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::ObjectMeta;
use skiff_api::conditions;
use skiff_api::messages::BLOCKING_CLAIM;
use skiff_api::node::{is_hollow, is_ready};
use skiff_apiserver::members::Group;
use skiff_network_pods::internal_ips;

use super::finding::{Finding, Level};
use crate::skiff::certificates::{Certificate, format_time_between};

/// The maximum difference in seconds between this machine's clock and the renewal time in a node's
/// Lease. Above this limit, the node's clock is reported as wrong. A node renews its Lease every 10
/// seconds by default, so the limit must be larger than that.
const MAX_CLOCK_SKEW_SECONDS: i64 = 20;

/// A pod with a problem counts as stuck only if it is older than this number of seconds.
const STUCK_AFTER_SECONDS: i64 = 30;

/// A certificate should be renewed at least this many seconds before it expires.
const RENEWAL_MARGIN_SECONDS: i64 = 30 * 86400;

/// If a durable write takes more microseconds than this, the disk slows the cluster down.
const SLOW_SYNC_MICROS: u64 = 30_000;

/// The maximum number of problems that are listed for one kind of object.
const MAX_LISTED_PROBLEMS: usize = 8;

pub(super) struct ClusterState {
    pub(super) now: Timestamp,
    pub(super) group: Option<Group>,
    pub(super) certificates: Vec<Certificate>,
    pub(super) nodes: Vec<Node>,
    pub(super) leases: Vec<Lease>,
    /// The nodes whose agent the master cannot reach. Maps each node's name to the error message.
    pub(super) unreachable_agents: BTreeMap<String, String>,
    pub(super) pods: Vec<Pod>,
    pub(super) services: Vec<Service>,
    pub(super) slices: Vec<EndpointSlice>,
    pub(super) claims: Vec<PersistentVolumeClaim>,
    pub(super) volumes: Vec<PersistentVolume>,
}

/// Checks the state of a cluster, and returns the findings.
pub(super) fn findings(cluster: &ClusterState) -> Vec<Finding> {
    let mut findings = Vec::new();
    findings.extend(cluster.group.iter().flat_map(check_masters));
    findings.push(check_certificate_expiry(&cluster.certificates, cluster.now));
    findings.extend(summarize_problems(
        "nodes",
        "Ready",
        cluster.nodes.len(),
        node_problems(cluster),
    ));
    findings.extend(summarize_problems(
        "pods",
        "run as they should",
        cluster.pods.len(),
        stuck_pod_problems(cluster),
    ));
    let services = services_without_endpoints(&cluster.services, &cluster.slices);
    findings.extend(summarize_problems(
        "services",
        "have endpoints",
        cluster.services.len(),
        services,
    ));
    findings.extend(lost_claim_findings(&cluster.claims));
    findings
}

/// Returns an error finding if the masters have no leader. A cluster that stores its state in etcd
/// has no Raft members, and gets no such finding.
pub(super) fn lost_quorum_finding(group: &Group) -> Option<Finding> {
    let voters = group.members.iter().filter(|member| member.voter).count();
    let is_lost = group.member != 0 && !group.members.iter().any(|member| member.leader);
    is_lost.then(|| {
        Finding::error(
            "masters",
            format!("there is no quorum: {} of {voters} voters must run", voters / 2 + 1),
            "start the other masters; if they are gone for good, run `skiff member recover`",
        )
    })
}

/// Formats the subject of a finding about a namespaced object, such as `pod default/web`.
fn object_subject(kind: &str, meta: &ObjectMeta) -> String {
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    format!("{kind} {namespace}/{}", meta.name.as_deref().unwrap_or_default())
}

/// Returns the most severe problems of one kind of object. If there are no problems, returns one
/// finding which says that all objects are fine.
fn summarize_problems(
    kind: &str,
    state: &str,
    count: usize,
    mut problems: Vec<Finding>,
) -> Vec<Finding> {
    if problems.is_empty() {
        return vec![Finding::ok(kind, format!("all {count} {state}"))];
    }
    let more = problems.len().saturating_sub(MAX_LISTED_PROBLEMS);
    if more > 0 {
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.level));
        problems.truncate(MAX_LISTED_PROBLEMS);
        let fix = format!("skiffctl get {kind} --all-namespaces");
        problems.push(Finding::warning(kind, format!("{more} more have problems"), fix));
    }
    problems
}

fn check_masters(group: &Group) -> Vec<Finding> {
    let mut findings = Vec::new();
    // A cluster that stores its state in etcd has no Raft members to check.
    if group.member == 0 {
        return findings;
    }
    let voters = group.members.iter().filter(|member| member.voter).count();
    for member in group.members.iter().filter(|member| member.active == Some(false)) {
        findings.push(Finding::warning(
            format!("master {}", member.name),
            format!("does not answer at {}", member.address),
            format!(
                "start that master, or replace it after `skiff member remove {}`; if it has a \
                 new address, run `skiff status` there",
                member.id
            ),
        ));
    }
    if voters > 0 && voters.is_multiple_of(2) {
        findings.push(Finding::warning(
            "masters",
            format!("{voters} masters tolerate no more failures than {}", voters - 1),
            "add another master: `skiff token create --master` prints the instructions",
        ));
    }
    if group.sync_micros > SLOW_SYNC_MICROS {
        findings.push(Finding::warning(
            "store",
            format!("a durable write takes {} ms", group.sync_micros / 1000),
            "move the data directory to a faster disk",
        ));
    }
    if findings.is_empty() {
        findings.push(Finding::ok("masters", format!("{voters} with a vote, all answer")));
    }
    findings
}

fn check_certificate_expiry(certificates: &[Certificate], now: Timestamp) -> Finding {
    let Some(first_to_expire) = certificates.iter().min_by_key(|certificate| certificate.expires)
    else {
        return Finding::ok("certificates", "none on this machine");
    };
    let name = first_to_expire.name;
    let fix = "restart Skiff, which renews the certificate; a node without a valid certificate needs \
         a new token from `skiff token create`";
    if !first_to_expire.is_valid(now) {
        return Finding::error("certificates", format!("{name} has expired"), fix);
    }
    let message =
        format!("{name} expires in {}", format_time_between(now, first_to_expire.expires));
    match first_to_expire.expires.duration_since(now).as_secs() {
        ..RENEWAL_MARGIN_SECONDS => Finding::warning("certificates", message, fix),
        _ => Finding::ok("certificates", message),
    }
}

fn node_problems(cluster: &ClusterState) -> Vec<Finding> {
    let mut findings = duplicate_address_findings(&cluster.nodes);
    for node in &cluster.nodes {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let subject = format!("node {name}");
        let status = node.status.as_ref();
        let conditions = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        if !is_ready(node) {
            let ready = conditions::find(conditions, "Ready");
            let why = ready.and_then(|ready| ready.message.as_deref()).unwrap_or("is not Ready");
            let is_unreachable = ready.is_none_or(|ready| ready.status == "Unknown");
            let reason = ready.and_then(|ready| ready.reason.as_deref());
            let fix = match is_unreachable {
                _ if reason == Some(skiff_api::node::NEW_KEYS_REASON) => {
                    "run `skiff token create` here, and the command that it prints on that machine"
                }
                true => "start that machine; then `journalctl -u skiff-agent` there",
                false => "run `systemctl status docker` on that machine",
            };
            findings.push(Finding::error(subject, why, fix));
            continue;
        }
        if let Some(why) = cluster.unreachable_agents.get(name) {
            findings.push(Finding::error(
                &subject,
                format!("logs and exec fail: {why}"),
                "open 10250/tcp on that machine (`skiff check` there shows how), or correct its \
                 --node-ip",
            ));
        }
        for condition in conditions {
            if condition.type_.ends_with("Pressure") && condition.status == "True" {
                let fix =
                    "free some of this resource on that machine, or give the machine more of it";
                let why = condition.message.as_deref().unwrap_or(&condition.type_);
                findings.push(Finding::warning(
                    &subject,
                    format!("{}: {why}", condition.type_),
                    fix,
                ));
            }
        }
        let lease = cluster.leases.iter().find(|lease| lease.metadata.name == node.metadata.name);
        let renewed = lease.and_then(|lease| Some(lease.spec.as_ref()?.renew_time.as_ref()?.0));
        let ahead = renewed.map(|renewed| renewed.duration_since(cluster.now).as_secs());
        if let Some(ahead) = ahead.filter(|ahead| ahead.abs() > MAX_CLOCK_SKEW_SECONDS) {
            let by = ahead.abs();
            let direction = if ahead > 0 { "ahead" } else { "behind" };
            findings.push(Finding::warning(
                &subject,
                format!(
                    "its clock is about {by}s {direction}, compared with the clock of the \
                     machine that runs this check"
                ),
                "timedatectl set-ntp true, on both machines",
            ));
        }
    }
    findings
}

/// Reports each running node that has the same address as another running node.
fn duplicate_address_findings(nodes: &[Node]) -> Vec<Finding> {
    let mut owners = HashMap::new();
    let running = nodes.iter().filter(|node| is_ready(node) && !is_hollow(node));
    let findings = running.filter_map(|node| {
        let name = node.metadata.name.as_ref()?;
        let address = internal_ips(node)?.primary();
        let message = format!("has the address {address}, like {}", owners.insert(address, name)?);
        let fix = "use --node-ip to give each node the address at which other machines reach it";
        Some(Finding::error(format!("node {name}"), message, fix))
    });
    findings.collect()
}

/// The reasons why a container can be waiting, each with its severity and a suggested fix.
const WAITING_REASON_FIXES: [(&str, Level, &str); 10] = [
    (
        "ErrImagePull",
        Level::Error,
        "check the image's name, or load the image: `skiffctl image load FILE`",
    ),
    (
        "ImagePullBackOff",
        Level::Error,
        "check the image's name, or load the image: `skiffctl image load FILE`",
    ),
    ("ErrImageNeverPull", Level::Error, "load the image: `skiffctl image load FILE`"),
    ("InvalidImageName", Level::Error, "correct the image's name"),
    ("CrashLoopBackOff", Level::Error, "skiffctl logs --previous, or skiffctl describe pod"),
    (
        "CreateContainerConfigError",
        Level::Error,
        "create the ConfigMap or Secret that the pod refers to",
    ),
    ("CreateContainerError", Level::Error, "skiffctl describe pod"),
    ("PostStartHookError", Level::Error, "skiffctl describe pod"),
    ("RunContainerError", Level::Error, "skiffctl describe pod"),
    ("ContainerCreating", Level::Warning, "skiffctl describe pod"),
];

fn stuck_pod_problems(cluster: &ClusterState) -> Vec<Finding> {
    let age = |pod: &Pod| {
        let created = pod.metadata.creation_timestamp.as_ref();
        created.map_or(0, |created| cluster.now.duration_since(created.0).as_secs())
    };
    let old_enough = cluster.pods.iter().filter(|pod| age(pod) > STUCK_AFTER_SECONDS);
    old_enough.filter_map(|old_pod| pod_problem(old_pod, cluster.now)).collect()
}

fn pod_problem(pod: &Pod, now: Timestamp) -> Option<Finding> {
    let meta = &pod.metadata;
    let subject = object_subject("pod", meta);
    let status = pod.status.as_ref()?;
    let init = status.init_container_statuses.iter().flatten();
    let mut containers = init.chain(status.container_statuses.iter().flatten());
    let waiting =
        containers.clone().filter_map(|container| container.state.as_ref()?.waiting.as_ref());
    for waiting in waiting {
        let reason = waiting.reason.as_deref().unwrap_or_default();
        if let Some((_, level, fix)) =
            WAITING_REASON_FIXES.iter().find(|(known, _, _)| *known == reason)
        {
            let message = waiting.message.as_deref().unwrap_or("has not started yet");
            let finding = Finding::warning(subject, format!("{reason}: {message}"), *fix);
            return Some(Finding { level: *level, ..finding });
        }
    }
    let is_finished_or_terminating = meta.deletion_timestamp.is_some()
        || matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    if !is_finished_or_terminating
        && let Some(exit) = containers.clone().find_map(|status| describe_back_off(pod, status))
    {
        return Some(Finding::error(subject, exit, "skiffctl logs, or skiffctl describe pod"));
    }
    if !is_finished_or_terminating
        && let Some(crash) = containers.find_map(|container| describe_crash_loop(container, now))
    {
        return Some(Finding::warning(subject, crash, "skiffctl logs --previous"));
    }
    let scheduled = conditions::find(status.conditions.iter().flatten(), "PodScheduled");
    let unscheduled = scheduled.filter(|condition| condition.status == "False")?;
    let message = unscheduled.message.as_deref().unwrap_or("no node can run this pod");
    let fix = match message.contains(BLOCKING_CLAIM) {
        true => "solve the problem of the pod's claim",
        false => "lower the pod's requests, correct its selectors, or add a node",
    };
    Some(Finding::error(subject, message, fix))
}

/// Describes a container that has exited again soon after a restart, and waits for its next
/// restart. For up to 15 seconds, its status shows the exit instead of `CrashLoopBackOff`.
fn describe_back_off(pod: &Pod, status: &ContainerStatus) -> Option<String> {
    let ContainerStatus { name, restart_count, state, .. } = status;
    let exit = state.as_ref()?.terminated.as_ref()?;
    let run_time = exit.finished_at.as_ref()?.0.duration_since(exit.started_at.as_ref()?.0);
    // After a long run, the container restarts without a back-off.
    let is_repeated = *restart_count > 0 && run_time < skiff_agent::pod::model::QUIET;
    let container = skiff_api::pod::container_named(pod, name)?;
    let will_restart = skiff_agent::pod::restart_policy::restarts(pod, &container, exit.exit_code);
    let reason = exit.reason.as_deref().unwrap_or("Error");
    (is_repeated && will_restart).then(|| {
        format!("{reason}: {name} exited with code {} again, and waits to restart", exit.exit_code)
    })
}

/// Describes a container that keeps crashing, but is not in `CrashLoopBackOff` at this moment.
/// Returns `None` for any other container.
///
/// The container's previous run must have failed soon after its start. Its current run must have
/// failed too, or be young enough to still fail in the same way.
fn describe_crash_loop(container: &ContainerStatus, now: Timestamp) -> Option<String> {
    /// The number of seconds that may pass before a container's exit appears in the pod's status.
    const STATUS_DELAY_SECONDS: i64 = 5;
    let ContainerStatus { name, restart_count, state, last_state, .. } = container;
    let state = state.as_ref()?;
    let last = last_state.as_ref()?.terminated.as_ref()?;
    let run_seconds =
        last.finished_at.as_ref()?.0.duration_since(last.started_at.as_ref()?.0).as_secs();
    let may_repeat = match &state.running {
        Some(run) => {
            now.duration_since(run.started_at.as_ref()?.0).as_secs()
                <= run_seconds + STATUS_DELAY_SECONDS
        }
        None => state.terminated.as_ref()?.exit_code != 0,
    };
    (*restart_count > 1 && last.exit_code != 0 && run_seconds <= STUCK_AFTER_SECONDS && may_repeat)
        .then(|| {
            format!("{name} failed after {run_seconds}s, and was restarted {restart_count} times")
        })
}

fn services_without_endpoints(services: &[Service], slices: &[EndpointSlice]) -> Vec<Finding> {
    const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
    let belongs_to = |slice: &&EndpointSlice, service: &Service| {
        let name = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_NAME_LABEL));
        slice.metadata.namespace == service.metadata.namespace
            && name == service.metadata.name.as_ref()
    };
    let has_ready_endpoint = |slice: &EndpointSlice| {
        let mut endpoints = slice.endpoints.iter();
        endpoints.any(|endpoint| {
            endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) != Some(false)
        })
    };
    let mut findings = Vec::new();
    for service in services {
        let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        let Some(selector) = selector.filter(|selector| !selector.is_empty()) else { continue };
        if slices.iter().filter(|slice| belongs_to(slice, service)).any(has_ready_endpoint) {
            continue;
        }
        let labels: Vec<_> = selector.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
        findings.push(Finding::warning(
            object_subject("service", &service.metadata),
            "no ready pod matches its selector",
            format!("skiffctl get pods -n {namespace} -l {}", labels.join(",")),
        ));
    }
    findings
}

/// Reports the claims whose volume was deleted. Pending claims are not reported, because a claim
/// may be waiting for its first pod. If that pod is stuck, its finding mentions the claim.
fn lost_claim_findings(claims: &[PersistentVolumeClaim]) -> Vec<Finding> {
    let is_lost = |claim: &&PersistentVolumeClaim| {
        let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
        phase == Some("Lost")
    };
    let lost = claims.iter().filter(is_lost).map(|claim| {
        Finding::error(
            object_subject("claim", &claim.metadata),
            "its volume was deleted",
            "delete the claim, and create it again",
        )
    });
    lost.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skiff_apiserver::members::Member;

    use super::*;

    fn list_with_one<K: serde::de::DeserializeOwned>(value: Value) -> Vec<K> {
        vec![serde_json::from_value(value).unwrap()]
    }

    fn now() -> Timestamp {
        "2026-06-01T12:00:00Z".parse().unwrap()
    }

    fn healthy_cluster() -> ClusterState {
        let ready = json!([{"type": "Ready", "status": "True"}]);
        ClusterState {
            now: now(),
            group: None,
            certificates: Vec::new(),
            nodes: list_with_one(
                json!({"metadata": {"name": "n1"}, "status": {"conditions": ready}}),
            ),
            leases: list_with_one(json!({"metadata": {"name": "n1"},
                "spec": {"renewTime": "2026-06-01T11:59:55.000000Z"}})),
            unreachable_agents: BTreeMap::new(),
            pods: Vec::new(),
            services: Vec::new(),
            slices: Vec::new(),
            claims: Vec::new(),
            volumes: Vec::new(),
        }
    }

    fn pods_waiting_for(reason: &str) -> Vec<Pod> {
        let state = json!({"waiting": {"reason": reason, "message": "why"}});
        list_with_one(json!({
            "metadata": {"name": "p", "namespace": "d", "creationTimestamp": "2026-06-01T11:00:00Z"},
            "status": {"containerStatuses": [{"name": "c", "state": state, "ready": false,
                "restartCount": 0, "image": "i", "imageID": ""}]}
        }))
    }

    #[test]
    fn each_problem_is_found_with_its_cure() {
        type Change = fn(&mut ClusterState);
        let cases: [(Change, &str, &str); 10] = [
            (|c| c.pods = pods_waiting_for("ContainerCreating"), "pod d/p", "describe pod"),
            (
                |c| {
                    let address =
                        list_with_one(json!({"type": "InternalIP", "address": "10.0.2.15"}));
                    c.nodes[0].status.as_mut().unwrap().addresses = Some(address);
                    c.nodes.push(c.nodes[0].clone());
                },
                "node n1",
                "--node-ip",
            ),
            (
                |c| {
                    let silent =
                        json!([{"type": "Ready", "status": "Unknown", "message": "silent"}]);
                    c.nodes = list_with_one(
                        json!({"metadata": {"name": "n1"}, "status": {"conditions": silent}}),
                    );
                },
                "node n1",
                "start that machine",
            ),
            (
                |c| {
                    c.unreachable_agents.insert("n1".into(), "refused".into());
                },
                "node n1",
                "10250/tcp",
            ),
            (
                |c| c.now = "2026-06-01T12:10:00Z".parse().unwrap(),
                "node n1",
                "timedatectl set-ntp true",
            ),
            (|c| c.pods = pods_waiting_for("CrashLoopBackOff"), "pod d/p", "logs --previous"),
            (|c| c.pods = pods_waiting_for("ImagePullBackOff"), "pod d/p", "image load"),
            (
                |c| {
                    let refused =
                        json!([{"type": "PodScheduled", "status": "False", "message": "0/1"}]);
                    c.pods = list_with_one(json!({
                        "metadata": {"name": "p", "namespace": "d",
                            "creationTimestamp": "2026-06-01T11:00:00Z"},
                        "status": {"conditions": refused}
                    }));
                },
                "pod d/p",
                "add a node",
            ),
            (
                |c| {
                    c.services = list_with_one(json!({"metadata": {"name": "s", "namespace": "d"},
                        "spec": {"selector": {"app": "web"}}}));
                },
                "service d/s",
                "get pods -n d -l app=web",
            ),
            (
                |c| {
                    c.certificates = vec![Certificate {
                        name: "node",
                        issued: "2025-01-01T00:00:00Z".parse().unwrap(),
                        expires: "2026-01-01T00:00:00Z".parse().unwrap(),
                    }];
                },
                "certificates",
                "restart Skiff",
            ),
        ];
        let healthy = findings(&healthy_cluster());
        assert!(healthy.iter().all(|finding| finding.level == Level::Ok), "{healthy:?}");
        for (change, subject, cure) in cases {
            let mut broken = healthy_cluster();
            change(&mut broken);
            let found = findings(&broken);
            let problems: Vec<_> =
                found.iter().filter(|finding| finding.level != Level::Ok).collect();
            let [problem] = problems.as_slice() else { panic!("{subject}: {found:?}") };
            assert_eq!(problem.subject, subject);
            assert!(problem.cure.as_ref().unwrap().contains(cure), "{problem:?}");
        }
    }

    #[test]
    fn new_pods_and_services_without_a_selector_are_no_problem() {
        let mut young = healthy_cluster();
        young.now = "2026-06-01T11:59:59Z".parse().unwrap();
        young.pods = pods_waiting_for("ImagePullBackOff");
        young.pods[0].metadata.creation_timestamp =
            Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(young.now));
        young.services = list_with_one(json!({"metadata": {"name": "s"}, "spec": {}}));
        assert!(findings(&young).iter().all(|finding| finding.level == Level::Ok));
    }

    #[test]
    fn a_crash_loop_is_found_between_its_back_offs() {
        let at = |time: &str| format!("2026-06-01T11:{time}Z");
        let runs = |since| json!({"running": {"startedAt": at(since)}});
        let ended = |code: i32| json!({"terminated": {"exitCode": code}});
        let cases = [
            ("restarted", "Running", "57:59", runs("59:58"), true),
            ("failed again", "Running", "57:59", ended(1), true),
            ("recovered", "Running", "57:59", runs("59:00"), false),
            ("rebooted", "Running", "00:00", runs("59:58"), false),
            ("completed", "Running", "57:59", ended(0), false),
            ("given up", "Failed", "57:59", ended(1), false),
        ];
        for (name, phase, started, state, expected) in cases {
            let last = json!({"exitCode": 1, "startedAt": at(started), "finishedAt": at("58:00")});
            let container = json!({"name": "c", "state": state, "lastState": {"terminated": last},
                "ready": true, "restartCount": 2, "image": "i", "imageID": ""});
            let status = json!({"phase": phase, "containerStatuses": [container]});
            let pods: Vec<Pod> = list_with_one(json!({"metadata": {}, "status": status}));
            assert_eq!(pod_problem(&pods[0], now()).is_some(), expected, "{name}");
        }
    }

    #[test]
    fn a_back_off_is_an_error_while_the_status_still_shows_the_exit() {
        for (policy, exit_code, restarts, expected) in [
            ("Always", 137, 1, Some(Level::Error)),
            ("Always", 0, 3, Some(Level::Error)),
            ("Always", 1, 0, None),
            ("OnFailure", 0, 3, None),
        ] {
            let exit = json!({"exitCode": exit_code, "startedAt": "2026-06-01T11:59:00Z",
                "finishedAt": "2026-06-01T11:59:50Z"});
            let container = json!({"name": "c", "state": {"terminated": exit}, "ready": false,
                "restartCount": restarts, "image": "i", "imageID": ""});
            let spec = json!({"restartPolicy": policy, "containers": [{"name": "c"}]});
            let status = json!({"phase": "Running", "containerStatuses": [container]});
            let pods: Vec<Pod> =
                list_with_one(json!({"metadata": {}, "spec": spec, "status": status}));
            let level = pod_problem(&pods[0], now()).map(|finding| finding.level);
            assert_eq!(level, expected, "{policy}, code {exit_code}, {restarts} restarts");
        }
    }

    #[test]
    fn long_lists_are_cut() {
        let mut broken = healthy_cluster();
        broken.pods = (0..20).flat_map(|_| pods_waiting_for("CrashLoopBackOff")).collect();
        let found = findings(&broken);
        assert!(
            found.iter().any(|finding| finding.message == "12 more have problems"),
            "{found:?}"
        );
    }

    #[test]
    fn masters_without_quorum_are_an_error() {
        let member = |id: u64, leader, active| Member {
            id,
            name: format!("m{id}"),
            address: "10.0.0.1:6443".into(),
            voter: true,
            leader,
            matched_index: None,
            active,
        };
        let group = |members| Group {
            member: 1,
            term: 1,
            applied_index: 1,
            revision: 1,
            log_bytes: 0,
            state_bytes: 0,
            syncs: 1,
            sync_micros: 900,
            members,
        };
        let lost = [member(1, false, None), member(2, false, None), member(3, false, None)];
        assert_eq!(lost_quorum_finding(&group(lost.into())).unwrap().level, Level::Error);
        assert_eq!(lost_quorum_finding(&group(vec![member(1, true, None)])), None);
        assert_eq!(lost_quorum_finding(&Group { member: 0, ..group(Vec::new()) }), None);
        let two = [member(1, true, None), member(2, false, Some(false))];
        let found = check_masters(&group(two.into()));
        assert!(found[0].cure.as_ref().unwrap().contains("member remove 2"), "{found:?}");
        assert!(found[1].message.contains("tolerate no more"), "{found:?}");
        assert_eq!(check_masters(&group(vec![member(1, true, None)]))[0].level, Level::Ok);
    }
}
