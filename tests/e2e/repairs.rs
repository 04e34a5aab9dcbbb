//! Tests the commands that repair masters after an accident, such as the loss of a store. These
//! masters do not run as systemd services. `make accidents` tests the repairs with systemd.

use std::time::Duration;

use skiff_tests::{Lab, Output, eventually, kubectl_in, run, skiff, step, words};

use crate::cluster_id::{run_lab_command, skiffctl_on_master, wait_for_output_on_master};

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn each_accident_of_a_master_has_its_command() {
    let lab = Lab::up_with(3, 0);
    let file = lab.path().join("state.backup").display().to_string();
    let restore = format!("restore {file} --replace");
    skiff_on_master(&lab, "master-1", &format!("backup {file}")).ok();
    lab.kubectl_line("create configmap later").ok();

    step("mistaken repair commands change nothing while a quorum exists");
    assert!(skiff_on_master(&lab, "master-3", "member rejoin").ok().contains("nothing to repair"));
    run_lab_command(&lab, "stop master-3");
    for mistaken_command in ["member recover", "server --force-new-group", &restore] {
        let error = skiff_on_master(&lab, "master-3", mistaken_command).refused();
        assert!(error.contains("enough masters run"), "{mistaken_command}: {error}");
    }
    let error = skiff_on_master(&lab, "master-3", "member set-address 1=172.29.0.2").refused();
    assert!(error.contains("has the id"), "{error}");
    assert!(!lab.path().join("master-3/former").exists());

    step(
        "a copy of a running master cannot start, and purging the copy does not remove the member",
    );
    let copy = lab.path().with_file_name("copy").display().to_string();
    lab.exec("master-3", &["cp", "-a", lab.path().join("master-3").to_str().unwrap(), &copy]).ok();
    run_lab_command(&lab, "start master-3");
    wait_for_voter_count(&lab, "master-3", 3);
    let on_copy = |line: &str| skiff_with_data_dir(&lab, "master-3", &copy, line);
    assert!(on_copy("server --api-port 7443").refused().contains("is a copy"));
    on_copy("down --purge").ok();
    wait_for_voter_count(&lab, "master-1", 3);
    run_lab_command(&lab, "stop master-3");

    step("a master without its store prints a repair command, which can be run twice");
    skiff_util::files::remove_tree(&lab.path().join("master-3/store")).unwrap();
    let error = skiff_on_master(&lab, "master-3", "server").refused();
    for _ in 0..2 {
        run(skiff(&words(error.split('`').nth(1).unwrap())[1..]), None).ok();
    }
    run_lab_command(&lab, "start master-3");
    wait_for_voter_count(&lab, "master-3", 3);

    step("the first master loses its list of members, and rejoins when the other masters connect");
    run_lab_command(&lab, "stop master-1");
    skiff_util::files::remove_tree(&lab.path().join("master-1/store")).unwrap();
    std::fs::write(lab.path().join("master-1/store.json"), "").unwrap();
    skiff_on_master(&lab, "master-1", "member rejoin").ok();
    run_lab_command(&lab, "start master-1");
    wait_for_voter_count(&lab, "master-1", 3);

    step("the last master continues alone, restores a backup by mistake, and undoes the restore");
    run_lab_command(&lab, "kill master-1 master-2 master-3");
    skiff_on_master(&lab, "master-3", "member recover").ok();
    skiff_on_master(&lab, "master-3", &restore).ok();
    run_lab_command(&lab, "start master-3");
    wait_for_voter_count(&lab, "master-3", 1);
    assert!(
        skiffctl_on_master(&lab, "master-3", "get configmap later").refused().contains("NotFound")
    );
    let status = skiff_on_master(&lab, "master-3", "status").ok();
    let last_set_aside = status.lines().rev().find_map(|line| line.strip_prefix("set aside "));
    let former = last_set_aside.unwrap().split(' ').next().unwrap();
    run_lab_command(&lab, "stop master-3");
    skiff_on_master(&lab, "master-3", &format!("restore {former} --replace")).ok();
    run_lab_command(&lab, "start master-3");
    wait_for_output_on_master(&lab, "master-3", "get configmap later", |_| true);

    step("the outdated masters join the recovered master");
    for (master, voters) in [("master-1", 2), ("master-2", 3)] {
        skiff_on_master(&lab, master, "member rejoin").ok();
        run_lab_command(&lab, &format!("start {master}"));
        wait_for_voter_count(&lab, master, voters);
    }

    step("a purged master leaves the Raft group, whether it is running or stopped");
    assert!(
        skiff_on_master(&lab, "master-3", "down --purge").stderr.contains("has left its group")
    );
    run_lab_command(&lab, "stop master-2");
    skiff_on_master(&lab, "master-2", "down --purge").ok();
    wait_for_voter_count(&lab, "master-1", 1);
    wait_for_output_on_master(&lab, "master-1", "label configmap later a=b --overwrite", |_| true);
    assert!(!lab.path().join("master-3").exists());
}

