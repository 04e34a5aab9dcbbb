//! Finds the volume that gets a claim's files, and creates the objects that were deleted.
//!
//! A new volume precedes its claim, and has the mark from the start. With one from the
//! provisioner, the claim's waiting pods would start before the files are there.

use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ListParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Client, Resource, ResourceExt};
use serde_json::json;
use skiff_api::restore::HELD_BY;
use skiff_api::volume::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, SELECTED_NODE, class_of_claim, home, is_bound_to,
    is_built_in, mismatch,
};
use skiff_api::volume_transfer::{COPIES, RESTORE_ON, TRANSFER, Transfer, blocked};
use skiff_client::Api;

use super::{REACTION, wait};
use crate::Messages;
use crate::catalog::{Catalog, name_of, volume_of};
use crate::volumes::{relocate, update};

const FOREIGN: &str = "Skiff does not keep the claim's present volume on a node; without that \
                       claim, this command creates the one of the backup";

/// The objects of a claim. Those without a uid have to be created.
pub(super) struct Objects {
    namespace: Option<Namespace>,
    claim: Option<PersistentVolumeClaim>,
    pub(super) volume: PersistentVolume,
    /// Whether the cluster had the volume.
    pub(super) existed: bool,
}

impl Objects {
    /// With `is_named`, the user means this very volume, and no other one of its claim.
    pub(super) async fn read(
        client: &Client,
        backup: &Catalog,
        saved: &PersistentVolume,
        is_named: bool,
    ) -> anyhow::Result<Self> {
        let all = Api::<PersistentVolume>::all(client.clone()).list(&ListParams::default()).await?;
        let named = |name: &str| all.iter().find(|volume| volume.name_any() == name);
        let (mut name, mut namespace, mut claim) = (saved.name_any(), None, None);
        if let Some(former) = backup.claims.iter().find(|claim| volume_of(claim) == Some(&name)) {
            let space = former.namespace().unwrap_or_default();
            namespace =
                Api::<Namespace>::all(client.clone()).get_opt(&space).await?.or_else(|| {
                    let saved = backup.namespaces.iter().find(|it| it.name_any() == space)?;
                    Some(Namespace { metadata: anew(&saved.metadata), ..Namespace::default() })
                });
            let present = claims(client, former).get_opt(&former.name_any()).await?;
            if is_named && present.as_ref().is_some_and(|it| volume_of(it) != Some(&name)) {
                let gone = format!(
                    "it is gone, and {0} is a new claim; --volume {0} fills that",
                    name_of(former)
                );
                let volume = named(&name).context(gone)?.clone();
                return Ok(Self { namespace: None, claim: None, volume, existed: true });
            }
            let claim = claim.insert(present.unwrap_or_else(|| new_claim(former)));
            name = match (claim.uid(), volume_of(claim)) {
                (Some(_), Some(bound)) => bound.to_owned(),
                (Some(uid), None) => {
                    check_class(client, claim).await.map(|()| format!("pvc-{uid}"))?
                }
                (None, _) => {
                    let name = plan_name(claim, name, &all);
                    claim.spec.get_or_insert_default().volume_name.insert(name).clone()
                }
            };
        }
        let existed = named(&name).is_some();
        let mut volume = named(&name).cloned().unwrap_or_else(|| PersistentVolume {
            metadata: ObjectMeta { name: Some(name), ..anew(&saved.metadata) },
            spec: saved.spec.clone(),
            status: saved.status.clone(),
        });
        ensure!(home(&volume).is_some(), FOREIGN);
        match &claim {
            Some(claim) if existed && claim.uid().is_some() => {
                ensure!(
                    is_bound_to(&volume, claim),
                    "the claim names a volume that is not its own"
                );
            }
            Some(claim) => {
                volume.status = None;
                volume.spec.get_or_insert_default().claim_ref = Some(claim.object_ref(&()));
            }
            None => {}
        }
        let mut metadata =
            namespace.iter().map(Resource::meta).chain(claim.iter().map(Resource::meta));
        if let Some(ending) = metadata.find(|meta| meta.deletion_timestamp.is_some()) {
            let name = ending.name.as_deref().unwrap_or_default();
            bail!("{name} is being deleted, which waits for its pods; repeat this when it is gone");
        }
        Ok(Self { namespace, claim, volume, existed })
    }

    /// Whether the volume would be usable without this command, if it has files.
    pub(super) fn are_in_order(&self) -> bool {
        self.existed
            && blocked(&self.volume).is_none()
            && self.claim.as_ref().is_none_or(|claim| claim.uid().is_some())
    }

