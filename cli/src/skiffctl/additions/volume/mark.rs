//! Keeps pods from starting with a volume while its files are moved or imported.
//!
//! A command first sets an annotation on the PersistentVolume that marks it as being transferred.
//! Then the command looks for pods that use the volume, and fails if it finds one.
//!
//! A node's agent reads the PersistentVolume after a pod is bound to its node. If the annotation is
//! set, the agent does not start the pod. Because of this order, no pod is missed: either the agent
//! sees the annotation, or the command sees the pod.

use anyhow::{anyhow, bail, ensure};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Client, ResourceExt};
use skiff_api::pod::spec;
use skiff_api::volume::home;
use skiff_api::volume_transfer::{COPIES, TRANSFER, Transfer, blocked, copies};
use skiff_lifecycle::backup::volumes::{Endangered, shown, unmark, update, wait_for_removed_pods};

use crate::skiffctl::shared::connect::warn;
pub(super) use skiff_lifecycle::backup::volumes::{attempt, is_running, pods_of};

/// This error means that the user pressed Ctrl-C.
#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
pub(super) struct Interrupted;

/// Runs `work`, and fails with `Interrupted` if the user presses Ctrl-C first.
///
/// The first call installs a signal handler, after which Ctrl-C no longer terminates the process.
/// So every long wait must use this function.
pub(super) async fn run_until_ctrl_c<T>(
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::select! {
        result = work => result,
        _ = tokio::signal::ctrl_c() => Err(anyhow!(Interrupted)),
    }
}

/// Sets the transfer annotation on the volume, and runs `work`. The annotation replaces that of an
/// earlier move or import.
///
/// `work` must check for pods as its first step, and remove the annotation as its last step. After
/// a failure or Ctrl-C, this function removes the annotation, so that pods can use the volume as
/// before.
pub(super) async fn run_while_volume_is_blocked_for_pods<T>(
    client: &Client,
    volume: &PersistentVolume,
    transfer: &Transfer,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let name = volume.name_any();
    let annotate_and_work = async {
        wait_for_removed_pods(client, volume).await?;
        update(client, &name, |latest| mark_volume_as_being_transferred(latest, volume, transfer))
            .await?;
        work.await
    };
    let result = run_until_ctrl_c(Box::pin(annotate_and_work)).await;
    let remove_annotation = |latest: &mut PersistentVolume| unmark(latest, transfer).or(Ok(()));
    if result.is_err() && run_until_ctrl_c(update(client, &name, remove_annotation)).await.is_err()
    {
        let fix = format!("repeat the command or run `skiffctl volume cancel pv/{name}`");
        warn(&format!("pods that use {} may be unable to start until you {fix}", shown(volume)));
    }
    result
}

/// Sets the annotation that marks a volume as being moved or imported, so that no pod starts with
/// it. `latest` is the current PersistentVolume, and `original` is the version that the command
/// read earlier. Fails if the volume has moved since then, or if it waits for a clone or a restore.
fn mark_volume_as_being_transferred(
    latest: &mut PersistentVolume,
    original: &PersistentVolume,
    transfer: &Transfer,
) -> anyhow::Result<()> {
    ensure!(home(latest) == home(original), "another command has moved the volume meanwhile");
    if matches!(Transfer::of(latest), Some(Transfer::Clone { .. } | Transfer::Restore)) {
        bail!(blocked(latest).unwrap_or_default());
    }
    if let Transfer::Move { to, .. } = transfer {
        record_spare_copy(latest, to, SpareCopy::Present);
    }
    latest.annotations_mut().insert(TRANSFER.to_owned(), transfer.to_string());
    Ok(())
}

/// Whether a node has an extra copy of a volume's files.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum SpareCopy {
    Present,
    Absent,
}

/// While a volume is moved, its files can exist on more than one node. An annotation of the volume
/// lists the nodes with such an extra copy. This adds `node` to that list, or removes it.
pub(super) fn record_spare_copy(volume: &mut PersistentVolume, node: &str, copy: SpareCopy) {
    let has_copy = copy == SpareCopy::Present;
    let others = copies(volume).into_iter().filter(|other| *other != node);
    let listed = others.chain(has_copy.then_some(node)).collect::<Vec<_>>().join(",");
    volume.annotations_mut().remove(COPIES);
    if !listed.is_empty() {
        volume.annotations_mut().insert(COPIES.to_owned(), listed);
    }
}

/// Fails if a pod that uses the volume is assigned to a node.
pub(super) async fn check_volume_unused(
    client: &Client,
    volume: &PersistentVolume,
) -> anyhow::Result<()> {
    for pod in pods_of(client, volume).await? {
        if let Some(node) = spec(&pod).node_name.as_ref().filter(|node| !node.is_empty()) {
            let pod = pod.name_any();
            let endangered = Endangered::by_scaling_down(client, volume).await?;
            ensure!(
                endangered.is_empty(),
                "pod {pod} on node {node} uses the volume, but do not stop that pod yet, \
                 because files could be lost: {}",
                endangered.warning()
            );
            bail!(
                "pod {pod} on node {node} uses the volume; drain the node, or scale the pod's \
                 workload to 0"
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_attempt_alone_can_finish() {
        let to =
            |node: &str, attempt: &str| Transfer::Move { to: node.into(), attempt: attempt.into() };
        let seen = PersistentVolume::default();
        let mut volume = PersistentVolume::default();
        let attempts = [to("a", "1"), to("b", "2"), to("b", "3")];
        for attempt in &attempts {
            mark_volume_as_being_transferred(&mut volume, &seen, attempt).unwrap();
        }
        assert_eq!(
            attempts.map(|transfer| unmark(&mut volume, &transfer).is_ok()),
            [false, false, true]
        );
        assert_eq!(copies(&volume), ["a", "b"]);
        mark_volume_as_being_transferred(&mut volume, &seen, &Transfer::Restore).unwrap();
        assert!(
            mark_volume_as_being_transferred(&mut volume, &seen, &to("a", "4")).is_err(),
            "its data is not there yet"
        );
    }
}
