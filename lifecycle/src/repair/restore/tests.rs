use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::json;
use skiff_apiserver::pki::revocation::Revocations;
use skiff_apiserver::pki::revocation::storage::RevocationFile;
use skiff_apiserver::write_of;
use skiff_store::{Draft, Key, Txn, Write};
use tempfile::TempDir;

use super::*;
use crate::disk::keys::{ClusterKeys, RaftGroup};

const TOKEN: &str = "/core/secrets/kube-system/bootstrap-token-abcdef";

/// Creates a data directory with keys, a store that contains one encrypted value, and a backup in
/// the file `backup`.
async fn data_dir_with_backup(secret: &'static str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    pki::encryption_key(dir.path()).unwrap();
    fs::write(dir.path().join("pki/ca.key"), secret).unwrap();
    let store = open_test_store(dir.path()).await;
    let draft = Draft { bytes: secret.into(), revision_at: None, encrypted: true };
    store.commit(Txn::default().write(Write::Put(Key::from("a"), draft))).await.unwrap();
    let file = Vec::from_iter(store.backup().await.unwrap().flat_map(|piece| piece.unwrap()));
    store.close().await.unwrap();
    fs::write(dir.path().join("backup"), file).unwrap();
    dir
}

async fn open_test_store(dir: &Path) -> skiff_store::Store {
    ClusterKeys::read(&pki::dir(dir))
        .unwrap()
        .unwrap()
        .open_store(&store_dir(dir), RaftGroup::Keep)
        .await
        .unwrap()
}

async fn assert_store_contains(dir: &Path, secret: &str) {
    let store = open_test_store(dir).await;
    assert_eq!(store.snapshot().get("a").unwrap().value, secret);
    store.close().await.unwrap();
}

async fn restore(
    file: &Path,
    data_dir: &Path,
    pki: Option<&Path>,
    replaces: bool,
) -> anyhow::Result<Outcome> {
    let mut restore = Restore::open(
        file,
        pki.map_or(KeySource::Own, KeySource::Pki),
        RestoredKeys::Original,
        data_dir,
    )
    .await?;
    restore.replaces = replaces;
    restore.run(Master { data_dir, is_running: false }).await
}

fn backup_and_keys(dir: &TempDir) -> [PathBuf; 2] {
    ["backup", "pki"].map(|name| dir.path().join(name))
}

#[tokio::test]
async fn a_refusal_changes_nothing() {
    let old = data_dir_with_backup("old").await;
    let other = data_dir_with_backup("other").await;
    let new = TempDir::new().unwrap();
    let [backup, keys] = backup_and_keys(&old);
    let [_, foreign] = backup_and_keys(&other);
    disk::remove_durably(&store_dir(other.path())).unwrap();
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
    let old = data_dir_with_backup("old").await;
    let [new, links] = [(); 2].map(|()| TempDir::new().unwrap());
    let [backup, keys] = backup_and_keys(&old);
    symlink(keys.join("sealing.key"), links.path().join("sealing.key")).unwrap();
    restore(&backup, new.path(), Some(links.path()), false).await.unwrap();
    let copy = new.path().join("pki/sealing.key").symlink_metadata().unwrap();
    assert_eq!(copy.permissions().mode() & 0o777, 0o600);
    assert_store_contains(new.path(), "old").await;
}

#[tokio::test]
async fn an_older_copy_of_the_keys_undoes_no_rotation() {
    let old = data_dir_with_backup("same").await;
    let rotated = data_dir_with_backup("same").await;
    let [backup, keys] = backup_and_keys(&old);
    let key = pki::encryption_key(rotated.path()).unwrap();
    restore(&backup, rotated.path(), Some(&keys), true).await.unwrap();
    assert_eq!(pki::encryption_key(rotated.path()).unwrap(), key);
    assert_store_contains(rotated.path(), "same").await;
}

#[tokio::test]
async fn a_replaced_state_comes_back_after_any_interruption_of_its_move() {
    let other = data_dir_with_backup("other").await;
    let [backup, keys] = backup_and_keys(&other);
    let files = ["FORMAT", "log", "snapshot"];
    for moved in 0..=files.len() {
        let data = data_dir_with_backup("own").await;
        let dir = data.path();
        let aside = former::move_store_to_former_dir(dir, false).unwrap().unwrap();
        for name in &files[moved..] {
            fs::rename(store_dir(&aside).join(name), store_dir(dir).join(name)).unwrap();
        }
        fs::write(dir.join(disk::RESTORING), aside.file_name().unwrap().as_encoded_bytes())
            .unwrap();

        restore(&backup, dir, Some(&keys), true).await.unwrap();
        assert_store_contains(dir, "other").await;
        restore(aside.strip_prefix(dir).unwrap(), dir, None, true).await.unwrap();
        assert_store_contains(dir, "own").await;
        assert_eq!(former::list(dir).len(), 2);
    }
}

