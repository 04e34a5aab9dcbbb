//! The repairs of masters without a service. `make accidents` has those with systemd.

use std::time::Duration;

use skiff_tests::{Lab, Output, eventually, run, skiff, step, words};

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

/// Runs `skiff` on a master's machine, for its directory.
fn on(lab: &Lab, master: &str, line: &str) -> Output {
    in_dir(lab, master, lab.path().join(master).to_str().unwrap(), line)
}

fn in_dir(lab: &Lab, master: &str, dir: &str, line: &str) -> Output {
    let (program, flag) = (skiff(&[]).get_program().to_owned(), ["--data-dir", dir]);
    lab.exec(master, &[&[program.to_str().unwrap()], &words(line)[..], &flag].concat())
}

fn has_voters(lab: &Lab, master: &str, count: usize) {
    eventually("the voters", LIMIT, || {
        let list = on(lab, master, "member list").result()?;
        let is_right = list.matches(" voter ").count() == count && !list.contains("learner");
        if is_right { Ok(()) } else { Err(list) }
    });
}