#[test]
fn revoked_access_outlasts_a_restore() {
    let lab = Lab::up_with(3, 0);
    let files = tempfile::tempdir().unwrap();
    let run_skiff = |line: &str| {
        let mut command = skiff(&words(line));
        command.current_dir(&files);
        run(command, None).ok()
    };
    let dir = lab.path().join("master-2").display().to_string();
    let admin = |line: &str| run_skiff(&format!("{line} --data-dir {dir}"));
    let try_kubeconfig = |file: &str| {
        let kubeconfig = files.path().join(format!("{file}.kubeconfig"));
        run(kubectl_in(&kubeconfig, &words("get pods")), None).result()
    };
    admin("user add deleted lost purged -o old");
    for token in ["kept00", "gone00", "again0"] {
        admin(&format!("token create {token}.0123456789abcdef --ttl 0s"));
    }
    std::fs::write(files.path().join("laptop.kubeconfig"), admin("kubeconfig")).unwrap();
    let backup = files.path().join("backup").display().to_string();
    skiff_on_master(&lab, "master-2", &format!("backup {backup}")).ok();

    admin("kubeconfig revoke laptop.kubeconfig");
    admin("user add lost --revoke -o new");
    admin("user remove purged --purge");
    admin("token delete gone00");
    admin("token create again0.fedcba9876543210");
    lab.kubectl_line("delete serviceaccount deleted -n skiff-users").ok();
    wait_for_output_on_master(&lab, "master-2", "get serviceaccounts -n skiff-users", |accounts| {
        !accounts.contains("deleted")
    });
    run_lab_command(&lab, "kill master-1 master-2 master-3");

    step("the restore");
    let restore_output =
        skiff_on_master(&lab, "master-2", &format!("restore {backup} --replace")).ok();
    run_lab_command(&lab, "start master-2");
    for file in ["old/deleted", "new/lost"] {
        eventually(file, LIMIT, || try_kubeconfig(file));
    }
    for file in ["old/lost", "old/purged", "laptop"] {
        assert!(try_kubeconfig(file).unwrap_err().contains("logged in"), "{file}");
    }
    let tokens = admin("token list");
    assert!(tokens.contains("kept00") && !tokens.contains("gone00"), "{tokens}");
    let secret =
        "get secret bootstrap-token-again0 -n kube-system -o jsonpath={.data.token-secret}";
    assert_eq!(lab.kubectl_line(secret).ok(), "ZmVkY2JhOTg3NjU0MzIxMA==", "the newer secret");

    step("the commands that the restore suggests grant access again");
    for subject in ["user purged stays revoked", "gone00 stays revoked"] {
        let line =
            restore_output.lines().find(|line| line.contains(subject)).expect(&restore_output);
        let (_, arguments) = line.split('`').nth(1).unwrap().split_once("skiff ").unwrap();
        run_skiff(arguments);
    }
    eventually("the new kubeconfig", LIMIT, || try_kubeconfig("purged"));
    assert!(try_kubeconfig("old/purged").is_err());
}

/// Runs `skiff` on a master's machine, with that master's data directory.
fn skiff_on_master(lab: &Lab, master: &str, line: &str) -> Output {
    skiff_with_data_dir(lab, master, lab.path().join(master).to_str().unwrap(), line)
}

fn skiff_with_data_dir(lab: &Lab, master: &str, dir: &str, line: &str) -> Output {
    let program = skiff(&[]).get_program().to_owned();
    let flag = ["--data-dir", dir];
    lab.exec(master, &[&[program.to_str().unwrap()], &words(line)[..], &flag].concat())
}

fn wait_for_voter_count(lab: &Lab, master: &str, count: usize) {
    eventually("the voters", LIMIT, || {
        let list = skiff_on_master(lab, master, "member list").result()?;
        let is_right = list.matches(" voter ").count() == count && !list.contains("learner");
        if is_right { Ok(()) } else { Err(list) }
    });
}
