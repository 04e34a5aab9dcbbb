//! Deploys the soak test's workloads (a small web shop), starts the writers that store data in it,
//! and remembers the versions that the steps have requested.
//!
//! Orders go through the Ingress and the mesh into PostgreSQL. Files go into a shared volume, and
//! Secrets go into the store. Three pods send probe requests to test the policies that protect
//! `web`. The pods of `web` record every request that reaches them in a directory of the test.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::json;
use skiff_tests::{Output, fetch, kubectl_in, repository, run, skiffctl, words};

use super::backups::Backup;
use super::ledger::Ledger;
use super::objects::{require, string_or_empty};
use super::registry;
use super::world::{LIMIT, SoakLab};
use crate::faults::clients::NAMESPACE;

/// The shell script of a probing pod, whose name is `$0`. It sends three requests in a loop. A
/// NetworkPolicy restricts the first request, and the mesh restricts the second. The third request
/// is open to all, and shows that the probing pod works.
const PROBE_SCRIPT: &str = "trap exit TERM; while :; do \
    for to in 9090/cgi-bin/note?$0:private 8080/cgi-bin/admin?$0:admin 8080/cgi-bin/note?$0:public; \
    do timeout 1 wget -qO /dev/null http://probed.shop:$to; done 2>/dev/null; sleep 0.5; done";

pub(super) struct Shop {
    pub(super) objects: Ledger,
    pub(super) rows: Ledger,
    pub(super) files: Ledger,
    /// The name of the database's PersistentVolume.
    pub(super) database_volume: String,
    /// The name of the PersistentVolume for the shop's files.
    pub(super) files_volume: String,
    /// The image version that the steps have requested for the Deployment `web`.
    pub(super) web: AtomicU64,
    /// The image version that was last pushed with the tag `latest`.
    pub(super) latest: AtomicU64,
    /// The version that the operator's site should show.
    pub(super) site: AtomicU64,
    /// The successful backups that have not had a trial restore yet.
    pub(super) backups: Mutex<Vec<Backup>>,
    /// The number of reports that the CronJob had written at the last check.
    pub(super) reports: AtomicU64,
}

impl Shop {
    /// Creates all workloads, and waits until each writer has succeeded.
    pub(super) fn deploy(world: &SoakLab) -> Self {
        world.registry.push("1", 1);
        world.registry.push("latest", 1);
        for namespace in ["shop", "ledger", NAMESPACE] {
            world.kubectl(&format!("create namespace {namespace}"));
        }
        world.kubectl("label namespace shop skiff.dev/mesh=enabled");
        let example = |file| std::fs::read_to_string(repository().join("examples").join(file));
        // Relax the example's probe. On a busy machine it would time out, and its Events would fail
        // the check that the cluster stops writing.
        let database = example("database/postgres.yaml").unwrap();
        let database = database.replace("periodSeconds: 2", "periodSeconds: 5");
        apply(world, "shop", &database.replace("timeoutSeconds: 5", "timeoutSeconds: 60"));
        // The shop comes second, because it replaces the database's NetworkPolicy with a stricter
        // policy.
        apply(world, "shop", &fill_in_placeholders(world, include_str!("shop.yaml")));
        apply(world, "default", &example("operator/operator.yaml").unwrap());
        add_student(world);
        let student_manifest = fill_in_placeholders(world, include_str!("student.yaml"));
        world.wait_for("the student's pod", || {
            kubectl_as_student(world, "apply -f -", Some(&student_manifest)).result()
        });
        set_site_version(world, 1);
        let table = "psql -c 'create table if not exists orders (number bigint primary key)'";
        world.wait_for("the table", || world.shell("db-0", table));

        let volume = |claim: &str| {
            world.wait_for(claim, || {
                let path = format!("/api/v1/namespaces/shop/persistentvolumeclaims/{claim}");
                let name = string_or_empty(&world.get(&path)?["spec"]["volumeName"]);
                require(!name.is_empty(), || "it is not bound".into()).map(|()| name)
            })
        };
        let shop = Self {
            objects: start_secret_writer(world),
            rows: start_ingress_writer(world, "rows", "order"),
            files: start_ingress_writer(world, "files", "file"),
            database_volume: volume("data-db-0"),
            files_volume: volume("files"),
            web: 1.into(),
            latest: 1.into(),
            site: 1.into(),
            backups: Mutex::default(),
            reports: 0.into(),
        };
        for ledger in [&shop.objects, &shop.rows, &shop.files] {
            ledger.wait_for_more(world, 1, LIMIT);
        }
        shop
    }

    pub(super) fn suspend_jobs(&self, world: &SoakLab, suspend: bool) {
        let patch = json!({"spec": {"suspend": suspend}});
        world.kubectl(&format!("-n shop patch cronjob report -p {patch}"));
    }
}

