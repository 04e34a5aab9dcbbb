//! The node's name, kept in the data directory.
//!
//! Pods are bound to a node by name, and containers carry it in a label. A machine
//! whose host name changes therefore keeps its node name; under a new name the agent
//! would remove its own pods as leftovers.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use skiff_files::Access;

use crate::config::instance_of;
use crate::error::tolerate;
use crate::runtime::docker::Docker;
use crate::runtime::{Runtime, RuntimeError, labels};

/// The kept name for this data directory, or `None` for a new node.
pub async fn kept(data_dir: &Path, docker_socket: &Path) -> io::Result<Option<String>> {
    match read(data_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        name => return name,
    }
    // Early versions kept no name; the labels of their containers have it.
    if !data_dir.join("pods").exists() {
        return Ok(None);
    }
    on_containers(&Docker::new(docker_socket), data_dir).await.map_err(io::Error::other)
}

/// Stores the name for the next start.
pub fn keep(data_dir: &Path, name: &str) -> io::Result<()> {
    let file = file(data_dir);
    if std::fs::read_to_string(&file).is_ok_and(|kept| kept.trim() == name) {
        return Ok(());
    }
    if let Some(dir) = file.parent() {
        std::fs::create_dir_all(dir)?;
    }
    skiff_files::replace(&file, format!("{name}\n").as_bytes(), Access::Public)
}

/// The name in the file, unless that is empty.
pub fn read(data_dir: &Path) -> io::Result<Option<String>> {
    let name = std::fs::read_to_string(file(data_dir))?;
    Ok(Some(name.trim().to_owned()).filter(|name| !name.is_empty()))
}

/// Removes the kept name, once the old node's pods are gone.
pub(crate) fn forget(data_dir: &Path) -> io::Result<()> {
    tolerate(io::ErrorKind::NotFound, std::fs::remove_file(file(data_dir)))
}

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("agent").join("node-name")
}

/// The node name in the labels of this data directory's containers.
async fn on_containers(
    runtime: &dyn Runtime,
    data_dir: &Path,
) -> Result<Option<String>, RuntimeError> {
    let wanted = BTreeMap::from([(labels::INSTANCE.to_owned(), instance_of(data_dir))]);
    let found = runtime.list(&wanted).await?;
    let mut names = found.iter().map(|container| container.label(labels::NODE));
    Ok(names.find(|name| !name.is_empty()).map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::ContainerSpec;
    use crate::runtime::fake::FakeRuntime;

    #[tokio::test]
    async fn the_name_is_kept_until_teardown() {
        let dir = tempfile::tempdir().unwrap();
        let no_docker = Path::new("/nonexistent");
        assert_eq!(kept(dir.path(), no_docker).await.unwrap(), None);
        keep(dir.path(), "n1").unwrap();
        keep(dir.path(), "n1").unwrap();
        assert_eq!(kept(dir.path(), no_docker).await.unwrap().as_deref(), Some("n1"));
        forget(dir.path()).unwrap();
        forget(dir.path()).unwrap();
        assert_eq!(kept(dir.path(), no_docker).await.unwrap(), None);
    }

    #[tokio::test]
    async fn a_missing_name_is_read_from_containers() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = FakeRuntime::new();
        runtime.add_image("img:1");
        assert_eq!(on_containers(&runtime, dir.path()).await.unwrap(), None);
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
        assert_eq!(on_containers(&runtime, dir.path()).await.unwrap().as_deref(), Some("n1"));
    }
}
