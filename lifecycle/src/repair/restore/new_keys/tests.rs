use std::fs;
use std::path::PathBuf;

use serde_json::json;
use skiff_apiserver::{recovery, write_of};
use skiff_store::Txn;
use tempfile::TempDir;

use super::*;
use crate::disk::keys::RaftGroup;
use crate::disk::{former, keys, store_dir};
use crate::repair::{KeySource, Master, Outcome, Restore, RestoredKeys};

const PASSWORD: &str = "/core/secrets/shop/password";
const ACCOUNT_TOKEN: &str = "/core/secrets/shop/ci";
const JOIN_TOKEN: &str = "/core/secrets/kube-system/bootstrap-token-abcdef";
const INGRESS_CA: &str = "/core/secrets/kube-system/skiff-ingress-ca";
const ROOT_CA: &str = "/core/configmaps/shop/kube-root-ca.crt";
const OWNED: &str = "/core/configmaps/shop/owned";
const CUSTOM: &str = "/example.com/databases/shop/orders";
const OPERATOR: &str = "/apps/deployments/shop/operator";
const WEB: &str = "/apps/deployments/shop/web";
const MESH_POD: &str = "/core/pods/kube-system/skiff-mesh-abcde";
const NODE: &str = "/core/nodes/worker";
const LOST_NODE: &str = "/core/nodes/lost";
const SYSTEM_NAMESPACE: &str = "/core/namespaces/kube-system";
const REQUEST: &str = "/certificates.k8s.io/certificatesigningrequests/thief";

/// Creates a master's data directory, and returns it with the path of a backup inside it.
async fn master_with_backup() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    keys::install_keys(&pki::dir(dir.path()), &NewKeys::generate().unwrap().files).unwrap();
    let store = open_store(dir.path()).await;
    let filled = json!({"annotations": {"kubernetes.io/service-account.uid": "1"}});
    let token_type = "kubernetes.io/service-account-token";
    let owners = json!([{"apiVersion": "v1", "kind": "Secret", "name": "password"}]);
    let custom = json!({
        "apiVersion": "example.com/v1beta1", "kind": "Database",
        "metadata": {"ownerReferences": owners}, "spec": {"size": 3},
    });
    let deployment = |account: &str| {
        let template = json!({"spec": {"serviceAccountName": account}});
        json!({"metadata": {"namespace": "shop", "generation": 1}, "spec": {"template": template}})
    };
    let subjects = json!([{"kind": "ServiceAccount", "name": "operator"}]);
    let binding = json!({"metadata": {"namespace": "shop"}, "subjects": subjects});
    let node = json!({
        "metadata": {"name": "worker", "annotations": {"skiff.dev/local-volumes": "/srv/n/volumes"}},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    });
    for (key, object) in [
        (CUSTOM, custom),
        (OPERATOR, deployment("operator")),
        (WEB, deployment("default")),
        ("/core/serviceaccounts/shop/operator", json!({})),
        ("/core/serviceaccounts/shop/default", json!({})),
        ("/rbac.authorization.k8s.io/rolebindings/shop/operator", binding),
        (MESH_POD, json!({"metadata": {"labels": {"app.kubernetes.io/name": "skiff-mesh"}}})),
        (PASSWORD, json!({"data": {"word": "YQ=="}})),
        (ACCOUNT_TOKEN, json!({"metadata": filled, "type": token_type, "data": {"token": "YQ=="}})),
        (JOIN_TOKEN, json!({})),
        (INGRESS_CA, json!({})),
        (ROOT_CA, json!({"metadata": {"name": "kube-root-ca.crt"}, "data": {"ca.crt": "old"}})),
        (OWNED, json!({"metadata": {"ownerReferences": owners}})),
        (NODE, node),
        (LOST_NODE, json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}})),
        (SYSTEM_NAMESPACE, json!({"metadata": {"name": "kube-system", "uid": "cluster-id"}})),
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
    keys.open_store(&store_dir(dir), RaftGroup::Keep).await.unwrap()
}

