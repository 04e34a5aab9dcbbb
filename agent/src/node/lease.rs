//! Renews the node's Lease, which serves as the node's heartbeat.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use skiff_client::Api;

use super::NodeAgent;

/// Builds a new Lease for a node. The Node is its owner, so the Lease is deleted together with the
/// Node.
pub(crate) fn new_lease(node: &str, uid: Option<String>, duration: Duration) -> Lease {
    Lease {
        metadata: ObjectMeta {
            name: Some(node.to_owned()),
            owner_references: Some(vec![OwnerReference {
                api_version: "v1".into(),
                kind: "Node".into(),
                name: node.to_owned(),
                uid: uid.unwrap_or_default(),
                ..OwnerReference::default()
            }]),
            ..ObjectMeta::default()
        },
        spec: Some(LeaseSpec {
            holder_identity: Some(node.to_owned()),
            lease_duration_seconds: Some(whole_seconds(duration)),
            renew_time: Some(MicroTime(Timestamp::now())),
            ..LeaseSpec::default()
        }),
    }
}

fn whole_seconds(duration: Duration) -> i32 {
    i32::try_from(duration.as_secs()).unwrap_or(i32::MAX)
}

impl NodeAgent {
    /// Renews the node's Lease.
    ///
    /// The Node object can be missing after a deletion or a restore. If `is_missing` is true or the
    /// renewal finds no Node, the node registers again, and the new Node is returned.
    pub(super) async fn heartbeat(&self, is_missing: bool) -> kube::Result<Option<Node>> {
        if !is_missing {
            match self.renew_lease().await {
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                renewed => return renewed.map(|()| None),
            }
        }
        let node = self.try_register().await?;
        self.renew_lease().await?;
        Ok(Some(node))
    }

    /// Renews or creates the lease.
    async fn renew_lease(&self) -> kube::Result<()> {
        let leases: Api<Lease> = Api::namespaced(self.client.clone(), "kube-node-lease");
        let name = &self.config.node_name;
        let seconds = whole_seconds(self.config.lease_duration);
        let renewed = json!({"spec": {"renewTime": MicroTime(Timestamp::now()), "leaseDurationSeconds": seconds}});
        match leases.patch(name, &PatchParams::default(), &Patch::Merge(renewed)).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            other => return other.map(drop),
        }
        let nodes: Api<Node> = Api::all(self.client.clone());
        let owner = nodes.get(name).await?;
        let lease = new_lease(name, owner.metadata.uid, self.config.lease_duration);
        leases.create(&PostParams::default(), &lease).await.map(drop)
    }
}