/// Creates a data directory whose file `backup` contains a join token that was revoked after the
/// backup.
async fn cluster_with_revoked_token() -> TempDir {
    let dir = data_dir_with_backup("own").await;
    let store = open_test_store(dir.path()).await;
    let token = json!({"metadata": {"name": "bootstrap-token-abcdef", "uid": "1"}});
    store.commit(Txn::default().write(write_of(TOKEN, &token).unwrap())).await.unwrap();
    let file = Vec::from_iter(store.backup().await.unwrap().flat_map(|piece| piece.unwrap()));
    fs::write(dir.path().join("backup"), file).unwrap();

    let line = BASE64_STANDARD.encode("2020-01-01T00:00:00Z 1 abcdef token-deleted");
    let record = json!({"data": {"revocations": line}});
    let record = write_of("/core/secrets/kube-system/skiff-revocations", &record).unwrap();
    store.commit(Txn::default().write(record).write(Write::Delete(TOKEN.into()))).await.unwrap();
    store.close().await.unwrap();
    dir
}

/// Restores the backup in the data directory. Returns the output of the restore, and whether the
/// revoked token exists again.
async fn restore_and_check_token(dir: &Path) -> (String, bool) {
    let outcome = restore(&dir.join("backup"), dir, None, true).await.unwrap();
    let store = open_test_store(dir).await;
    let is_back = store.snapshot().get(TOKEN).is_some();
    store.close().await.unwrap();
    (format!("{outcome:?}"), is_back)
}

#[tokio::test]
async fn a_revocation_outlasts_an_interrupted_restore_and_a_second_one() {
    let dir = cluster_with_revoked_token().await;
    former::move_store_to_former_dir(dir.path(), false).unwrap();
    for _ in 0..2 {
        let (output, is_back) = restore_and_check_token(dir.path()).await;
        assert!(!is_back && output.contains("abcdef stays revoked"), "{output}");
        disk::remove_durably(&dir.path().join("former")).unwrap();
    }
}

#[tokio::test]
async fn after_a_damaged_store_the_valid_tokens_are_listed() {
    let dir = cluster_with_revoked_token().await;
    fs::write(dir.path().join("store/FORMAT"), "damaged").unwrap();
    let (output, is_back) = restore_and_check_token(dir.path()).await;
    assert!(is_back && output.contains("unreadable"), "{output}");
    assert!(output.contains("`skiff token delete abcdef"), "{output}");
}

