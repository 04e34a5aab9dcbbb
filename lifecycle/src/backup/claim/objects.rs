//! Finds the volume that receives a claim's restored files. Also creates the deleted API objects
//! again.
//!
//! A new volume is created before its claim. From the start, an annotation on the volume says that
//! files are being transferred. This annotation keeps pods from starting. If the provisioner
//! created the volume instead, the claim's waiting pods would start before the files are there.

use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ListParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Client, Resource, ResourceExt};
use serde_json::json;
use skiff_api::restore::HELD_BY;
use skiff_api::volume::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, RESCUED, SELECTED_NODE, class_of_claim, home, is_bound_to,
    is_built_in, mismatch,
};
use skiff_api::volume_transfer::{COPIES, RESTORE_ON, TRANSFER, Transfer, blocked};
use skiff_client::Api;

use super::{REACTION_TIMEOUT, wait_until_done_or_deleted};
use crate::backup::Messages;
use crate::backup::catalog::{Catalog, namespaced_claim_name, volume_name_of_claim};
use crate::backup::volumes::replacement::Facts;
use crate::backup::volumes::{reclaim_policy, relocate, update, was_kept_after_claim_deletion};

/// The error message if Skiff does not store the claim's volume on a node. A CSI volume is an
/// example.
const UNSUPPORTED_VOLUME_ERROR: &str = "Skiff does not keep the claim's present volume on a node, so it cannot restore files into \
     that volume. If you delete the claim, this command creates it again from the backup. \
     Deleting a claim can erase its files, so save them first";

/// The namespace, claim and volume that a restore needs. An object without a UID does not exist in
/// the cluster yet, and has to be created.
pub(super) struct ClaimObjects {
    namespace: Option<Namespace>,
    claim: Option<PersistentVolumeClaim>,
    pub(super) volume: PersistentVolume,
    /// Whether the volume already existed in the cluster when the restore began.
    pub(super) existed: bool,
    /// When an earlier claim of the same name was deleted, Skiff may have kept ("rescued") its
    /// files. This is the name of the volume with those files. It is set only if the current claim
    /// has a different volume.
    rescued: Option<String>,
}

impl ClaimObjects {
    /// Collects the namespace, the claim and the volume that a restore needs. Each object is read
    /// from the cluster. If it no longer exists there, a new object is prepared from the backup.
    ///
    /// `saved` is the PersistentVolume from the backup. `is_named` is true if the user has
    /// specified it as `pv/NAME`. In that case, exactly this volume is restored, even if its claim
    /// now has another volume.
    pub(super) async fn read(
        client: &Client,
        backup: &Catalog,
        saved: &PersistentVolume,
        is_named: bool,
    ) -> anyhow::Result<Self> {
        let all_volumes =
            Api::<PersistentVolume>::all(client.clone()).list(&ListParams::default()).await?;
        let find_volume = |name: &str| all_volumes.iter().find(|volume| volume.name_any() == name);
        let mut name = saved.name_any();
        let mut namespace = None;
        let mut claim = None;
        let mut rescued = None;
        if let Some(saved_claim) =
            backup.claims.iter().find(|claim| volume_name_of_claim(claim) == Some(&name))
        {
            let namespace_name = saved_claim.namespace().unwrap_or_default();
            namespace = Api::<Namespace>::all(client.clone())
                .get_opt(&namespace_name)
                .await?
                .or_else(|| {
                    let saved_namespace = backup
                        .namespaces
                        .iter()
                        .find(|namespace| namespace.name_any() == namespace_name)?;
                    Some(Namespace {
                        metadata: metadata_for_recreation(&saved_namespace.metadata),
                        ..Namespace::default()
                    })
                });
            let present =
                claims_api_for(client, saved_claim).get_opt(&saved_claim.name_any()).await?;
            if is_named
                && present.as_ref().is_some_and(|claim| volume_name_of_claim(claim) != Some(&name))
            {
                let deleted_message = format!(
                    "the volume no longer exists, and {0} is a new claim; to restore the files \
                     into the new claim, use --volume {0}",
                    namespaced_claim_name(saved_claim)
                );
                let volume = find_volume(&name).context(deleted_message)?.clone();
                return Ok(Self {
                    namespace: None,
                    claim: None,
                    volume,
                    existed: true,
                    rescued: None,
                });
            }
            if !is_named {
                rescued = find_kept_volume_of_deleted_claim(saved_claim, &all_volumes, backup);
            }
            let claim = claim.insert(present.unwrap_or_else(|| claim_for_recreation(saved_claim)));
            name = match (claim.uid(), volume_name_of_claim(claim)) {
                (Some(_), Some(bound)) => bound.to_owned(),
                (Some(uid), None) => check_provisioner_is_built_in(client, claim)
                    .await
                    .map(|()| format!("pvc-{uid}"))?,
                (None, _) => {
                    let name =
                        plan_volume_name(claim, rescued.clone().unwrap_or(name), &all_volumes);
                    claim.spec.get_or_insert_default().volume_name.insert(name).clone()
                }
            };
        }
        let existed = find_volume(&name).is_some();
        let mut volume = find_volume(&name).cloned().unwrap_or_else(|| PersistentVolume {
            metadata: ObjectMeta { name: Some(name), ..metadata_for_recreation(&saved.metadata) },
            spec: saved.spec.clone(),
            status: saved.status.clone(),
        });
        ensure!(home(&volume).is_some(), UNSUPPORTED_VOLUME_ERROR);
        match &claim {
            Some(claim) if existed && claim.uid().is_some() => {
                ensure!(
                    is_bound_to(&volume, claim),
                    "the claim refers to a volume that is not bound to this claim"
                );
            }
            Some(claim) => {
                volume.status = None;
                volume.spec.get_or_insert_default().claim_ref = Some(claim.object_ref(&()));
            }
            None => {}
        }
        let rescued = rescued.filter(|rescued| *rescued != volume.name_any());
        Ok(Self { namespace, claim, volume, existed, rescued })
    }

