use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;
use skiff_apiserver::pki::revocation::{self as stored, Revocations, Target};
use skiff_apiserver::write_of;
use skiff_store::{Snapshot, Store, Txn, Write};

use super::*;

const ACCOUNT: &str = "/core/serviceaccounts/skiff-users/ann";
const NAMESPACE: &str = "/core/namespaces/ann";
const TOKEN: &str = "/core/secrets/kube-system/bootstrap-token-abcdef";
const OWN_ROLE: &str = "/rbac.authorization.k8s.io/rolebindings/ann/skiff-user";
const PASSED_ON: &str = "/rbac.authorization.k8s.io/rolebindings/ann/friends";
const TUTORS: &str = "/rbac.authorization.k8s.io/clusterrolebindings/tutors";

/// A test cluster with the user `ann`, whose account has the UID `1`, and the join token `abcdef`,
/// whose UID is `t1`.
struct TestCluster(Store);

impl TestCluster {
    async fn new() -> Self {
        let cluster = Self(Store::memory().await.unwrap());
        cluster.create(NAMESPACE, "n1", json!({"metadata": {"labels": {USER_LABEL: "ann"}}})).await;
        cluster.create(ACCOUNT, "1", json!({})).await;
        cluster.create(TOKEN, "t1", json!({})).await;
        let ann = json!({"kind": "ServiceAccount", "namespace": ACCOUNTS, "name": "ann"});
        let spare = json!({"kind": "ServiceAccount", "name": "spare"});
        let tutors = json!([
            ann,
            {"kind": "User", "name": "system:serviceaccount:skiff-users:ann"},
            {"kind": "User", "name": "system:serviceaccount:ann:spare"},
            {"kind": "Group", "name": "system:serviceaccounts:ann"},
            {"kind": "Group", "name": "system:serviceaccounts:anna"},
            {"kind": "User", "name": "ann"},
        ]);
        cluster.create(OWN_ROLE, "b1", json!({"subjects": [ann]})).await;
        cluster.create(PASSED_ON, "b2", json!({"subjects": [spare]})).await;
        cluster.create(TUTORS, "b3", json!({"subjects": tutors})).await;
        cluster
    }

    async fn create(&self, key: &str, uid: &str, mut object: Value) {
        let (_, _, namespace, name) = skiff_apiserver::object_keys::split(key).unwrap();
        let created = "2020-01-01T00:00:00Z";
        let metadata = [
            ("name", name),
            ("namespace", namespace),
            ("uid", uid),
            ("creationTimestamp", created),
        ];
        for (field, value) in metadata {
            object.put(&["metadata", field], value);
        }
        self.commit(vec![write_of(key, &object).unwrap()]).await;
    }

    async fn commit(&self, writes: Vec<Write>) {
        self.0.commit(Txn { writes, ..Txn::default() }).await.unwrap();
    }

    /// Records a revocation and deletes the account or token, as `skiff user` and `skiff token` do.
    async fn revoke(&self, action: Action) {
        let (key, name) =
            if action == Action::DeleteToken { (TOKEN, "abcdef") } else { (ACCOUNT, "ann") };
        let revocation = Revocation::new(action, name, self.uid(key));
        self.commit(vec![write_of_secret(&revocation.to_stored()), Write::Delete(key.into())])
            .await;
    }

    fn backup(&self) -> Snapshot {
        self.0.snapshot()
    }

    /// Replaces this cluster's state with a backup, and returns the plan that was applied.
    async fn restore(&mut self, backup: &Snapshot) -> Plan {
        self.restore_knowing(backup, &Later::from_state(self.backup())).await
    }

    async fn restore_knowing(&mut self, backup: &Snapshot, later: &Later) -> Plan {
        let plan = Plan::new(backup, later);
        self.0 = Store::memory().await.unwrap();
        let copies = backup.range(&skiff_store::KeyRange::all()).map(|entry| {
            write_of(&entry.key, &serde_json::from_slice(&entry.value).unwrap()).unwrap()
        });
        self.commit(copies.collect()).await;
        self.commit(plan.writes().unwrap()).await;
        plan
    }

    fn get(&self, key: &str) -> Option<Value> {
        Some(serde_json::from_slice(&self.0.snapshot().get(key)?.value).unwrap())
    }

    fn uid(&self, key: &str) -> Option<String> {
        Some(skiff_api::meta::uid(&self.get(key)?).to_owned())
    }

