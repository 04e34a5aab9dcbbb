//! Measures the load that a class of students puts on the master.
//!
//! The benchmark measures the master's memory and CPU time while the class is idle, and while all
//! students roll out a Deployment. It also times the teacher's `skiffctl trace`. Everything is
//! measured twice: first without dashboards, and then with every student's dashboard open.
//!
//! No browser runs. To simulate a tab, the benchmark sends the requests that the dashboard sends
//! while it shows the overview and the trace of a Deployment. These requests use the student's
//! kubeconfig.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Parser;
use futures::{AsyncBufReadExt as _, TryStreamExt as _};
use serde_json::{Value, json};
use skiff_bench::report::{megabytes, spread};
use skiff_bench::{IMAGE, process};
use skiff_tests::{Lab, client_of, eventually, run, skiff, skiffctl};
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_secs(300);
const ROUNDS: usize = 5;
const REPLICAS: u32 = 2;
/// The interval at which the dashboard reloads the object whose panel is open. The dashboard
/// reloads the object only if the overview has reported a change.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The time to wait before a measurement, so that the cluster can finish its start-up work.
const START_UP_DELAY: Duration = Duration::from_secs(8);

#[derive(Parser)]
struct Args {
    /// Number of students
    #[arg(long, default_value_t = 40)]
    students: usize,
    /// Number of visible dashboard tabs that each student has open
    #[arg(long, default_value_t = 2)]
    tabs: usize,
    /// Number of hollow (simulated) nodes that run the students' pods
    ///
    /// If you set 0, the pods run on the two real nodes.
    #[arg(long, default_value_t = 4)]
    hollow: u32,
    /// Duration of each measurement of an idle class, in seconds
    #[arg(long, default_value_t = 20)]
    seconds: u64,
}

/// A lab in which each student has an account and an application.
struct Classroom {
    lab: Lab,
    students: Vec<String>,
    /// The process ID of the master.
    master_pid: u32,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let files = tempfile::tempdir()?;
    let class = Classroom::start(&args, files.path())?;
    let closed = class.measure_column(&args, "closed")?;

    let runtime = tokio::runtime::Runtime::new()?;
    let mut requests = JoinSet::new();
    let opened = Arc::new(AtomicUsize::new(0));
    let server =
        class.lab.kubectl_line("config view -o jsonpath={.clusters[0].cluster.server}").ok();
    for student in &class.students {
        let kubeconfig = files.path().join(format!("{student}.kubeconfig"));
        let client = runtime.block_on(client_of(&kubeconfig, server.trim()));
        let overview = format!("/skiff/picture?namespace={student}");
        let trace = format!("/skiff/trace?kind=Deployment&namespace={student}&name=web&watch=true");
        let object = format!("/apis/apps/v1/namespaces/{student}/deployments/web");
        for _ in 0..args.tabs {
            let has_changed = Arc::new(AtomicBool::new(true));
            let id = format!("Deployment/{student}/web");
            let changed = Arc::clone(&has_changed);
            let note_change = move |line: Value| {
                changed.fetch_or(line["items"].get(&id).is_some(), Ordering::Relaxed);
            };
            let overview = follow_json_stream(
                client.clone(),
                overview.clone(),
                Arc::clone(&opened),
                note_change,
            );
            let trace =
                follow_json_stream(client.clone(), trace.clone(), Arc::clone(&opened), drop);
            requests.spawn_on(overview, runtime.handle());
            requests.spawn_on(trace, runtime.handle());
            requests.spawn_on(
                reload_object_when_changed(client.clone(), object.clone(), has_changed),
                runtime.handle(),
            );
        }
    }
    // Report failed requests, because a failed request would make the measured load too low.
    let mut check_requests = || match requests.try_join_next() {
        Some(joined) => joined?,
        None => Ok(()),
    };
    let streams = 2 * args.tabs * args.students;
    eventually("all dashboard streams are open", TIMEOUT, || {
        let checked = check_requests();
        let open = opened.load(Ordering::Relaxed);
        if checked.is_ok() && open < streams {
            return Err(format!("only {open} of {streams} streams are open"));
        }
        // A failed request stops the waiting, and the `?` below returns its error.
        Ok(checked)
    })?;
    let open = class.measure_column(&args, "open")?;
    check_requests()?;

    println!(
        "| master with {} students | no dashboards | {} tabs each |",
        args.students, args.tabs
    );
    println!("|---|---|---|");
    for ((what, closed), (_, open)) in closed.into_iter().zip(open) {
        println!("| {what} | {closed} | {open} |");
    }
    Ok(())
}

impl Classroom {
    /// Starts a lab, and creates an account and an application for each student. The students'
    /// kubeconfigs are written to the directory `files`.
    fn start(args: &Args, files: &Path) -> anyhow::Result<Self> {
        let lab = Lab::planned();
        lab.lab(&["up", "--nodes", "2", "--hollow", &args.hollow.to_string()]).ok();
        if args.hollow > 0 {
            lab.kubectl_line("cordon node-1 node-2").ok();
        }
        let students = Vec::from_iter((1..=args.students).map(|number| format!("s{number}")));
        ensure!(!students.is_empty(), "a class needs at least one student");
        let mut add = skiff(&["user", "add", "--dir"]);
        add.arg(lab.path()).arg("--output").arg(files).args(&students);
        run(add, None).ok();
        let master = lab.machines().into_iter().find(|machine| machine["role"] == "master");
        let master_pid = master
            .and_then(|machine| machine["pid"].as_u64())
            .context("the lab has no running master")?
            .try_into()?;
        let class = Self { lab, students, master_pid };
        class.roll_out("first");
        Ok(class)
    }

