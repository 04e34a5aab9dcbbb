//! Reports the volumes whose files are out of reach, each with the command that restores it.
//!
//! A volume's files are out of reach if its node is not ready or was deleted, or if a ready node no
//! longer has the volume's directory.
//!
//! The lost claims of one pod share a command, so that their files come from the same backup.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::{Client, ResourceExt};
use skiff_api::node::is_ready;
use skiff_api::volume::{class_of_volume, is_home, is_shared, was_created};
use skiff_api::volume_transfer::blocked;
use skiff_apiserver::master_reports::Report;
use skiff_diagnosis::lost_volume::{LostVolume, has_wanted_files};
use skiff_lifecycle::backup::claim::choose_node_for_volume;
use skiff_lifecycle::backup::volumes;
use tokio::time::timeout;

use super::cluster::ClusterState;
use super::finding::Finding;
use super::newest_copy::{self, BackupFile};
use super::{CLUSTER_TIMEOUT, backups};
use crate::skiff::access;
use crate::skiff::certificates::format_time_between;

/// The reason why a volume's files are out of reach.
enum Loss {
    /// The volume's node is not ready, or was deleted.
    Node(LostVolume),
    /// The node with this name is ready, but does not have the volume's directory.
    Files(String),
}

/// The node on which the volume of a lost node can be restored.
#[derive(Clone)]
struct Target {
    node: String,
    /// Whether the volume's pods can run on this node.
    suits_pods: bool,
}

/// The lost volumes that one command restores.
struct Group<'a> {
    losses: Vec<(&'a PersistentVolume, Loss)>,
    /// The UIDs of the pods that use these volumes.
    pods: BTreeSet<String>,
    backup: Option<BackupFile>,
}

impl Group<'_> {
    /// Whether the group's command should also restore `volume`, which the `pods` use.
    fn is_related(&self, volume: &PersistentVolume, pods: &BTreeSet<String>) -> bool {
        // One command restores all its volumes on one node. So a shared volume must not tie
        // together the local volumes of pods that may need different nodes.
        let has_shared = is_shared(volume) || self.losses.iter().any(|(other, _)| is_shared(other));
        !self.pods.is_disjoint(pods) && (!has_shared || self.pods == *pods)
    }
}

/// Returns an error for each volume whose files are out of reach. `dir` is the directory of this
/// machine's cluster.
pub(super) async fn findings(dir: &Path, cluster: &ClusterState) -> Vec<Finding> {
    let Ok(client) = access::admin_client(dir) else { return Vec::new() };
    let losses = find_losses(&client, cluster).await;
    if losses.is_empty() {
        return Vec::new();
    }
    let reports = backups::fetch_reports(&client).await.unwrap_or_default();
    let ready = cluster.nodes.iter().filter(|node| is_ready(node)).cloned().collect();
    let mut chooser = TargetChooser { client: &client, ready, targets_of_pods: BTreeMap::new() };

    let mut findings = Vec::new();
    for group in group_losses(&client, dir, &reports, losses).await {
        let lost = Vec::from_iter(group.losses.iter().map(|(volume, _)| *volume));
        let has_lost_node = group.losses.iter().any(|(_, loss)| matches!(loss, Loss::Node(_)));
        let backup = group.backup.as_ref();
        let mut target = None;
        // A local volume restricts the choice more than a shared volume does.
        if let Some(volume) = lost.iter().copied().min_by_key(|volume| is_shared(volume))
            && has_lost_node
            && backup.is_some()
        {
            target = timeout(CLUSTER_TIMEOUT, chooser.choose(volume)).await.ok().flatten();
        }
        let names = Vec::from_iter(lost.iter().copied().map(volumes::argument));
        for (volume, loss) in &group.losses {
            let target = target.as_ref();
            findings.push(describe_loss(volume, loss, &names, backup, target, cluster.now));
        }
    }
    findings
}

/// Puts the lost volumes of a pod into one group, if one backup has them all. Each group keeps the
/// order of `losses`.
async fn group_losses<'a>(
    client: &Client,
    dir: &Path,
    reports: &[Report],
    losses: Vec<(&'a PersistentVolume, Loss)>,
) -> Vec<Group<'a>> {
    let mut groups: Vec<Group<'a>> = Vec::new();
    for (volume, loss) in losses {
        let listed = timeout(CLUSTER_TIMEOUT, volumes::pods_of(client, volume)).await;
        let users = listed.ok().and_then(Result::ok).unwrap_or_default();
        let pods = BTreeSet::from_iter(users.iter().filter_map(ResourceExt::uid));

        // Prefer a group that has a backup, because no volume can join a volume that was never
        // saved.
        let related = groups.iter_mut().filter(|group| group.is_related(volume, &pods));
        let related = related.max_by_key(|group| group.backup.is_some());
        if let Some(group) = related {
            let members = group.losses.iter().map(|(member, _)| *member);
            let wanted = Vec::from_iter(members.chain([volume]).map(names_in_backups));
            if let Some(backup) = newest_copy::find(dir, reports, &wanted).await {
                group.losses.push((volume, loss));
                group.pods.extend(pods);
                group.backup = Some(backup);
                continue;
            }
        }
        let backup = newest_copy::find(dir, reports, &[names_in_backups(volume)]).await;
        groups.push(Group { losses: vec![(volume, loss)], pods, backup });
    }
    groups
}

