//! Finds the volumes that must show the same instant, and the pods that write to them.
//!
//! All claims of one pod belong together, because a database may keep its log in one claim and its
//! tables in another. A claim may have further pods, which have further claims, and so on. A claim
//! that no pod writes to cannot change, so it connects no pods.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::ListParams;
use kube::{Client, ResourceExt};
use skiff_api::node::{is_hollow, is_ready};
use skiff_api::pod::{is_terminal, mounts_writable, node_name, spec, uid};
use skiff_api::volume::{claim_name, is_bound_to, is_home};
use skiff_api::volume_snapshot::{Assignment, DEFAULT_PAUSE_LIMIT, PAUSE_LIMIT, parse_pause_limit};
use skiff_api::volume_transfer::blocked;
use skiff_client::Api;

/// The largest number of pods that a message names.
const MAX_NAMED_PODS: usize = 3;

/// The volumes and pods of one snapshot.
pub struct Group {
    /// The names of the PersistentVolumes.
    pub volumes: BTreeSet<String>,
    pub(crate) namespace: String,
    claims: BTreeSet<String>,
    writers: Vec<String>,
    /// All nodes that can pause pods.
    nodes: Vec<Node>,
    /// The assignments are sorted by their nodes' names.
    pub(crate) assignments: Vec<(Node, Assignment)>,
    /// The longest time for which the writers may be paused.
    pub pause_limit: Duration,
    /// The claims that need an annotation in order to raise `pause_limit`.
    pub(crate) limiting_claims: Vec<String>,
}

/// A pod that may be running, with those of its claims that the snapshot could contain.
struct User<'a> {
    pod: &'a Pod,
    node: &'a Node,
    claims: BTreeSet<String>,
    written_claims: BTreeSet<String>,
}

/// A claim whose volume can be read now.
struct Source<'a> {
    claim: &'a PersistentVolumeClaim,
    volume: &'a PersistentVolume,
    home: &'a Node,
}

impl Group {
    /// Finds the group of `volume`. It may also contain some of the `others` that the caller wants
    /// to read. Returns `None` if no pod writes to `volume`, so that it needs no snapshot.
    pub async fn find(
        client: &Client,
        volume: &PersistentVolume,
        others: &[PersistentVolume],
        nodes: &[Node],
    ) -> anyhow::Result<Option<Self>> {
        let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let Some(namespace) = claim.and_then(|claim| claim.namespace.as_deref()) else {
            return Ok(None);
        };
        let all = ListParams::default();
        let pods = Api::<Pod>::namespaced(client.clone(), namespace).list(&all).await?;
        let claims = Api::namespaced(client.clone(), namespace).list(&all).await?;
        Ok(plan_group(volume, others, &claims, &pods, nodes))
    }

    /// Returns an assignment for each pod that has begun to write to the group's volumes since the
    /// group was found. A large copy takes so long that a rollout or a CronJob may create such pods.
    pub(crate) async fn find_new_writers(
        &mut self,
        client: &Client,
    ) -> anyhow::Result<Vec<(Node, Assignment)>> {
        let all = ListParams::default();
        let pods = Api::<Pod>::namespaced(client.clone(), &self.namespace).list(&all).await?;
        Ok(self.assign_new_writers(&pods))
    }

    fn assign_new_writers(&mut self, pods: &[Pod]) -> Vec<(Node, Assignment)> {
        let nodes = Vec::from_iter(&self.nodes);
        let users = pods.iter().filter_map(|pod| User::new(pod, &self.claims, &nodes));
        let writers = Vec::from_iter(users.filter(|user| !user.written_claims.is_empty()));
        if !writers.is_empty() {
            self.writers = writers.iter().map(|writer| writer.pod.name_any()).collect();
        }

        let known_uids = self.assignments.iter().flat_map(|(_, assignment)| &assignment.writers);
        let known_uids = BTreeSet::from_iter(known_uids.map(String::as_str));
        let mut assignments = Vec::new();
        for writer in writers.iter().filter(|writer| !known_uids.contains(uid(writer.pod))) {
            let assignment = Assignment {
                writers: vec![uid(writer.pod).to_owned()],
                pause_limit: self.pause_limit,
                ..Assignment::default()
            };
            assignments.push((writer.node.clone(), assignment));
        }
        assignments
    }

