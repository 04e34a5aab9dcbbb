//! ClusterRole aggregation. The `aggregationRule` of an aggregated ClusterRole selects other
//! ClusterRoles. This module copies their rules into the aggregated role.
//!
//! [`Policy::plan_aggregation`](super::rbac::Policy) decides what to write. This file waits for
//! changes of ClusterRoles and performs the writes. Each write changes a role and so triggers
//! another pass, which finds nothing to do. After a failed write, a timer starts the next pass.
//! Only the leading master writes.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::rbac::v1::ClusterRole;
use kube::{
    Client,
    api::{Patch, PatchParams},
};
use serde_json::json;
use skiff_client::Api;

use super::policy_cache::PolicyCache;

/// How long to wait before a failed write of aggregated rules is retried.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Waits until aggregation has nothing left to write. Every aggregated ClusterRole then has the
/// rules of the roles that it selects. Stops waiting after `limit`.
pub(crate) async fn settled(policy_cache: &PolicyCache, limit: Duration) {
    let mut changes = policy_cache.role_changes();
    let up_to_date = async {
        loop {
            policy_cache.catch_up(limit).await;
            let plan = policy_cache.policy(super::rbac::Policy::plan_aggregation);
            if plan.is_empty() || changes.changed().await.is_err() {
                return;
            }
        }
    };
    if tokio::time::timeout(limit, up_to_date).await.is_err() {
        tracing::info!(
            "stopped waiting for the aggregated ClusterRoles, which are not up to date yet"
        );
    }
}

/// Keeps the rules of aggregated ClusterRoles up to date. Runs until the store closes.
pub(crate) async fn run(policy_cache: Arc<PolicyCache>, client: Client) {
    let api: Api<ClusterRole> = Api::all(client);
    // Write the ClusterRoles under the same field manager name as Kubernetes' controller. Users
    // configure their GitOps tools to ignore the fields that this field manager owns.
    let field_manager = Some("clusterrole-aggregation-controller".to_owned());
    let params = PatchParams { field_manager, ..PatchParams::default() };
    let mut changes = policy_cache.role_changes();
    loop {
        let mut failed = false;
        for (name, rules) in policy_cache.policy(super::rbac::Policy::plan_aggregation) {
            let patch = Patch::Merge(json!({ "rules": rules }));
            match api.patch(&name, &params, &patch).await {
                Ok(_) => {
                    tracing::debug!(role = name, "updated the rules of an aggregated ClusterRole")
                }
                // The role was deleted or changed in the meantime. No retry is needed, because that
                // change triggers another pass.
                Err(kube::Error::Api(status)) if status.is_not_found() || status.is_conflict() => {}
                Err(error) => {
                    tracing::warn!(
                        role = name,
                        %error,
                        "cannot update the rules of an aggregated ClusterRole"
                    );
                    failed = true;
                }
            }
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_DELAY), if failed => {}
        }
    }
}
