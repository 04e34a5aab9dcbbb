//! Tests that change the encryption key of a store on disk.

use std::path::{Path, PathBuf};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use skiff_store::{BackupError, Draft, Key, Revision, Store, StoreConfig, Txn, Write};

const NAME: &str = "secret";
const VALUE: &str = "a value with a length that little else has";

async fn write_secret(store: &Store) {
    let draft = Draft { bytes: VALUE.into(), revision_at: None, encrypted: true };
    store.commit(Txn::default().write(Write::Put(Key::from(NAME), draft))).await.unwrap();
}

/// Returns the files under `path` that contain a value that `key` can decrypt. Old values that were
/// overwritten since count too.
fn files_decryptable_with(key: &[u8; 32], path: &Path) -> Vec<PathBuf> {
    if let Ok(files) = std::fs::read_dir(path) {
        return files.flat_map(|file| files_decryptable_with(key, &file.unwrap().path())).collect();
    }
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).unwrap());
    let bytes = std::fs::read(path).unwrap();
    let length = 12 + VALUE.len() + 16;
    let can_decrypt = memchr::memmem::find_iter(&bytes, &(length as u32).to_le_bytes())
        .filter_map(|offset| bytes.get(offset + 4..offset + 4 + length))
        .any(|candidate| {
            let nonce = Nonce::try_assume_unique_for_key(&candidate[..12]).unwrap();
            key.open_in_place(nonce, Aad::from(NAME), &mut candidate[12..].to_vec()).is_ok()
        });
    Vec::from_iter(can_decrypt.then(|| path.to_owned()))
}

#[tokio::test]
async fn a_former_key_opens_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let config = |key| StoreConfig::new(dir.path(), key);
    for round in 1..=4 {
        let old = [round; 32];
        let new = [round + 1; 32];
        let store = Store::open(config(old)).await.unwrap();
        write_secret(&store).await;
        store.use_key(&new).await.unwrap();
        write_secret(&store).await;
        store.close().await.unwrap();
        assert!(!files_decryptable_with(&old, dir.path()).is_empty());
        assert!(
            Store::open(config(new)).await.is_err(),
            "the store must not open with the new key alone"
        );

        let with_both_keys = StoreConfig { decryption_keys: vec![old], ..config(new) };
        let store = Store::open(with_both_keys).await.unwrap();
        // In odd rounds, write during the re-encryption. These writes stay in the log, so they must
        // be moved to the new log files.
        let writes = async {
            for _ in 0..round % 2 * 50 {
                write_secret(&store).await;
            }
        };
        tokio::join!(store.reencrypt(), writes).0.unwrap();
        assert_eq!(files_decryptable_with(&old, dir.path()), [] as [PathBuf; 0]);
        let written = store.snapshot().get(NAME);
        store.close().await.unwrap();

        assert!(Store::open(config(old)).await.is_err());
        if round > 2 {
            // Imitate a crash, so that the store starts from only its snapshot and its log.
            std::fs::remove_file(dir.path().join("log/CLOSED")).unwrap();
            std::fs::write(dir.path().join("state.busy"), "").unwrap();
        }
        let store = Store::open(config(new)).await.unwrap();
        assert_eq!(store.snapshot().get(NAME), written);
        store.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_backup_keeps_its_key_and_is_restored_under_the_current_one() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");
    let old = [1; 32];
    let new = [2; 32];
    let store = Store::open(StoreConfig::new(dir.path().join("first"), old)).await.unwrap();
    write_secret(&store).await;
    let backup = store.backup().await.unwrap();
    store.use_key(&new).await.unwrap();
    std::fs::write(&file, Vec::from_iter(backup.flat_map(Result::unwrap))).unwrap();

    let config = StoreConfig::new(dir.path().join("second"), new);
    let restore = |config: &StoreConfig| {
        skiff_store::restore(config, &file, Revision(0), &mut |_| Ok(Vec::new()))
    };
    assert!(matches!(restore(&config), Err(BackupError::Key)));
    restore(&StoreConfig { decryption_keys: vec![old], ..config.clone() }).unwrap();
    assert_eq!(Store::open(config).await.unwrap().snapshot().get(NAME).unwrap().value, VALUE);
}
