//! Tests that the agent finds every file that a release has stored in a volume or in a backup.
//! `tests/releases/` has the data.

use std::fs::{self, File};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::{Map, Value, json};
use skiff_api::volume::size_limit;
use skiff_test_needs::{ROOT, skipped};

use super::local::StoredVolume;
use super::{archive, remove_volumes_of_finished_pod};

#[tokio::test]
async fn the_files_of_every_release_open_and_restore() {
    if skipped(ROOT) {
        return;
    }
    let entries =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/releases").read_dir().unwrap();
    let mut archives = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
    archives.retain(|path| path.extension().is_some_and(|extension| extension == "xz"));
    assert!(archives.len() >= 6, "the releases are found: {archives:?}");
    for release in archives {
        check_release(&release).await;
    }
}

async fn check_release(release: &Path) {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    tar(dir, &["--numeric-owner", "-xpf", release.to_str().unwrap()]);
    let manifest = fs::read(dir.join("manifest.json")).unwrap();
    let manifest: Value = serde_json::from_slice(&manifest).unwrap();
    let name = manifest["volume"].as_str().unwrap();

    let volumes = manifest["objects"]["/api/v1/persistentvolumes"].as_array().unwrap();
    let volume = volumes.iter().find(|volume| volume["metadata"]["name"] == name).unwrap();
    let volume: PersistentVolume = serde_json::from_value(volume.clone()).unwrap();
    let stored = StoredVolume::from_object(&volume, &dir.join("node/volumes")).unwrap();
    let opened = stored.open_or_create(size_limit(&volume)).unwrap();
    assert_eq!(describe_files(&opened), manifest["files"], "the volume of {release:?}");

    if manifest["backupHasVolumes"] == true {
        let saved = tar(dir, &["-xOf", "backup", &format!("volumes/{name}.tar.gz")]);
        let restored = dir.join("restored");
        fs::create_dir(&restored).unwrap();
        let root = File::open(&restored).unwrap();
        archive::unpack(&mut saved.as_slice(), &root, &mut |_| Ok(())).unwrap();
        assert_eq!(describe_files(&restored), manifest["files"], "the backup of {release:?}");
    }

    for file in manifest["scratchFiles"].as_array().unwrap() {
        // The path is `pods/UID/volumes/scratch/result`.
        let file = dir.join("node").join(file.as_str().unwrap());
        remove_volumes_of_finished_pod(file.ancestors().nth(3).unwrap()).await.unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "42\n", "the emptyDir of {release:?}");
    }
}

/// Runs `tar` in `dir`, and returns its output.
fn tar(dir: &Path, arguments: &[&str]) -> Vec<u8> {
    let output = Command::new("tar").current_dir(dir).args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Describes the files below `root` in the form of a release's manifest.
fn describe_files(root: &Path) -> Value {
    let mut files = Map::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in directory.read_dir().unwrap() {
            let path = entry.unwrap().path();
            let metadata = path.symlink_metadata().unwrap();
            let content = if metadata.is_dir() {
                directories.push(path.clone());
                Vec::new()
            } else if metadata.is_symlink() {
                path.read_link().unwrap().into_os_string().into_vec()
            } else {
                fs::read(&path).unwrap()
            };
            let name = path.strip_prefix(root).unwrap().to_str().unwrap();
            let owner = [metadata.uid(), metadata.gid()];
            let file = json!({"mode": metadata.mode(), "owner": owner, "content": content});
            files.insert(name.to_owned(), file);
        }
    }
    Value::Object(files)
}
