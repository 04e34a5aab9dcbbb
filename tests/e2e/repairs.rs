//! The repairs of masters without a service. `make accidents` has those with systemd.

use std::time::Duration;

use skiff_tests::{Lab, Output, eventually, kubectl_in, run, skiff, step, words};

use crate::cluster_id::{at, order, wait_at};

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn each_accident_of_a_master_has_its_command() {
    let lab = Lab::up_with(3, 0);
    let file = lab.path().join("state.backup").display().to_string();
    let restore = format!("restore {file} --replace");
    on(&lab, "master-1", &format!("backup {file}")).ok();
    lab.kubectl_line("create configmap later").ok();

    step("slips beside a quorum change nothing");
    assert!(on(&lab, "master-3", "member rejoin").ok().contains("nothing to repair"));
    order(&lab, "stop master-3");
    for slip in ["member recover", "server --force-new-group", &restore] {
        let said = on(&lab, "master-3", slip).refused();
        assert!(said.contains("enough masters run"), "{slip}: {said}");
    }
    let said = on(&lab, "master-3", "member set-address 1=172.29.0.2").refused();
    assert!(said.contains("has the id"), "{said}");
    assert!(!lab.path().join("master-3/former").exists());

    step("a copy of a running master neither starts nor leaves for it");
    let copy = lab.path().with_file_name("copy").display().to_string();
    lab.exec("master-3", &["cp", "-a", lab.path().join("master-3").to_str().unwrap(), &copy]).ok();
    order(&lab, "start master-3");
    has_voters(&lab, "master-3", 3);
    let on_copy = |line: &str| in_dir(&lab, "master-3", &copy, line);
    assert!(on_copy("server --api-port 7443").refused().contains("is a copy"));
    on_copy("down --purge").ok();
    has_voters(&lab, "master-1", 3);
    order(&lab, "stop master-3");

    step("a master without its store follows its advice, twice");
    skiff_files::remove_tree(&lab.path().join("master-3/store")).unwrap();
    let said = on(&lab, "master-3", "server").refused();
    for _ in 0..2 {
        run(skiff(&words(said.split('`').nth(1).unwrap())[1..]), None).ok();
    }
    order(&lab, "start master-3");
    has_voters(&lab, "master-3", 3);

    step("a founder that has forgotten the others hears them dial");
    order(&lab, "stop master-1");
    skiff_files::remove_tree(&lab.path().join("master-1/store")).unwrap();
    std::fs::write(lab.path().join("master-1/store.json"), "").unwrap();
    on(&lab, "master-1", "member rejoin").ok();
    order(&lab, "start master-1");
    has_voters(&lab, "master-1", 3);

    step("a survivor continues alone, restores by mistake, and goes back");
    order(&lab, "kill master-1 master-2 master-3");
    on(&lab, "master-3", "member recover").ok();
    on(&lab, "master-3", &restore).ok();
    order(&lab, "start master-3");
    has_voters(&lab, "master-3", 1);
    assert!(at(&lab, "master-3", "get configmap later").refused().contains("NotFound"));
    let status = on(&lab, "master-3", "status").ok();
    let former = status
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix("set aside ")?.split(' ').next())
        .unwrap();
    order(&lab, "stop master-3");
    on(&lab, "master-3", &format!("restore {former} --replace")).ok();
    order(&lab, "start master-3");
    wait_at(&lab, "master-3", "get configmap later", |_| true);

    step("the outdated masters join it");
    for (master, voters) in [("master-1", 2), ("master-2", 3)] {
        on(&lab, master, "member rejoin").ok();
        order(&lab, &format!("start {master}"));
        has_voters(&lab, master, voters);
    }

    step("a purge leaves the group, whether its master runs or the other needs its vote");
    assert!(on(&lab, "master-3", "down --purge").stderr.contains("has left its group"));
    order(&lab, "stop master-2");
    on(&lab, "master-2", "down --purge").ok();
    has_voters(&lab, "master-1", 1);
    wait_at(&lab, "master-1", "label configmap later a=b --overwrite", |_| true);
    assert!(!lab.path().join("master-3").exists());
}

#[test]
fn revoked_access_outlasts_a_restore() {
    let lab = Lab::up_with(3, 0);
    let files = tempfile::tempdir().unwrap();
    let in_files = |line: &str| {
        let mut command = skiff(&words(line));
        command.current_dir(&files);
        run(command, None).ok()
    };
    let dir = lab.path().join("master-2").display().to_string();
    let admin = |line: &str| in_files(&format!("{line} --data-dir {dir}"));
    let works = |file: &str| {
        let kubeconfig = files.path().join(format!("{file}.kubeconfig"));
        run(kubectl_in(&kubeconfig, &words("get pods")), None).result()
    };
    admin("user add deleted lost purged -o old");
    for token in ["kept00", "gone00", "again0"] {
        admin(&format!("token create {token}.0123456789abcdef --ttl 0s"));
    }
    let backup = files.path().join("backup").display().to_string();
    on(&lab, "master-2", &format!("backup {backup}")).ok();

    admin("user add lost --revoke -o new");
    admin("user remove purged --purge");
    admin("token delete gone00");
    admin("token create again0.fedcba9876543210");
    lab.kubectl_line("delete serviceaccount deleted -n skiff-users").ok();
    wait_at(&lab, "master-2", "get serviceaccounts -n skiff-users", |all| !all.contains("deleted"));
    order(&lab, "kill master-1 master-2 master-3");

    step("the restore");
    let said = on(&lab, "master-2", &format!("restore {backup} --replace")).ok();
    order(&lab, "start master-2");
    for file in ["old/deleted", "new/lost"] {
        eventually(file, LIMIT, || works(file));
    }
    for file in ["old/lost", "old/purged"] {
        assert!(works(file).unwrap_err().contains("logged in"), "{file}");
    }
    let tokens = admin("token list");
    assert!(tokens.contains("kept00") && !tokens.contains("gone00"), "{tokens}");
    let secret =
        "get secret bootstrap-token-again0 -n kube-system -o jsonpath={.data.token-secret}";
    assert_eq!(lab.kubectl_line(secret).ok(), "ZmVkY2JhOTg3NjU0MzIxMA==", "the newer secret");

    step("its advice grants access again");
    for subject in ["user purged stays revoked", "gone00 stays revoked"] {
        let line = said.lines().find(|line| line.contains(subject)).expect(&said);
        let (_, arguments) = line.split('`').nth(1).unwrap().split_once("skiff ").unwrap();
        in_files(arguments);
    }
    eventually("the new kubeconfig", LIMIT, || works("purged"));
    assert!(works("old/purged").is_err());
}

/// Runs `skiff` on a master's machine, for its directory.
fn on(lab: &Lab, master: &str, line: &str) -> Output {
    in_dir(lab, master, lab.path().join(master).to_str().unwrap(), line)
}

fn in_dir(lab: &Lab, master: &str, dir: &str, line: &str) -> Output {
    let program = skiff(&[]).get_program().to_owned();
    let flag = ["--data-dir", dir];
    lab.exec(master, &[&[program.to_str().unwrap()], &words(line)[..], &flag].concat())
}

fn has_voters(lab: &Lab, master: &str, count: usize) {
    eventually("the voters", LIMIT, || {
        let list = on(lab, master, "member list").result()?;
        let is_right = list.matches(" voter ").count() == count && !list.contains("learner");
        if is_right { Ok(()) } else { Err(list) }
    });
}