    /// Tells the user about a pause of the group's pods.
    pub fn describe_pause(&self, pause: Duration) -> String {
        format!("paused {} for {:.2}s", self.describe_writers(), pause.as_secs_f64())
    }

    /// Names the pods that the snapshot pauses, as in `pod shop/db`.
    pub(crate) fn describe_writers(&self) -> String {
        let namespace = &self.namespace;
        let named = self.writers.iter().take(MAX_NAMED_PODS);
        let named = Vec::from_iter(named.map(|pod| format!("{namespace}/{pod}"))).join(", ");
        match self.writers.len() {
            1 => format!("pod {named}"),
            count @ ..=MAX_NAMED_PODS => format!("the {count} pods {named}"),
            count => format!("the pods {named} and {} more", count - MAX_NAMED_PODS),
        }
    }
}

fn plan_group(
    volume: &PersistentVolume,
    others: &[PersistentVolume],
    claims: &[PersistentVolumeClaim],
    pods: &[Pod],
    nodes: &[Node],
) -> Option<Group> {
    // A node that is not ready can neither copy files nor pause pods. If its pods still write to a
    // shared volume, the volume's node notices that, and the snapshot fails.
    let mut nodes = Vec::from_iter(nodes.iter().filter(|node| is_ready(node) && !is_hollow(node)));
    nodes.sort_by_cached_key(|node| node.name_any());
    let sources = [volume].into_iter().chain(others);
    let sources = sources.filter_map(|volume| Source::new(volume, claims, &nodes));
    let sources = BTreeMap::from_iter(sources.map(|source| (source.claim.name_any(), source)));
    let readable = BTreeSet::from_iter(sources.keys().cloned());
    let users = Vec::from_iter(pods.iter().filter_map(|pod| User::new(pod, &readable, &nodes)));

    let (first_claim, first) =
        sources.iter().find(|(_, source)| source.volume.metadata.name == volume.metadata.name)?;
    let members = find_connected_claims(first_claim, &users);
    let is_writer = |user: &&User<'_>| !user.written_claims.is_disjoint(&members);
    let writers = Vec::from_iter(users.iter().filter(is_writer));
    let limits = Vec::from_iter(writers.iter().map(|writer| writer.pause_limit(&sources)));
    let pause_limit = limits.iter().map(|(limit, _)| *limit).min()?;
    let limiting_claims = limits.into_iter().filter(|(limit, _)| *limit == pause_limit);
    let limiting_claims = BTreeSet::from_iter(limiting_claims.flat_map(|(_, claims)| claims));

    let sources = Vec::from_iter(members.iter().filter_map(|claim| sources.get(claim)));
    let assign = |node: &&Node| {
        let is_here = |other: &Node| other.metadata.name == node.metadata.name;
        let volumes = sources.iter().filter(|source| is_here(source.home));
        let writers = writers.iter().filter(|writer| is_here(writer.node));
        let assignment = Assignment {
            volumes: volumes.map(|source| source.volume.name_any()).collect(),
            writers: writers.map(|writer| uid(writer.pod).to_owned()).collect(),
            pause_limit,
            max_bytes: None,
        };
        let has_work = !assignment.volumes.is_empty() || !assignment.writers.is_empty();
        has_work.then(|| ((*node).clone(), assignment))
    };
    Some(Group {
        volumes: sources.iter().map(|source| source.volume.name_any()).collect(),
        namespace: first.claim.namespace().unwrap_or_default(),
        claims: members.clone(),
        writers: writers.iter().map(|writer| writer.pod.name_any()).collect(),
        nodes: nodes.iter().map(|node| Node::clone(node)).collect(),
        assignments: nodes.iter().filter_map(assign).collect(),
        pause_limit,
        limiting_claims: limiting_claims.into_iter().collect(),
    })
}

