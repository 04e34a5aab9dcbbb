//! Adds the mounts that keep an image's `VOLUME`s on the container's claims.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{Container as Spec, Pod};
use skiff_api::pod::{container_named, uid};

use super::super::context::Context;
use super::{Start, containers_of, create};
use crate::events::Severity;
use crate::runtime::{Container, ContainerSpec, Mount, State, labels};
use crate::volume::declared::{
    Directory, MountTable, Source, claim_at, clean, is_storage, volume_at,
};

const NOT_ON_CLAIM: &str = "VolumeNotOnClaim";
const IMAGE_FILES_HIDDEN: &str = "ImageFilesHidden";
/// Errors of a claim that takes no files from root, such as some NFS exports.
const REFUSALS: [ErrorKind; 2] = [ErrorKind::ReadOnlyFilesystem, ErrorKind::PermissionDenied];

/// Prepares the directories on the claims, and returns the mounts that `spec` lacks.
pub(super) async fn mounts(
    ctx: &Context,
    pod: &Pod,
    wanted: &Spec,
    start: &Start,
    spec: &ContainerSpec,
    image_id: &str,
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
    let warn = |message: String| {
        ctx.recorder.pod(pod, Some(&start.name), Severity::Warning, NOT_ON_CLAIM, message);
    };
    for (index, path) in paths.iter().enumerate() {
        let failed = || format!("cannot keep the image's VOLUME {path:?} on its claim");
        let old = old_volumes(ctx, pod, wanted, path).await?;
        let mut directory = table.follow(path).await.with_context(failed)?;
        match &directory {
            None => warn(format!(
                "a symbolic link leads the image's VOLUME {path:?} off its claim, so files there \
                 are deleted with the container; replace the link by a directory"
            )),
            Some(new) if new.needs_files().await.with_context(failed)? => {
                // Docker's volume stays if the claim cannot take files, or if they are still in use.
                if new.is_read_only() || old.first().is_some_and(|(owner, _)| owner.is_running()) {
                    directory = None;
                } else {
                    let source = match old.first() {
                        Some((_, dir)) => dir.clone(),
                        None => image_files(ctx, start, spec, path).await?,
                    };
                    let image_id = old.is_empty().then(|| image_id.to_owned());
                    match new.fill(Source { dir: source.clone(), image_id }, fs_group).await {
                        Err(error) if REFUSALS.contains(&error.kind()) => directory = None,
                        filled if old.is_empty() => filled.with_context(failed)?,
                        filled => filled.with_context(|| {
                            format!("{}; save {source:?} before you delete the pod", failed())
                        })?,
                    }
                }
            }
            Some(used) => {
                // The comparison only leads to a warning, so the container starts without it too.
                let compared = warn_of_image_files(ctx, pod, start, spec, image_id, used, path);
                if let Err(error) = compared.await {
                    let error = format!("{error:#}");
                    tracing::warn!(error, ?path, "cannot compare an image's VOLUME with its claim");
                }
            }
        }
        for (_, dir) in old.iter().filter(|(owner, _)| owner.label(labels::CONTAINER) == start.name)
        {
            if let Some(directory) = &directory
                && directory.is_from(dir).await
            {
                continue;
            }
            warn(format!(
                "the claim may lack the previous container's files in {path:?}; copy them from \
                 {dir:?} on the node before the container restarts again or the pod is deleted"
            ));
        }
        let Some(directory) = directory else { continue };
        let place = format!("subpaths/{}/{}/declared-{index}", directory.volume, start.name);
        let place = ctx.config.pod_dir(uid(pod)).join(place);
        mounts.push(directory.bind(&place, path).await.with_context(failed)?);
    }
    Ok(mounts)
}

/// Records an Event if the claim's `directory` hides files that the image has at `path`.
async fn warn_of_image_files(
    ctx: &Context,
    pod: &Pod,
    start: &Start,
    spec: &ContainerSpec,
    image_id: &str,
    directory: &Directory,
    path: &Path,
) -> Result<()> {
    // Docker must copy the image's files for the comparison, so avoid it where it tells nothing new.
    if directory.is_from_image(image_id).await {
        return Ok(());
    }
    let is_restart = containers_of(ctx, pod).await?.iter().any(|container| {
        container.label(labels::CONTAINER) == start.name
            && container.image_id == image_id
            && container.state != State::Created
    });
    if is_restart {
        return Ok(());
    }

    let image_dir = image_files(ctx, start, spec, path).await?;
    let targets = spec.mounts.iter().map(|mount| clean(&mount.target));
    let mounted = targets.filter_map(|target| Some(target.strip_prefix(path).ok()?.to_owned()));
    let Some(file) = directory.find_hidden_file(image_dir, mounted.collect()).await? else {
        return Ok(());
    };
    let message = format!(
        "the container does not see its image's version of {file:?}, because the image's VOLUME \
         {path:?} is on the volume {volume:?}, which keeps the files that it already has; if that \
         directory holds data, no action is needed; if it holds program files, move them to a \
         path in the image that is not below the volume's mountPath",
        file = path.join(file),
        volume = directory.volume,
    );
    ctx.recorder.pod(pod, Some(&start.name), Severity::Warning, IMAGE_FILES_HIDDEN, message);
    Ok(())
}