#[tokio::test]
async fn the_masters_file_keeps_a_revocation_without_a_readable_store() {
    for uses_etcd in [false, true] {
        let dir = cluster_with_revoked_token().await;
        let dir = dir.path();
        let ca = pki::CertificateAuthority::generate(skiff_util::clock::now()).unwrap();
        fs::write(dir.join("pki/ca.crt"), &ca.certificate_pem).unwrap();
        fs::write(dir.join("pki/ca.key"), &ca.key_pem).unwrap();
        let ca = pki::CertificateAuthority::from_pem(&ca.certificate_pem, &ca.key_pem).unwrap();
        let line = BASE64_STANDARD.encode("2020-01-01T00:00:00Z 1 abcdef token-deleted");
        let list = serde_json::from_value(json!({"data": {"revocations": line}})).unwrap();
        RevocationFile::new(dir, &ca).add(&Revocations::from_list_secret(&list)).unwrap();
        if uses_etcd {
            disk::remove_durably(&store_dir(dir)).unwrap();
            fs::write(dir.join("store.json"), r#"{"backend": "etcd"}"#).unwrap();
        } else {
            fs::write(dir.join("store/FORMAT"), "damaged").unwrap();
        }
        let (output, is_back) = restore_and_check_token(dir).await;
        assert!(!is_back && output.contains("abcdef stays revoked"), "{output}");
    }
}

#[tokio::test]
async fn a_node_that_was_taken_down_keeps_its_name_if_the_backup_has_that_node() {
    let dir = data_dir_with_backup("own").await;
    let dir = dir.path();
    let store = open_test_store(dir).await;
    let node = write_of("/core/nodes/worker", &json!({})).unwrap();
    store.commit(Txn::default().write(node)).await.unwrap();
    let file = Vec::from_iter(store.backup().await.unwrap().flat_map(|piece| piece.unwrap()));
    store.close().await.unwrap();
    fs::write(dir.join("backup"), file).unwrap();

    let restore = Restore::open(&dir.join("backup"), KeySource::Own, RestoredKeys::Original, dir)
        .await
        .unwrap();
    fs::create_dir(dir.join("agent")).unwrap();
    for (last, expected) in [("worker", Some("worker")), ("trial", None)] {
        fs::write(dir.join("agent/last-node-name"), last).unwrap();
        assert_eq!(restore.existing_node_name_still_in_use(dir).unwrap().as_deref(), expected);
    }
}

#[tokio::test]
async fn a_store_on_another_disk_is_set_aside_there() {
    let data = data_dir_with_backup("own").await;
    let disk = TempDir::new_in("/dev/shm").unwrap();
    let dir = data.path();
    let [backup, _] = backup_and_keys(&data);
    former::copy_essential_store_files(&store_dir(dir), disk.path()).unwrap();
    disk::remove_durably(&store_dir(dir)).unwrap();
    symlink(&disk, store_dir(dir)).unwrap();
    restore(&backup, dir, None, true).await.unwrap();
    let aside = former::list(dir).pop().unwrap();
    assert!(store_dir(&aside).canonicalize().unwrap().starts_with(&disk));
    assert_store_contains(&aside, "own").await;
}

#[tokio::test]
async fn a_store_that_has_lost_only_its_keys_comes_back() {
    let data = data_dir_with_backup("own").await;
    let copy = TempDir::new().unwrap();
    let dir = data.path();
    let [backup, keys] = backup_and_keys(&data);
    fs::write(keys.join("sa.key"), "whole-----").unwrap();
    fs::rename(&keys, &copy).unwrap();
    restore(&backup, dir, Some(copy.path()), true).await.unwrap();
    restore(&former::list(dir)[0], dir, None, true).await.unwrap();
    assert_store_contains(dir, "own").await;

    fs::write(keys.join("sa.key"), "cut").unwrap();
    restore(&backup, dir, Some(copy.path()), true).await.unwrap();
    assert_eq!(fs::read(keys.join("sa.key")).unwrap(), b"whole-----");
}

#[tokio::test]
async fn the_recovery_key_of_a_replaced_cluster_is_not_offered() {
    let data = data_dir_with_backup("own").await;
    let dir = data.path();
    let offered_file = dir.join(TAKE_AWAY_FILE);
    let offered_key = RecoveryKey::create(&offered_file).unwrap();
    let other_key = RecoveryKey::create(&dir.join("other.key")).unwrap();
    let mut restore =
        Restore::open(&dir.join("backup"), KeySource::Own, RestoredKeys::Original, dir)
            .await
            .unwrap();
    for (name, backup_key, changes_cluster, is_offered) in [
        ("the offered key opens the backup", &offered_key, true, true),
        ("an older backup of the same cluster", &other_key, false, true),
        ("a backup of another cluster", &other_key, true, false),
    ] {
        restore.source.recovery_key = Some(backup_key.clone());
        restore.restore_recovery_key(dir, changes_cluster).unwrap();
        assert_eq!(offered_file.exists(), is_offered, "{name}");
    }
}

#[tokio::test]
async fn a_restore_does_not_make_its_key_the_users_choice() {
    let data = data_dir_with_backup("own").await;
    let dir = data.path();
    let key = RecoveryKey::create(&dir.join("given.key")).unwrap();
    let mut restore =
        Restore::open(&dir.join("backup"), KeySource::Own, RestoredKeys::Original, dir)
            .await
            .unwrap();
    restore.source.recovery_key = Some(key.clone());
    restore.restore_recovery_key(dir, true).unwrap();
    assert!(RecoveryKey::of_master(dir).unwrap().as_ref() == Some(&key));
    assert!(skiff_apiserver::recovery::is_automatic(dir));

    // A key that the user has set on this master stays the user's choice.
    key.save(dir).unwrap();
    restore.restore_recovery_key(dir, true).unwrap();
    assert!(!skiff_apiserver::recovery::is_automatic(dir));
}
