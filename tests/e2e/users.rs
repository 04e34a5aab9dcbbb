//! Tests `skiff user`: the permissions that a student gets, and how those permissions are revoked.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use skiff_tests::{Master, eventually, kubectl_in, run, skiff, skiffctl, step, words};

const LIMIT: Duration = Duration::from_secs(30);

#[test]
fn a_user_has_one_namespace_until_removed() {
    let master = Master::up();
    let dir = master.directory();
    let user = |line: &str| {
        let mut command = skiff(&words(&format!("user {line} --data-dir data")));
        command.current_dir(&dir);
        run(command, None)
    };
    let with_kubeconfig = |file: &str, line: &str| {
        // Use `skiffctl` for `create token`, because kubectl has that command only since version
        // 1.24.
        let client = if line.starts_with("create token") { skiffctl } else { kubectl_in };
        run(client(&dir.join(file), &words(line)), None)
    };
    let as_user_one = |line: &str| with_kubeconfig("one.kubeconfig", line);
    let wait_until_refused = |line: &str, cause: &str| {
        eventually(line, LIMIT, || match as_user_one(line).result() {
            Err(error) if error.contains(cause) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };

    step("a bad name adds nobody");
    master.kubectl("create namespace shop").ok();
    for (line, cause) in [
        ("add one shop", "does not belong to a user"),
        ("add one Two", "small letters"),
        ("add one kube-system", "keeps this name"),
        ("add one --memory 512m", "512Mi"),
        ("add one admin -o data", "holds something other than"),
        ("remove shop --purge", "there is no user shop"),
    ] {
        let error = user(line).refused();
        assert!(error.contains(cause), "{line}: {error}");
    }
    assert_eq!(user("list").ok().lines().count(), 1);

    step("rights and limits");
    // Insert another user before the administrator in the kubeconfig, as
    // `kubectl config set-credentials` would do. `skiff user` must still work with that file.
    let admin = dir.join("data/admin.kubeconfig");
    let mut file: Value = serde_yaml::from_str(&fs::read_to_string(&admin).unwrap()).unwrap();
    let alice = json!({"name": "alice", "user": {"token": "none"}});
    file["users"].as_array_mut().unwrap().insert(0, alice);
    fs::write(&admin, serde_yaml::to_string(&file).unwrap()).unwrap();
    user("add one two --pods 1").ok();
    let again = user("add one --cpu 1");
    again.ok();
    assert!(again.stderr.contains("1 user of the cluster in data"), "{}", again.stderr);
    eventually("the first pod", LIMIT, || as_user_one("run a --image=any").result());
    let disk = "get pod a -o jsonpath={.spec.containers[0].resources.limits.ephemeral-storage}";
    assert_eq!(as_user_one(disk).ok(), "1Gi");
    let full = r#"patch quota skiff-user -n one -p {"spec":{"hard":{"count/secrets":"0"}}}"#;
    master.kubectl(full).ok();
    wait_until_refused("create secret generic b --dry-run=server", "count/secrets");
    as_user_one("get nodes").ok();
    // Use a dry run, so that an attempt creates no pod if the quota's status does not count the
    // first pod yet.
    wait_until_refused("run b --image=any --dry-run=server", "exceeded quota");
    wait_until_refused("run b --image=any --privileged", "PodSecurity");
    let critical =
        r#"run b --image=any --overrides={"spec":{"priorityClassName":"system-node-critical"}}"#;
    wait_until_refused(critical, "preempts the pods of others");
    for line in [
        "get pods -n two",
        "create token two -n skiff-users",
        "delete quota skiff-user",
        "label namespace one a=b",
    ] {
        wait_until_refused(line, "forbidden");
    }

    step("removing a user also revokes the rights that the user gave to others");
    as_user_one("create serviceaccount spare").ok();
    as_user_one("create rolebinding a?b --clusterrole=admin --serviceaccount=one:spare").ok();
    as_user_one(r#"patch rolebinding a?b -p {"metadata":{"finalizers":["example.test/stay"]}}"#)
        .ok();
    let spare = format!("get pods --token={}", as_user_one("create token spare").ok());
    eventually("the spare account", LIMIT, || as_user_one(&spare).result());
    fs::copy(dir.join("one.kubeconfig"), dir.join("lost")).unwrap();
    user("add one --revoke").ok();
    eventually("the lost kubeconfig stops working", LIMIT, || {
        match with_kubeconfig("lost", "get pods").result() {
            Err(error) if error.contains("logged in") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    as_user_one(&spare).ok();
    eventually("the new file", LIMIT, || as_user_one("get pods").result());
    let removed = user("remove one");
    assert!(removed.stderr.contains("remove one --purge"), "{}", removed.stderr);
    assert!(removed.ok().contains("keeps its pods, Secrets and volumes"));
    wait_until_refused("get pods", "logged in");
    wait_until_refused(&spare, "forbidden");
    with_kubeconfig("two.kubeconfig", "get pods").ok();
    assert!(user("list").ok().contains("removed"));

    step(
        "a user who is added again keeps the old objects, but the old kubeconfig is still invalid",
    );
    fs::copy(dir.join("one.kubeconfig"), dir.join("old")).unwrap();
    let report = user("add one").stderr;
    assert!(report.contains("one was removed") && !report.contains("still work"), "{report}");
    assert!(report.contains("Secrets") && report.contains("remove one --purge"), "{report}");
    assert!(user("add on --revoke").stderr.contains("nothing was revoked"));
    eventually("the old pod", LIMIT, || as_user_one("get pod a").result());
    assert!(with_kubeconfig("old", "get pods").refused().contains("logged in"));
    assert_eq!(user("add pupil --count 10").ok().lines().count(), 10);
    eventually("the last of a class", LIMIT, || {
        with_kubeconfig("pupil-10.kubeconfig", "get pods").result()
    });

    step("the next user with the same name does not inherit a removed user's roles");
    let subjects = "--serviceaccount=skiff-users:two --serviceaccount=two:default --user=teacher";
    for binding in ["clusterrolebinding tutors", "rolebinding graders -n shop"] {
        master.kubectl(&format!("create {binding} --clusterrole=view {subjects}")).ok();
    }
    let report = user("remove two").ok();
    assert!(report.contains("tutors") && report.contains("shop/graders"), "{report}");
    for binding in ["clusterrolebinding tutors", "rolebinding graders -n shop"] {
        let names = master.kubectl(&format!("get {binding} -o jsonpath={{.subjects[*].name}}"));
        assert_eq!(names.ok(), "teacher");
    }
    let purged = user("remove two --purge");
    assert!(purged.stderr.contains("from the cluster in data"), "{}", purged.stderr);
    purged.ok();
    eventually("the end of the namespace", 2 * LIMIT, || {
        let remaining = master.kubectl("get namespace two --ignore-not-found").result()?;
        remaining.is_empty().then_some(()).ok_or(remaining)
    });
}