    /// Measures one column of the result table, and returns the label and the value of each row.
    /// `version` is the version of the application that the students roll out.
    fn measure_column(
        &self,
        args: &Args,
        version: &str,
    ) -> anyhow::Result<[(&'static str, String); 6]> {
        let resident = || {
            process::resident(self.master_pid).map(|bytes| format!("{:.0} MB", megabytes(bytes)))
        };
        std::thread::sleep(START_UP_DELAY);
        let before = process::cpu(self.master_pid)?;
        std::thread::sleep(Duration::from_secs(args.seconds));
        let idle =
            (process::cpu(self.master_pid)? - before).as_secs_f64() / args.seconds as f64 * 100.0;
        let idle_memory = resident()?;
        let trace = self.time_teacher_trace();
        let before = process::cpu(self.master_pid)?;
        let began = Instant::now();
        self.roll_out(version);
        let rollout_cpu_time = process::cpu(self.master_pid)? - before;
        let took = began.elapsed();
        Ok([
            ("resident, idle", idle_memory),
            ("CPU, idle", format!("{idle:.1}% of a core")),
            ("the teacher's trace", trace),
            ("all roll out", format!("{:.1} s", took.as_secs_f64())),
            ("CPU time for that", format!("{:.1} s", rollout_cpu_time.as_secs_f64())),
            ("resident after that", resident()?),
        ])
    }

    /// Runs `skiffctl trace` several times as the teacher, and formats the median and the range of
    /// the durations.
    fn time_teacher_trace(&self) -> String {
        let line = ["trace", "deploy/web", "-n", &self.students[0]];
        let mut millis = [(); ROUNDS].map(|()| {
            let began = Instant::now();
            run(skiffctl(&self.lab.kubeconfig(), &line), None).ok();
            began.elapsed().as_secs_f64() * 1e3
        });
        let (least, median, most) = spread(&mut millis);
        format!("{median:.0} ms ({least:.0}–{most:.0})")
    }

    /// Applies a new pod template to the Deployment of each student, and waits until only pods of
    /// the new template are left.
    fn roll_out(&self, version: &str) {
        let objects =
            self.students.iter().flat_map(|student| application_manifests(student, version));
        self.lab.apply(&Vec::from_iter(objects));
        let list = ["get", "deployments", "-A", "-l", "app=web", "-o", "json"];
        eventually("all rollouts are complete", TIMEOUT, || {
            std::thread::sleep(Duration::from_millis(500));
            let listed: Value =
                serde_json::from_str(&self.lab.kubectl(&list).ok()).unwrap_or_default();
            let deployments = listed["items"].as_array().into_iter().flatten();
            let complete = deployments.filter(|deployment| is_rolled_out(deployment)).count();
            if complete == self.students.len() {
                Ok(())
            } else {
                Err(format!("only {complete} rollouts are complete"))
            }
        });
    }
}

/// Returns the Deployment and the Service of one student's application.
fn application_manifests(namespace: &str, version: &str) -> [Value; 2] {
    let labels = json!({"app": "web"});
    let metadata = json!({"name": "web", "namespace": namespace, "labels": labels});
    let container = json!({
        "name": "web", "image": IMAGE, "imagePullPolicy": "Never",
        "command": ["httpd", "-f", "-p", "8080"], "env": [{"name": "VERSION", "value": version}],
    });
    let pod = json!({"terminationGracePeriodSeconds": 0, "containers": [container]});
    [
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": {
            "replicas": REPLICAS, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        }}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {
            "selector": labels, "ports": [{"port": 80, "targetPort": 8080}],
        }}),
    ]
}

fn is_rolled_out(deployment: &Value) -> bool {
    let status = &deployment["status"];
    let counts = ["replicas", "updatedReplicas", "readyReplicas"];
    status["observedGeneration"] == deployment["metadata"]["generation"]
        && counts.iter().all(|count| status[*count] == REPLICAS)
}

/// Reads a stream of JSON lines from `path`, and passes each line to `on_line`. If the master
/// closes the stream, the stream is opened again. `opened` is incremented whenever a stream
/// delivers its first line.
async fn follow_json_stream(
    client: kube::Client,
    path: String,
    opened: Arc<AtomicUsize>,
    on_line: impl Fn(Value),
) -> anyhow::Result<()> {
    loop {
        let stream = client.request_stream(http::Request::get(&path).body(Vec::new())?).await;
        let mut lines = std::pin::pin!(stream.with_context(|| path.clone())?.lines());
        let first = lines
            .try_next()
            .await?
            .with_context(|| format!("the stream {path} ended before its first line"))?;
        on_line(serde_json::from_str(&first)?);
        opened.fetch_add(1, Ordering::Relaxed);
        while let Some(line) = lines.try_next().await? {
            on_line(serde_json::from_str(&line)?);
        }
    }
}

/// Reloads the object at `path` periodically if `has_changed` is set, as the dashboard does for an
/// open panel.
async fn reload_object_when_changed(
    client: kube::Client,
    path: String,
    has_changed: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    loop {
        if has_changed.swap(false, Ordering::Relaxed) {
            let response = client.request_text(http::Request::get(&path).body(Vec::new())?).await;
            response.with_context(|| path.clone())?;
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}