fn names_in_backups(volume: &PersistentVolume) -> Vec<String> {
    volumes::saved_names(volume).iter().map(|name| format!("pv/{name}")).collect()
}

async fn find_losses<'a>(
    client: &Client,
    cluster: &'a ClusterState,
) -> Vec<(&'a PersistentVolume, Loss)> {
    let mut losses = Vec::new();
    for volume in &cluster.volumes {
        if let Some(lost) = LostVolume::find(volume, &cluster.nodes) {
            losses.push((volume, Loss::Node(lost)));
        }
    }
    let is_reachable = |node: &&Node| !cluster.unreachable_agents.contains_key(&node.name_any());
    let nodes = cluster.nodes.iter().filter(is_reachable);
    let searches = nodes.map(|node| find_missing_files(client, node, &cluster.volumes));
    losses.extend(join_all(searches).await.into_iter().flatten());
    losses
}

/// Asks a node which of its volumes are on its disk, and returns the other volumes.
async fn find_missing_files<'a>(
    client: &Client,
    node: &Node,
    all_volumes: &'a [PersistentVolume],
) -> Vec<(&'a PersistentVolume, Loss)> {
    let mut expected = Vec::from_iter(all_volumes.iter().filter(|volume| is_home(volume, node)));
    expected.retain(|volume| {
        was_created(volume) && has_wanted_files(volume) && blocked(volume).is_none()
    });
    if expected.is_empty() {
        return Vec::new();
    }
    let Some(names) = volumes::names(client, node).await else { return Vec::new() };
    let on_disk = BTreeSet::from_iter(names);
    let missing = expected.into_iter().filter(|volume| !on_disk.contains(&volume.name_any()));
    missing.map(|volume| (volume, Loss::Files(node.name_any()))).collect()
}

/// Chooses the nodes for the restores.
struct TargetChooser<'a> {
    client: &'a Client,
    ready: Vec<Node>,
    /// The earlier choices, by the UIDs of the pods that they affect. All local volumes of a pod
    /// must go to the same node.
    targets_of_pods: BTreeMap<String, Target>,
}

impl TargetChooser<'_> {
    async fn choose(&mut self, volume: &PersistentVolume) -> Option<Target> {
        let pods = match is_shared(volume) {
            true => Vec::new(),
            false => volumes::pods_of(self.client, volume).await.ok()?,
        };
        let uids: Vec<String> = pods.iter().filter_map(ResourceExt::uid).collect();
        let earlier = uids.iter().find_map(|uid| self.targets_of_pods.get(uid)).cloned();
        let target = match earlier {
            Some(target) => target,
            None => self.choose_among_ready_nodes(volume).await?,
        };
        self.targets_of_pods.extend(uids.into_iter().map(|uid| (uid, target.clone())));
        Some(target)
    }

    async fn choose_among_ready_nodes(&self, volume: &PersistentVolume) -> Option<Target> {
        if let Ok(node) = choose_node_for_volume(self.client, volume, &self.ready).await {
            return Some(Target { node: node.name_any(), suits_pods: true });
        }
        // The pods may select the lost node itself. Their files can still be restored elsewhere.
        let classes = [class_of_volume(volume)];
        let nodes = volumes::targets(self.client, &self.ready, &classes, &[]).await.ok()?;
        Some(Target { node: nodes.first()?.name_any(), suits_pods: false })
    }
}

