//! Resolves the `volumeMounts` of a container to paths on the host.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, VolumeMount};

use super::lab_mounts::{self, MountPart};
use super::subpath::IfMissing;
use super::{NoMount, Prepared, Volumes, mounts, run_blocking, subpath};
use crate::env::{EnvError, expand, variable_value};
use crate::layout::Layout;
use crate::layout::lab_disk::LabDisk;
use crate::runtime::{Mount, Propagation};

/// Prepares the mounts of one container, and returns them in the order of the container's spec.
pub(crate) async fn container_mounts(
    container: &Container,
    volumes: &Volumes,
    env: &[(String, String)],
    pod_dir: &Path,
) -> Result<Vec<Mount>, NoMount> {
    let config_error = |message| NoMount { reason: "CreateContainerConfigError", message };
    let mut resolved_mounts: Vec<Mount> = Vec::new();
    let mut projections = BTreeMap::new();
    let lab_disk = LabDisk::of(&Layout::of(super::data_dir_of(pod_dir)));
    let mut inner_mounts = Vec::new();
    for (index, mount) in container.volume_mounts.iter().flatten().enumerate() {
        let volume = volumes.paths.get(&mount.name).ok_or_else(|| {
            config_error(format!(
                "cannot find volume \"{}\" to mount into container \"{}\"",
                mount.name, container.name
            ))
        })?;
        let sub_path = match (&mount.sub_path, &mount.sub_path_expr) {
            (Some(sub), _) if !sub.is_empty() => Some(sub.clone()),
            (_, Some(expression)) if !expression.is_empty() => {
                Some(expand_sub_path_expr(expression, env).map_err(|error| config_error(error.0))?)
            }
            _ => None,
        };
        let subject = if sub_path.is_some() { "subPath for volumeMount" } else { "volumeMount" };
        let bind_dir = bind_dir_of(pod_dir, &mount.name, &container.name);
        let target = normalize_mount_path(&mount.mount_path);
        // A projected volume, such as a ConfigMap or Secret, is read-only for containers. The agent
        // can still create directories in it.
        let is_projection =
            volume.read_only && !volume.of_image && volume.path.starts_with(pod_dir);
        if is_projection {
            projections
                .insert(target.clone(), volume.path.join(sub_path.as_deref().unwrap_or_default()));
        }
        let failure = |error| {
            let name = &mount.name;
            let container = &container.name;
            let failed = config_error(format!(
                "failed to prepare {subject} {name:?} of container {container:?}: {error}"
            ));
            // For an image volume, report the failure as `CreateContainerError`. An image's files
            // never change, so preparing the mount again would not help.
            let reason = if volume.of_image { "CreateContainerError" } else { failed.reason };
            NoMount { reason, ..failed }
        };

        // Only a directory of a lab's node can need more than one mount.
        let whole = MountPart::whole(volume, sub_path);
        let (first, inner_parts) = match &lab_disk {
            Some(disk) => lab_mounts::plan_parts(disk, whole),
            None => (whole, Vec::new()),
        };
        let bind_target = bind_dir.join(index.to_string());
        let resolved = prepare_mount(mount, &first, is_projection, bind_target).await;
        // The mount paths `/a` and `/a/` together pass validation, but Docker rejects them as
        // duplicates. So keep only the later mount.
        resolved_mounts.retain(|earlier| earlier.target != target);
        resolved_mounts.push(resolved.map_err(failure)?);

        for (number, part) in inner_parts.iter().enumerate() {
            let bind_target = bind_dir.join(format!("{index}-{number}"));
            let inner = prepare_mount(mount, part, false, bind_target).await.map_err(failure)?;
            inner_mounts.push((target.clone(), inner));
        }
        // The runtime cannot create the inner mount points if the container's mount is read-only.
        if let Some(disk) = lab_disk.as_ref().filter(|_| !inner_parts.is_empty()) {
            let parts = inner_parts.iter().chain([&first]);
            let of_node = parts.filter(|part| disk.path_in_pods(&part.location()).is_some());
            projections.extend(of_node.map(|part| (part.target_in(&target), part.location())));
        }
    }
    lab_mounts::add_unless_hidden(&mut resolved_mounts, inner_mounts);
    for NestedMount { root, sub, source } in find_nested_mounts(&resolved_mounts, &projections) {
        let failed = format!("cannot create the mount point {sub:?} in {root:?}");
        let create_mount_point = move || subpath::ensure_mount_point(&root, &sub, &source);
        run_blocking(create_mount_point)
            .await
            .map_err(|error| config_error(format!("{failed}: {error}")))?;
    }
    Ok(resolved_mounts)
}

