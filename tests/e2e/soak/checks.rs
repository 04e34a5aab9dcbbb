//! The soak test's checks of a cluster that has become stable. They cover data, policies, images
//! and panics.
//!
//! Each check first proves that the checked feature works, so that no check passes only because
//! nothing happened.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;

use skiff_tests::read_back;

use super::backups::read_rows;
use super::ledger::{assert_complete, parse_entries};
use super::objects::{array_items, name_of, require, string_or_empty};
use super::operations::{restart_visitor, warning_messages};
use super::settle::wait_for_workloads;
use super::shop::{READ_SECRETS, Shop, fetch_through_ingress, kubectl_as_student};
use super::world::{LIMIT, SoakLab};

/// The probe requests that the policies allow to reach `web`, written as `PROBER:TARGET`. Each of
/// these requests must arrive.
const PERMITTED_PROBES: [&str; 5] =
    ["orders:admin", "orders:private", "orders:public", "student:public", "visitor:public"];

/// Waits until the CronJob has recorded a new report since the last check. A report shows that a
/// Job has used its PersistentVolumeClaim.
pub(super) fn wait_for_cron_job_run(world: &SoakLab, shop: &Shop) {
    let count = world.wait_for("a run of the CronJob", || {
        let count = recorded_lines(world, "reports").len() as u64;
        require(count > shop.reports.load(Relaxed), || "no new report".into()).map(|()| count)
    });
    shop.reports.store(count, Relaxed);
}

/// Checks that each writer succeeds again, and that every acknowledged entry still exists.
pub(super) fn assert_nothing_is_lost(world: &SoakLab, shop: &Shop) {
    let [objects, rows, files] = [&shop.objects, &shop.rows, &shop.files].map(|ledger| {
        ledger.wait_for_more(world, 1, LIMIT);
        ledger.acknowledged()
    });
    let found = world.wait_for("the Secrets", || world.skiffctl(&READ_SECRETS, None).result());
    assert_complete("Secrets", &objects, &parse_entries(&found));
    assert_complete("rows", &rows, &world.wait_for("the rows", || read_rows(world, "postgres")));
    for found in run_in_each_pod(world, "web", "find /files -name '[0-9]*' -exec cat {} +") {
        assert_complete("files", &files, &parse_entries(&found));
    }
    let counts = [objects, rows, files].map(|entries| entries.len());
    world.note(&format!("check: all Secrets, rows and files are there, {counts:?}"));
}

/// Checks that no forbidden probe request has ever reached `web`, although the permitted requests
/// of all probing pods still arrive.
pub(super) fn assert_policies_were_enforced(world: &SoakLab) {
    let before = recorded_lines(world, "requests").len();
    let count = world.wait_for("the permitted probes", || {
        let all = recorded_lines(world, "requests");
        let forbidden =
            BTreeSet::from_iter(all.iter().filter(|probe| !PERMITTED_PROBES.contains(&&***probe)));
        assert!(forbidden.is_empty(), "forbidden requests got through: {forbidden:?}");
        let new = BTreeSet::from_iter(&all[before..]);
        require(new.len() == PERMITTED_PROBES.len(), || format!("only {new:?}")).map(|()| all.len())
    });
    world.wait_for("the student's own pods", || {
        kubectl_as_student(world, "get pods", None).result()
    });
    let refusal = kubectl_as_student(world, "-n ledger get secrets", None).refused();
    assert!(refusal.contains("forbidden"), "{refusal}");
    world.note(&format!("check: {count} permitted probes have arrived, and no other"));
}

/// Returns the complete lines that pods have appended to a file in the test's `record` directory.
fn recorded_lines(world: &SoakLab, file: &str) -> Vec<String> {
    let all = std::fs::read_to_string(world.scratch_path("record").join(file)).unwrap_or_default();
    all.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).map(Into::into).collect()
}

/// Checks that the pods run the versions that the steps have requested, and that the gateway on
/// every node serves the new version.
pub(super) fn assert_requested_versions_run(world: &SoakLab, shop: &Shop) {
    let [web, latest, site] =
        [&shop.web, &shop.latest, &shop.site].map(|version| version.load(Relaxed).to_string());
    assert_eq!(run_in_each_pod(world, "web", "cat /version"), [&*web; 2], "the versions of web");
    if run_in_each_pod(world, "visitor", "cat /version") != [&*latest] {
        // A pod may run an older image while the registry fails, but it must have a Warning Event
        // about that.
        let messages = world.wait_for("the warnings", || {
            warning_messages(world, &world.active_pods("visitor")?[0])
        });
        assert!(
            messages.contains("/shop:latest"),
            "an old image runs, with the warnings {messages:?}"
        );
        world.note(&format!("    the visitor is restarted after: {}", messages.trim()));
        restart_visitor(world);
        wait_for_workloads(world, shop);
        assert_eq!(
            run_in_each_pod(world, "visitor", "cat /version"),
            [&*latest],
            "the newest push"
        );
    }
    let plan = world.plan();
    for node in plan.nodes() {
        let address = SocketAddr::new(node.address, 80);
        let page = world.wait_for("the Ingress", || {
            fetch_through_ingress(&plan.switch, address, "/version".into())
        });
        assert_eq!(page.trim(), web, "the page on {}", node.name);
    }
    let mut was_late = false;
    world.wait_for("the operator's page", || {
        let line = ["exec", "deployment/hello", "--", "cat", "/tmp/index.html"];
        let page = world.skiffctl(&line, None).result();
        require(page.as_ref() == Ok(&site), || format!("{page:?}")).inspect_err(|_| was_late = true)
    });
    if was_late {
        wait_for_workloads(world, shop);
    }
    world.note(&format!("check: web runs {web}, the visitor {latest}, and the site shows {site}"));
}

/// Runs a shell script in each pod with this `app` label, and returns the outputs.
fn run_in_each_pod(world: &SoakLab, app: &str, script: &str) -> Vec<String> {
    world.wait_for(script, || {
        let pods = world.active_pods(app)?;
        require(!pods.is_empty(), || format!("{app} has no pods"))?;
        pods.iter().map(|pod| world.shell(&name_of(pod), script)).collect()
    })
}

/// Checks that no process has exited because of a panic or has recovered from a panic, and that all
/// objects can be read.
pub(super) fn assert_nothing_has_panicked(world: &SoakLab) {
    read_back(&world.lab.kubeconfig(), None).expect("no panics, no damaged objects");
    let logs = world.log_files();
    assert!(logs.len() >= 6, "{logs:?}");
    for file in logs {
        let log = String::from_utf8_lossy(&std::fs::read(&file).unwrap()).into_owned();
        let is_panic = |line: &&str| {
            line.contains("panicked") || line.contains(skiff_util::panics::LOG_MESSAGE)
        };
        assert_eq!(log.lines().find(is_panic), None, "{}", file.display());
    }
    for pod in
        world.wait_for("the system's pods", || world.list("/api/v1/namespaces/kube-system/pods"))
    {
        for container in array_items(&pod["status"]["containerStatuses"]) {
            // A Rust process exits with code 101 after a panic, and with 134 after SIGABRT.
            let end = &container["lastState"]["terminated"];
            let has_panicked = end["exitCode"] == 101 || end["exitCode"] == 134;
            assert!(
                !has_panicked,
                "{} has panicked: {}",
                name_of(&pod),
                string_or_empty(&end["message"])
            );
        }
    }
}
