//! Pruning for `apply --prune`: deletes objects that were applied earlier and are no longer in the
//! files.
//!
//! Nothing is pruned unless every object was applied successfully. Each deletion specifies the
//! object's UID, so that a new object with the same name is not deleted.

use std::collections::BTreeSet;

use anyhow::bail;
use serde_json::json;

use super::{ApplyArgs, LAST_APPLIED};
use crate::skiffctl::args::DryRun;
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::Kind;
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, FoundObject};
use crate::skiffctl::shared::write::{self, ResultPrinter};

/// The kinds that are pruned unless `--prune-allowlist` is set. `kubectl` prunes the same kinds.
/// Cluster-scoped kinds come last, after the objects that depend on them.
const DEFAULT_PRUNED_KINDS: [&str; 16] = [
    "/v1/ConfigMap",
    "/v1/Endpoints",
    "/v1/PersistentVolumeClaim",
    "/v1/Pod",
    "/v1/ReplicationController",
    "/v1/Secret",
    "/v1/Service",
    "batch/v1/Job",
    "batch/v1/CronJob",
    "networking.k8s.io/v1/Ingress",
    "apps/v1/DaemonSet",
    "apps/v1/Deployment",
    "apps/v1/ReplicaSet",
    "apps/v1/StatefulSet",
    "/v1/Namespace",
    "/v1/PersistentVolume",
];

/// Looks up the kinds to prune: the kinds in `--prune-allowlist`, or else the default kinds.
pub(super) async fn find_kinds_to_prune(
    session: &Session,
    args: &ApplyArgs,
) -> anyhow::Result<Vec<Kind>> {
    let allowlist: Vec<&str> = args.prune_allowlist.iter().map(String::as_str).collect();
    if allowlist.is_empty() && session.global.given_namespace().is_some() {
        warn(
            "despite -n, --prune also deletes Namespaces and PersistentVolumes; choose the \
             types to prune with --prune-allowlist",
        );
    }
    let mut kinds = Vec::new();
    for name in if allowlist.is_empty() { DEFAULT_PRUNED_KINDS.to_vec() } else { allowlist } {
        let Some((api_version, kind)) = name.trim_start_matches("core/").rsplit_once('/') else {
            bail!("--prune-allowlist {name:?} is not in the form GROUP/VERSION/KIND");
        };
        let object = json!({"apiVersion": api_version.trim_start_matches('/'), "kind": kind});
        kinds.push(session.kind_of(&object).await?);
    }
    Ok(kinds)
}

/// Deletes the objects that were applied earlier but are not in `applied`.
///
/// It searches the namespaces of the applied objects and the namespace given with `-n`. It does not
/// add the namespace of the kubeconfig context.
pub(super) async fn prune_objects(
    session: &Session,
    args: &ApplyArgs,
    kinds: &[Kind],
    applied: &[FoundObject],
    report: &ResultPrinter,
) -> anyhow::Result<()> {
    let namespaces: BTreeSet<&str> = (applied.iter())
        .filter(|found| found.kind.namespaced)
        .map(|found| found.namespace.as_str())
        .chain(session.global.given_namespace())
        .collect();
    let cluster_wide = BTreeSet::from([""]);
    let select = SelectArgs::from_label_selector(&args.selector);
    for kind in kinds {
        for namespace in if kind.namespaced { &namespaces } else { &cluster_wide } {
            let listed =
                target::list_objects_matching_selectors(session, kind, namespace, &select).await?;
            for found in listed.into_iter().filter(|found| should_prune(found, applied)) {
                if args.write.dry_run != DryRun::Client {
                    write::delete(session, &found, None).await?;
                }
                report.print_result(kind, found.object, "pruned")?;
            }
        }
    }
    Ok(())
}

fn should_prune(found: &FoundObject, applied: &[FoundObject]) -> bool {
    let metadata = &found.object["metadata"];
    metadata["annotations"][LAST_APPLIED].is_string()
        && metadata["deletionTimestamp"].is_null()
        && applied.iter().all(|current| current.object["metadata"]["uid"] != metadata["uid"])
}
