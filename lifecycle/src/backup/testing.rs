//! Writes backups with volumes for the tests of the module `backup`.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use skiff_api::volume::{HOME, PROVISIONED_BY, SHARED_PROVISIONER};
use skiff_store::{Draft, Store, Txn};

use crate::backup::archive::{Archive, OBJECTS_MEMBER, volume_member_name};

/// The time that each test backup records, in seconds since 1970.
pub(crate) const SAVED_AT_SECOND: u64 = 1_700_000_000;

/// The content of a test backup: the name and the compressed archive of each volume.
#[derive(Default)]
pub(crate) struct TestBackup {
    volumes: Vec<(String, Vec<u8>)>,
    /// Further API objects, each with its key in the store.
    objects: Vec<(String, Value)>,
}

impl TestBackup {
    /// Adds a volume that contains one file of the size `bytes`.
    pub(crate) fn with_volume(self, name: &str, bytes: usize) -> Self {
        let mut archive = GzEncoder::new(Vec::new(), Compression::none());
        archive.write_all(&build_tar(&[("table".to_owned(), vec![7; bytes])])).unwrap();
        self.with_raw_volume(name, &archive.finish().unwrap())
    }

    /// Adds a volume whose archive has exactly these bytes.
    pub(crate) fn with_raw_volume(mut self, name: &str, archive: &[u8]) -> Self {
        self.volumes.push((name.to_owned(), archive.to_vec()));
        self
    }

    /// Adds a pod in the namespace `shop` that writes to the `claims`. Each claim is bound to the
    /// volume of the same name, whether or not the backup has the files of that volume.
    pub(crate) fn with_pod(mut self, claims: &[&str]) -> Self {
        let mut volumes = Vec::new();
        let mut mounts = Vec::new();
        for name in claims {
            let metadata = json!({"namespace": "shop", "name": name});
            let claim = json!({"metadata": metadata, "spec": {"volumeName": name}});
            self.objects.push((format!("/core/persistentvolumeclaims/shop/{name}"), claim));
            self.objects.push(build_volume_object(name));
            volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
            mounts.push(json!({"name": name, "mountPath": format!("/{name}")}));
        }
        let pod = json!({
            "metadata": {"namespace": "shop", "name": "db"},
            "spec": {"containers": [{"name": "db", "volumeMounts": mounts}], "volumes": volumes},
        });
        self.objects.push(("/core/pods/shop/db".to_owned(), pod));
        self
    }

    /// Returns the bytes of a plain backup that contains one PersistentVolume object for each
    /// volume, and the further objects.
    pub(crate) async fn plain_backup(&self) -> Vec<u8> {
        let store = Store::memory().await.unwrap();
        let volumes = self.volumes.iter().map(|(name, _)| build_volume_object(name));
        let objects: BTreeMap<String, Value> = volumes.chain(self.objects.clone()).collect();
        for (key, object) in objects {
            let bytes = object.to_string().into();
            let draft = Draft { bytes, revision_at: None, encrypted: false };
            let key = key.as_str().into();
            store.commit(Txn::default().write(skiff_store::Write::Put(key, draft))).await.unwrap();
        }
        store.backup().await.unwrap().flat_map(Result::unwrap).collect()
    }

    pub(crate) async fn write(&self, path: &Path) {
        self.write_with_objects(path, self.plain_backup().await);
    }

    pub(crate) fn write_with_objects(&self, path: &Path, objects: Vec<u8>) {
        let mut members = Vec::new();
        for (name, archive) in &self.volumes {
            members.push((volume_member_name(name), archive.clone()));
        }
        members.push((OBJECTS_MEMBER.to_owned(), objects));
        std::fs::write(path, build_tar(&members)).unwrap();
    }
}

/// Returns the names of the volumes that have an archive in the backup at `path`.
pub(crate) fn volume_names(path: &Path) -> Vec<String> {
    Archive::open(path).unwrap().volumes.into_keys().collect()
}

/// Returns a PersistentVolume that Skiff stores, with its key in the store.
fn build_volume_object(name: &str) -> (String, Value) {
    let annotations = json!({PROVISIONED_BY: SHARED_PROVISIONER, HOME: "node"});
    let volume = json!({"metadata": {"name": name, "annotations": annotations}});
    (format!("/core/persistentvolumes/{name}"), volume)
}

fn build_tar(members: &[(String, Vec<u8>)]) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for (name, content) in members {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mtime(SAVED_AT_SECOND);
        tar.append_data(&mut header, name, content.as_slice()).unwrap();
    }
    tar.into_inner().unwrap()
}