    /// Returns the number of subjects in each of the three test bindings.
    fn subject_counts(&self) -> [usize; 3] {
        let count = |key| skiff_api::untyped::items(&self.get(key).unwrap()["subjects"]).len();
        [OWN_ROLE, PASSED_ON, TUTORS].map(count)
    }
}

fn write_of_secret(revocation: &stored::Revocation) -> Write {
    let key = format!("/core/secrets/kube-system/{}", revocation.secret_name());
    write_of(&key, &revocation.to_secret()).unwrap()
}

#[tokio::test]
async fn each_revocation_outlasts_several_restores() {
    for (action, key, subjects) in [
        (Action::RevokeKubeconfigs, ACCOUNT, [1, 1, 6]),
        (Action::RemoveUser, ACCOUNT, [0, 0, 2]),
        (Action::PurgeUser, ACCOUNT, [0, 0, 2]),
        (Action::DeleteToken, TOKEN, [1, 1, 6]),
    ] {
        let mut cluster = TestCluster::new().await;
        let backup = cluster.backup();
        cluster.revoke(action).await;
        for _ in 0..2 {
            let plan = cluster.restore(&backup).await;
            let remaining = [ACCOUNT, TOKEN].map(|other| cluster.get(other).is_some());
            assert_eq!(remaining, [key != ACCOUNT, key != TOKEN], "{action:?}");
            assert_eq!(cluster.subject_counts(), subjects, "{action:?}");
            assert!(plan.report_revoked(Path::new("/d"))[0].contains("stays revoked"));
            assert_eq!(plan.report_credentials_valid_again(Path::new("/d")), [""; 0]);
        }
    }
}

#[tokio::test]
async fn deleted_objects_come_back_and_are_listed() {
    let mut cluster = TestCluster::new().await;
    let backup = cluster.backup();
    cluster.commit([ACCOUNT, NAMESPACE].map(|key| Write::Delete(key.into())).into()).await;
    let plan = cluster.restore(&backup).await;
    assert_eq!(plan.writes().unwrap(), []);
    let report = plan.report_credentials_valid_again(Path::new("/d")).join("\n");
    assert!(report.contains("`skiff user remove ann --data-dir /d`") && !report.contains("abcdef"));
}

#[tokio::test]
async fn a_removal_also_ends_an_account_that_was_deleted_before() {
    let mut cluster = TestCluster::new().await;
    let backup = cluster.backup();
    cluster.commit(vec![Write::Delete(ACCOUNT.into())]).await;
    cluster.revoke(Action::RemoveUser).await;
    cluster.restore(&backup).await;
    assert_eq!(cluster.uid(ACCOUNT), None);
}

#[tokio::test]
async fn access_that_was_granted_again_is_kept() {
    let mut cluster = TestCluster::new().await;
    let old_backup = cluster.backup();
    cluster.revoke(Action::RemoveUser).await;
    cluster.revoke(Action::DeleteToken).await;
    cluster.create(ACCOUNT, "2", json!({})).await;
    cluster.create(TOKEN, "t2", json!({})).await;
    let new_backup = cluster.backup();

    let new_state = Later::from_state(new_backup.clone());
    // Removing the user has emptied this binding. In `new_state`, the binding has been filled
    // again, but in the following state it is still empty.
    cluster.create(PASSED_ON, "b2", json!({})).await;
    let state_without_role = Later::from_state(cluster.backup());

    for (backup, later, subjects) in [
        (&old_backup, &state_without_role, [1, 0, 6]),
        (&old_backup, &new_state, [1, 1, 6]),
        (&new_backup, &new_state, [1, 1, 6]),
    ] {
        let plan = cluster.restore_knowing(backup, later).await;
        let valid =
            plan.report_all_valid_credentials(Path::new("/d"), "the store may be old").join("\n");
        assert!(valid.contains("user ann") && valid.contains("token abcdef"), "{valid}");
        assert_eq!([ACCOUNT, TOKEN].map(|key| cluster.uid(key).unwrap()), ["2", "t2"]);
        assert_eq!(cluster.subject_counts(), subjects);
    }
}

