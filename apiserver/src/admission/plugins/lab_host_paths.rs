//! Warns the user of a lab if a volume's host path is not where the user probably expects it.
//!
//! Each node of a lab has its own files at most paths (see [`LabPaths`]). So a pod that should read
//! a directory of the user's computer finds that directory empty, unless the lab shares it. But a
//! lab can also share all paths, and an exercise that writes to `/etc/foo` then changes the
//! computer.

use std::path::Path;

use serde_json::Value;
use skiff_api::pod_security::template;
use skiff_api::untyped::items;
use skiff_util::files::lab_paths::{LabPaths, Place};

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;
use crate::request::user::{CONTROLLER_MANAGER, MASTERS};

pub(crate) struct LabHostPaths;

/// The host path of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HostPath<'a> {
    /// The volume's type, which is `hostPath` or `local`.
    source: &'static str,
    path: &'a Path,
    /// Whether the volume needs the path to exist already.
    must_exist: bool,
}

impl Plugin for LabHostPaths {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !request.is_write() || request.user.name == CONTROLLER_MANAGER {
            return Ok(());
        }
        let paths = |object| host_paths(&request.info.api_group, &request.info.resource, object);
        let old_paths = request.old.map(paths).unwrap_or_default();
        let mut new_paths = paths(object);
        new_paths.retain(|path| !old_paths.contains(path));
        if new_paths.is_empty() {
            return Ok(());
        }
        let Some(lab) = LabPaths::of_this_process() else { return Ok(()) };
        for host_path in new_paths {
            if let Some(warning) = warning_for(&lab, host_path, request.user.in_group(MASTERS)) {
                request.recorder.warn(warning);
            }
        }
        Ok(())
    }
}

fn warning_for(lab: &LabPaths, host_path: HostPath<'_>, is_administrator: bool) -> Option<String> {
    let HostPath { source, path, must_exist } = host_path;
    if lab.shares_everything() {
        let is_real = path != Path::new("/var/log") && lab.place_of(path) == Place::Computer;
        return is_real.then(|| {
            format!(
                "{source} {path:?} is on the real disk of the computer that runs this lab: all \
                 nodes share it, and changes remain after the lab is deleted; in a new lab, each \
                 node has its own files"
            )
        });
    }
    // Only an administrator may learn from a warning which paths the computer has.
    let expects_real_files = must_exist || (is_administrator && path.exists());
    if !expects_real_files {
        return None;
    }
    Some(format!("{source}: {}", lab.explain_if_not_shared(path)?))
}

/// Returns the host paths that a pod, a workload or a PersistentVolume uses.
fn host_paths<'a>(group: &str, resource: &str, object: &'a Value) -> Vec<HostPath<'a>> {
    let volumes = match template(group, resource, object) {
        Some(pod) => items(&pod["spec"]["volumes"]),
        None if (group, resource) == ("", "persistentvolumes") => {
            std::slice::from_ref(&object["spec"])
        }
        None => &[],
    };
    let host_path = |volume: &'a Value, source| {
        let path = Path::new(volume[source]["path"].as_str()?);
        let kind = volume[source]["type"].as_str().unwrap_or_default();
        let must_exist = source == "local" || matches!(kind, "Directory" | "File");
        Some(HostPath { source, path, must_exist })
    };
    let of_volume = |volume| host_path(volume, "hostPath").or_else(|| host_path(volume, "local"));
    volumes.iter().filter_map(of_volume).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn host_paths_are_found_in_pods_workloads_and_volumes() {
        let volume = json!({"hostPath": {"path": "/etc/foo", "type": "Directory"}});
        let pod = json!({"spec": {"volumes": [volume, {"emptyDir": {}}]}});
        let expected = HostPath { source: "hostPath", path: "/etc/foo".as_ref(), must_exist: true };
        for (group, resource, object) in [
            ("apps", "deployments", json!({"spec": {"template": pod}})),
            ("", "persistentvolumes", json!({"spec": volume})),
            ("", "pods", pod),
        ] {
            assert_eq!(host_paths(group, resource, &object), [expected]);
            assert_eq!(host_paths("example.com", resource, &object), []);
        }
    }

    #[test]
    fn a_lab_that_shares_everything_gets_no_advice_that_hides_its_files() {
        let mut lab = LabPaths::new(Path::new("/lab"));
        lab.shared.push("/".into());
        let path = Path::new("/etc/foo");
        let host_path = HostPath { source: "hostPath", path, must_exist: false };
        let warning = warning_for(&lab, host_path, false).unwrap();
        assert!(warning.contains("real disk") && !warning.contains("--share"), "{warning}");
    }

    #[test]
    fn a_warning_names_the_flag_that_changes_the_path() {
        for (shared, path, must_exist, is_administrator, flag) in [
            ("/srv", "/etc/skiff-exercise", false, true, None),
            ("/srv", "/etc/skiff-exercise", true, false, Some("--share /etc/skiff-exercise")),
            ("/srv", "/etc", false, true, Some("--share /etc")),
            ("/srv", "/etc", false, false, None),
            ("/srv", "/srv/site", true, true, None),
            ("/srv", "/var/log", true, true, None),
            ("/srv", "/proc", true, true, None),
            ("/", "/var/lib/kubelet/plugins", true, true, None),
        ] {
            let mut lab = LabPaths::new(Path::new("/lab"));
            lab.shared.push(shared.into());
            let host_path = HostPath { source: "hostPath", path: path.as_ref(), must_exist };
            let warning = warning_for(&lab, host_path, is_administrator);
            let named_flag = warning.as_ref().and_then(|warning| warning.split('`').nth(1));
            assert_eq!(named_flag, flag, "{path} with {shared}");
        }
    }
}
