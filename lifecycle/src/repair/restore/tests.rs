use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;

use skiff_store::{Draft, Key, Txn, Write};
use tempfile::TempDir;

use super::*;
use crate::disk::keys::Keys;

/// A data directory with keys, a store with one secret, and the file `backup`.
async fn cluster(secret: &'static str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    pki::encryption_key(dir.path()).unwrap();
    fs::write(dir.path().join("pki/ca.key"), secret).unwrap();
    let store = open(dir.path()).await;
    let draft = Draft { bytes: secret.into(), revision_at: None, encrypted: true };
    store.commit(Txn::default().write(Write::Put(Key::from("a"), draft))).await.unwrap();
    let file = Vec::from_iter(store.backup().await.unwrap().flat_map(|piece| piece.unwrap()));
    store.close().await.unwrap();
    fs::write(dir.path().join("backup"), file).unwrap();
    dir
}

async fn open(dir: &Path) -> skiff_store::Store {
    Keys::read(&pki::dir(dir)).unwrap().unwrap().open(&store_dir(dir), false).await.unwrap()
}

async fn assert_holds(dir: &Path, secret: &str) {
    let store = open(dir).await;
    assert_eq!(store.snapshot().get("a").unwrap().value, secret);
    store.close().await.unwrap();
}

async fn restore(
    file: &Path,
    data_dir: &Path,
    pki: Option<&Path>,
    replaces: bool,
) -> anyhow::Result<Outcome> {
    let mut restore =
        Restore::open(file, pki.map_or(KeySource::Own, KeySource::Pki), data_dir).await?;
    restore.replaces = replaces;
    restore.run(Master { data_dir, is_running: false }).await
}

fn backup_and_keys(dir: &TempDir) -> [PathBuf; 2] {
    ["backup", "pki"].map(|name| dir.path().join(name))
}

#[tokio::test]
async fn a_refusal_changes_nothing() {
    let (old, other, new) = (cluster("old").await, cluster("other").await, TempDir::new().unwrap());
    let ([backup, keys], [_, foreign]) = (backup_and_keys(&old), backup_and_keys(&other));
    disk::remove(&store_dir(other.path())).unwrap();
    for (file, dir, pki, words) in [
        (Path::new("/nonexistent"), &new, None, "No such file"),
        (&keys.join("sealing.key"), &new, None, "not a backup of Skiff"),
        (&keys, &new, None, "without a store"),
        (&backup, &new, None, "--pki"),
        (&backup, &new, Some(new.path()), "holds no sealing.key"),
        (&backup, &new, Some(&foreign), "another sealing key"),
        (&backup, &old, None, "holds a store already"),
        (&backup, &other, Some(&keys), "exists already, with other keys"),
    ] {
        let error = format!("{:#}", restore(file, dir.path(), pki, false).await.unwrap_err());
        assert!(error.contains(words) && !error.contains('\n'), "{words}: {error}");
        assert_eq!(fs::read_dir(&new).unwrap().count() + former::list(dir.path()).len(), 0);
    }
}

#[tokio::test]
async fn keys_behind_links_are_copied() {
    let (old, [new, links]) = (cluster("old").await, [(); 2].map(|()| TempDir::new().unwrap()));
    let [backup, keys] = backup_and_keys(&old);
    symlink(keys.join("sealing.key"), links.path().join("sealing.key")).unwrap();
    restore(&backup, new.path(), Some(links.path()), false).await.unwrap();
    let copy = new.path().join("pki/sealing.key").symlink_metadata().unwrap();
    assert_eq!(copy.permissions().mode() & 0o777, 0o600);
    assert_holds(new.path(), "old").await;
}

#[tokio::test]
async fn an_older_copy_of_the_keys_undoes_no_rotation() {
    let (old, rotated) = (cluster("same").await, cluster("same").await);
    let ([backup, keys], key) =
        (backup_and_keys(&old), pki::encryption_key(rotated.path()).unwrap());
    restore(&backup, rotated.path(), Some(&keys), true).await.unwrap();
    assert_eq!(pki::encryption_key(rotated.path()).unwrap(), key);
    assert_holds(rotated.path(), "same").await;
}

#[tokio::test]
async fn a_replaced_state_comes_back_after_any_interruption_of_its_move() {
    let other = cluster("other").await;
    let [backup, keys] = backup_and_keys(&other);
    let files = ["FORMAT", "log", "snapshot"];
    for moved in 0..=files.len() {
        let own = cluster("own").await;
        let dir = own.path();
        let aside = former::set_aside(dir, false).unwrap().unwrap();
        for name in &files[moved..] {
            fs::rename(store_dir(&aside).join(name), store_dir(dir).join(name)).unwrap();
        }
        fs::write(dir.join(disk::RESTORING), aside.file_name().unwrap().as_encoded_bytes())
            .unwrap();

        restore(&backup, dir, Some(&keys), true).await.unwrap();
        assert_holds(dir, "other").await;
        restore(aside.strip_prefix(dir).unwrap(), dir, None, true).await.unwrap();
        assert_holds(dir, "own").await;
        assert_eq!(former::list(dir).len(), 2);
    }
}

#[tokio::test]
async fn a_store_on_another_disk_is_set_aside_there() {
    let (own, disk) = (cluster("own").await, TempDir::new_in("/dev/shm").unwrap());
    let (dir, [backup, _]) = (own.path(), backup_and_keys(&own));
    former::copy_store(&store_dir(dir), disk.path()).unwrap();
    disk::remove(&store_dir(dir)).unwrap();
    symlink(&disk, store_dir(dir)).unwrap();
    restore(&backup, dir, None, true).await.unwrap();
    let aside = former::list(dir).pop().unwrap();
    assert!(store_dir(&aside).canonicalize().unwrap().starts_with(&disk));
    assert_holds(&aside, "own").await;
}

#[tokio::test]
async fn a_store_that_has_lost_only_its_keys_comes_back() {
    let (own, copy) = (cluster("own").await, TempDir::new().unwrap());
    let (dir, [backup, keys]) = (own.path(), backup_and_keys(&own));
    fs::write(keys.join("sa.key"), "whole-----").unwrap();
    fs::rename(&keys, &copy).unwrap();
    restore(&backup, dir, Some(copy.path()), true).await.unwrap();
    restore(&former::list(dir)[0], dir, None, true).await.unwrap();
    assert_holds(dir, "own").await;

    fs::write(keys.join("sa.key"), "cut").unwrap();
    restore(&backup, dir, Some(copy.path()), true).await.unwrap();
    assert_eq!(fs::read(keys.join("sa.key")).unwrap(), b"whole-----");
}
