//! Checks a request about a volume before the agent acts on it. The request is compared with the
//! objects in this node's own cluster.
//!
//! It is not enough that the sender has a master's certificate. A master that was restored from a
//! backup on a spare machine has the same keys, and knows the nodes' addresses.

use std::io::{self, ErrorKind};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use skiff_api::shared_volume::SENDER;
use skiff_api::volume::{SIZE_ENFORCED, is_home, size_limit};
use skiff_api::volume_transfer::Transfer;
use skiff_client::{Api, chain};

/// The controller of shared volumes keeps its id in an annotation of the Node. To test whether that
/// controller is still running, the agent removes the annotation. It then waits this long for the
/// controller to write the annotation again.
const SENDER_RENEWAL_WAIT: Duration = Duration::from_secs(10);

/// Checks a request to delete, resize or assign a volume before the agent acts on it. It compares
/// the request with the objects in this node's own cluster. A server that is started with
/// [`super::serve`] has no such verifier.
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
    ///
    /// A controller of an earlier Skiff release sends no id, and may leave the previous
    /// controller's id in the annotation. So if `sender` is `None`, the agent removes the
    /// annotation and waits. If the annotation comes back, the controller with that id is still the
    /// leader, and the request is rejected.
    pub(super) async fn confirm_sender(&self, sender: Option<&str>) -> io::Result<()> {
        if sender.is_none() && self.read_controller_id_from_node().await?.is_some() {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {SENDER: null}}}));
            let nodes: Api<Node> = Api::all(self.client.clone());
            let removed = nodes.patch(&self.node, &PatchParams::default(), &patch).await;
            removed.map_err(|error| {
                io::Error::other(format!(
                    "cannot remove the annotation {SENDER}: {}",
                    chain(&error)
                ))
            })?;
            tokio::time::sleep(SENDER_RENEWAL_WAIT).await;
        }
        let annotated_sender = self.read_controller_id_from_node().await?;
        self.require_confirmation(
            annotated_sender.as_deref() == sender,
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
        let claim = match claims.get(&name).await {
            // The API server has forbidden reading the claim. A master of an earlier Skiff release
            // does that unless a pod on this node uses the claim. The volume's new size cannot be
            // compared with the claim then, so accept the size.
            Err(kube::Error::Api(status)) if status.code == 403 => return Ok(true),
            claim => claim.map_err(|error| self.read_error("claim", &name, &error))?,
        };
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
    async fn only_the_controller_in_the_nodes_annotation_may_assign_volumes() {
        let (api, master) = fake_api_and_verifier();
        master.confirm_sender(Some("1")).await.unwrap();
        assert!(master.confirm_sender(Some("2")).await.is_err());
        api.set_api_server_down(true);
        assert!(master.confirm_sender(Some("1")).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn an_earlier_release_assigns_only_when_the_named_controller_is_gone() {
        let (api, master) = fake_api_and_verifier();
        let path = "/api/v1/nodes/n";
        let named = api.get(path).unwrap();
        let controller = async {
            tokio::time::sleep(SENDER_RENEWAL_WAIT / 2).await;
            api.put(path, named);
        };
        let (confirmed, ()) = tokio::join!(master.confirm_sender(None), controller);
        assert_eq!(confirmed.unwrap_err().kind(), ErrorKind::PermissionDenied);
        master.confirm_sender(None).await.unwrap();
    }
}