/// Increments a version number and returns the new value.
pub(super) fn next_version(version: &AtomicU64) -> u64 {
    version.fetch_add(1, Ordering::Relaxed) + 1
}

/// Scales a workload of the shop. If `replicas` is 0, also waits until the workload has no running
/// pods.
pub(super) fn scale(world: &SoakLab, workload: &str, replicas: u32) {
    world.kubectl(&format!("-n shop scale {workload} --replicas={replicas}"));
    if replicas == 0 {
        let app = workload.rsplit('/').next().unwrap();
        world.wait_for(&format!("the end of {workload}"), || {
            let left = world.active_pods(app)?.len();
            require(left == 0, || format!("{left} pods are left"))
        });
    }
}

/// Returns the home node of a volume, which is the node that has the volume's directory.
pub(super) fn home_node_of(world: &SoakLab, volume: &str) -> String {
    let has_volume =
        |node: &String| world.lab.path().join(node).join("volumes").join(volume).exists();
    let homes = Vec::from_iter(world.machines.members("node").into_iter().filter(has_volume));
    assert_eq!(homes.len(), 1, "{volume} is on {homes:?}");
    homes[0].clone()
}

/// Updates the Site object, so that the operator serves a page with this version number.
pub(super) fn set_site_version(world: &SoakLab, version: u64) {
    let site = json!({
        "apiVersion": "example.com/v1", "kind": "Site", "metadata": {"name": "hello"},
        "spec": {"text": version.to_string()},
    });
    apply(world, "default", &site.to_string());
}

pub(super) fn add_student(world: &SoakLab) {
    let line = format!("user add student -o {}", world.scratch_path("").display());
    world.retry_until_success("user add", || world.skiff(&line));
}

pub(super) fn kubectl_as_student(world: &SoakLab, line: &str, input: Option<&str>) -> Output {
    let line = format!("--request-timeout=20s {line}");
    run(kubectl_in(&world.scratch_path("student.kubeconfig"), &words(&line)), input)
}

/// Fetches a page through the Ingress at a node's address. The request comes from the network
/// namespace of the lab's switch.
pub(super) fn fetch_through_ingress(
    switch: &str,
    node: SocketAddr,
    path: String,
) -> Result<String, String> {
    let page = skiff_lab::netns::run_in(switch, move || async move { Ok(fetch(node, &path)) });
    page.map_err(|error| error.to_string())?.map_err(|error| format!("{node}: {error}"))
}

fn apply(world: &SoakLab, namespace: &str, manifest: &str) {
    let line = ["-n", namespace, "apply", "--request-timeout=20s", "-f", "-"];
    world.retry_until_success("apply", || world.lab.kubectl_with(&line, manifest).result());
}

fn fill_in_placeholders(world: &SoakLab, manifest: &str) -> String {
    let manifest =
        manifest.replace("@IMAGE:", &registry::image_name("")).replace("@PROBE", PROBE_SCRIPT);
    manifest.replace("@RECORD", world.scratch_path("record").to_str().unwrap())
}

/// Starts a writer that creates numbered Secrets. Secrets are stored encrypted, so they also show
/// whether key rotations and restores damage old data.
fn start_secret_writer(world: &SoakLab) -> Ledger {
    let kubeconfig = world.lab.kubeconfig();
    Ledger::start("Secrets", move |number| {
        let line = format!(
            "-n ledger create secret generic entry-{number} --from-literal=number={number} \
             --request-timeout=60s"
        );
        run(skiffctl(&kubeconfig, &words(&line)), None).result().map(drop)
    })
}

/// The arguments with which `skiffctl` prints the numbers in all Secrets that the writer has
/// created.
pub(super) const READ_SECRETS: [&str; 6] = [
    "--namespace=ledger",
    "--request-timeout=60s",
    "get",
    "secrets",
    "-o",
    "go-template={{range .items}}{{base64decode .data.number}} {{end}}",
];

/// Starts a writer that calls a CGI script of the shop through the Ingress. Each call uses the next
/// node.
fn start_ingress_writer(world: &SoakLab, what: &'static str, script: &'static str) -> Ledger {
    let dir = world.lab.path();
    Ledger::start(what, move |number| {
        let lab =
            skiff_lab::Lab::open(&dir, "skiff".as_ref()).map_err(|error| error.to_string())?;
        let nodes = Vec::from_iter(lab.plan.nodes());
        let node = SocketAddr::new(nodes[number as usize % nodes.len()].address, 80);
        let response =
            fetch_through_ingress(&lab.plan.switch, node, format!("/cgi-bin/{script}?{number}"))?;
        require(response == format!("stored {number}"), || response)
    })
}