    /// Leaves a bound claim whose volume is marked. A new volume is on `node`.
    pub(super) async fn ensure_marked(
        &mut self,
        client: &Client,
        node: &Node,
        transfer: &Transfer,
        messages: Messages,
    ) -> anyhow::Result<()> {
        let (volumes, post) = (Api::<PersistentVolume>::all(client.clone()), PostParams::default());
        if let Some(namespace) = self.namespace.as_ref().filter(|it| it.uid().is_none()) {
            Api::<Namespace>::all(client.clone()).create(&post, namespace).await?;
            (messages.say)(&format!("created namespace {}", namespace.name_any()));
        }
        if let Some(claim) = self.claim.as_ref().filter(|claim| claim.uid().is_none()) {
            let trial = PostParams { dry_run: true, ..PostParams::default() };
            claims(client, claim).create(&trial, claim).await.context("cannot create the claim")?;
        }
        // Only the provisioner can make a volume of another class or size.
        if let Some(pending) = self.claim.as_ref().filter(|claim| volume_of(claim).is_none())
            && mismatch(&self.volume, pending).is_err()
        {
            let choice = json!({"metadata": {"annotations": {SELECTED_NODE: node.name_any()}}});
            let (name, choice) = (pending.name_any(), Patch::Merge(choice));
            claims(client, pending).patch(&name, &PatchParams::default(), &choice).await?;
            self.volume = volumes.get(&bound(client, pending).await?).await?;
            ensure!(home(&self.volume).is_some(), FOREIGN);
        }
        let seen = self.volume.clone();
        let mark = |now: &mut PersistentVolume| {
            ensure!(home(now) == home(&seen), "another command has moved the volume meanwhile");
            if matches!(Transfer::of(now), Some(Transfer::Clone { .. })) {
                bail!(blocked(now).unwrap_or_default());
            }
            now.annotations_mut().insert(TRANSFER.into(), transfer.to_string());
            now.spec.get_or_insert_default().claim_ref =
                seen.spec.clone().and_then(|it| it.claim_ref);
            Ok(())
        };
        if seen.uid().is_some() {
            update(client, &seen.name_any(), mark).await?;
        } else {
            mark(&mut self.volume).and_then(|()| relocate(&mut self.volume, node))?;
            volumes.create(&post, &self.volume).await?;
        }
        let Some(claim) = &self.claim else { return Ok(()) };
        if claim.uid().is_none() {
            claims(client, claim).create(&post, claim).await.context("cannot create the claim")?;
            (messages.say)(&format!("created claim {}", name_of(claim)));
        }
        bound(client, claim).await.map(drop)
    }
}

/// The volume for a deleted claim: that of an interrupted attempt, the retained one, or a new one.
fn plan_name(claim: &PersistentVolumeClaim, saved: String, all: &[PersistentVolume]) -> String {
    if let Some(begun) = all.iter().find(|it| is_bound_to(it, claim) && blocked(it).is_some()) {
        return begun.name_any();
    }
    let is_retained = |volume: &PersistentVolume| {
        let spec = volume.spec.clone().unwrap_or_default();
        volume.metadata.deletion_timestamp.is_none()
            && spec.persistent_volume_reclaim_policy.as_deref() == Some("Retain")
            && spec.claim_ref.is_none_or(|it| {
                it.name == claim.metadata.name && it.namespace == claim.namespace()
            })
    };
    match all.iter().find(|volume| volume.name_any() == saved).is_none_or(is_retained) {
        true => saved,
        false => format!("pvc-{}", uuid::Uuid::new_v4()),
    }
}

fn new_claim(saved: &PersistentVolumeClaim) -> PersistentVolumeClaim {
    let mut spec = saved.spec.clone().unwrap_or_default();
    (spec.data_source, spec.data_source_ref) = (None, None);
    PersistentVolumeClaim { metadata: anew(&saved.metadata), spec: Some(spec), status: None }
}

/// Metadata without passing state, and without owners, whose absence would delete the object.
fn anew(saved: &ObjectMeta) -> ObjectMeta {
    let ObjectMeta { name, namespace, labels, mut annotations, .. } = saved.clone();
    for key in
        [BIND_COMPLETED, BOUND_BY_CONTROLLER, SELECTED_NODE, TRANSFER, COPIES, RESTORE_ON, HELD_BY]
    {
        annotations.get_or_insert_default().remove(key);
    }
    ObjectMeta { name, namespace, labels, annotations, ..ObjectMeta::default() }
}

async fn check_class(client: &Client, claim: &PersistentVolumeClaim) -> anyhow::Result<()> {
    let name = class_of_claim(claim).filter(|name| !name.is_empty()).context(FOREIGN)?;
    let class = Api::<StorageClass>::all(client.clone()).get(name).await?;
    ensure!(is_built_in(&class.provisioner), FOREIGN);
    Ok(())
}

/// Waits for the claim's volume.
async fn bound(client: &Client, claim: &PersistentVolumeClaim) -> anyhow::Result<String> {
    let (space, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
    let is_bound = |claim: &PersistentVolumeClaim| {
        claim.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"))
    };
    ensure!(
        wait(claims(client, claim), &name, REACTION, &is_bound).await,
        "the claim gets no volume; `skiffctl describe pvc {name} -n {space}` says why"
    );
    Ok(volume_of(&claims(client, claim).get(&name).await?).unwrap_or_default().to_owned())
}

fn claims(client: &Client, claim: &PersistentVolumeClaim) -> Api<PersistentVolumeClaim> {
    Api::namespaced(client.clone(), &claim.namespace().unwrap_or_default())
}
