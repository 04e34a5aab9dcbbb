//! Protects the files of volumes whose claims are being deleted.
//!
//! A deleted claim stays `Terminating`, with all its files, for as long as a pod uses it. When that
//! pod stops, the reclaim policy `Delete` erases the files.
//!
//! A user who has deleted a claim by mistake often runs a restore at exactly this time. But a
//! restore needs the pods to stop. So this module first *rescues* the volume: it sets the policy
//! `Retain`, which keeps the volume after its claim is gone.
//!
//! The usual way to stop pods is to scale their workload to 0. That is dangerous too, because a
//! StatefulSet with `whenScaled: Delete` then deletes the claims of all its replicas.

use anyhow::{Context, anyhow};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::ListParams;
use kube::{Client, ResourceExt};
use skiff_api::pod::spec;
use skiff_api::volume::{RESCUED, claim_name, is_bound_to};
use skiff_client::Api;

use super::{argument, claim, pods_of, update};

/// The patch that lets a volume outlive its claim.
const RETAIN_PATCH: &str = r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#;
/// The patch that reserves a released volume for the next claim with the same name.
const RESERVE_PATCH: &str = r#"{"spec":{"claimRef":{"uid":null}}}"#;

/// The volumes whose files will be erased with their claims when certain pods stop.
#[derive(Default)]
pub struct Endangered(Vec<PersistentVolume>);

impl Endangered {
    /// A restore or an import into `volume` needs its pods to stop. If one of their claims is being
    /// deleted, stopping the pods erases the files of that claim. This function finds the volumes
    /// that would lose their files in this way.
    pub async fn find(client: &Client, volume: &PersistentVolume) -> anyhow::Result<Self> {
        Self::find_volumes_erased_when_pods_stop(client, volume, false).await
    }

    /// Finds the volumes whose files would be erased if the user scaled the workload of `volume`
    /// to 0. A scale-down lets pending deletions of claims finish, and a StatefulSet with
    /// `whenScaled: Delete` also deletes its claims.
    pub async fn by_scaling_down(
        client: &Client,
        volume: &PersistentVolume,
    ) -> anyhow::Result<Self> {
        Self::find_volumes_erased_when_pods_stop(client, volume, true).await
    }

    async fn find_volumes_erased_when_pods_stop(
        client: &Client,
        volume: &PersistentVolume,
        scales_down: bool,
    ) -> anyhow::Result<Self> {
        let Some((namespace, own_claim)) = claim(volume) else { return Ok(Self(Vec::new())) };
        let is_namespace_deleted = is_namespace_deleted(client, namespace).await?;
        let is_deleted = |claim: &PersistentVolumeClaim| {
            is_namespace_deleted || claim.metadata.deletion_timestamp.is_some()
        };
        let claims_api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), namespace);
        let listed = claims_api.list(&ListParams::default()).await;
        let mut claims = default_if_forbidden(listed).context("cannot list the claims")?;
        let pods = pods_of(client, volume).await?;

        // Find out which pods will stop. Normally, these are only the pods that use this volume,
        // although they may use other claims too. But if the volume's own claim is being deleted,
        // the user has to scale the whole workload to 0. The claims of its other pods may have been
        // deleted by the same mistake.
        let is_own_claim_deleted =
            claims.iter().any(|claim| claim.name_any() == own_claim && is_deleted(claim));
        let stops_whole_workload = scales_down || is_own_claim_deleted;
        let mut stateful_sets = Vec::new();
        if stops_whole_workload {
            stateful_sets = stateful_sets_that_delete_claims(client, namespace, &pods).await?;
        }
        claims.retain(|claim| {
            let loses_its_pods =
                stops_whole_workload || pods.iter().any(|pod| pod_uses_claim(pod, claim));
            let is_deleted_by_scale_down =
                stateful_sets.iter().any(|set| is_claim_of_replica(claim, set));
            (is_deleted(claim) && loses_its_pods) || is_deleted_by_scale_down
        });
        if claims.is_empty() {
            return Ok(Self(Vec::new()));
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

    /// Adds the volumes of `other` that are not in this list yet.
    pub(crate) fn include(&mut self, other: Self) {
        for volume in other.0 {
            if self.0.iter().all(|known| known.name_any() != volume.name_any()) {
                self.0.push(volume);
            }
        }
    }

    /// Whether the pods can be stopped without erasing the files of any volume.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a warning that stopping the pods could erase files. The warning includes the command
    /// that protects the files.
    pub fn warning(&self) -> String {
        let names: Vec<String> = self.0.iter().map(ResourceExt::name_any).collect();
        format!(
            "stopping the pods could erase the files of {}, because their claims are being deleted \
             or would be deleted by a scale-down. To keep the files, first run `skiffctl patch pv \
             {} -p '{RETAIN_PATCH}'`",
            self.claim_names(),
            names.join(" ")
        )
    }

    /// Protects the files of these volumes by setting their reclaim policy to `Retain`. Always
    /// returns an error, and the command must exit with it. The error tells the user how to
    /// continue, or why the policy could not be set.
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
        let names: Vec<String> = self.0.iter().map(ResourceExt::name_any).collect();
        anyhow!(
            "a claim is being deleted, so stopping the pods would have erased the files of {}. \
             The files are safe now, because Skiff has changed their reclaim policy to Retain.\n\
             To get them back, scale the workload to 0, wait until the claims are gone, and run \
             {}.\n\
             If no backup has these files, run `skiffctl patch pv {} -p '{RESERVE_PATCH}'` \
             instead of the restore, and create the claims again",
            self.claim_names(),
            commands.join(" and "),
            names.join(" ")
        )
    }

    fn claim_names(&self) -> String {
        let names: Vec<String> = self.0.iter().map(argument).collect();
        names.join(" and ")
    }
}

