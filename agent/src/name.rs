//! Stores the node's name in the data directory.
//!
//! Pods are bound to a node by its name, and containers have the name in a label. Under a new name,
//! the agent would remove its own pods as leftovers. Therefore a machine keeps its node name even
//! if its host name changes.
//!
//! A teardown removes the pods, so the user may then give the node another name. But volumes also
//! belong to a node by its name, so the last name remains the default.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use skiff_util::files::Access;

use crate::error::ignore_error_kind;
use crate::instance::instance_of;
use crate::runtime::docker::Docker;
use crate::runtime::{Runtime, RuntimeError, labels};

/// Returns the node name that is stored for this data directory. Returns `None` for a new node and
/// after a teardown.
pub async fn kept(data_dir: &Path, docker_socket: &Path) -> io::Result<Option<String>> {
    match read(data_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        name => return name,
    }
    // An early version of Skiff did not store the node's name in a file. For a data directory of
    // that version, read the node's name from the labels of its containers.
    if !data_dir.join("pods").exists() {
        return Ok(None);
    }
    name_from_container_labels(&Docker::new(docker_socket), data_dir)
        .await
        .map_err(io::Error::other)
}

/// Stores the node's name in the data directory, so that the next start uses the same name.
pub fn keep(data_dir: &Path, name: &str) -> io::Result<()> {
    let file = name_file(data_dir);
    if std::fs::read_to_string(&file).is_ok_and(|stored| stored.trim() == name) {
        return Ok(());
    }
    if let Some(dir) = file.parent() {
        std::fs::create_dir_all(dir)?;
    }
    skiff_util::files::replace(&file, format!("{name}\n").as_bytes(), Access::Public)?;
    ignore_error_kind(
        io::ErrorKind::NotFound,
        std::fs::remove_file(previous_node_name_file(data_dir)),
    )
}

/// Reads the stored node name. Returns `None` if the name file is empty.
pub fn read(data_dir: &Path) -> io::Result<Option<String>> {
    read_node_name_file(&name_file(data_dir))
}

/// Returns the name that the node had before `skiff down` removed its pods. The next start uses
/// this name, unless the user gives another name.
pub fn last(data_dir: &Path) -> io::Result<Option<String>> {
    match read_node_name_file(&previous_node_name_file(data_dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        name => name,
    }
}

/// Lets the node take another name after its pods have been removed. The old name is remembered
/// (see [`last`]), and the next start uses it if the user gives no other name.
pub(crate) fn allow_new_node_name(data_dir: &Path) -> io::Result<()> {
    ignore_error_kind(
        io::ErrorKind::NotFound,
        skiff_util::files::rename(&name_file(data_dir), &previous_node_name_file(data_dir)),
    )
}

fn read_node_name_file(file: &Path) -> io::Result<Option<String>> {
    let name = std::fs::read_to_string(file)?;
    Ok(Some(name.trim().to_owned()).filter(|name| !name.is_empty()))
}

fn name_file(data_dir: &Path) -> PathBuf {
    data_dir.join("agent").join("node-name")
}

fn previous_node_name_file(data_dir: &Path) -> PathBuf {
    data_dir.join("agent").join("last-node-name")
}

/// Returns the node name from the labels of this data directory's containers.
async fn name_from_container_labels(
    runtime: &dyn Runtime,
    data_dir: &Path,
) -> Result<Option<String>, RuntimeError> {
    let selector = BTreeMap::from([(labels::INSTANCE.to_owned(), instance_of(data_dir))]);
    let containers = runtime.list(&selector).await?;
    let mut names = containers.iter().map(|container| container.label(labels::NODE));
    Ok(names.find(|name| !name.is_empty()).map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::ContainerSpec;
    use crate::runtime::fake::FakeRuntime;

    #[tokio::test]
    async fn a_teardown_makes_the_kept_name_the_last_one() {
        let dir = tempfile::tempdir().unwrap();
        let no_docker = Path::new("/nonexistent");
        assert_eq!(kept(dir.path(), no_docker).await.unwrap(), None);
        keep(dir.path(), "n1").unwrap();
        keep(dir.path(), "n1").unwrap();
        assert_eq!(kept(dir.path(), no_docker).await.unwrap().as_deref(), Some("n1"));
        allow_new_node_name(dir.path()).unwrap();
        allow_new_node_name(dir.path()).unwrap();
        assert_eq!(kept(dir.path(), no_docker).await.unwrap(), None);
        assert_eq!(last(dir.path()).unwrap().as_deref(), Some("n1"));
        keep(dir.path(), "n2").unwrap();
        assert_eq!(last(dir.path()).unwrap(), None);
    }

    #[tokio::test]
    async fn a_missing_name_is_read_from_containers() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = FakeRuntime::new();
        runtime.add_image("img:1");
        assert_eq!(name_from_container_labels(&runtime, dir.path()).await.unwrap(), None);
        for (instance, node) in [("other".to_owned(), "n9"), (instance_of(dir.path()), "n1")] {
            let labels = labels::of_node(&instance, node);
            let spec = ContainerSpec {
                name: node.into(),
                image: "img:1".into(),
                labels,
                ..ContainerSpec::default()
            };
            runtime.create(&spec).await.unwrap();
        }
        assert_eq!(
            name_from_container_labels(&runtime, dir.path()).await.unwrap().as_deref(),
            Some("n1")
        );
    }
}
