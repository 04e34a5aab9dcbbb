//! Tests what happens when a master has the cluster's keys but a different store. This is the case
//! after the master bootstraps a new cluster, after a restore, and after a reset of the lab.

use std::time::Duration;

use skiff_tests::{Lab, Output, containers_of, eventually, run, skiff, skiffctl, step, words};

const LIMIT: Duration = Duration::from_secs(60);

/// The manifest of a claim and of a pod that mounts the claim at `/data`. Both are called `keeper`.
pub(crate) const POD_WITH_CLAIM: &str = r#"---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: keeper},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: keeper}, spec: {terminationGracePeriodSeconds: 1,
 volumes: [{name: data, persistentVolumeClaim: {claimName: keeper}}],
 containers: [{name: a, image: skiff-example/busybox, imagePullPolicy: Never,
  command: [sh, -c, "trap exit TERM; sleep 86400 & wait"],
  volumeMounts: [{name: data, mountPath: /data}]}]}}
"#;

#[test]
fn a_node_follows_no_new_cluster_until_it_is_moved() {
    let lab = Lab::up_with(3, 1);
    lab.kubectl_with(&words("apply -f -"), POD_WITH_CLAIM).ok();
    let touch = || lab.kubectl_line("exec keeper -- touch /data/file").result();
    eventually("the pod", LIMIT, touch);
    let volume = lab.kubectl_line("get pvc keeper -o jsonpath={.spec.volumeName}").ok();
    let containers = || containers_of(&lab.path().join("node-1"), true);
    let before = containers();

    step("master-1 bootstraps a new cluster, and is the only master that the running node reaches");
    run_lab_command(&lab, "kill master-1 master-2 master-3");
    bootstrap_new_cluster(&lab);
    let log_line = wait_for_log_line(&lab, "node-1", "`skiff move-node ");

    step("the other masters start too, and a restarted node finds them");
    run_lab_command(&lab, "stop node-1");
    run_lab_command(&lab, "start master-2 master-3");
    let heartbeat = "-n kube-node-lease get lease node-1 -o jsonpath={.spec.renewTime}";
    let last_heartbeat = wait_for_output_on_master(&lab, "master-2", heartbeat, |_| true);
    run_lab_command(&lab, "start node-1");
    wait_for_output_on_master(&lab, "master-2", heartbeat, |time| time != last_heartbeat);
    let endpoints = "get endpoints kubernetes -o jsonpath={..ip}";
    wait_for_output_on_master(&lab, "master-2", endpoints, |output| {
        output == "172.29.0.2 172.29.0.3"
    });
    assert_eq!(skiffctl_on_master(&lab, "master-1", "get nodes -o name").ok(), "");
    assert_eq!(containers(), before);

    step("the command in the log moves the node");
    run_lab_command(&lab, "kill master-2 master-3");
    run(skiff(&words(log_line.split('`').nth(1).unwrap())[1..]), None).ok();
    wait_for_output_on_master(&lab, "master-1", "get nodes", |output| output.contains(" Ready "));
    eventually("the end of the pod", LIMIT, || containers().pop().map_or(Ok(()), Err));
    assert!(lab.path().join("node-1/volumes").join(volume).join("file").exists());
}

#[test]
fn masters_that_a_restore_left_behind_stop_until_they_join() {
    let mut lab = Lab::up_with(3, 0);
    let root = lab.path();
    let path = |name: &str| root.join(name).to_str().unwrap().to_owned();
    let program = skiff(&[]).get_program().to_str().unwrap().to_owned();
    let file = path("backup");
    let dir = path("master-1");
    lab.exec("master-1", &[&program, "backup", &file, "--data-dir", &dir]).ok();
    lab.kubectl_line("create configmap later").ok();
    run_lab_command(&lab, "stop master-1");
    move_out_of_lab(&lab, "master-1/store");
    run(skiff(&["restore", &file, "--data-dir", &dir]), None).ok();
    run_lab_command(&lab, "start master-1");

    step("the running group loses its majority");
    eventually("the old leader reports its outdated store", LIMIT, || {
        let find_report = |master| find_in_log(&lab, master, "store is outdated");
        find_report("master-2").or_else(|_| find_report("master-3"))
    });
    let old_masters = ["master-2", "master-3"];
    let marker_file = |master: &str| root.join(master).join("store/REPLACED");
    assert!(old_masters.into_iter().any(|master| marker_file(master).exists()));

    step("the old masters do not start again, even while the restored master is down");
    run_lab_command(&lab, "stop master-2 master-3");
    let assert_start_fails = |master: &str| {
        let error = lab.exec(master, &[&program, "server", "--data-dir", &path(master)]).refused();
        assert!(
            error.contains("another Raft group") && error.contains(" member rejoin "),
            "{error}"
        );
    };
    old_masters.into_iter().for_each(assert_start_fails);
    run_lab_command(&lab, "stop master-1");
    old_masters.into_iter().for_each(assert_start_fails);

    step("after a manual fix, the old Raft group runs again");
    for master in old_masters {
        std::fs::remove_file(marker_file(master)).unwrap();
    }
    run_lab_command(&lab, "start master-2 master-3");
    wait_for_output_on_master(
        &lab,
        "master-2",
        "label configmap later back=yes --overwrite",
        |_| true,
    );

    step("after a manual fix, the old masters join the restored master");
    run_lab_command(&lab, "stop master-2 master-3");
    for master in old_masters {
        move_out_of_lab(&lab, &format!("{master}/store"));
        move_out_of_lab(&lab, &format!("{master}/master.json"));
    }
    lab.begin(3, 0);
    assert!(
        skiffctl_on_master(&lab, "master-2", "get configmap later").refused().contains("NotFound")
    );
}

