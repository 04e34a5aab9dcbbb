//! Checks of a cluster that has settled: data, policies, images and panics.
//!
//! Each check first proves that its subject works, so that none passes because nothing happened.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;

use skiff_tests::read_back;

use super::backups::read_rows;
use super::ledger::{assert_complete, parse};
use super::objects::{ensure, items, name, text};
use super::operations::{restart_visitor, warnings};
use super::settle::wait_for_workloads;
use super::shop::{READ_SECRETS, Shop, as_student, browse};
use super::world::{LIMIT, World};

/// The probes that may reach `web`, as `PROBER:TARGET`. All of them have to.
const PERMITTED: [&str; 5] =
    ["orders:admin", "orders:private", "orders:public", "student:public", "visitor:public"];

/// Waits until a Job has used its claim since the last check.
pub(super) fn cron_job_has_run(world: &World, shop: &Shop) {
    let count = world.until("a run of the CronJob", || {
        let count = recorded(world, "reports").len() as u64;
        ensure(count > shop.reports.load(Relaxed), || "no new report".into()).map(|()| count)
    });
    shop.reports.store(count, Relaxed);
}

/// Each writer succeeds again, and all that was acknowledged is there.
pub(super) fn nothing_is_lost(world: &World, shop: &Shop) {
    let [objects, rows, files] = [&shop.objects, &shop.rows, &shop.files].map(|ledger| {
        ledger.wait_for_more(world, 1, LIMIT);
        ledger.acknowledged()
    });
    let found = world.until("the Secrets", || world.skiffctl(&READ_SECRETS, None).result());
    assert_complete("Secrets", &objects, &parse(&found));
    assert_complete("rows", &rows, &world.until("the rows", || read_rows(world, "postgres")));
    for found in in_each_pod(world, "web", "find /files -name '[0-9]*' -exec cat {} +") {
        assert_complete("files", &files, &parse(&found));
    }
    let counts = [objects, rows, files].map(|entries| entries.len());
    world.note(&format!("check: all Secrets, rows and files are there, {counts:?}"));
}

/// No forbidden probe has ever arrived, although all probers still reach `web`.
pub(super) fn policies_have_held(world: &World) {
    let before = recorded(world, "requests").len();
    let count = world.until("the permitted probes", || {
        let all = recorded(world, "requests");
        let forbidden = BTreeSet::from_iter(all.iter().filter(|it| !PERMITTED.contains(&&***it)));
        assert!(forbidden.is_empty(), "forbidden requests got through: {forbidden:?}");
        let new = BTreeSet::from_iter(&all[before..]);
        ensure(new.len() == PERMITTED.len(), || format!("only {new:?}")).map(|()| all.len())
    });
    world.until("the student's own pods", || as_student(world, "get pods", None).result());
    let refusal = as_student(world, "-n ledger get secrets", None).refused();
    assert!(refusal.contains("forbidden"), "{refusal}");
    world.note(&format!("check: {count} permitted probes have arrived, and no other"));
}

/// The complete lines that pods have added to a file of the test.
fn recorded(world: &World, file: &str) -> Vec<String> {
    let all = std::fs::read_to_string(world.scratch("record").join(file)).unwrap_or_default();
    all.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).map(Into::into).collect()
}

/// Pods run the versions that the steps have asked for, and every node's gateway serves them.
pub(super) fn images_are_as_asked(world: &World, shop: &Shop) {
    let [web, latest, site] =
        [&shop.web, &shop.latest, &shop.site].map(|version| version.load(Relaxed).to_string());
    assert_eq!(in_each_pod(world, "web", "cat /version"), [&*web; 2], "the versions of web");
    if in_each_pod(world, "visitor", "cat /version") != [&*latest] {
        // A pod may run an older image while the registry fails, but not in silence.
        let said = world.until("the warnings", || warnings(world, &world.pods("visitor")?[0]));
        assert!(said.contains("/shop:latest"), "an old image runs, with the warnings {said:?}");
        world.note(&format!("    the visitor is restarted after: {}", said.trim()));
        restart_visitor(world);
        wait_for_workloads(world, shop);
        assert_eq!(in_each_pod(world, "visitor", "cat /version"), [&*latest], "the newest push");
    }
    let plan = world.plan();
    for node in plan.nodes() {
        let address = SocketAddr::new(node.address, 80);
        let page = world.until("the Ingress", || browse(&plan.switch, address, "/version".into()));
        assert_eq!(page.trim(), web, "the page on {}", node.name);
    }
    let mut was_late = false;
    world.until("the operator's page", || {
        let line = ["exec", "deployment/hello", "--", "cat", "/tmp/index.html"];
        let page = world.skiffctl(&line, None).result();
        ensure(page.as_ref() == Ok(&site), || format!("{page:?}")).inspect_err(|_| was_late = true)
    });
    if was_late {
        wait_for_workloads(world, shop);
    }
    world.note(&format!("check: web runs {web}, the visitor {latest}, and the site shows {site}"));
}

/// Runs a script in the pods of an application of the shop.
fn in_each_pod(world: &World, app: &str, script: &str) -> Vec<String> {
    world.until(script, || {
        let pods = world.pods(app)?;
        ensure(!pods.is_empty(), || format!("{app} has no pods"))?;
        pods.iter().map(|pod| world.shell(&name(pod), script)).collect()
    })
}

/// No process has ended in a panic or recovered from one, and all objects can be read.
pub(super) fn nothing_has_panicked(world: &World) {
    read_back(&world.lab.kubeconfig(), None).expect("no panics, no damaged objects");
    let logs = world.log_files();
    assert!(logs.len() >= 6, "{logs:?}");
    for file in logs {
        let log = String::from_utf8_lossy(&std::fs::read(&file).unwrap()).into_owned();
        let is_panic =
            |line: &&str| line.contains("panicked") || line.contains(skiff_panics::LOG_MESSAGE);
        assert_eq!(log.lines().find(is_panic), None, "{}", file.display());
    }
    for pod in
        world.until("the system's pods", || world.list("/api/v1/namespaces/kube-system/pods"))
    {
        for container in items(&pod["status"]["containerStatuses"]) {
            // Rust's exit code after a panic, and SIGABRT.
            let end = &container["lastState"]["terminated"];
            let has_panicked = end["exitCode"] == 101 || end["exitCode"] == 134;
            assert!(!has_panicked, "{} has panicked: {}", name(&pod), text(&end["message"]));
        }
    }
}