    /// Fails if the claim or its namespace is being deleted, because neither can be created again
    /// until the deletion has finished.
    ///
    /// The error tells the user to stop the pods. So call this only if stopping the pods would not
    /// erase any files; see [`crate::backup::volumes::Endangered`].
    pub(super) fn check_not_being_deleted(&self, volume_flags: &str) -> anyhow::Result<()> {
        let namespace = self.namespace.iter().map(|namespace| ("namespace", namespace.meta()));
        let claim = self.claim.iter().map(|claim| ("claim", claim.meta()));
        for (kind, metadata) in namespace.chain(claim) {
            ensure!(
                metadata.deletion_timestamp.is_none(),
                "{kind} {} is being deleted, and the deletion waits for its pods to stop. Scale \
                 their workload to 0, wait until the {kind} is gone, and run `skiff restore \
                 BACKUP {volume_flags}`",
                metadata.name.as_deref().unwrap_or_default()
            );
        }
        Ok(())
    }

    /// Skiff may have kept the files of a deleted claim of the same name. This function warns or
    /// fails if such files exist, because they are newer than the backup. A user can easily
    /// overlook these files. For example, a StatefulSet creates a new, empty claim as soon as the
    /// old claim is deleted.
    pub(super) fn check_no_newer_files(
        &self,
        facts: Facts,
        messages: Messages,
    ) -> anyhow::Result<()> {
        let Some(claim) = &self.claim else { return Ok(()) };
        let gets_rescued_volume =
            claim.uid().is_none() && was_kept_after_claim_deletion(&self.volume);
        if gets_rescued_volume && facts.overwrite {
            (messages.warn)(
                "--overwrite replaces the files that were rescued from the deleted claim",
            );
        }
        let Some(rescued) = &self.rescued else { return Ok(()) };
        let finding = format!(
            "the claim was deleted and created again, and volume {rescued} still has the files of \
             the deleted claim, which are newer than the backup"
        );
        if facts.overwrite {
            (messages.warn)(&finding);
            return Ok(());
        }
        bail!(
            "{finding}. You have two options. To copy those files into the new claim, stop its \
             pods, and run `skiffctl volume export pv/{rescued} \
             {rescued}.tar.gz` and then `skiffctl volume import {} {rescued}.tar.gz -n {}`. \
             With --overwrite, this command uses the backup instead, and deletes any files of \
             the new claim",
            claim.name_any(),
            claim.namespace().unwrap_or_default()
        )
    }

    /// Whether the volume and its claim are usable as they are. Both must exist, and no unfinished
    /// move, import or restore may keep pods from using the volume.
    pub(super) fn are_volume_and_claim_usable(&self) -> bool {
        self.existed
            && blocked(&self.volume).is_none()
            && self.claim.as_ref().is_none_or(|claim| claim.uid().is_some())
    }

    /// Fails if the volume cannot be blocked, or if the API server would refuse the claim.
    pub(super) async fn check_can_be_prepared(&self, client: &Client) -> anyhow::Result<()> {
        check_not_being_cloned(&self.volume)?;
        // The API server refuses every claim until its namespace exists.
        if self.namespace.as_ref().is_some_and(|namespace| namespace.uid().is_none()) {
            return Ok(());
        }
        self.check_claim_can_be_created(client).await
    }