#[test]
fn a_reset_keeps_the_group_and_uses_no_revision_twice() {
    let lab = Lab::up_with(3, 0);
    // Stop master-1 first, so that its saved store lacks the next write.
    run_lab_command(&lab, "stop master-1");
    let create = |name: &str| {
        let line = format!("create configmap {name} -o jsonpath={{.metadata.resourceVersion}}");
        eventually(name, LIMIT, || lab.kubectl_line(&line).result())
    };
    create("saved");
    run_lab_command(&lab, "save");
    for _ in 0..2 {
        let discarded_revision = create("discarded");
        run_lab_command(&lab, "reset");
        create("later");
        let watch = format!(
            "/api/v1/configmaps?watch=1&timeoutSeconds=3&resourceVersion={discarded_revision}"
        );
        for master in ["master-1", "master-2", "master-3"] {
            skiffctl_on_master(&lab, master, "get configmap saved later").ok();
            let output = skiffctl_on_master(&lab, master, &format!("get --raw {watch}")).ok();
            assert!(output.contains(r#""code":410"#), "{master}: {output}");
        }
    }
}

/// Starts the stopped master-1 with its keys but without its store, so that master-1 bootstraps a
/// new cluster.
pub(crate) fn bootstrap_new_cluster(lab: &Lab) {
    move_out_of_lab(lab, "master-1/store");
    move_out_of_lab(lab, "master-1/store.json");
    // The lab starts a master only if the master's `store` directory exists.
    std::fs::create_dir(lab.path().join("master-1/store")).unwrap();
    run_lab_command(lab, "start master-1");
}

/// Waits until a line in the machine's log contains `text`. Returns the end of that line, starting
/// at `text`.
pub(crate) fn wait_for_log_line(lab: &Lab, machine: &str, text: &str) -> String {
    eventually(text, LIMIT, || find_in_log(lab, machine, text))
}

fn find_in_log(lab: &Lab, machine: &str, text: &str) -> Result<String, String> {
    let log = std::fs::read_to_string(lab.path().join(format!("{machine}.log"))).unwrap();
    let found = log.lines().find_map(|line| Some(line[line.find(text)?..].to_owned()));
    found.ok_or(format!("not in the log of {machine}"))
}

fn move_out_of_lab(lab: &Lab, path: &str) {
    let aside = lab.path().with_file_name(path.replace('/', "-"));
    std::fs::rename(lab.path().join(path), aside).unwrap();
}

/// Runs `skiff lab` with the arguments in `line`, and panics if the command fails.
pub(crate) fn run_lab_command(lab: &Lab, line: &str) {
    lab.lab(&words(line)).ok();
}

/// Runs `skiffctl` on a master's machine, against that master's API server.
pub(crate) fn skiffctl_on_master(lab: &Lab, master: &str, line: &str) -> Output {
    let kubeconfig = lab.path().join(master).join("admin.kubeconfig");
    let program = skiffctl(&kubeconfig, &[]).get_program().to_owned();
    let start = [program.to_str().unwrap(), "--kubeconfig", kubeconfig.to_str().unwrap()];
    lab.exec(master, &[&start[..], &words(line)[..]].concat())
}

/// Repeats a `skiffctl` command on a master until `accept` returns true for the output.
pub(crate) fn wait_for_output_on_master(
    lab: &Lab,
    master: &str,
    line: &str,
    accept: impl Fn(&str) -> bool,
) -> String {
    eventually(line, LIMIT, || {
        let output = skiffctl_on_master(lab, master, line).result()?;
        if accept(&output) { Ok(output) } else { Err(output) }
    })
}