/// `names` has all claims that are restored together with `volume`. Only the finding of the first
/// claim shows the command.
fn describe_loss(
    volume: &PersistentVolume,
    loss: &Loss,
    names: &[String],
    backup: Option<&BackupFile>,
    target: Option<&Target>,
    now: Timestamp,
) -> Finding {
    let (problem, way_back, condition) = match loss {
        Loss::Node(lost) => (
            lost.message(),
            format!("the files return with the node, so {}", lost.how_to_bring_node_back()),
            format!(
                "If {} is lost for good, first switch it off, so that its pods cannot write any \
                 more. Then",
                lost.node
            ),
        ),
        Loss::Files(node) => (
            format!("its files are missing on node {node}"),
            format!("if a disk of {node} is not mounted, mount it"),
            "If the files are lost for good,".to_owned(),
        ),
    };
    let subject = volumes::shown(volume);
    let Some(backup) = backup else {
        let fix = format!(
            "{way_back}. This check knows the scheduled backups of the masters that answer, and \
             the last manual backups of this master. If you have another backup, `skiff restore \
             BACKUP --list` shows whether it has the files"
        );
        return Finding::error(subject, format!("{problem}; no backup has its files"), fix);
    };

    let age = format_time_between(backup.time, now);
    let mut problem = match &backup.caveat {
        Some(caveat) => format!("{problem}; {caveat}; the best backup is {age} old"),
        None => format!("{problem}; the newest backup with its files is {age} old"),
    };
    if backup.larger.is_some() {
        problem += ", but an earlier backup has a much larger copy";
    }
    let node = target.map(|target| target.node.as_str());
    let commands = backup.offer_commands(names, node, "");
    let first = names.first().cloned().unwrap_or_default();
    let master = backup.other_master.as_deref().unwrap_or("this machine");
    let restore = match (loss, target) {
        (Loss::Node(_), None) => format!(
            "add or uncordon a node, because no ready node can store the volume, and repeat this \
             check to get the command that restores {}",
            backup.path.display()
        ),
        _ if first != volumes::argument(volume) => {
            format!("use the command for {first}, which restores this claim too")
        }
        (_, Some(Target { node, suits_pods: false })) => format!(
            "run on {master}: {commands}. The volume's pods wait until their nodeSelector and \
             affinity allow {node}"
        ),
        _ => format!("run on {master}: {commands}"),
    };
    Finding::error(subject, problem, format!("{way_back}. {condition} {restore}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn text_of(loss: &Loss, backup: Option<&BackupFile>, target: Option<&Target>) -> String {
        text_in_group(loss, &["shop/data".into()], backup, target)
    }

    fn text_in_group(
        loss: &Loss,
        names: &[String],
        backup: Option<&BackupFile>,
        target: Option<&Target>,
    ) -> String {
        let spec = json!({"claimRef": {"namespace": "shop", "name": "data"}});
        let volume = from_value(json!({"metadata": {"name": "v"}, "spec": spec})).unwrap();
        let now = "2026-01-01T05:00:00Z".parse().unwrap();
        let finding = describe_loss(&volume, loss, names, backup, target, now);
        assert_eq!(finding.subject, "claim shop/data");
        format!("{} → {}", finding.message, finding.cure.unwrap())
    }

    #[test]
    fn each_loss_gets_a_command_that_works_or_none() {
        let subject = "claim shop/data".to_owned();
        let dead = Loss::Node(LostVolume { subject, node: "a".into(), is_node_deleted: false });
        let backup = BackupFile {
            path: "/b/x.tar".into(),
            time: "2026-01-01T00:00:00Z".parse().unwrap(),
            other_master: None,
            data_dir: None,
            caveat: None,
            larger: None,
        };
        let target = Target { node: "b".into(), suits_pods: true };

        let text = text_of(&dead, Some(&backup), Some(&target));
        let (before, command) = text.split_once("run on this machine: ").unwrap();
        assert_eq!(command, "`skiff restore /b/x.tar --volume shop/data --node b`");
        for part in ["only copy of claim shop/data", "5h old", "switch it off"] {
            assert!(before.contains(part), "{text}");
        }

        let text = text_of(&Loss::Files("a".into()), Some(&backup), None);
        assert!(text.ends_with("`skiff restore /b/x.tar --volume shop/data`"), "{text}");

        let mut names = ["shop/data".to_owned(), "shop/log".to_owned()];
        let text = text_in_group(&dead, &names, Some(&backup), Some(&target));
        assert!(text.ends_with(" --volume shop/data --volume shop/log --node b`"), "{text}");
        names.reverse();
        let text = text_in_group(&dead, &names, Some(&backup), Some(&target));
        assert!(text.contains("the command for shop/log") && !text.contains("--volume"), "{text}");

        let remote = BackupFile { other_master: Some("master-2".into()), ..backup.clone() };
        let text = text_of(&dead, Some(&remote), Some(&target));
        assert!(text.ends_with("master-2: `skiff restore --volume shop/data --node b`"), "{text}");

        let larger = newest_copy::LargerCopy {
            path: "/b/large.tar".into(),
            time: "2025-12-31T00:00:00Z".parse().unwrap(),
            bytes: 3 << 20,
            newer_bytes: 10,
        };
        let shrunken = BackupFile { larger: Some(larger), ..backup.clone() };
        let text = text_of(&dead, Some(&shrunken), Some(&target));
        for part in ["a much larger copy", "restore /b/large.tar", "restore /b/x.tar"] {
            assert!(text.contains(part), "{text}");
        }

        let text = text_of(&dead, Some(&backup), None);
        assert!(text.contains("no ready node") && !text.contains("--volume"), "{text}");

        let text = text_of(&dead, None, None);
        assert!(text.contains("no backup has its files") && !text.contains("--volume"), "{text}");
    }
}