    async fn check_claim_can_be_created(&self, client: &Client) -> anyhow::Result<()> {
        if let Some(claim) = self.claim.as_ref().filter(|claim| claim.uid().is_none()) {
            let dry_run_params = PostParams { dry_run: true, ..PostParams::default() };
            claims_api_for(client, claim)
                .create(&dry_run_params, claim)
                .await
                .context("cannot create the claim")?;
        }
        Ok(())
    }

    /// Prepares the API objects for the restore. Annotates the volume, so that no pod starts on it
    /// while its files are transferred. Creates the namespace, the volume and the claim if they are
    /// missing, and waits until the claim is bound. A new volume is placed on `node`.
    pub(super) async fn ensure_volume_blocked_and_claim_bound(
        &mut self,
        client: &Client,
        node: &Node,
        transfer: &Transfer,
        messages: Messages,
    ) -> anyhow::Result<()> {
        let volumes = Api::<PersistentVolume>::all(client.clone());
        let post = PostParams::default();
        if let Some(namespace) =
            self.namespace.as_ref().filter(|namespace| namespace.uid().is_none())
        {
            match Api::<Namespace>::all(client.clone()).create(&post, namespace).await {
                Ok(_) => (messages.say)(&format!("created namespace {}", namespace.name_any())),
                // The restore has created the namespace for another claim.
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                Err(error) => return Err(error.into()),
            }
            self.check_claim_can_be_created(client).await?;
        }
        // The claim may be unbound, and may request another StorageClass or size than the volume in
        // the backup has. In that case, let the provisioner create a new volume on the node that
        // will receive the files.
        if let Some(pending) =
            self.claim.as_ref().filter(|claim| volume_name_of_claim(claim).is_none())
            && mismatch(&self.volume, pending).is_err()
        {
            let choice = json!({"metadata": {"annotations": {SELECTED_NODE: node.name_any()}}});
            let name = pending.name_any();
            let choice = Patch::Merge(choice);
            claims_api_for(client, pending).patch(&name, &PatchParams::default(), &choice).await?;
            self.volume = volumes.get(&wait_until_bound(client, pending).await?).await?;
            ensure!(home(&self.volume).is_some(), UNSUPPORTED_VOLUME_ERROR);
        }
        let observed = self.volume.clone();
        let has_claim = self.claim.is_some();
        let mark = |current: &mut PersistentVolume| {
            ensure!(
                home(current) == home(&observed),
                "another command has moved the volume meanwhile"
            );
            check_not_being_cloned(current)?;
            current.annotations_mut().insert(TRANSFER.into(), transfer.to_string());
            if has_claim {
                current.annotations_mut().remove(RESCUED);
            }
            current.spec.get_or_insert_default().claim_ref =
                observed.spec.clone().and_then(|spec| spec.claim_ref);
            Ok(())
        };
        if observed.uid().is_some() {
            update(client, &observed.name_any(), mark).await?;
        } else {
            mark(&mut self.volume).and_then(|()| relocate(&mut self.volume, node))?;
            volumes.create(&post, &self.volume).await?;
        }
        let Some(claim) = &self.claim else { return Ok(()) };
        if claim.uid().is_none() {
            claims_api_for(client, claim)
                .create(&post, claim)
                .await
                .context("cannot create the claim")?;
            (messages.say)(&format!("created claim {}", namespaced_claim_name(claim)));
        }
        wait_until_bound(client, claim).await.map(drop)
    }
}

fn check_not_being_cloned(volume: &PersistentVolume) -> anyhow::Result<()> {
    if matches!(Transfer::of(volume), Some(Transfer::Clone { .. })) {
        bail!(blocked(volume).unwrap_or_default());
    }
    Ok(())
}

/// When a claim is deleted, Skiff may keep ("rescue") its volume. This function finds such a volume
/// for the backup's `claim`, or for a later claim of the same name, and returns the volume's name.
/// It ignores the volumes of earlier claims, because the backup has newer files than they do.
fn find_kept_volume_of_deleted_claim(
    claim: &PersistentVolumeClaim,
    all: &[PersistentVolume],
    backup: &Catalog,
) -> Option<String> {
    let is_candidate = |volume: &&PersistentVolume| {
        let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let was_of_this_claim = reference.is_some_and(|reference| {
            reference.name == claim.metadata.name && reference.namespace == claim.metadata.namespace
        });
        let name = volume.name_any();
        let is_of_earlier_claim = volume_name_of_claim(claim) != Some(&name)
            && backup.volume_named(&name).is_some_and(was_kept_after_claim_deletion);
        was_kept_after_claim_deletion(volume)
            && was_of_this_claim
            && !is_of_earlier_claim
            && home(volume).is_some()
    };
    let candidates = all.iter().filter(is_candidate);
    // If several volumes were kept, take the oldest. It belongs to the claim that was deleted
    // first, so it has the files from the backup together with their later changes.
    candidates.min_by_key(|volume| volume.creation_timestamp()).map(ResourceExt::name_any)
}

