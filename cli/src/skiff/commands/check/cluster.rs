//! Checks of a cluster: masters, nodes, certificates, pods, services, claims.

use std::collections::{BTreeMap, HashMap};

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ContainerStatus, Node, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::ObjectMeta;
use skiff_api::conditions;
use skiff_api::node::{is_hollow, is_ready};
use skiff_apiserver::members::Group;
use skiff_pod_network::internal_ips;

use super::finding::{Finding, Level};
use crate::skiff::certificates::{Certificate, span};

/// Seconds by which the clock of a node may be off. Its lease is a quarter of 40
/// seconds old when it is renewed.
const CLOCK_SECONDS: i64 = 20;

/// Age of a pod from which it counts as stuck.
const STUCK_SECONDS: i64 = 30;

/// Time in seconds before its end at which a certificate should have been renewed.
const RENEWAL_SECONDS: i64 = 30 * 86400;

/// Time of a durable write above which a disk slows the cluster down.
const SLOW_SYNC_MICROS: u64 = 30_000;

/// Findings of one kind that are listed.
const LISTED: usize = 8;

pub(super) struct Cluster {
    pub(super) now: Timestamp,
    pub(super) group: Option<Group>,
    pub(super) certificates: Vec<Certificate>,
    pub(super) nodes: Vec<Node>,
    pub(super) leases: Vec<Lease>,
    /// Nodes whose agent a master cannot reach, with its error.
    pub(super) silent_agents: BTreeMap<String, String>,
    pub(super) pods: Vec<Pod>,
    pub(super) services: Vec<Service>,
    pub(super) slices: Vec<EndpointSlice>,
    pub(super) claims: Vec<PersistentVolumeClaim>,
}

/// Judges a cluster.
pub(super) fn findings(cluster: &Cluster) -> Vec<Finding> {
    let mut found = Vec::new();
    found.extend(cluster.group.iter().flat_map(masters));
    found.push(certificates(&cluster.certificates, cluster.now));
    found.extend(summary("nodes", "Ready", cluster.nodes.len(), nodes(cluster)));
    found.extend(summary("pods", "run as they should", cluster.pods.len(), pods(cluster)));
    let services = services(&cluster.services, &cluster.slices);
    found.extend(summary("services", "have endpoints", cluster.services.len(), services));
    found.extend(lost_claims(&cluster.claims));
    found
}

/// The finding for masters without a leader. With the state in etcd there are no members.
pub(super) fn lost_quorum(group: &Group) -> Option<Finding> {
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

/// The subject of a finding about an object in a namespace.
fn subject(kind: &str, meta: &ObjectMeta) -> String {
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    format!("{kind} {namespace}/{}", meta.name.as_deref().unwrap_or_default())
}

/// The problems of one kind of object, or one line if there are none.
fn summary(kind: &str, state: &str, count: usize, mut problems: Vec<Finding>) -> Vec<Finding> {
    if problems.is_empty() {
        return vec![Finding::ok(kind, format!("all {count} {state}"))];
    }
    let more = problems.len().saturating_sub(LISTED);
    if more > 0 {
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.level));
        problems.truncate(LISTED);
        let fix = format!("skiffctl get {kind} --all-namespaces");
        problems.push(Finding::warning(kind, format!("{more} more have problems"), fix));
    }
    problems
}

fn masters(group: &Group) -> Vec<Finding> {
    let mut found = Vec::new();
    // With the state in etcd there are no members.
    if group.member == 0 {
        return found;
    }
    let voters = group.members.iter().filter(|member| member.voter).count();
    for member in group.members.iter().filter(|member| member.active == Some(false)) {
        found.push(Finding::warning(
            format!("master {}", member.name),
            format!("does not answer at {}", member.address),
            format!("start it, or replace it after `skiff member remove {}`; if it has a new address, run `skiff status` there", member.id),
        ));
    }
    if voters > 0 && voters.is_multiple_of(2) {
        found.push(Finding::warning(
            "masters",
            format!("{voters} masters tolerate no more failures than {}", voters - 1),
            "add one: `skiff token create --master` prints how",
        ));
    }
    if group.sync_micros > SLOW_SYNC_MICROS {
        found.push(Finding::warning(
            "store",
            format!("a durable write takes {} ms", group.sync_micros / 1000),
            "move the data directory to a faster disk",
        ));
    }
    if found.is_empty() {
        found.push(Finding::ok("masters", format!("{voters} with a vote, all answer")));
    }
    found
}

