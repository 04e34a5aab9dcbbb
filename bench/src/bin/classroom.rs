//! Measures the load that a class of students puts on the master.
//!
//! The benchmark measures the master's memory and CPU time while the class is idle, and while all
//! students roll out a Deployment. It also times the teacher's `skiffctl trace`. Everything is
//! measured twice: first without dashboards, and then with every student's dashboard open.
//!
//! No browser runs. To simulate a tab, the benchmark sends the requests that the dashboard sends
//! while it shows the overview and the trace of a Deployment. These requests use the student's
//! kubeconfig, and share one WebSocket for each tab.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Parser;
use futures::{SinkExt as _, TryStreamExt as _};
use http::{Request, StatusCode, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_bench::report::{megabytes, spread};
use skiff_bench::{IMAGE, process};
use skiff_tests::{Lab, client_of, eventually, run, skiff, skiffctl};
use tokio::task::JoinSet;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::Role;

const TIMEOUT: Duration = Duration::from_secs(300);
const ROUNDS: usize = 5;
const REPLICAS: u32 = 2;
/// A tab follows the overview, the trace of the open Deployment, and that Deployment itself.
const STREAMS_PER_TAB: usize = 3;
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
        for _ in 0..args.tabs {
            let tab = Tab { client: client.clone(), namespace: student.clone() };
            requests.spawn_on(tab.run(Arc::clone(&opened)), runtime.handle());
        }
    }
    // Report failed requests, because a failed request would make the measured load too low.
    let mut check_requests = || match requests.try_join_next() {
        Some(joined) => joined?,
        None => Ok(()),
    };
    let streams = STREAMS_PER_TAB * args.tabs * args.students;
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

/// One simulated browser tab.
struct Tab {
    client: kube::Client,
    namespace: String,
}

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// A text message from the master's socket. The data of the streams arrives in binary messages.
#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
enum Notice {
    Heartbeat {},
    Opened { id: usize, code: u16 },
    Ended { id: usize },
}

impl Tab {
    /// Reads the tab's streams, and opens a stream again if the master ends it. `opened` is
    /// incremented whenever the master accepts a stream.
    async fn run(self, opened: Arc<AtomicUsize>) -> anyhow::Result<()> {
        let mut socket = self.connect().await?;
        for id in 0..STREAMS_PER_TAB {
            self.open_stream(&mut socket, id).await?;
        }
        while let Some(message) = socket.try_next().await? {
            let Message::Text(text) = message else { continue };
            match serde_json::from_str::<Notice>(text.as_str())? {
                Notice::Heartbeat {} => {}
                Notice::Opened { id, code } => {
                    ensure!(code == 200, "stream {id} of {} has the status {code}", self.namespace);
                    opened.fetch_add(1, Ordering::Relaxed);
                }
                // An ID may be used only once.
                Notice::Ended { id } => self.open_stream(&mut socket, id + STREAMS_PER_TAB).await?,
            }
        }
        anyhow::bail!("the master has closed a socket of {}", self.namespace)
    }

    async fn connect(&self) -> anyhow::Result<Socket> {
        let request = Request::get("/skiff/streams")
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, "websocket")
            .header(header::SEC_WEBSOCKET_VERSION, "13")
            .header(header::SEC_WEBSOCKET_KEY, generate_key())
            .header(header::SEC_WEBSOCKET_PROTOCOL, "v1.streams.skiff")
            .body(Vec::<u8>::new().into())?;
        let response = self.client.send(request).await?;
        let status = response.status();
        ensure!(status == StatusCode::SWITCHING_PROTOCOLS, "the master refuses a socket: {status}");
        let upgraded = hyper::upgrade::on(response).await?;
        Ok(WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Client, None).await)
    }

    /// Opens one of the tab's streams. The remainder of `id` says which.
    async fn open_stream(&self, socket: &mut Socket, id: usize) -> anyhow::Result<()> {
        let namespace = &self.namespace;
        let path = match id % STREAMS_PER_TAB {
            0 => format!("/skiff/picture?namespace={namespace}"),
            1 => format!("/skiff/trace?kind=Deployment&namespace={namespace}&name=web&watch=true"),
            _ => self.list_deployment().await?,
        };
        let command = json!({"type": "open", "id": id, "path": path, "accept": "application/json"});
        Ok(socket.send(Message::text(command.to_string())).await?)
    }

    /// Lists the open Deployment, as the dashboard does. Returns the path that watches it.
    async fn list_deployment(&self) -> anyhow::Result<String> {
        let collection = format!("/apis/apps/v1/namespaces/{}/deployments", self.namespace);
        let path = format!("{collection}?fieldSelector=metadata.name%3Dweb");
        let list: Value = self.client.request(Request::get(&path).body(Vec::new())?).await?;
        let version = list.pointer("/metadata/resourceVersion").and_then(Value::as_str);
        let version = version.context("the list of Deployments has no resourceVersion")?;
        Ok(format!("{path}&watch=true&resourceVersion={version}"))
    }
}
