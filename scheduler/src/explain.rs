//! Explains decisions: the nodes that refused a pending pod and why, the scores
//! that ranked a placed one, and what would have to change for a pod to run.
//!
//! Refusals are computed when somebody asks, from the same rules as decisions. Only
//! the rankings of recent decisions are kept, since the cluster has changed since.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use skiff_api::messages::SCHEDULER_NAME_FIELD;
use skiff_api::pod;
use skiff_api::quantity::Quantity;
use skiff_api::scheduling::{
    Explanation, Points, RankedNode, Reason, RefusedNode, SOLVE_THIS, Verdict,
};

use crate::SCHEDULER_NAME;
use crate::cluster::{Cluster, NodeInfo, PodInfo};
use crate::filter::{NO_CAPACITY, Refusal, TOO_MANY_VOLUMES, each_request, every_refusal};
use crate::place::{Placement, Placer};
use crate::score::RULES;
use crate::volumes::Volumes;

/// Number of decisions that are kept, at most about 500 bytes each.
const KEPT: usize = 1000;
/// Number of alternatives in [`Explanation::changes`].
const ALTERNATIVES: usize = 3;

/// The most recent decisions.
#[derive(Debug, Default)]
pub(crate) struct Decisions {
    by_uid: HashMap<String, (Placement, Timestamp)>,
    /// Uids, the oldest first.
    order: VecDeque<String>,
}

impl Decisions {
    /// Adds a decision, and forgets the oldest one if there are too many.
    pub(crate) fn add(&mut self, uid: &str, placement: Placement, now: Timestamp) {
        if self.by_uid.insert(uid.to_owned(), (placement, now)).is_none() {
            self.order.push_back(uid.to_owned());
        }
        if self.order.len() > KEPT
            && let Some(oldest) = self.order.pop_front()
        {
            self.by_uid.remove(&oldest);
        }
    }

    /// Explains a pod that has a node.
    fn explain(&self, uid: &str, node: &str) -> Explanation {
        let scheduled = Explanation {
            verdict: Verdict::Scheduled,
            node: Some(node.to_owned()),
            ..Explanation::default()
        };
        let Some((placement, at)) = self.by_uid.get(uid).filter(|(found, _)| found.node == node)
        else {
            let message = format!(
                "The pod is on node {node}. The scores of that decision are not kept: it is too old, \
                 from an earlier leader, or not by this scheduler."
            );
            return Explanation { message, ..scheduled };
        };
        let fitting = placement.fitting;
        let nodes = placement.nodes;
        let message = match fitting {
            1 => format!("Node {node} was the only one of {nodes} that was considered and fits."),
            _ if placement.ended_early => {
                format!(
                    "Node {node} had the best score of the first {fitting} nodes that fit, of {nodes}."
                )
            }
            _ => format!("Node {node} had the best score of {fitting} nodes that fit, of {nodes}."),
        };
        let ranking = placement.ranking.iter().map(|ranked| RankedNode {
            name: ranked.node.clone(),
            score: ranked.score,
            points: (RULES.iter().zip(&ranked.points))
                .map(|((plugin, weight), points)| Points {
                    plugin: (*plugin).to_owned(),
                    weight: *weight,
                    points: *points,
                })
                .collect(),
        });
        Explanation {
            message,
            decided_at: Some(at.to_string()),
            nodes,
            fitting,
            ranking: ranking.collect(),
            ..scheduled
        }
    }
}

/// Explains `object` while this scheduler does not run. `holder` has its Lease.
pub fn explain_absence(object: &Pod, holder: Option<&str>) -> Explanation {
    if let Err(settled) = pending(object, &Decisions::default()) {
        return *settled;
    }
    let Some(holder) = holder else {
        return Explanation {
            message: "No scheduler runs: Skiff's is left out (--without scheduler), and no \
                      other holds the Lease kube-system/kube-scheduler."
                .into(),
            changes: vec![
                "start a scheduler, or create a Binding for the pod".into(),
                "start the masters or the lab with --without none".into(),
            ],
            ..Explanation::default()
        };
    };
    let conditions = object.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let report =
        conditions.filter(|one| one.type_ == "PodScheduled").find_map(|one| one.message.as_deref());
    let report = report.map(|text| format!(" The last report: {text}")).unwrap_or_default();
    let message = format!(
        "The pod waits for the scheduler {holder}, which holds the Lease kube-system/kube-scheduler.{report}"
    );
    Explanation { message, ..Explanation::default() }
}