/// Returns the directory for a container's bind mounts of one volume. Each bind mount there is named
/// after its index in the container's `volumeMounts`.
pub(super) fn bind_dir_of(pod_dir: &Path, volume: &str, container: &str) -> PathBuf {
    pod_dir.join("subpaths").join(volume).join(container)
}

/// Prepares one part of a `volumeMount`. `bind_target` is a free path for a bind mount.
async fn prepare_mount(
    mount: &VolumeMount,
    part: &MountPart,
    is_projection: bool,
    bind_target: PathBuf,
) -> std::io::Result<Mount> {
    let MountPart { volume, sub_path, .. } = part;
    let if_missing =
        if is_projection || !volume.read_only { IfMissing::Create } else { IfMissing::Fail };
    let is_recursive = is_recursive_read_only(mount);
    let source = if part.is_protected {
        bind_protected_part(part, bind_target).await?
    } else {
        prepare_mount_source(volume, sub_path.clone(), if_missing, is_recursive, bind_target)
            .await?
    };
    let requested_propagation = match mount.mount_propagation.as_deref() {
        Some("HostToContainer") => Propagation::HostToContainer,
        Some("Bidirectional") => Propagation::Bidirectional,
        _ => Propagation::Private,
    };
    Ok(Mount {
        source: source.to_string_lossy().into_owned(),
        target: part.target_in(&normalize_mount_path(&mount.mount_path)),
        read_only: volume.read_only || mount.read_only == Some(true),
        propagation: part.propagation(requested_propagation),
    })
}

/// Mounts files of a lab's computer read-only below `bind_target`, and returns the mount point. The
/// mounts inside them are left out, because Docker would keep such mounts writable. For example,
/// `/var/lib/docker` contains the root file system of every running container.
async fn bind_protected_part(part: &MountPart, bind_target: PathBuf) -> std::io::Result<PathBuf> {
    let root = part.volume.path.clone();
    let sub = part.sub_path.as_ref().map(PathBuf::from);
    // Keep the original path at the end, because it shows that a container collects Docker's logs.
    let bind_target: PathBuf = bind_target.iter().chain(part.location().iter().skip(1)).collect();
    run_blocking(move || {
        subpath::bind_without_inner_mounts(&root, sub.as_deref(), &bind_target)?;
        mounts::make_mounts_read_only(&bind_target)?;
        Ok(bind_target)
    })
    .await
}

/// Normalizes a path in a container, so that it is absolute and has no redundant slashes.
pub(crate) fn normalize_mount_path(path: &str) -> String {
    let path: PathBuf = Path::new("/").join(path).components().collect();
    path.to_string_lossy().into_owned()
}

/// A mount whose mount point is inside a projected volume.
struct NestedMount {
    /// The projected volume's directory on the host.
    root: PathBuf,
    /// The mount point, relative to `root`.
    sub: PathBuf,
    source: PathBuf,
}

/// Finds the mounts whose mount point is directly inside a projected volume. Such a volume is
/// read-only, so the runtime cannot create these mount points. `projections` maps the path of each
/// projected volume in the container to its directory on the host.
fn find_nested_mounts(
    mounts: &[Mount],
    projections: &BTreeMap<String, PathBuf>,
) -> Vec<NestedMount> {
    let as_nested_mount = |inner: &Mount| {
        let target = Path::new(&inner.target);
        let mounted_at = |dir: &Path| mounts.iter().find(|mount| Path::new(&mount.target) == dir);
        let outer = &target.ancestors().skip(1).find_map(mounted_at)?.target;
        let sub = target.strip_prefix(outer).ok()?.to_owned();
        let root = projections.get(outer)?.clone();
        Some(NestedMount { root, sub, source: PathBuf::from(&inner.source) })
    };
    mounts.iter().filter_map(as_nested_mount).collect()
}

