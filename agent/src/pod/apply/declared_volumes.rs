//! Adds the mounts that keep an image's `VOLUME`s on the container's claims.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{Container as Spec, Pod};
use skiff_api::pod::{container_named, uid};

use super::super::container::name_of;
use super::super::context::Context;
use super::{Start, containers_of, create};
use crate::events::Severity;
use crate::runtime::{ContainerSpec, Mount, RuntimeError, labels};
use crate::volume::declared::{MountTable, claim_at, clean, is_claim};

const NOT_ON_CLAIM: &str = "VolumeNotOnClaim";

/// Prepares the directories on the claims, and returns the mounts that `spec` lacks.
pub(super) async fn mounts(
    ctx: &Context,
    pod: &Pod,
    wanted: &Spec,
    start: &Start,
    spec: &ContainerSpec,
) -> Result<Vec<Mount>> {
    let mut mounts = Vec::new();
    let Some(table) = MountTable::of(pod, wanted, &spec.mounts) else { return Ok(mounts) };
    let declared = ctx.runtime.declared_volumes(&spec.image).await?;
    let mut paths: Vec<_> = declared.iter().map(|path| clean(path)).collect();
    paths.retain(|path| table.is_below_claim(path));
    // Outer ones first: an inner directory would make its parent look used.
    paths.sort();
    paths.dedup();
    let fs_group =
        skiff_api::pod::spec(pod).security_context.as_ref().and_then(|context| context.fs_group);
    for (index, path) in paths.iter().enumerate() {
        let failed = || format!("cannot keep the image's VOLUME {path:?} on its claim");
        let Some(directory) = table.follow(path).await.with_context(failed)? else {
            let message = format!(
                "a symbolic link leads the image's VOLUME {path:?} off its claim, so files there \
                 are deleted with the container; replace the link by a directory"
            );
            ctx.recorder.pod(pod, Some(&start.name), Severity::Warning, NOT_ON_CLAIM, message);
            continue;
        };
        if directory.needs_files().await.with_context(failed)? {
            let source = first_files(ctx, pod, start, spec, path).await?;
            directory.fill(source, fs_group).await.with_context(failed)?;
        }
        let place = format!("subpaths/{}/{}/declared-{index}", directory.volume, start.name);
        let place = ctx.config.pod_dir(uid(pod)).join(place);
        mounts.push(directory.bind(&place, path).await.with_context(failed)?);
    }
    Ok(mounts)
}

/// Warns of adopted containers that have an anonymous volume below a claim. They keep running.
pub(super) async fn warn_of_adopted(ctx: &Context, pod: &Pod) {
    if !skiff_api::pod::spec(pod).volumes.iter().flatten().any(is_claim) {
        return;
    }
    for found in containers_of(ctx, pod).await.unwrap_or_default() {
        let name = found.label(labels::CONTAINER);
        let Some(wanted) = container_named(pod, name).filter(|_| found.is_running()) else {
            continue;
        };
        for (path, _) in ctx.runtime.anonymous_volumes(&found.id).await.unwrap_or_default() {
            if claim_at(pod, &wanted, &clean(&path)).is_some() {
                let message = format!(
                    "the files in {path:?} are in a volume of Docker, not on the claim; back them \
                     up, and restore them in a new pod"
                );
                ctx.recorder.pod(pod, Some(name), Severity::Warning, NOT_ON_CLAIM, message);
            }
        }
    }
}

/// The anonymous volume whose files a new directory at `path` gets.
async fn first_files(
    ctx: &Context,
    pod: &Pod,
    start: &Start,
    spec: &ContainerSpec,
    path: &Path,
) -> Result<PathBuf> {
    // A container of an older agent has its data in one. Of nested volumes, a copy would get a part.
    if let Some(attempt) = start.attempt.checked_sub(1) {
        let previous = name_of(&ctx.owner(pod), &start.name, attempt);
        let mut volumes = match ctx.runtime.anonymous_volumes(&previous).await {
            Err(RuntimeError::NotFound(_)) => Vec::new(),
            volumes => volumes?,
        };
        volumes.retain(|(target, _)| clean(target).starts_with(path));
        if let [(target, dir)] = volumes.as_slice()
            && clean(target) == path
        {
            return Ok(dir.clone());
        }
    }
    // Docker copies the image's files at the creation. This container never starts: the real one
    // has the same name and replaces it, as after an interrupted start.
    let id = create(ctx, spec, &start.shared).await?;
    let mut volumes = ctx.runtime.anonymous_volumes(&id).await?.into_iter();
    let found = volumes.find(|(target, _)| clean(target) == path);
    Ok(found.with_context(|| format!("Docker has made no volume for {path:?}"))?.1)
}