/// The pod, if it waits for the default scheduler. Otherwise the reason why not.
fn pending(object: &Pod, decisions: &Decisions) -> Result<PodInfo, Box<Explanation>> {
    let ignored =
        |message: String| Err(Box::new(Explanation { message, ..Explanation::default() }));
    let Some(info) = PodInfo::of(object) else { return ignored("The pod has no spec.".into()) };
    if let Some(node) = &info.node {
        return Err(Box::new(decisions.explain(&info.uid, node)));
    }
    if info.terminating || pod::is_terminal(object) {
        return ignored("The pod has ended or is being deleted, so it gets no node.".into());
    }
    let scheduler = info.spec.scheduler_name.as_deref().unwrap_or(SCHEDULER_NAME);
    if scheduler != SCHEDULER_NAME {
        return ignored(format!(
            "The pod waits for the scheduler {scheduler} (spec.{SCHEDULER_NAME_FIELD})."
        ));
    }
    let gates = object.spec.iter().flat_map(|spec| spec.scheduling_gates.iter().flatten());
    let gates: Vec<&str> = gates.map(|gate| gate.name.as_str()).collect();
    if !gates.is_empty() {
        return Err(Box::new(Explanation {
            verdict: Verdict::Gated,
            message: "The scheduler ignores the pod while it has scheduling gates.".into(),
            changes: vec![format!("remove the scheduling gates: {}", gates.join(", "))],
            ..Explanation::default()
        }));
    }
    Ok(info)
}

/// Explains `object`. `reported` is the message of its last event.
pub(crate) fn explain(
    object: &Pod,
    reported: Option<&str>,
    decisions: &Decisions,
    placer: &mut Placer,
    cluster: &mut Cluster,
) -> Explanation {
    let info = match pending(object, decisions) {
        Ok(info) => info,
        Err(settled) => return *settled,
    };
    let info = Arc::new(info);
    // The room that is kept for the pod must not count against it.
    let nominated = cluster.withdraw(&info.uid);
    let mut result = explain_pending(&info, placer, cluster);
    let obstacle = cluster.volumes().obstacle(&info, cluster.nodes(), Duration::ZERO);
    if let Some(node) = nominated {
        let on_node = cluster.node(&node).map_or(&[][..], |node| &node.pods);
        let ending = on_node.iter().filter(|pod| pod.terminating);
        let ending =
            visible_names(&info.namespace, ending.map(|pod| (&*pod.namespace, &*pod.name)));
        if result.verdict == Verdict::Unschedulable && !ending.is_empty() {
            result.verdict = Verdict::Preempting;
            result.changes =
                vec![format!("wait until these pods on {node} have ended: {}", ending.join(", "))];
        }
        cluster.nominate(info, &node);
        result.node = Some(node);
    }
    if let Some(reported) = reported.filter(|_| result.verdict != Verdict::Schedulable) {
        result.message = reported.to_owned();
    }
    if let Some(obstacle) = obstacle {
        result.message = match result.verdict {
            Verdict::Schedulable => obstacle.cause,
            // The way out has its own field.
            _ => result.message.replace(&obstacle.to_string(), &obstacle.cause),
        };
        (result.verdict, result.changes) = (Verdict::Unschedulable, vec![obstacle.fix]);
    }
    result
}

/// Names the pods of the asker's namespace, and only counts those of others.
fn visible_names<'a>(own: &str, pods: impl Iterator<Item = (&'a str, &'a str)>) -> Vec<String> {
    let (visible, hidden): (Vec<_>, Vec<_>) = pods.partition(|(namespace, _)| *namespace == own);
    let hidden = (!hidden.is_empty()).then(|| format!("{} in other namespaces", hidden.len()));
    visible.iter().map(|(namespace, name)| format!("{namespace}/{name}")).chain(hidden).collect()
}

/// Explains a pod that waits for a node.
fn explain_pending(pod: &Arc<PodInfo>, placer: &mut Placer, cluster: &Cluster) -> Explanation {
    let nodes = cluster.nodes();
    let result = Explanation {
        verdict: Verdict::Unschedulable,
        nodes: nodes.len(),
        ..Explanation::default()
    };
    let why = match placer.place(pod, None, cluster) {
        Ok(placement) => {
            let message = format!(
                "{}{} of {} nodes fit. The scheduler will try the pod again within seconds.",
                if placement.ended_early { "At least " } else { "" },
                placement.fitting,
                placement.nodes
            );
            let verdict = Verdict::Schedulable;
            let fitting = placement.fitting;
            return Explanation { verdict, message, fitting, ..result };
        }
        Err(why) => why,
    };
    let message = why.to_string();
    if let Some(problem) = why.problem {
        return Explanation {
            message,
            changes: vec![format!("{SOLVE_THIS}: {problem}")],
            ..result
        };
    }
    if nodes.is_empty() {
        return Explanation { message, changes: vec!["add a node".into()], ..result };
    }
    let assessment = placer.assess(pod, cluster);
    let minimums = assessment.minimums();
    let volumes = cluster.volumes();
    let wants = cluster.wants(pod).unwrap_or_default();
    let mut refused = Vec::new();
    for (index, real) in nodes.iter().enumerate() {
        let with_nominees = real.with_nominees(pod.priority);
        let node = with_nominees.as_ref().unwrap_or(real);
        let mut refusals = every_refusal(pod, node);
        refusals.extend(assessment.check(index, &minimums).err());
        refusals.extend(volumes.filter(&wants, real).err());
        let reasons = refusals.iter().map(|refusal| Reason {
            plugin: refusal.plugin().to_owned(),
            message: refusal.to_string(),
            change: change(refusal, pod, node, volumes),
        });
        refused.push(RefusedNode { name: node.name().to_owned(), reasons: reasons.collect() });
    }
    let changes = alternatives(&refused);
    Explanation { message, refused, changes, ..result }
}