/// Chooses the name of the volume for a claim that has to be created again. The first rule that
/// applies is used:
///
/// 1. If an earlier restore of this claim was interrupted, use the volume of that restore.
/// 2. Use the volume's previous name, `saved`, if no volume has that name now, or if that volume
///    was retained for this claim.
/// 3. Generate a new name.
fn plan_volume_name(
    claim: &PersistentVolumeClaim,
    saved: String,
    all: &[PersistentVolume],
) -> String {
    let is_interrupted =
        |volume: &&PersistentVolume| is_bound_to(volume, claim) && blocked(volume).is_some();
    if let Some(interrupted) = all.iter().find(is_interrupted) {
        return interrupted.name_any();
    }
    let is_retained = |volume: &PersistentVolume| {
        let spec = volume.spec.clone().unwrap_or_default();
        volume.metadata.deletion_timestamp.is_none()
            && reclaim_policy(volume) == Some("Retain")
            && spec.claim_ref.is_none_or(|reference| {
                reference.name == claim.metadata.name && reference.namespace == claim.namespace()
            })
    };
    let existing = all.iter().find(|volume| volume.name_any() == saved);
    if existing.is_none_or(is_retained) { saved } else { format!("pvc-{}", uuid::Uuid::new_v4()) }
}

fn claim_for_recreation(saved: &PersistentVolumeClaim) -> PersistentVolumeClaim {
    let mut spec = saved.spec.clone().unwrap_or_default();
    spec.data_source = None;
    spec.data_source_ref = None;
    PersistentVolumeClaim {
        metadata: metadata_for_recreation(&saved.metadata),
        spec: Some(spec),
        status: None,
    }
}

/// Returns the metadata for creating a saved object again.
///
/// The annotations of bindings and transfers are removed, because they describe a temporary state.
/// The owner references are removed too, because the garbage collector would delete an object whose
/// owners no longer exist.
fn metadata_for_recreation(saved: &ObjectMeta) -> ObjectMeta {
    let ObjectMeta { name, namespace, labels, mut annotations, .. } = saved.clone();
    let binding_annotations = [BIND_COMPLETED, BOUND_BY_CONTROLLER, SELECTED_NODE];
    for key in
        binding_annotations.into_iter().chain([TRANSFER, COPIES, RESTORE_ON, HELD_BY, RESCUED])
    {
        annotations.get_or_insert_default().remove(key);
    }
    ObjectMeta { name, namespace, labels, annotations, ..ObjectMeta::default() }
}

async fn check_provisioner_is_built_in(
    client: &Client,
    claim: &PersistentVolumeClaim,
) -> anyhow::Result<()> {
    let name =
        class_of_claim(claim).filter(|name| !name.is_empty()).context(UNSUPPORTED_VOLUME_ERROR)?;
    let class = Api::<StorageClass>::all(client.clone()).get(name).await?;
    ensure!(is_built_in(&class.provisioner), UNSUPPORTED_VOLUME_ERROR);
    Ok(())
}

/// Waits until the claim is bound. Returns the name of the claim's volume.
async fn wait_until_bound(
    client: &Client,
    claim: &PersistentVolumeClaim,
) -> anyhow::Result<String> {
    let namespace = claim.namespace().unwrap_or_default();
    let name = claim.name_any();
    let is_bound = |claim: &PersistentVolumeClaim| {
        claim.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"))
    };
    ensure!(
        wait_until_done_or_deleted(
            claims_api_for(client, claim),
            &name,
            REACTION_TIMEOUT,
            &is_bound
        )
        .await,
        "the claim was not bound to a volume in time; `skiffctl describe pvc {name} -n \
         {namespace}` shows why"
    );
    Ok(volume_name_of_claim(&claims_api_for(client, claim).get(&name).await?)
        .unwrap_or_default()
        .to_owned())
}

fn claims_api_for(client: &Client, claim: &PersistentVolumeClaim) -> Api<PersistentVolumeClaim> {
    Api::namespaced(client.clone(), &claim.namespace().unwrap_or_default())
}
