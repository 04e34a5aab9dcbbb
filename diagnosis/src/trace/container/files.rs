//! Explains errors about files, by comparing a path with the container's volume mounts.

use std::path::Path;

use super::TracedContainer;
use crate::names::is_typo;
use crate::object::{Mount, Source};
use crate::trace::advice::{Finding, join_as_truncated_list};
use crate::trace::correction::Correction;

/// The permission bit that lets every user read a file.
const READABLE_BY_OTHERS: i64 = 0o004;
/// The permission bit that lets every user run a file.
const EXECUTABLE_BY_OTHERS: i64 = 0o001;

impl TracedContainer<'_> {
    /// Explains why the file `path` does not exist, if one of the container's mounts is the cause.
    pub(super) fn explain_missing_file(&self, path: &str) -> Option<Finding> {
        self.find_misplaced_file(path)
            .or_else(|| self.explain_file_hidden_by_mount(path))
            .or_else(|| find_mistyped_mount_path(path, self.mounts_in_manifest()))
    }

    /// Finds a mounted file that the program would find at `path`, if only the file's name or its
    /// directory were different.
    pub(super) fn find_misplaced_file(&self, path: &str) -> Option<Finding> {
        self.find_file_with_similar_name(path).or_else(|| self.find_file_in_other_directory(path))
    }

    /// Returns advice for a missing file at `path`, which is inside none of the container's mounts.
    /// The result is empty if the container has no mounts.
    pub(super) fn path_outside_mounts_remedy(&self, path: &str) -> String {
        let mount_paths = self.mounts_in_manifest().map(|mount| mount.mount_path.as_str());
        let mount_paths = join_as_truncated_list(mount_paths, ", ");
        if mount_paths.is_empty() {
            return String::new();
        }
        format!(
            "If {path} should come from a volume, correct that path or the mountPath. The \
             container's volumes are mounted at {mount_paths}."
        )
    }

    /// Finds a mounted file that is in the directory of `path`, and has a similar name.
    fn find_file_with_similar_name(&self, path: &str) -> Option<Finding> {
        let (directory, name) = path.rsplit_once('/')?;
        let mount = self.mount_containing(path)?;
        if Path::new(&mount.mount_path) != Path::new(directory) {
            return None;
        }
        let files = self.files_in_volume(&mount.name);
        if files.contains(&name) {
            return None;
        }
        let correction = Correction::find_similar(name, files)?;
        Some(Finding::new(
            format!("Volume {} has no file {name}", mount.name),
            format!(
                "{}, or rename the key.",
                correction.advise("the file name that the container uses")
            ),
        ))
    }

    /// Finds a mounted file that has the name of `path`, but is in another directory.
    fn find_file_in_other_directory(&self, path: &str) -> Option<Finding> {
        let (directory, name) = path.rsplit_once('/')?;
        let provides_file = |mount: &&Mount| match mount.sub_path.as_str() {
            "" => self.files_in_volume(&mount.name).contains(&name),
            sub_path => sub_path == name,
        };
        let mount = self.mounts_in_manifest().find(provides_file)?;
        let Mount { name: volume, mount_path, sub_path, .. } = mount;
        let right_path = if sub_path.is_empty() { directory } else { path };
        if Path::new(mount_path) == Path::new(right_path) {
            return None;
        }

        // A whole volume would hide the files that the image has in that directory.
        let change = if sub_path.is_empty() {
            format!("Change the mountPath from {mount_path} to {path}, and add subPath: {name}")
        } else {
            format!("Change the mountPath from {mount_path} to {path}")
        };
        Some(Finding::new(
            format!("The file {name} is in volume {volume}, which is mounted at {mount_path}"),
            format!("{change}. Or let the program read the file where it is now."),
        ))
    }

    /// Explains a missing file whose path is inside a volume mount. The volume hides the files that
    /// the image has in that directory.
    fn explain_file_hidden_by_mount(&self, path: &str) -> Option<Finding> {
        let Mount { name, mount_path, .. } = self.mount_containing(path)?;
        let file = path.rsplit('/').next().unwrap_or_default();
        let other_files = Correction::find(file, self.files_in_volume(name))
            .map(|correction| format!(" {}.", correction.advise("the file name")));
        Some(Finding::new(
            format!(
                "A file is missing in volume {name}, which hides what the image has in \
                 {mount_path}"
            ),
            format!(
                "If the file belongs to the image, mount the volume at another path than \
                 {mount_path}, or mount single files with subPath. Otherwise, put the file into \
                 the volume.{}",
                other_files.unwrap_or_default()
            ),
        ))
    }

    /// Explains a "read-only file system" error. `path` is the path in the error, if it has one.
    pub(super) fn explain_read_only_error(&self, path: Option<&str>) -> Option<Finding> {
        let cause = "The container's log says \"read-only file system\"";
        let Some(mount) = path.and_then(|path| self.mount_containing(path)) else {
            return self.spec.security_context.read_only_root_filesystem.then(|| {
                Finding::new(
                    format!("{cause}, and the container has readOnlyRootFilesystem"),
                    self.writable_directory_remedy(path),
                )
            });
        };

        let Mount { name, mount_path, .. } = mount;
        let volume = self.find_volume(name)?;
        let claim = volume.persistent_volume_claim.as_ref();
        let remedy = if volume.config_map_and_secret_refs().next().is_some() {
            format!(
                "ConfigMaps and Secrets are always read-only. Mount an emptyDir at {mount_path} \
                 instead, and copy the files into it first."
            )
        } else if mount.read_only {
            format!("Change readOnly from true to false in the mount at {mount_path}.")
        } else if claim.is_some_and(|claim| claim.read_only) {
            format!("Change persistentVolumeClaim.readOnly from true to false in volume {name}.")
        } else {
            String::new()
        };
        Some(Finding::new(format!("{cause} about volume {name}"), remedy))
    }

    /// Returns advice for a container that may not write to `path` in its image.
    fn writable_directory_remedy(&self, path: Option<&str>) -> String {
        let Some(path) = path else {
            return "Mount an emptyDir volume at the path where the program writes.".into();
        };
        let writable_mounts = self
            .mounts_in_manifest()
            .filter(|mount| !mount.read_only && self.config_source_of(mount).is_none());
        match find_mistyped_mount_path(path, writable_mounts) {
            Some(finding) => finding.remedy,
            None => format!("Mount an emptyDir volume where the program writes {path}."),
        }
    }

    /// Returns advice for a container that may not run the file `path`. `user` is the container's
    /// `runAsUser`, if that is set and is not root.
    pub(super) fn execution_remedy(&self, path: &str, user: Option<i64>) -> String {
        let mount = self.mount_containing(path);
        if let Some(mount) = mount
            && let Some(source) = self.config_source_of(mount)
        {
            let change = match source.default_mode {
                Some(mode) if mode & EXECUTABLE_BY_OTHERS == 0 => format!("from 0{mode:o} to 0755"),
                _ => "to 0755".to_owned(),
            };
            return format!(
                "Make {path} executable: change the defaultMode of volume {} {change}. Or run the \
                 file with sh.",
                mount.name
            );
        }

        let place = mount.map_or("the image".into(), |mount| format!("volume {}", mount.name));
        let make_executable = format!("Make {path} executable in {place} (chmod +x)");
        match user {
            Some(user) => format!(
                "{make_executable}, and give user {user} access to the file and its directories. \
                 Or change runAsUser from {user} to the file's owner."
            ),
            None => format!("{make_executable}, or run it with its interpreter."),
        }
    }

    /// Returns advice for a container whose `user` may not access `path`. `path` is `None` if the
    /// error contains no path.
    pub(super) fn file_access_remedy(&self, path: Option<&str>, user: i64) -> String {
        let Some(mount) = path.and_then(|path| self.mount_containing(path)) else {
            return format!(
                "{} Otherwise, give user {user} access to the files in the image, or change \
                 runAsUser to their owner.",
                self.writable_directory_remedy(path)
            );
        };

        let name = &mount.name;
        let mode = self.config_source_of(mount).and_then(|source| source.default_mode);
        let group = self.pod.spec.security_context.fs_group;
        match (mode, group) {
            (Some(mode), None) if mode & READABLE_BY_OTHERS == 0 => format!(
                "The files of volume {name} belong to root, and have the defaultMode 0{mode:o}. \
                 Set the pod's securityContext.fsGroup to {user}, or change defaultMode to 0444."
            ),
            (_, None) => format!(
                "Give the container's user access to volume {name}: set the pod's \
                 securityContext.fsGroup to {user}. For a hostPath volume, use chown instead."
            ),
            (_, Some(group)) => format!(
                "fsGroup {group} does not give access to these files of volume {name}. Change \
                 runAsUser from {user} to their owner, or let an init container run chown {user}."
            ),
        }
    }

    /// Returns the reference to the ConfigMap or Secret that provides the files of `mount`.
    fn config_source_of(&self, mount: &Mount) -> Option<&Source> {
        let (_, source) = self.find_volume(&mount.name)?.config_map_and_secret_refs().next()?;
        Some(source)
    }

    /// Returns the container's volume mount that contains `path`. If mounts are nested, it returns
    /// the innermost mount.
    pub(super) fn mount_containing(&self, path: &str) -> Option<&Mount> {
        let mounts = self.spec.volume_mounts.iter();
        mounts
            .filter(|mount| Path::new(path).starts_with(&mount.mount_path))
            .max_by_key(|mount| mount.mount_path.len())
    }

    /// Returns the container's mounts, except the ServiceAccount's token, which the API server has
    /// added.
    pub(super) fn mounts_in_manifest(&self) -> impl Iterator<Item = &Mount> {
        self.spec.volume_mounts.iter().filter(|mount| !mount.name.starts_with("kube-api-access-"))
    }

    /// Returns the names of the files that ConfigMaps and Secrets put into the volume `name`.
    pub(super) fn files_in_volume(&self, name: &str) -> Vec<&str> {
        let mut files = Vec::new();
        let volume = self.find_volume(name).into_iter();
        for (kind, source) in volume.flat_map(|volume| volume.config_map_and_secret_refs()) {
            if !source.items.is_empty() {
                files.extend(source.items.iter().map(|item| item.path.as_str()));
            } else if let Some(object) = self.find_in_namespace(kind, &source.name) {
                files.extend(object.data_keys());
            }
        }
        files
    }
}

/// Finds one of the `mounts` whose whole path differs by a typo from `path`, or from one of the
/// directories of `path`. `path` must not be inside any mount.
fn find_mistyped_mount_path<'a>(
    path: &str,
    mounts: impl Iterator<Item = &'a Mount>,
) -> Option<Finding> {
    // A mount with a subPath usually provides a single file, so it cannot replace a directory.
    for mount in mounts.filter(|mount| mount.sub_path.is_empty()) {
        let Mount { name, mount_path, .. } = mount;
        let is_almost_mount_path = |directory: &&str| {
            directory.starts_with('/') && is_typo(directory, mount_path.trim_end_matches('/'), 1)
        };
        let mut directories = Path::new(path).ancestors().filter_map(Path::to_str);
        if let Some(directory) = directories.find(is_almost_mount_path) {
            return Some(Finding::new(
                format!("The container uses {directory}, but its volume is at {mount_path}"),
                format!(
                    "If volume {name} is meant for {directory}, change the mountPath from \
                     {mount_path} to {directory}."
                ),
            ));
        }
    }
    None
}