/// Whether Skiff has set this volume's reclaim policy to `Retain`, to save its files when its claim
/// was deleted. A restore that creates the claim again removes this mark.
pub(crate) fn was_kept_after_claim_deletion(volume: &PersistentVolume) -> bool {
    volume.annotations().contains_key(RESCUED)
}

pub(crate) fn reclaim_policy(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.persistent_volume_reclaim_policy.as_deref()
}

async fn is_namespace_deleted(client: &Client, namespace: &str) -> anyhow::Result<bool> {
    let found = Api::<Namespace>::all(client.clone()).get_opt(namespace).await;
    let found = default_if_forbidden(found).context("cannot read the claim's namespace")?;
    Ok(found.is_some_and(|found| found.metadata.deletion_timestamp.is_some()))
}

/// Returns the StatefulSets that own one of `pods` and delete their claims on a scale-down.
async fn stateful_sets_that_delete_claims(
    client: &Client,
    namespace: &str,
    pods: &[Pod],
) -> anyhow::Result<Vec<StatefulSet>> {
    let api = Api::<StatefulSet>::namespaced(client.clone(), namespace);
    let listed = api.list(&ListParams::default()).await;
    let mut sets = default_if_forbidden(listed).context("cannot list the StatefulSets")?;
    sets.retain(|set| {
        let mut owners = pods.iter().flat_map(|pod| pod.owner_references());
        let owns_a_pod = owners.any(|owner| set.metadata.uid.as_ref() == Some(&owner.uid));
        owns_a_pod && claim_policy_when_scaled(set) == Some("Delete")
    });
    Ok(sets)
}

fn claim_policy_when_scaled(set: &StatefulSet) -> Option<&str> {
    let policy = set.spec.as_ref()?.persistent_volume_claim_retention_policy.as_ref()?;
    policy.when_scaled.as_deref()
}

/// Whether the claim has the name `TEMPLATE-SET-ORDINAL`, which the StatefulSet gives its claims.
fn is_claim_of_replica(claim: &PersistentVolumeClaim, set: &StatefulSet) -> bool {
    let name = claim.name_any();
    let templates = set.spec.iter().flat_map(|spec| spec.volume_claim_templates.iter().flatten());
    let prefixes = templates.map(|template| format!("{}-{}-", template.name_any(), set.name_any()));
    let mut ordinals = prefixes.filter_map(|prefix| name.strip_prefix(&prefix));
    ordinals.any(|ordinal| ordinal.parse::<u32>().is_ok())
}

/// Turns a `403 Forbidden` error into an empty result. A user may import a volume without having
/// permission for the look-ups in this file.
fn default_if_forbidden<T: Default>(result: kube::Result<T>) -> kube::Result<T> {
    match result {
        Err(kube::Error::Api(status)) if status.code == 403 => Ok(T::default()),
        result => result,
    }
}

fn pod_uses_claim(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let mut volumes = spec(pod).volumes.iter().flatten();
    volumes.any(|volume| claim_name(&pod.name_any(), volume) == claim.metadata.name)
}