/// Calls [`warn_of_hidden`] for adopted containers. They keep running.
pub(super) async fn warn_of_adopted(ctx: &Context, pod: &Pod) {
    if storage(pod).next().is_some() {
        let all = containers_of(ctx, pod).await.unwrap_or_default();
        for found in all.iter().filter(|found| found.is_running()) {
            warn_of_hidden(ctx, pod, found).await;
        }
    }
}

/// Warns of a container's anonymous volumes that hide a part of the pod's storage.
pub(super) async fn warn_of_hidden(ctx: &Context, pod: &Pod, found: &Container) {
    let name = found.label(labels::CONTAINER);
    let Some(wanted) = storage(pod).next().and_then(|_| container_named(pod, name)) else { return };
    let root = match found.state {
        State::Running { pid, .. } => Some(PathBuf::from(format!("/proc/{pid}/root"))),
        _ => None,
    };
    for (path, dir) in ctx.runtime.anonymous_volumes(&found.id).await.unwrap_or_default() {
        if let Some(volume) = volume_at(&wanted, root.as_deref(), &path).await
            && storage(pod).any(|one| *one == volume)
        {
            let message = format!(
                "the image's VOLUME {path:?} is not on the volume {volume:?} but in {dir:?} on the \
                 node, which is deleted with the container; back up its files, and add a \
                 volumeMount with a subPath at exactly {path:?}"
            );
            ctx.recorder.pod(pod, Some(name), Severity::Warning, NOT_ON_CLAIM, message);
        }
    }
}

fn storage(pod: &Pod) -> impl Iterator<Item = &String> {
    let volumes = skiff_api::pod::spec(pod).volumes.iter().flatten();
    volumes.filter(|one| is_storage(one)).map(|one| &one.name)
}

/// The containers that mount the same directory at `path` as `wanted`, the main ones first.
fn sharers<'a>(pod: &'a Pod, wanted: &Spec, path: &Path) -> Vec<&'a str> {
    let place = |container: &Spec| {
        let mount = claim_at(pod, container, path)?.clone();
        let is_read_only = mount.read_only == Some(true);
        Some((
            mount.name,
            clean(&mount.mount_path),
            mount.sub_path,
            mount.sub_path_expr,
            is_read_only,
        ))
    };
    let spec = skiff_api::pod::spec(pod);
    let all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    all.filter(|one| place(one) == place(wanted)).map(|one| one.name.as_str()).collect()
}

/// The anonymous volumes at `path` of the last attempts of [`sharers`], as an older agent left them.
async fn old_volumes(
    ctx: &Context,
    pod: &Pod,
    wanted: &Spec,
    path: &Path,
) -> Result<Vec<(Container, PathBuf)>> {
    let all = containers_of(ctx, pod).await?;
    let mut old = Vec::new();
    for name in sharers(pod, wanted, path) {
        let last = all
            .iter()
            .filter(|one| one.label(labels::CONTAINER) == name && one.state != State::Created)
            .max_by_key(|one| one.label(labels::ATTEMPT).parse::<u32>().ok());
        if let Some(last) = last {
            old.extend(anonymous_at(ctx, &last.id, path).await?.map(|dir| (last.clone(), dir)));
        }
    }
    Ok(old)
}

/// A new anonymous volume with the image's files at `path`.
async fn image_files(
    ctx: &Context,
    start: &Start,
    spec: &ContainerSpec,
    path: &Path,
) -> Result<PathBuf> {
    // Docker copies the image's files at the creation. This container never starts: the real one
    // has the same name and replaces it, as after an interrupted start.
    let id = create(ctx, spec, &start.shared).await?;
    anonymous_at(ctx, &id, path)
        .await?
        .with_context(|| format!("Docker has made no volume for {path:?}"))
}

async fn anonymous_at(ctx: &Context, id: &str, path: &Path) -> Result<Option<PathBuf>> {
    let mut volumes = ctx.runtime.anonymous_volumes(id).await?.into_iter();
    Ok(volumes.find(|(target, _)| clean(target) == path).map(|(_, dir)| dir))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn main_containers_with_the_same_directory_come_first() {
        let container = |name: &str, sub: &str| {
            let mount = json!({"name": "v", "mountPath": "/db", "subPath": sub});
            json!({"name": name, "volumeMounts": [mount]})
        };
        let pod = crate::pod::testing::pod(json!({
            "initContainers": [container("init", "a")],
            "containers": [{"name": "none"}, container("other", "b"), container("db", "a")],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "v"}}],
        }));
        let init = container_named(&pod, "init").unwrap();
        assert_eq!(sharers(&pod, &init, Path::new("/db/data")), ["db", "init"]);
    }
}