fn certificates(certificates: &[Certificate], now: Timestamp) -> Finding {
    let Some(first) = certificates.iter().min_by_key(|certificate| certificate.expires) else {
        return Finding::ok("certificates", "none on this machine");
    };
    let name = first.name;
    let fix =
        "restart Skiff, which renews it; a node without a valid one needs `skiff token create`";
    if !first.is_valid(now) {
        return Finding::error("certificates", format!("{name} has expired"), fix);
    }
    let message = format!("{name} expires in {}", span(now, first.expires));
    match first.expires.duration_since(now).as_secs() {
        ..RENEWAL_SECONDS => Finding::warning("certificates", message, fix),
        _ => Finding::ok("certificates", message),
    }
}

fn nodes(cluster: &Cluster) -> Vec<Finding> {
    let mut found = shared_addresses(&cluster.nodes);
    for node in &cluster.nodes {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let subject = format!("node {name}");
        let status = node.status.as_ref();
        let conditions = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        if !is_ready(node) {
            let ready = conditions::find(conditions, "Ready");
            let why = ready.and_then(|ready| ready.message.as_deref()).unwrap_or("is not Ready");
            let silent = ready.is_none_or(|ready| ready.status == "Unknown");
            let fix = match silent {
                true => "start that machine; then `journalctl -u skiff-agent` there",
                false => "`systemctl status docker` on that machine",
            };
            found.push(Finding::error(subject, why, fix));
            continue;
        }
        if let Some(why) = cluster.silent_agents.get(name) {
            found.push(Finding::error(
                &subject,
                format!("logs and exec fail: {why}"),
                "open 10250/tcp there (`skiff check` on that machine tells how), or correct its --node-ip",
            ));
        }
        for condition in conditions {
            if condition.type_.ends_with("Pressure") && condition.status == "True" {
                let fix = "free some there, or give the machine more";
                let why = condition.message.as_deref().unwrap_or(&condition.type_);
                found.push(Finding::warning(&subject, format!("{}: {why}", condition.type_), fix));
            }
        }
        let lease = cluster.leases.iter().find(|lease| lease.metadata.name == node.metadata.name);
        let renewed = lease.and_then(|lease| Some(lease.spec.as_ref()?.renew_time.as_ref()?.0));
        let ahead = renewed.map(|renewed| renewed.duration_since(cluster.now).as_secs());
        if let Some(ahead) = ahead.filter(|ahead| ahead.abs() > CLOCK_SECONDS) {
            let by = ahead.abs();
            let direction = if ahead > 0 { "ahead" } else { "behind" };
            found.push(Finding::warning(
                &subject,
                format!("its clock is about {by}s {direction}"),
                "timedatectl set-ntp true, on both machines",
            ));
        }
    }
    found
}

/// Running nodes with the address of another one.
fn shared_addresses(nodes: &[Node]) -> Vec<Finding> {
    let mut owners = HashMap::new();
    let running = nodes.iter().filter(|node| is_ready(node) && !is_hollow(node));
    let found = running.filter_map(|node| {
        let name = node.metadata.name.as_ref()?;
        let address = internal_ips(node)?.primary();
        let message = format!("has the address {address}, like {}", owners.insert(address, name)?);
        let fix = "give each the address that other machines reach with --node-ip";
        Some(Finding::error(format!("node {name}"), message, fix))
    });
    found.collect()
}

/// Fixes for the reasons for which containers wait.
const WAITING: [(&str, Level, &str); 9] = [
    ("ErrImagePull", Level::Error, "check the name, or load the image: `skiffctl image load FILE`"),
    (
        "ImagePullBackOff",
        Level::Error,
        "check the name, or load the image: `skiffctl image load FILE`",
    ),
    ("ErrImageNeverPull", Level::Error, "load the image: `skiffctl image load FILE`"),
    ("InvalidImageName", Level::Error, "correct the image's name"),
    ("CrashLoopBackOff", Level::Error, "skiffctl logs --previous, or skiffctl describe pod"),
    ("CreateContainerConfigError", Level::Error, "create the ConfigMap or Secret that it names"),
    ("CreateContainerError", Level::Error, "skiffctl describe pod"),
    ("RunContainerError", Level::Error, "skiffctl describe pod"),
    ("ContainerCreating", Level::Warning, "skiffctl describe pod"),
];

fn pods(cluster: &Cluster) -> Vec<Finding> {
    let age = |pod: &Pod| {
        let created = pod.metadata.creation_timestamp.as_ref();
        created.map_or(0, |created| cluster.now.duration_since(created.0).as_secs())
    };
    let stuck = cluster.pods.iter().filter(|pod| age(pod) > STUCK_SECONDS);
    stuck.filter_map(|one| pod(one, cluster.now)).collect()
}

