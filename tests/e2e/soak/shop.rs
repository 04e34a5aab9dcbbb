//! Workloads of the soak test, their writers, and the state that the steps have asked for.
//!
//! Orders go through the Ingress and the mesh into PostgreSQL, files into a shared volume, and
//! Secrets into the store. Three pods probe the policies of `web`, which records every request
//! that reaches it in a directory of the test.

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

/// The loop of a prober, whose name is `$0`. A NetworkPolicy guards the first request, and the
/// mesh the second. The third is open to all, and tells that the prober works.
const PROBE_SCRIPT: &str = "trap exit TERM; while :; do \
    for to in 9090/cgi-bin/note?$0:private 8080/cgi-bin/admin?$0:admin 8080/cgi-bin/note?$0:public; \
    do timeout 1 wget -qO /dev/null http://probed.shop:$to; done 2>/dev/null; sleep 0.5; done";

pub(super) struct Shop {
    pub(super) objects: Ledger,
    pub(super) rows: Ledger,
    pub(super) files: Ledger,
    /// Names of the PersistentVolumes.
    pub(super) database_volume: String,
    pub(super) files_volume: String,
    /// Versions that the steps have asked for.
    pub(super) web: AtomicU64,
    pub(super) latest: AtomicU64,
    pub(super) site: AtomicU64,
    /// Backups that have reported success and are not tried yet.
    pub(super) backups: Mutex<Vec<Backup>>,
    /// Number of the CronJob's reports at the last check.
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
        apply(world, "shop", &fill_in_placeholders(world, include_str!("shop.yaml")));
        // On a busy machine the example's probe times out, and its Events disturb the quiet.
        let database = example("database/postgres.yaml").unwrap();
        let database = database.replace("periodSeconds: 2", "periodSeconds: 5");
        apply(world, "shop", &database.replace("timeoutSeconds: 5", "timeoutSeconds: 60"));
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

/// Raises a version and returns it.
pub(super) fn next_version(version: &AtomicU64) -> u64 {
    version.fetch_add(1, Ordering::Relaxed) + 1
}

/// Scales a workload of the shop. For no replicas it also waits for the end of its pods.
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

/// The node that has the directory of a volume.
pub(super) fn home_node_of(world: &SoakLab, volume: &str) -> String {
    let has_volume =
        |node: &String| world.lab.path().join(node).join("volumes").join(volume).exists();
    let homes = Vec::from_iter(world.machines.members("node").into_iter().filter(has_volume));
    assert_eq!(homes.len(), 1, "{volume} is on {homes:?}");
    homes[0].clone()
}

/// Asks the operator for a page with this number.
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

/// Fetches a page of the Ingress at a node's address, from the lab's switch.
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

/// Secrets are encrypted, so they also show what key rotations and restores do to old data.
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

/// The arguments of `skiffctl` that print the numbers in all those Secrets.
pub(super) const READ_SECRETS: [&str; 6] = [
    "--namespace=ledger",
    "--request-timeout=60s",
    "get",
    "secrets",
    "-o",
    "go-template={{range .items}}{{base64decode .data.number}} {{end}}",
];

/// Calls a script of the shop through each node in turn.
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