/// The least changes after which the pod could run. Nodes that need the same ones
/// count as one alternative.
fn alternatives(refused: &[RefusedNode]) -> Vec<String> {
    let mut groups: BTreeMap<(usize, Vec<&str>), Vec<&str>> = BTreeMap::new();
    for node in refused {
        let changes: Vec<&str> = node.reasons.iter().map(|reason| &*reason.change).collect();
        groups.entry((changes.len(), changes)).or_default().push(&node.name);
    }
    let describe = |((_, changes), nodes): ((usize, Vec<&str>), Vec<&str>)| {
        let place = match nodes[..] {
            [node] => format!("on {node}"),
            [node, other] => format!("on {node} or {other}"),
            [node, ..] => format!("on {node} or one of {} others", nodes.len() - 1),
            [] => String::new(),
        };
        format!("{place}: {}", changes.join("; and "))
    };
    groups.into_iter().take(ALTERNATIVES).map(describe).collect()
}

/// A change that would lift a refusal.
fn change(refusal: &Refusal, pod: &PodInfo, node: &NodeInfo, volumes: &Volumes) -> String {
    match refusal {
        _ if *refusal == TOO_MANY_VOLUMES => "remove a pod with a volume of the same driver".into(),
        _ if *refusal == NO_CAPACITY => {
            "request less storage, or give the driver more (kubectl get csistoragecapacities -A)"
                .into()
        }
        Refusal::Cordoned => format!("make it schedulable (kubectl uncordon {})", node.name()),
        Refusal::NodeName => "remove spec.nodeName from the pod".into(),
        Refusal::Taint { key, value } => {
            let taint = if value.is_empty() { key.clone() } else { format!("{key}={value}") };
            format!("tolerate the taint {taint}, or remove it from the node")
        }
        Refusal::NodeAffinity => {
            let selector = pod.spec.node_selector.iter().flatten();
            let missing: Vec<String> = selector
                .filter(|(key, value)| node.label(key) != Some(value))
                .map(|(key, value)| format!("{key}={value}"))
                .collect();
            if missing.is_empty() {
                "change the pod's node affinity or the node's labels".into()
            } else {
                format!("label the node with {}, or change nodeSelector", missing.join(","))
            }
        }
        Refusal::HostPort => "free the host ports that the pod requests".into(),
        Refusal::TooManyPods => {
            format!("remove a pod: it has {} of {}", node.pods.len(), node.properties.max_pods)
        }
        Refusal::Insufficient(name) | Refusal::TooSmall(name) => short_of(name, pod, node),
        Refusal::Spread => {
            "run more of the selected pods in other domains, or raise maxSkew".into()
        }
        Refusal::SpreadLabel => "label the node with the topologyKey of the constraints".into(),
        Refusal::PodAffinity => "run a pod there that the pod affinity selects".into(),
        Refusal::PodAntiAffinity => {
            "remove the pods there that the pod anti-affinity selects".into()
        }
        Refusal::ExistingAntiAffinity => {
            "remove the pods there whose anti-affinity selects the pod".into()
        }
        Refusal::VolumeTaken => "remove the other pod that uses the ReadWriteOncePod claim".into(),
        Refusal::VolumeElsewhere => match &volumes.moves(pod, node)[..] {
            [] => "use a volume that is accessible from this node".into(),
            commands => format!("move the data there ({})", commands.join("; ")),
        },
        Refusal::NoVolume => "create a matching PersistentVolume for this node".into(),
    }
}

fn short_of(resource: &str, pod: &PodInfo, node: &NodeInfo) -> String {
    let amount = |number: i64| match resource {
        "cpu" => Quantity::from_millis(number),
        "memory" | "ephemeral-storage" => Quantity::from_bytes(number),
        _ => Quantity::from_units(number),
    };
    let mut change = String::new();
    each_request(&pod.requests, node, |name, wants, has, used| {
        let free = has.saturating_sub(used).max(0);
        if name != resource {
        } else if wants > has {
            let has = amount(has);
            change = format!("request at most {has} {name} instead of {}", amount(wants));
        } else {
            let more = amount(wants.saturating_sub(free));
            let free = amount(free);
            change = format!("free {more} {name}, or request at most {free}");
        }
    });
    change
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_of_other_namespaces_are_only_counted() {
        let pods = [("hidden", "payroll"), ("mine", "web"), ("other", "db")];
        assert_eq!(visible_names("mine", pods.into_iter()), ["mine/web", "2 in other namespaces"]);
    }
}