/// Returns the written claims that a chain of pods connects with `first`. The result is empty if no
/// pod writes to `first`.
fn find_connected_claims(first: &str, users: &[User<'_>]) -> BTreeSet<String> {
    let mut connected = BTreeSet::new();
    let mut pending = vec![first];
    while let Some(claim) = pending.pop() {
        let is_written = users.iter().any(|user| user.written_claims.contains(claim));
        if is_written && connected.insert(claim.to_owned()) {
            let users = users.iter().filter(|user| user.claims.contains(claim));
            pending.extend(users.flat_map(|user| &user.claims).map(String::as_str));
        }
    }
    connected
}

impl<'a> Source<'a> {
    fn new(
        volume: &'a PersistentVolume,
        claims: &'a [PersistentVolumeClaim],
        nodes: &[&'a Node],
    ) -> Option<Self> {
        let claim = claims.iter().find(|claim| is_bound_to(volume, claim))?;
        let home = nodes.iter().find(|node| is_home(volume, node))?;
        blocked(volume).is_none().then_some(Self { claim, volume, home })
    }

    fn annotated_pause_limit(&self) -> Option<Duration> {
        parse_pause_limit(self.claim.annotations().get(PAUSE_LIMIT)?)
    }
}

impl<'a> User<'a> {
    fn new(pod: &'a Pod, claims: &BTreeSet<String>, nodes: &[&'a Node]) -> Option<Self> {
        let node = nodes.iter().find(|node| node.name_any() == node_name(pod))?;
        let mut user = Self { pod, node, claims: BTreeSet::new(), written_claims: BTreeSet::new() };
        for volume in spec(pod).volumes.iter().flatten() {
            let claim = claim_name(&pod.name_any(), volume);
            let Some(claim) = claim.filter(|claim| claims.contains(claim)) else { continue };
            let is_read_only =
                volume.persistent_volume_claim.as_ref().and_then(|source| source.read_only);
            if is_read_only != Some(true) && mounts_writable(pod, &volume.name) {
                user.written_claims.insert(claim.clone());
            }
            user.claims.insert(claim);
        }
        (!is_terminal(pod)).then_some(user)
    }

    /// Returns the pod's longest pause, and the claims that set it. That is the lowest limit in an
    /// annotation of its claims, so one annotation is enough for a pod with several claims.
    fn pause_limit(&self, sources: &BTreeMap<String, Source<'_>>) -> (Duration, Vec<String>) {
        let limit_of = |claim: &String| sources.get(claim)?.annotated_pause_limit();
        let lowest = self.written_claims.iter().filter_map(limit_of).min();
        let claims = self.written_claims.iter().filter(|claim| limit_of(claim) == lowest);
        (lowest.unwrap_or(DEFAULT_PAUSE_LIMIT), claims.cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};
    use skiff_api::volume::{HOME, PROVISIONED_BY, SHARED_PROVISIONER};

    use super::*;

    fn typed<T: DeserializeOwned>(object: Value) -> T {
        serde_json::from_value(object).unwrap()
    }

    /// Plans the snapshot of claim `a`. The claims `a` and `b` are on node 1, `c` and `d` on node 2,
    /// and `e` is on node 3, which is not ready. Each pod is its node's number, and then its
    /// claims, in upper case if it writes to them.
    fn plan(pods: &str, limits: Value) -> Option<Group> {
        let nodes = [("2", "True"), ("1", "True"), ("3", "Unknown")].map(|(name, status)| {
            let conditions = json!([{"type": "Ready", "status": status}]);
            typed(json!({"metadata": {"name": name}, "status": {"conditions": conditions}}))
        });
        let homes = [("a", "1"), ("b", "1"), ("c", "2"), ("d", "2"), ("e", "3")];
        let volumes: [PersistentVolume; _] = homes.map(|(name, home)| {
            let annotations = json!({PROVISIONED_BY: SHARED_PROVISIONER, HOME: home});
            typed(json!({
                "metadata": {"name": name, "annotations": annotations},
                "spec": {"claimRef": {"name": name, "namespace": "shop"}},
            }))
        });
        let claims = homes.map(|(name, _)| {
            let annotations = limits.get(name).map(|limit| json!({PAUSE_LIMIT: limit}));
            typed(json!({"metadata": {"name": name, "namespace": "shop", "annotations": annotations}}))
        });
        plan_group(&volumes[0], &volumes[1..], &claims, &parse_pods(pods), &nodes)
    }

    fn parse_pods(pods: &str) -> Vec<Pod> {
        Vec::from_iter(pods.split(' ').map(|name| {
            let (node, claims) = name.split_at(1);
            let mounts = claims
                .chars()
                .map(|claim| json!({"name": claim, "mountPath": "/", "readOnly": claim.is_lowercase()}));
            let volumes = claims.chars().map(|claim| {
                json!({"name": claim, "persistentVolumeClaim": {"claimName": claim.to_ascii_lowercase()}})
            });
            typed(json!({"metadata": {"name": name, "uid": name}, "spec": {
                "nodeName": node, "volumes": Vec::from_iter(volumes),
                "containers": [{"name": "main", "volumeMounts": Vec::from_iter(mounts)}],
            }}))
        }))
    }

    #[test]
    fn a_group_has_all_claims_of_a_pod_and_all_their_writers() {
        for (pods, expected) in [
            ("1a 1B", ""),
            ("3A", ""),
            ("1A 1B", "1: a, 1A"),
            ("1AB", "1: a b, 1AB"),
            ("1A 2A 2a 3A", "1: a, 1A; 2: , 2A"),
            ("1AC 2CD", "1: a, 1AC; 2: c d, 2CD"),
            ("1Ac 2C", "1: a, 1Ac; 2: c, 2C"),
            ("1Ac 2cD", "1: a, 1Ac"),
            ("1AE", "1: a, 1AE"),
        ] {
            let assignments = plan(pods, json!({})).into_iter().flat_map(|group| group.assignments);
            let shown = assignments.map(|(node, Assignment { volumes, writers, .. })| {
                format!("{}: {}, {}", node.name_any(), volumes.join(" "), writers.join(" "))
            });
            assert_eq!(Vec::from_iter(shown).join("; "), expected, "{pods}");
        }
    }

    #[test]
    fn a_writer_that_appears_during_the_copy_is_paused_too() {
        for (pods_now, expected, described) in [
            ("1A", "", "pod shop/1A"),
            ("1B 2a 3A", "", "pod shop/1A"),
            ("1A 2A", "2: 2A", "the 2 pods shop/1A, shop/2A"),
            ("1AB", "1: 1AB", "pod shop/1AB"),
        ] {
            let mut group = plan("1A", json!({})).unwrap();
            let assignments = group.assign_new_writers(&parse_pods(pods_now));
            let shown = assignments.iter().map(|(node, assignment)| {
                format!("{}: {}", node.name_any(), assignment.writers.join(" "))
            });
            assert_eq!(Vec::from_iter(shown).join("; "), expected, "{pods_now}");
            assert_eq!(group.describe_writers(), described, "{pods_now}");
        }
    }

    #[test]
    fn no_pod_pauses_longer_than_its_claims_allow() {
        for (pods, limits, millis, claims) in [
            ("1AB", json!({}), 5000, "a b"),
            ("1AB", json!({"b": "1m"}), 60_000, "b"),
            ("1AB", json!({"a": "30", "b": "1m"}), 30_000, "a"),
            ("1AB 2A", json!({"b": "1m"}), 5000, "a"),
            ("1A", json!({"a": "250ms", "b": "0s"}), 250, "a"),
            ("1A", json!({"a": "long"}), 5000, "a"),
        ] {
            let group = plan(pods, limits.clone()).unwrap();
            assert_eq!(group.pause_limit, Duration::from_millis(millis), "{pods} {limits}");
            assert_eq!(group.limiting_claims.join(" "), claims, "{pods} {limits}");
        }
    }
}