/// Expands the variables in a `subPathExpr`. Fails if a variable is missing or empty. With an empty
/// value, the container would mount the parent directory, which contains the files of other pods.
fn expand_sub_path_expr(expression: &str, env: &[(String, String)]) -> Result<String, EnvError> {
    let missing = RefCell::new(None);
    let path = expand(expression, |name| {
        let value = variable_value(env, name);
        if value.as_ref().is_none_or(String::is_empty) {
            missing.replace(Some(name.to_owned()));
        }
        value
    });
    match missing.into_inner() {
        Some(name) => Err(EnvError(format!("missing value for {name:?}"))),
        None => Ok(path),
    }
}

/// Returns the host path that Docker mounts into the container. Usually this is the volume's path.
/// For a `subPath` or a recursively read-only mount, this function creates a bind mount at
/// `bind_target` and returns that path.
async fn prepare_mount_source(
    volume: &Prepared,
    sub: Option<String>,
    if_missing: IfMissing,
    is_recursively_read_only: bool,
    bind_target: PathBuf,
) -> std::io::Result<PathBuf> {
    if sub.is_none() && !is_recursively_read_only {
        return Ok(volume.path.clone());
    }
    let root = volume.path.clone();
    run_blocking(move || {
        match sub {
            Some(sub) => subpath::bind_sub_path(&root, Path::new(&sub), &bind_target, if_missing)?,
            None => subpath::bind_whole_volume(&root, &bind_target)?,
        }
        if is_recursively_read_only {
            mounts::make_mounts_read_only(&bind_target)?;
        }
        Ok(bind_target)
    })
    .await
}

/// Returns whether the mounts inside this mount must be read-only too. Docker supports such
/// recursively read-only mounts only since version 25.
pub(crate) fn is_recursive_read_only(mount: &VolumeMount) -> bool {
    mount.read_only == Some(true)
        && matches!(mount.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sub_path_variables_need_values() {
        let env = [("POD".to_owned(), "p".to_owned()), ("EMPTY".to_owned(), String::new())];
        let missing = |name: &str| Err(format!("missing value for {name:?}"));
        let cases = [
            ("logs/$(POD)", Ok("logs/p".to_owned())),
            ("$(POD)$(EMPTY)", missing("EMPTY")),
            ("$(NONE)/$(POD)", missing("NONE")),
            ("$$(NONE)", Ok("$(NONE)".to_owned())),
        ];
        for (expression, expected) in cases {
            assert_eq!(
                expand_sub_path_expr(expression, &env).map_err(|error| error.0),
                expected,
                "{expression}"
            );
        }
    }

    #[tokio::test]
    async fn projections_get_mount_points_that_survive_updates() {
        let dir = tempfile::tempdir().unwrap();
        let path_in_dir = |path: &str| dir.path().join(path);
        std::fs::create_dir(path_in_dir("conf")).unwrap();
        std::fs::create_dir(path_in_dir("data")).unwrap();
        std::fs::write(path_in_dir("file"), "").unwrap();
        let paths = ["conf", "data", "file"].map(|name| {
            (
                name.to_owned(),
                Prepared { path: path_in_dir(name), read_only: name == "conf", of_image: false },
            )
        });
        let volumes = Volumes { paths: paths.into(), ..Volumes::default() };
        let mounts = [
            ("data", "/app/a/b"),
            ("file", "/app"),
            ("conf", "app/"),
            ("file", "/app/f"),
            ("data", "/app/a/b/c"),
        ];
        let mounts =
            mounts.map(|(name, path)| serde_json::json!({"name": name, "mountPath": path}));
        let container = crate::pod::testing::from_json(
            serde_json::json!({"name": "c", "volumeMounts": mounts}),
        );
        let resolved_mounts =
            container_mounts(&container, &volumes, &[], dir.path()).await.unwrap();
        let targets: Vec<_> = resolved_mounts.iter().map(|mount| mount.target.as_str()).collect();
        assert_eq!(targets, ["/app/a/b", "/app", "/app/f", "/app/a/b/c"]);
        crate::volume::atomic::write_atomically(&path_in_dir("conf"), &BTreeMap::new(), None)
            .unwrap();
        assert!(path_in_dir("conf/a/b").is_dir() && path_in_dir("conf/f").is_file());
        assert!(!path_in_dir("conf/a/b/c").exists() && !path_in_dir("data/c").exists());
    }
}
