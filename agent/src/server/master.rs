//! Checks a request about a volume before the agent acts on it. The request is compared with the
//! objects in this node's own cluster.
//!
//! It is not enough that the sender has a master's certificate. A master that was restored from a
//! backup on a spare machine has the same keys, and knows the nodes' addresses.

use std::io::{self, ErrorKind};

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;
use skiff_api::shared_volume::SENDER;
use skiff_api::volume::{SIZE_ENFORCED, is_home, size_limit};
use skiff_api::volume_transfer::Transfer;
use skiff_client::{Api, chain};

/// Checks a request to delete, resize or assign a volume before the agent acts on it. It compares
/// the request with the objects in this node's own cluster.
#[derive(Clone)]
pub(super) struct VolumeRequestVerifier {
    pub(super) client: kube::Client,
    pub(super) node: String,
}

impl VolumeRequestVerifier {
    /// Returns the PersistentVolume `name` if its files may be deleted, and fails otherwise. A
    /// released or failed volume may be deleted if it has the reclaim policy `Delete`. A volume
    /// that never became ready for a claim may be deleted too.
    pub(super) async fn confirm_deletion(&self, name: &str) -> io::Result<PersistentVolume> {
        let volume = self.get_volume(name).await?;
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        let policy =
            volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
        let is_released_for_deletion =
            matches!(phase, Some("Released" | "Failed")) && policy == Some("Delete");
        let is_unfinished = matches!(Transfer::of(&volume), Some(Transfer::Clone { .. }))
            || volume.annotations().get(SIZE_ENFORCED).is_some_and(|state| state == "pending");
        self.require_confirmation(
            is_released_for_deletion || is_unfinished,
            &format!("the deletion of volume {name}"),
        )?;
        Ok(volume)
    }

    /// Checks that the agent is allowed to set the size of the PersistentVolume `name` to `bytes`.
    /// Returns the volume if so, and fails otherwise. The volume must be on this node, and the
    /// volume or its claim must specify at least that size.
    pub(super) async fn confirm_volume_size(
        &self,
        name: &str,
        bytes: u64,
    ) -> io::Result<PersistentVolume> {
        let volume = self.get_volume(name).await?;
        let node = self.get_own_node().await?;
        let is_wanted = match size_limit(&volume).filter(|_| is_home(&volume, &node)) {
            Some(limit) => {
                bytes <= limit || self.is_size_within_claim_request(volume.clone(), bytes).await?
            }
            None => false,
        };
        self.require_confirmation(
            is_wanted,
            &format!("a size of {bytes} bytes for volume {name}"),
        )?;
        Ok(volume)
    }

    /// Checks that the current controller sent a request to assign shared volumes to this node.
    /// That controller writes its id into an annotation of the Node, and `sender` must be the same
    /// id.
    pub(super) async fn confirm_sender(&self, sender: &str) -> io::Result<()> {
        let annotated_sender = self.read_controller_id_from_node().await?;
        self.require_confirmation(
            annotated_sender.as_deref() == Some(sender),
            "this assignment of shared volumes",
        )
    }

    async fn read_controller_id_from_node(&self) -> io::Result<Option<String>> {
        Ok(self.get_own_node().await?.annotations().get(SENDER).cloned())
    }

    async fn is_size_within_claim_request(
        &self,
        mut volume: PersistentVolume,
        bytes: u64,
    ) -> io::Result<bool> {
        let spec = volume.spec.get_or_insert_default();
        let claim = spec.claim_ref.take().unwrap_or_default();
        let claims: Api<PersistentVolumeClaim> =
            Api::namespaced(self.client.clone(), &claim.namespace.unwrap_or_default());
        let name = claim.name.unwrap_or_default();
        let claim =
            claims.get(&name).await.map_err(|error| self.read_error("claim", &name, &error))?;
        spec.capacity = claim.spec.and_then(|spec| spec.resources?.requests);
        Ok(size_limit(&volume) >= Some(bytes))
    }

    async fn get_volume(&self, name: &str) -> io::Result<PersistentVolume> {
        let found = Api::<PersistentVolume>::all(self.client.clone()).get(name).await;
        found.map_err(|error| self.read_error("volume", name, &error))
    }

    async fn get_own_node(&self) -> io::Result<Node> {
        let found = Api::<Node>::all(self.client.clone()).get(&self.node).await;
        found.map_err(|error| self.read_error("node", &self.node, &error))
    }