#[tokio::test]
async fn a_removal_that_was_interrupted_before_the_deletion_revokes_nothing() {
    let mut cluster = TestCluster::new().await;
    let backup_before = cluster.backup();
    cluster.revoke(Action::PurgeUser).await;
    cluster.create(ACCOUNT, "1", json!({})).await;
    let backup_after = cluster.backup();

    for backup in [&backup_before, &backup_after] {
        cluster.restore_knowing(backup, &Later::from_state(backup_after.clone())).await;
        assert_eq!(cluster.uid(ACCOUNT).as_deref(), Some("1"));
        assert_eq!(cluster.subject_counts(), [1, 1, 6]);
    }
}

#[tokio::test]
async fn the_next_user_of_a_name_does_not_get_the_restored_namespace() {
    let mut cluster = TestCluster::new().await;
    let backup = cluster.backup();
    cluster.revoke(Action::PurgeUser).await;
    cluster.create(NAMESPACE, "n2", json!({"metadata": {"labels": {USER_LABEL: "ann"}}})).await;
    cluster.create(ACCOUNT, "2", json!({})).await;
    cluster.restore(&backup).await;
    assert_eq!(cluster.uid(ACCOUNT), None);
}

#[tokio::test]
async fn without_a_later_state_all_valid_access_is_listed() {
    let mut cluster = TestCluster::new().await;
    let expired = json!({"data": {"expiration": BASE64_STANDARD.encode("2020-01-01T00:00:00Z")}});
    cluster.create("/core/secrets/kube-system/bootstrap-token-gone00", "t0", expired).await;
    cluster.create("/core/serviceaccounts/skiff-users/default", "0", json!({})).await;
    let plan = cluster.restore_knowing(&cluster.backup(), &Later::default()).await;
    let lines = plan.report_all_valid_credentials(Path::new("/my dir"), "it is new");
    assert_eq!(lines.len(), 3, "{lines:?}");
    assert!(lines[1].contains("`skiff user remove ann --data-dir '/my dir'`"));
    assert!(lines[2].contains("`skiff token delete abcdef --data-dir '/my dir'`"));
}

#[tokio::test]
async fn the_file_of_an_older_lab_revokes_by_uid() {
    for (text, is_revoked, subjects) in [
        ("1 ann revoked\n", true, [1, 1, 6]),
        ("1 ann revoked\n ann removed\n", true, [0, 0, 2]),
        ("0 ann removed\nnonsense\n", false, [1, 1, 6]),
    ] {
        let mut cluster = TestCluster::new().await;
        cluster.restore_knowing(&cluster.backup(), &Later::of_record(Record::parse(text))).await;
        assert_eq!(cluster.get(ACCOUNT).is_none(), is_revoked, "{text}");
        assert_eq!(cluster.subject_counts(), subjects, "{text}");
    }
}

#[tokio::test]
async fn the_masters_file_replaces_a_damaged_store_and_has_no_limit() {
    let cluster = TestCluster::new().await;
    let backup = cluster.backup();
    let oldest = Revocation::new(Action::RemoveUser, "ann", cluster.uid(ACCOUNT));
    let others = (0..3001).map(|number| {
        Revocation::new(Action::RemoveUser, &format!("student-{number}"), None).to_stored()
    });
    let mut later = Later::default();
    later.add_revocations(&Revocations::from_iter(others.chain([oldest.to_stored()])));

    let plan = Plan::new(&backup, &later);
    let writes = plan.writes().unwrap();
    assert!(writes.contains(&Write::Delete(ACCOUNT.into())));
    assert!(writes.len() > 3002, "each revocation is copied into the restored data");
}

#[tokio::test]
async fn a_node_that_was_locked_out_after_the_backup_is_not_restored() {
    const NODE: &str = "/core/nodes/n1";
    let mut cluster = TestCluster::new().await;
    cluster.create(NODE, "1", json!({})).await;
    let before_theft = cluster.backup();
    let target = Target::User("system:node:n1".into());
    let revocation = stored::Revocation { time: skiff_util::clock::now(), target };
    cluster.commit(vec![write_of_secret(&revocation), Write::Delete(NODE.into())]).await;
    let locked_out = cluster.backup();
    cluster.create(NODE, "2", json!({})).await;
    let joined_again = cluster.backup();

    for (case, backup, later, is_restored) in [
        ("locked out", &before_theft, &locked_out, false),
        ("joined again", &before_theft, &joined_again, true),
        ("deleted by mistake after it joined again", &joined_again, &locked_out, true),
    ] {
        cluster.restore_knowing(backup, &Later::from_state(later.clone())).await;
        assert_eq!(cluster.get(NODE).is_some(), is_restored, "{case}");
    }
}