fn pod(pod: &Pod, now: Timestamp) -> Option<Finding> {
    let meta = &pod.metadata;
    let subject = subject("pod", meta);
    let status = pod.status.as_ref()?;
    let init = status.init_container_statuses.iter().flatten();
    let mut containers = init.chain(status.container_statuses.iter().flatten());
    let waiting =
        containers.clone().filter_map(|container| container.state.as_ref()?.waiting.as_ref());
    for waiting in waiting {
        let reason = waiting.reason.as_deref().unwrap_or_default();
        if let Some((_, level, fix)) = WAITING.iter().find(|(known, _, _)| *known == reason) {
            let message = waiting.message.as_deref().unwrap_or("has not started yet");
            let finding = Finding::warning(subject, format!("{reason}: {message}"), *fix);
            return Some(Finding { level: *level, ..finding });
        }
    }
    let ends = meta.deletion_timestamp.is_some()
        || matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    if !ends && let Some(crash) = containers.find_map(|one| recent_crash(one, now)) {
        return Some(Finding::warning(subject, crash, "skiffctl logs --previous"));
    }
    let scheduled = conditions::find(status.conditions.iter().flatten(), "PodScheduled");
    let refused = scheduled.filter(|one| one.status == "False")?;
    Some(Finding::error(
        subject,
        refused.message.as_deref().unwrap_or("no node takes it"),
        "lower its requests, correct its selectors, or add a node",
    ))
}

/// Describes a container between two back-offs: its last run failed early, and this one has
/// failed too or has not outlasted it yet.
fn recent_crash(container: &ContainerStatus, now: Timestamp) -> Option<String> {
    /// Seconds that an exit may take to reach the pod's status.
    const DELAY: i64 = 5;
    let ContainerStatus { name, restart_count, state, last_state, .. } = container;
    let state = state.as_ref()?;
    let last = last_state.as_ref()?.terminated.as_ref()?;
    let ran = last.finished_at.as_ref()?.0.duration_since(last.started_at.as_ref()?.0).as_secs();
    let may_repeat = match &state.running {
        Some(run) => now.duration_since(run.started_at.as_ref()?.0).as_secs() <= ran + DELAY,
        None => state.terminated.as_ref()?.exit_code != 0,
    };
    (*restart_count > 1 && last.exit_code != 0 && ran <= STUCK_SECONDS && may_repeat)
        .then(|| format!("{name} failed after {ran}s, and was restarted {restart_count} times"))
}

fn services(services: &[Service], slices: &[EndpointSlice]) -> Vec<Finding> {
    const SERVICE: &str = "kubernetes.io/service-name";
    let of = |slice: &&EndpointSlice, service: &Service| {
        let name = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE));
        slice.metadata.namespace == service.metadata.namespace
            && name == service.metadata.name.as_ref()
    };
    let ready = |slice: &EndpointSlice| {
        let mut endpoints = slice.endpoints.iter();
        endpoints.any(|one| {
            one.conditions.as_ref().and_then(|conditions| conditions.ready) != Some(false)
        })
    };
    let mut found = Vec::new();
    for service in services {
        let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        let Some(selector) = selector.filter(|selector| !selector.is_empty()) else { continue };
        if slices.iter().filter(|slice| of(slice, service)).any(ready) {
            continue;
        }
        let labels: Vec<_> = selector.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
        found.push(Finding::warning(
            subject("service", &service.metadata),
            "no ready pod matches its selector",
            format!("skiffctl get pods -n {namespace} -l {}", labels.join(",")),
        ));
    }
    found
}