    fn read_error(&self, kind: &str, name: &str, error: &kube::Error) -> io::Error {
        let node = &self.node;
        let cause = chain(error);
        io::Error::other(format!("node {node} cannot read {kind} {name} from its master: {cause}"))
    }

    fn require_confirmation(&self, is_confirmed: bool, request: &str) -> io::Result<()> {
        if is_confirmed {
            return Ok(());
        }
        let message = format!(
            "the master of node {} does not confirm {request}; make the change through the \
             PersistentVolumeClaim in that master's cluster",
            self.node
        );
        Err(io::Error::new(ErrorKind::PermissionDenied, message))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_api::volume::{HOME, PROVISIONED_BY, SHARED_PROVISIONER};
    use skiff_api::volume_transfer::TRANSFER;

    use super::*;
    use crate::pod::fake_api::FakeApi;

    const VOLUME: &str = "/api/v1/persistentvolumes/v";

    fn fake_api_and_verifier() -> (FakeApi, VolumeRequestVerifier) {
        let api = FakeApi::new();
        api.put(
            "/api/v1/nodes/n",
            json!({"metadata": {"name": "n", "annotations": {SENDER: "1"}}}),
        );
        (api.clone(), VolumeRequestVerifier { client: api.client(), node: "n".into() })
    }

    #[tokio::test]
    async fn only_a_released_or_unfinished_volume_is_deleted() {
        let (api, master) = fake_api_and_verifier();
        assert!(master.confirm_deletion("v").await.is_err(), "an unknown volume");
        for (phase, policy, annotations, expected) in [
            ("Bound", "Delete", json!({SIZE_ENFORCED: "true"}), false),
            ("Released", "Retain", json!({}), false),
            ("Released", "Delete", json!({}), true),
            ("Failed", "Delete", json!({}), true),
            ("Pending", "Retain", json!({SIZE_ENFORCED: "pending"}), true),
            ("Pending", "Retain", json!({TRANSFER: "clone:old"}), true),
        ] {
            let volume = json!({
                "metadata": {"annotations": annotations},
                "spec": {"persistentVolumeReclaimPolicy": policy}, "status": {"phase": phase},
            });
            api.put(VOLUME, volume.clone());
            assert_eq!(master.confirm_deletion("v").await.is_ok(), expected, "{volume}");
        }
    }

    #[tokio::test]
    async fn a_volume_grows_on_its_home_up_to_its_claim() {
        let (api, master) = fake_api_and_verifier();
        let claim = json!({"spec": {"resources": {"requests": {"storage": "32Mi"}}}});
        api.put("/api/v1/namespaces/a/persistentvolumeclaims/c", claim);
        let spec =
            json!({"capacity": {"storage": "16Mi"}, "claimRef": {"namespace": "a", "name": "c"}});
        for (home, mebibytes, expected) in
            [("n", 16, true), ("n", 32, true), ("n", 33, false), ("m", 16, false)]
        {
            let annotations =
                json!({PROVISIONED_BY: SHARED_PROVISIONER, HOME: home, SIZE_ENFORCED: "true"});
            api.put(VOLUME, json!({"metadata": {"annotations": annotations}, "spec": spec}));
            let confirmed = master.confirm_volume_size("v", mebibytes << 20).await;
            assert_eq!(confirmed.is_ok(), expected, "{home} {mebibytes}");
        }
    }

    #[tokio::test]
    async fn a_volume_does_not_grow_if_its_claim_cannot_be_read() {
        let forbidden = tower::service_fn(|_: http::Request<kube::client::Body>| async {
            let status = json!({"status": "Failure", "code": 403}).to_string();
            http::Response::builder()
                .status(403)
                .body(kube::client::Body::from(status.into_bytes()))
        });
        let client = kube::Client::new(forbidden, "default");
        let master = VolumeRequestVerifier { client, node: "n".into() };
        let volume = json!({"spec": {"claimRef": {"namespace": "a", "name": "c"}}});
        let volume = crate::pod::testing::from_json(volume);
        let error = master.is_size_within_claim_request(volume, 1).await.unwrap_err();
        assert!(error.to_string().contains("cannot read claim c"), "{error}");
    }

    #[tokio::test]
    async fn only_the_controller_in_the_nodes_annotation_may_assign_volumes() {
        let (api, master) = fake_api_and_verifier();
        master.confirm_sender("1").await.unwrap();
        assert!(master.confirm_sender("2").await.is_err());
        api.set_api_server_down(true);
        assert!(master.confirm_sender("1").await.is_err());
    }
}
