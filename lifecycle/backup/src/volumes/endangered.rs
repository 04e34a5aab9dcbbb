//! Finds and rescues the files that would be erased if the pods of a volume stopped.
//!
//! A claim that is deleted stays `Terminating`, with all its files, for as long as a pod uses it.
//! When that pod stops, the reclaim policy `Delete` erases the files. A user who has deleted a claim
//! by mistake often turns to a restore at this very moment, and a restore needs the pods to stop.
//! So the volume first gets the policy `Retain`, with which it outlives its claim.

use anyhow::{Context, anyhow};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::ListParams;
use kube::{Client, ResourceExt};
use skiff_api::pod::spec;
use skiff_api::volume::{RESCUED, claim_name, is_bound_to};
use skiff_client::Api;

use super::{argument, claim, pods_of, update};

/// The volumes whose claims are being deleted, and whose files will be erased with those claims.
pub struct Endangered(Vec<PersistentVolume>);

impl Endangered {
    /// Finds the volumes that are in danger if the user stops the pods of `volume`.
    pub async fn find(client: &Client, volume: &PersistentVolume) -> anyhow::Result<Self> {
        let Some((namespace, own_claim)) = claim(volume) else { return Ok(Self(Vec::new())) };
        let mut claims = claims_being_deleted(client, namespace).await?;
        if claims.is_empty() {
            return Ok(Self(Vec::new()));
        }

        // If the volume's own claim is being deleted, the same accident may have hit the claims of
        // other pods, and the user will stop the whole workload. Otherwise only the volume's own
        // pods stop, but they may use further claims.
        let is_own_claim_deleted = claims.iter().any(|claim| claim.name_any() == own_claim);
        if !is_own_claim_deleted {
            let pods = pods_of(client, volume).await?;
            claims.retain(|claim| pods.iter().any(|pod| uses_claim(pod, claim)));
        }

        let api = Api::<PersistentVolume>::all(client.clone());
        let mut endangered = Vec::new();
        for candidate in api.list(&ListParams::default()).await? {
            let loses_its_claim = claims.iter().any(|claim| is_bound_to(&candidate, claim));
            if loses_its_claim && reclaim_policy(&candidate) == Some("Delete") {
                endangered.push(candidate);
            }
        }
        Ok(Self(endangered))
    }

    /// Whether no files are in danger.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Tells the user about the danger, and how to avert it.
    pub fn warning(&self) -> String {
        let names: Vec<String> = self.0.iter().map(ResourceExt::name_any).collect();
        format!(
            "the deletion of claim {} erases files as soon as the pods stop. To keep those files, \
             first run `skiffctl patch pv {} -p '{{\"spec\":{{\"persistentVolumeReclaimPolicy\":\"Retain\"}}}}'`",
            self.claim_names(),
            names.join(" ")
        )
    }

    /// Gives the volumes the reclaim policy `Retain`. Returns the error with which the command
    /// ends. That error tells the user how to go on, or why the rescue has failed.
    pub async fn rescue(&self, client: &Client) -> anyhow::Error {
        let retain = |volume: &mut PersistentVolume| {
            let spec = volume.spec.get_or_insert_default();
            spec.persistent_volume_reclaim_policy = Some("Retain".to_owned());
            volume.annotations_mut().insert(RESCUED.to_owned(), "true".to_owned());
            Ok(())
        };
        let mut commands = Vec::new();
        for volume in &self.0 {
            if let Err(error) = update(client, &volume.name_any(), retain).await {
                return error.context(self.warning());
            }
            commands.push(format!("`skiff restore BACKUP --volume {}`", argument(volume)));
        }
        anyhow!(
            "the deletion of claim {} would have erased its files as soon as its pods stopped. \
             The files are safe now, because Skiff has changed the reclaim policy to Retain. To \
             get the claim back with these files, scale its workload to 0, wait until the claim \
             is gone, and run {}",
            self.claim_names(),
            commands.join(" and ")
        )
    }

    fn claim_names(&self) -> String {
        let names: Vec<String> = self.0.iter().map(argument).collect();
        names.join(" and ")
    }
}

/// Whether [`Endangered::rescue`] has kept this volume for a claim that has not come back yet.
pub(crate) fn is_rescued(volume: &PersistentVolume) -> bool {
    volume.annotations().contains_key(RESCUED)
}

pub(crate) fn reclaim_policy(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.persistent_volume_reclaim_policy.as_deref()
}

/// The claims of a namespace that are being deleted, either by themselves or with the namespace.
async fn claims_being_deleted(
    client: &Client,
    namespace: &str,
) -> anyhow::Result<Vec<PersistentVolumeClaim>> {
    let found = Api::<Namespace>::all(client.clone()).get_opt(namespace).await;
    let is_namespace_deleted = match found {
        Ok(found) => found.is_some_and(|found| found.metadata.deletion_timestamp.is_some()),
        // An import needs no permission to read namespaces. The claims still show their deletion.
        Err(kube::Error::Api(status)) if status.code == 403 => false,
        Err(error) => return Err(error).context("cannot read the claim's namespace"),
    };

    let api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), namespace);
    let mut claims = match api.list(&ListParams::default()).await {
        Ok(claims) => claims,
        // An import into `pv/NAME` needs no permission to list claims either.
        Err(kube::Error::Api(status)) if status.code == 403 => Vec::new(),
        Err(error) => return Err(error).context("cannot list the claims"),
    };
    claims.retain(|claim| is_namespace_deleted || claim.metadata.deletion_timestamp.is_some());
    Ok(claims)
}

fn uses_claim(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let mut volumes = spec(pod).volumes.iter().flatten();
    volumes.any(|volume| claim_name(&pod.name_any(), volume) == claim.metadata.name)
}
