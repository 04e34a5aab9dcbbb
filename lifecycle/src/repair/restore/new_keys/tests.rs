use std::fs;
use std::path::PathBuf;

use serde_json::json;
use skiff_apiserver::{recovery, write_of};
use skiff_store::Txn;
use tempfile::TempDir;

use super::*;
use crate::disk::{former, keys, store_dir};
use crate::repair::{KeySource, Master, Outcome, Restore};

const PASSWORD: &str = "/core/secrets/shop/password";
const ACCOUNT_TOKEN: &str = "/core/secrets/shop/ci";
const JOIN_TOKEN: &str = "/core/secrets/kube-system/bootstrap-token-abcdef";
const INGRESS_CA: &str = "/core/secrets/kube-system/skiff-ingress-ca";
const ROOT_CA: &str = "/core/configmaps/shop/kube-root-ca.crt";
const OWNED: &str = "/core/configmaps/shop/owned";
const NODE: &str = "/core/nodes/worker";
const REQUEST: &str = "/certificates.k8s.io/certificatesigningrequests/thief";

/// Creates a master's data directory, and returns it with the path of a backup inside it.
async fn master_with_backup() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    keys::install_keys(&pki::dir(dir.path()), &NewKeys::generate().unwrap().files).unwrap();
    let store = open_store(dir.path()).await;
    let filled = json!({"annotations": {"kubernetes.io/service-account.uid": "1"}});
    let token_type = "kubernetes.io/service-account-token";
    let owners = json!([{"apiVersion": "v1", "kind": "Secret", "name": "password"}]);
    for (key, object) in [
        (PASSWORD, json!({"data": {"word": "YQ=="}})),
        (ACCOUNT_TOKEN, json!({"metadata": filled, "type": token_type, "data": {"token": "YQ=="}})),
        (JOIN_TOKEN, json!({})),
        (INGRESS_CA, json!({})),
        (ROOT_CA, json!({"metadata": {"name": "kube-root-ca.crt"}, "data": {"ca.crt": "old"}})),
        (OWNED, json!({"metadata": {"ownerReferences": owners}})),
        (NODE, json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}})),
        (REQUEST, json!({"spec": {"signerName": "kubernetes.io/kube-apiserver-client"}})),
    ] {
        store.commit(Txn::default().write(write_of(key, &object).unwrap())).await.unwrap();
    }
    recovery::attach(&store, dir.path(), recovery::Settings::default());
    let bytes = Vec::from_iter(store.backup().await.unwrap().flat_map(|piece| piece.unwrap()));
    store.close().await.unwrap();
    let backup = dir.path().join("backups/nightly");
    fs::create_dir(dir.path().join("backups")).unwrap();
    fs::write(&backup, bytes).unwrap();
    (dir, backup)
}

async fn open_store(dir: &Path) -> skiff_store::Store {
    let keys = ClusterKeys::read(&pki::dir(dir)).unwrap().unwrap();
    keys.open_store(&store_dir(dir), false).await.unwrap()
}

/// Restores with new keys, and returns the output and the restored data.
async fn restore(backup: &Path, data_dir: &Path, replaces: bool) -> (String, Snapshot) {
    let mut restore = Restore::open_with_new_keys(backup, KeySource::Own, data_dir).await.unwrap();
    restore.replaces = replaces;
    let outcome = restore.run(Master { data_dir, is_running: false }).await.unwrap();
    let Outcome::Done(lines) = outcome else { panic!("{outcome:?}") };
    let store = open_store(data_dir).await;
    let state = store.snapshot();
    store.close().await.unwrap();
    (lines.join("\n"), state)
}

fn read_object(state: &Snapshot, key: &str) -> Value {
    state.get(key).map_or(Value::Null, |entry| serde_json::from_slice(&entry.value).unwrap())
}

#[tokio::test]
async fn without_a_key_only_the_secrets_are_lost() {
    let (_old, backup) = master_with_backup().await;
    let new = TempDir::new().unwrap();
    let refusal = Restore::open(&backup, KeySource::Own, new.path()).await.err().unwrap();
    assert!(refusal.to_string().contains("--new-keys"), "{refusal}");

    let (output, state) = restore(&backup, new.path(), false).await;
    assert!(output.contains("\n  shop/password\n"), "{output}");
    assert!(state.get(PASSWORD).is_none());
    let owned = read_object(&state, OWNED);
    assert!(owned.is_object() && owned["metadata"]["ownerReferences"][0].is_null(), "{owned}");
    assert_eq!(read_object(&state, NODE)["status"]["conditions"][0]["status"], "Unknown");

    let ca = ClusterKeys::read(&pki::dir(new.path())).unwrap().unwrap();
    let ca = ca.certificate_authority().unwrap();
    assert_eq!(read_object(&state, ROOT_CA)["data"]["ca.crt"], ca.certificate_pem());
    let token = output.split_whitespace().find(|word| word.starts_with("skiff1.")).unwrap();
    assert!(token.contains(&pki::pin(ca.certificate())), "{token}");
    let secret = format!("/core/secrets/kube-system/bootstrap-token-{}", join::id_of(token));
    assert!(state.get(&secret).is_some());
}

#[tokio::test]
async fn with_the_key_the_secrets_stay_and_no_old_credential_does() {
    let (dir, backup) = master_with_backup().await;
    let dir = dir.path();
    let old_keys = ClusterKeys::read(&pki::dir(dir)).unwrap().unwrap();
    let old_recovery_key = RecoveryKey::of_master(dir).unwrap().unwrap();

    // The second restore finds the old keys only among the former states.
    for _ in 0..2 {
        let (_, state) = restore(&backup, dir, true).await;
        assert_eq!(read_object(&state, PASSWORD)["data"]["word"], "YQ==");
        let token_secret = read_object(&state, ACCOUNT_TOKEN);
        assert!(token_secret.is_object() && token_secret["data"]["token"].is_null());
        for key in [JOIN_TOKEN, INGRESS_CA, REQUEST] {
            assert!(state.get(key).is_none(), "{key}");
        }
        let new_keys = ClusterKeys::read(&pki::dir(dir)).unwrap().unwrap();
        assert!(old_keys.files.iter().all(|(name, old)| new_keys.files[name] != *old));
        assert!(new_keys.others.is_empty() && !recovery_key::exists(dir));
        assert!(recovery_key::is_retired(dir, &old_recovery_key.id()).unwrap());
    }
    assert!(recovery_key::exists(&former::list(dir)[0]) && backup.exists());
}

#[tokio::test]
async fn a_wrong_key_does_not_cost_the_secrets() {
    let (old, backup) = master_with_backup().await;
    let wrong = old.path().join("wrong.key");
    RecoveryKey::create(&wrong).unwrap();
    let opened = Restore::open_with_new_keys(&backup, KeySource::RecoveryKey(&wrong), old.path());
    let refusal = opened.await.err().unwrap().to_string();
    assert!(refusal.contains("needs the recovery key"), "{refusal}");
}
