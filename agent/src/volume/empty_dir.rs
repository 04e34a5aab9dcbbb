//! Creates `emptyDir` volumes on the disk, in memory or in huge pages.
//!
//! The directory appears with its final mode and group in one step, so an interrupted agent leaves
//! no incomplete directory. If the pod changes the mode or group later, these changes are kept.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use anyhow::{Context as _, anyhow};
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_api::pod::{memory_limit, parse_quantity, spec};

use super::mounts;

/// The storage medium of an `emptyDir` volume, with its size limit or page size.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Medium {
    /// The node's disk. The size limit is enforced by evicting the pod.
    Disk,
    Memory {
        size_bytes: Option<i64>,
    },
    /// Huge pages. The value is the size of one page in bytes.
    HugePages(i64),
}

/// Determines the storage medium of an `emptyDir` volume. The size of a volume in memory is limited
/// by its `sizeLimit`, by the pod's memory limit and by the node's allocatable memory.
pub(super) fn resolve_medium(
    pod: &Pod,
    source: &EmptyDirVolumeSource,
    allocatable: &BTreeMap<String, Quantity>,
) -> anyhow::Result<Medium> {
    let bytes = |quantity: Option<&Quantity>| {
        quantity.and_then(parse_quantity).map(|size| size.bytes()).filter(|size| *size > 0)
    };
    match source.medium.as_deref().unwrap_or_default() {
        "" => Ok(Medium::Disk),
        "Memory" => {
            let limits = [
                bytes(source.size_limit.as_ref()),
                memory_limit(pod),
                bytes(allocatable.get("memory")),
            ];
            Ok(Medium::Memory { size_bytes: limits.into_iter().flatten().min() })
        }
        other => match other.strip_prefix("HugePages") {
            Some("") => requested_huge_page_size(pod).map(Medium::HugePages),
            Some(page) => {
                let size = page.strip_prefix('-').map(|size| Quantity(size.into()));
                bytes(size.as_ref())
                    .map(Medium::HugePages)
                    .with_context(|| format!("unknown storage medium {other:?}"))
            }
            None => Err(anyhow!("unknown storage medium {other:?}")),
        },
    }
}

/// Returns the size in bytes of the huge pages that the pod's containers request. Fails unless they
/// request exactly one page size.
fn requested_huge_page_size(pod: &Pod) -> anyhow::Result<i64> {
    let spec = spec(pod);
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let requests =
        containers.filter_map(|container| container.resources.as_ref()?.requests.as_ref());
    let mut sizes: Vec<i64> = requests
        .flat_map(|requests| requests.keys())
        .filter_map(|name| parse_quantity(&Quantity(name.strip_prefix("hugepages-")?.into())))
        .map(|size| size.bytes())
        .collect();
    sizes.sort_unstable();
    sizes.dedup();
    match sizes[..] {
        [size] => Ok(size),
        [] => Err(anyhow!("medium HugePages needs a container that requests huge pages")),
        _ => Err(anyhow!("medium HugePages can't be used with requests of multiple page sizes")),
    }
}

/// Creates the volume's directory, and mounts the medium on it if necessary. If `group` is given,
/// the directory belongs to that group.
pub(super) fn ensure_empty_dir(dir: &Path, medium: &Medium, group: Option<u32>) -> io::Result<()> {
    mounts::ensure_dir_with_group(dir, mode_with_group_access(0o777, group), group)?;
    // Like `/tmp`, a directory in memory is writable for all users and has the sticky bit. With
    // that bit, users cannot remove each other's files.
    let options = |mode| {
        let mut options = format!("mode={mode:o}");
        if let Some(group) = group {
            options.push_str(&format!(",gid={group}"));
        }
        options
    };
    match medium {
        Medium::Disk => Ok(()),
        Medium::Memory { size_bytes } => {
            let mut options = options(mode_with_group_access(0o1777, group));
            if let Some(size) = size_bytes {
                options.push_str(&format!(",size={size}"));
            }
            mounts::ensure_tmpfs(dir, &options)
        }
        Medium::HugePages(page) => {
            let options =
                format!("{},pagesize={page}", options(mode_with_group_access(0o777, group)));
            mounts::ensure_mount(dir, "hugetlbfs", &options)
        }
    }
}

/// If there is a group, adds the group's permissions and the setgid bit to `mode`. With that bit,
/// new files inherit the directory's group.
fn mode_with_group_access(mode: u32, group: Option<u32>) -> u32 {
    if group.is_some() { mode | 0o2770 } else { mode }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn memory_volumes_are_limited_by_pod_and_node() {
        let allocatable = [("memory".to_owned(), Quantity("1Gi".into()))].into();
        let limited = json!({"limits": {"memory": "64Mi"}});
        let huge = json!({"requests": {"hugepages-2Mi": "4Mi"}});
        let memory = |size: i64| Ok(Medium::Memory { size_bytes: Some(size << 20) });
        let cases: [(Value, Vec<Value>, Result<Medium, ()>); 10] = [
            (json!({}), vec![json!({})], Ok(Medium::Disk)),
            (json!({"medium": "Memory"}), vec![json!({})], memory(1024)),
            (json!({"medium": "Memory", "sizeLimit": "10Mi"}), vec![json!({})], memory(10)),
            (json!({"medium": "Memory"}), vec![limited.clone(), limited.clone()], memory(128)),
            (json!({"medium": "Memory"}), vec![limited.clone(), json!({})], memory(1024)),
            (json!({"medium": "Memory", "sizeLimit": "2Gi"}), vec![limited], memory(64)),
            (json!({"medium": "HugePages"}), vec![huge], Ok(Medium::HugePages(2 << 20))),
            (json!({"medium": "HugePages"}), vec![json!({})], Err(())),
            (json!({"medium": "HugePages-1Gi"}), vec![json!({})], Ok(Medium::HugePages(1 << 30))),
            (json!({"medium": "Tape"}), vec![json!({})], Err(())),
        ];
        for (source, resources, expected) in cases {
            let containers: Vec<Value> = resources
                .iter()
                .map(|resources| json!({"name": "c", "resources": resources}))
                .collect();
            let pod = serde_json::from_value(json!({"spec": {"containers": containers}})).unwrap();
            let given = serde_json::from_value(source.clone()).unwrap();
            let resolved = resolve_medium(&pod, &given, &allocatable);
            assert_eq!(resolved.map_err(drop), expected, "{source} with {resources:?}");
        }
    }

    #[test]
    fn directories_are_created_atomically_and_never_changed() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("v");
        let group = nix::unistd::getegid().as_raw();
        // Simulate a temporary directory that an interrupted attempt has left behind.
        fs::create_dir(parent.path().join(".skiff-new-directory")).unwrap();
        ensure_empty_dir(&dir, &Medium::Disk, Some(group)).unwrap();
        let metadata = fs::metadata(&dir).unwrap();
        assert_eq!((metadata.permissions().mode() & 0o7777, metadata.gid()), (0o2777, group));
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 1);

        fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)).unwrap();
        ensure_empty_dir(&dir, &Medium::Disk, Some(group)).unwrap();
        assert_eq!(fs::metadata(&dir).unwrap().permissions().mode() & 0o7777, 0o700);
    }
}