/// Claims without their volume. A pending one may wait for its first pod, whose
/// own finding names it.
fn lost_claims(claims: &[PersistentVolumeClaim]) -> Vec<Finding> {
    let is_lost = |claim: &&PersistentVolumeClaim| {
        let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
        phase == Some("Lost")
    };
    let lost = claims.iter().filter(is_lost).map(|claim| {
        Finding::error(
            subject("claim", &claim.metadata),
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

    fn of<K: serde::de::DeserializeOwned>(value: Value) -> Vec<K> {
        vec![serde_json::from_value(value).unwrap()]
    }

    fn now() -> Timestamp {
        "2026-06-01T12:00:00Z".parse().unwrap()
    }

    fn cluster() -> Cluster {
        let ready = json!([{"type": "Ready", "status": "True"}]);
        Cluster {
            now: now(),
            group: None,
            certificates: Vec::new(),
            nodes: of(json!({"metadata": {"name": "n1"}, "status": {"conditions": ready}})),
            leases: of(json!({"metadata": {"name": "n1"},
                "spec": {"renewTime": "2026-06-01T11:59:55.000000Z"}})),
            silent_agents: BTreeMap::new(),
            pods: Vec::new(),
            services: Vec::new(),
            slices: Vec::new(),
            claims: Vec::new(),
        }
    }

    fn waiting(reason: &str) -> Vec<Pod> {
        let state = json!({"waiting": {"reason": reason, "message": "why"}});
        of(json!({
            "metadata": {"name": "p", "namespace": "d", "creationTimestamp": "2026-06-01T11:00:00Z"},
            "status": {"containerStatuses": [{"name": "c", "state": state, "ready": false,
                "restartCount": 0, "image": "i", "imageID": ""}]}
        }))
    }

    #[test]
    fn each_problem_is_found_with_its_cure() {
        type Change = fn(&mut Cluster);
        let cases: [(Change, &str, &str); 10] = [
            (|c| c.pods = waiting("ContainerCreating"), "pod d/p", "describe pod"),
            (
                |c| {
                    let address = of(json!({"type": "InternalIP", "address": "10.0.2.15"}));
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
                    c.nodes =
                        of(json!({"metadata": {"name": "n1"}, "status": {"conditions": silent}}));
                },
                "node n1",
                "start that machine",
            ),
            (
                |c| {
                    c.silent_agents.insert("n1".into(), "refused".into());
                },
                "node n1",
                "10250/tcp",
            ),
            (
                |c| c.now = "2026-06-01T12:10:00Z".parse().unwrap(),
                "node n1",
                "timedatectl set-ntp true",
            ),
            (|c| c.pods = waiting("CrashLoopBackOff"), "pod d/p", "logs --previous"),
            (|c| c.pods = waiting("ImagePullBackOff"), "pod d/p", "image load"),
            (
                |c| {
                    let refused =
                        json!([{"type": "PodScheduled", "status": "False", "message": "0/1"}]);
                    c.pods = of(json!({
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
                    c.services = of(json!({"metadata": {"name": "s", "namespace": "d"},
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
        let healthy = findings(&cluster());
        assert!(healthy.iter().all(|one| one.level == Level::Ok), "{healthy:?}");
        for (change, subject, cure) in cases {
            let mut broken = cluster();
            change(&mut broken);
            let found = findings(&broken);
            let problems: Vec<_> = found.iter().filter(|one| one.level != Level::Ok).collect();
            let [problem] = problems.as_slice() else { panic!("{subject}: {found:?}") };
            assert_eq!(problem.subject, subject);
            assert!(problem.cure.as_ref().unwrap().contains(cure), "{problem:?}");
        }
    }

    #[test]
    fn new_pods_and_services_without_a_selector_are_no_problem() {
        let mut young = cluster();
        young.now = "2026-06-01T11:59:59Z".parse().unwrap();
        young.pods = waiting("ImagePullBackOff");
        young.pods[0].metadata.creation_timestamp =
            Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(young.now));
        young.services = of(json!({"metadata": {"name": "s"}, "spec": {}}));
        assert!(findings(&young).iter().all(|one| one.level == Level::Ok));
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
            let pods: Vec<Pod> = of(json!({"metadata": {}, "status": status}));
            assert_eq!(pod(&pods[0], now()).is_some(), expected, "{name}");
        }
    }

    #[test]
    fn long_lists_are_cut() {
        let mut broken = cluster();
        broken.pods = (0..20).flat_map(|_| waiting("CrashLoopBackOff")).collect();
        let found = findings(&broken);
        assert!(found.iter().any(|one| one.message == "12 more have problems"), "{found:?}");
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
        assert_eq!(lost_quorum(&group(lost.into())).unwrap().level, Level::Error);
        assert_eq!(lost_quorum(&group(vec![member(1, true, None)])), None);
        assert_eq!(lost_quorum(&Group { member: 0, ..group(Vec::new()) }), None);
        let two = [member(1, true, None), member(2, false, Some(false))];
        let found = masters(&group(two.into()));
        assert!(found[0].cure.as_ref().unwrap().contains("member remove 2"), "{found:?}");
        assert!(found[1].message.contains("tolerate no more"), "{found:?}");
        assert_eq!(masters(&group(vec![member(1, true, None)]))[0].level, Level::Ok);
    }
}
