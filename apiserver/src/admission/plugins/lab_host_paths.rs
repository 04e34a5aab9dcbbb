//! Warns the user of a lab if a volume is a directory on the real disk of their computer.
//!
//! Kubernetes courses assume disposable machines, so their exercises let pods write to host paths
//! such as `/etc/foo`.

use std::path::Path;

use serde_json::Value;
use skiff_api::pod_security::template;
use skiff_api::untyped::items;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;
use crate::request::user::CONTROLLER_MANAGER;

/// In a lab, each node has a private copy of these directories. So a `hostPath` volume inside them
/// does not touch the computer's real files, and the user gets no warning about it. The directory
/// `/var/log` itself is also private.
const PER_NODE_DIRECTORIES: [&str; 3] =
    ["/var/lib/kubelet", "/var/log/pods", "/var/log/containers"];

pub(crate) struct LabHostPaths;

impl Plugin for LabHostPaths {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !request.is_write() || request.user.name == CONTROLLER_MANAGER {
            return Ok(());
        }
        let paths = |object| host_paths(&request.info.api_group, &request.info.resource, object);
        let old_paths = request.old.map(paths).unwrap_or_default();
        for (source, path) in
            paths(object).into_iter().filter(|host_path| !old_paths.contains(host_path))
        {
            request.recorder.warn(format!(
                "{source} {path:?} is on the real disk of the computer that runs this lab: all \
                 nodes share it, and changes remain after the lab is deleted; for temporary \
                 data use an emptyDir, or a PersistentVolumeClaim of the default StorageClass"
            ));
        }
        Ok(())
    }
}

/// Returns the paths on the real host that a pod, a workload or a PersistentVolume uses. Each item
/// is the volume's type (`hostPath` or `local`) and the path.
fn host_paths<'a>(group: &str, resource: &str, object: &'a Value) -> Vec<(&'static str, &'a str)> {
    let volumes = match template(group, resource, object) {
        Some(pod) => items(&pod["spec"]["volumes"]),
        None if (group, resource) == ("", "persistentvolumes") => {
            std::slice::from_ref(&object["spec"])
        }
        None => &[],
    };
    let paths = volumes.iter().filter_map(|volume| {
        ["hostPath", "local"]
            .into_iter()
            .find_map(|source| Some((source, volume[source]["path"].as_str()?)))
    });
    let is_per_node = |path: &Path| {
        path == Path::new("/var/log")
            || PER_NODE_DIRECTORIES.iter().any(|directory| path.starts_with(directory))
    };
    paths.filter(|(_, path)| !is_per_node(Path::new(path))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn paths_of_the_host_are_found_and_those_of_a_node_are_not() {
        let volumes = ["/etc/foo", "/var/log/", "/var/lib/kubelet/plugins"]
            .map(|path| json!({"hostPath": {"path": path}}));
        let pod = json!({"spec": {"volumes": volumes}});
        for (group, resource, object) in [
            ("apps", "deployments", json!({"spec": {"template": pod}})),
            ("", "persistentvolumes", json!({"spec": volumes[0]})),
            ("", "pods", pod),
        ] {
            assert_eq!(host_paths(group, resource, &object), [("hostPath", "/etc/foo")]);
            assert_eq!(host_paths("example.com", resource, &object), []);
        }
    }
}