/// Restores with new keys, and returns the output and the restored data.
async fn restore(backup: &Path, data_dir: &Path, replaces: bool) -> (String, Snapshot) {
    let mut restore =
        Restore::open(backup, KeySource::Own, RestoredKeys::New, data_dir).await.unwrap();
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
    let refusal = Restore::open(&backup, KeySource::Own, RestoredKeys::Original, new.path())
        .await
        .err()
        .unwrap();
    assert!(refusal.to_string().contains("--new-keys"), "{refusal}");

    let (output, state) = restore(&backup, new.path(), false).await;
    assert!(output.contains("\n  shop/password\n"), "{output}");
    assert!(state.get(PASSWORD).is_none());
    let owned = read_object(&state, OWNED);
    assert!(owned.is_object() && owned["metadata"]["ownerReferences"][0].is_null(), "{owned}");
    let custom = read_object(&state, CUSTOM);
    assert!(custom["metadata"]["ownerReferences"][0].is_null(), "{custom}");
    assert_eq!(custom["apiVersion"], "example.com/v1beta1");
    assert_eq!(custom["spec"]["size"], 3);
    assert_eq!(read_object(&state, OPERATOR)["metadata"]["generation"], 1, "a Secret is lost");
    assert!(output.contains("rollout restart deployments/operator -n shop"), "{output}");
    assert!(output.contains(" --data-dir /srv/n\n"), "{output}");
    assert_eq!(read_object(&state, NODE)["status"]["conditions"][0]["status"], "Unknown");
    let reason = |key| read_object(&state, key)["status"]["conditions"][0]["reason"].clone();
    assert_eq!(reason(NODE), "ClusterHasNewKeys");
    assert!(reason(LOST_NODE).is_null());
    // The names of scheduled backups contain the cluster's id.
    assert_eq!(read_object(&state, SYSTEM_NAMESPACE)["metadata"]["uid"], "cluster-id");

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
        let operator = read_object(&state, OPERATOR);
        assert_eq!(operator["metadata"]["generation"], 2);
        assert!(operator["spec"]["template"]["metadata"]["annotations"].is_object());
        assert_eq!(read_object(&state, WEB)["metadata"]["generation"], 1);
        for key in [JOIN_TOKEN, INGRESS_CA, REQUEST, MESH_POD] {
            assert!(state.get(key).is_none(), "{key}");
        }
        let new_keys = ClusterKeys::read(&pki::dir(dir)).unwrap().unwrap();
        assert!(old_keys.files.iter().all(|(name, old)| new_keys.files[name] != *old));
        assert!(new_keys.others.is_empty() && !recovery_key::exists(dir));
        assert!(recovery_key::is_retired(dir, &old_recovery_key.id()).unwrap());
        let for_other_masters = state.get("/~store/retired-recovery-keys").unwrap();
        assert_eq!(for_other_masters.value, format!("{}\n", old_recovery_key.id()));
    }
    assert!(recovery_key::exists(&former::list(dir)[0]) && backup.exists());
}

#[tokio::test]
async fn a_node_that_was_locked_out_stays_deleted() {
    let (dir, _) = master_with_backup().await;
    let store = open_store(dir.path()).await;
    let saved = store.snapshot();
    store.close().await.unwrap();

    let mut changes = Changes::new(&saved, [(NODE.to_owned(), None)].into());
    objects::adapt_to_ca(&mut changes, "new", &[]);
    let writes = changes.into_writes().unwrap();
    assert!(writes.contains(&Write::Delete(NODE.into())));
}

#[test]
fn a_lab_rejoins_with_the_commands_of_labs() {
    let lab = LabLayout {
        dir: "/srv/lab".into(),
        master: "master-1".into(),
        url: "https://192.0.2.1:6443".into(),
        other_masters: vec!["master-2".into()],
        other_machines: vec!["master-2".into(), "node-1".into()],
    };
    let (token, _) = join::generate_token("00", Purpose::Master);
    let lines = rejoin::report_for_lab(&lab, &token);
    let commands = Vec::from_iter(lines.iter().filter(|line| line.starts_with("  ")));
    let expected = [
        " lab stop master-2 node-1 --dir /srv/lab".to_owned(),
        " lab start master-1 --dir /srv/lab".to_owned(),
        format!(" member rejoin {} --token {token} --data-dir /srv/lab/master-2", lab.url),
        " lab up --dir /srv/lab".to_owned(),
    ];
    assert_eq!(commands.len(), expected.len(), "{lines:?}");
    for (command, ending) in commands.into_iter().zip(&expected) {
        assert!(command.ends_with(ending.as_str()), "{command}");
    }
}

#[tokio::test]
async fn a_wrong_key_does_not_cost_the_secrets() {
    let (old, backup) = master_with_backup().await;
    let wrong = old.path().join("wrong.key");
    RecoveryKey::create(&wrong).unwrap();
    let opened =
        Restore::open(&backup, KeySource::RecoveryKey(&wrong), RestoredKeys::New, old.path());
    let refusal = opened.await.err().unwrap().to_string();
    assert!(refusal.contains("needs the recovery key"), "{refusal}");
}
