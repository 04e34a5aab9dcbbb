//! Creates and deletes pods with the installed `kubectl`, and measures how long this takes. A watch
//! reports when the pods are running and when they have been deleted.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Lines, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use serde_json::{Value, json};

use crate::{IMAGE, WAIT};

/// The label selector that matches all pods that the benchmark creates.
const SELECTOR: &str = "bench=pods";

/// The output format of `kubectl get --watch`. Each line has the event type, the pod's name and the
/// pod's phase.
const WATCH_OUTPUT_FORMAT: &str =
    "jsonpath={.type} {.object.metadata.name} {.object.status.phase}{\"\\n\"}";

/// The time that the benchmark gives `kubectl` to establish a watch.
const WATCH_START_DELAY: Duration = Duration::from_millis(500);

/// A handle for creating and deleting pods in one namespace of a cluster.
#[derive(Clone, Copy)]
pub struct Pods<'a> {
    /// The kubeconfig of the cluster.
    pub kubeconfig: &'a Path,
    /// The namespace in which the pods are created.
    pub namespace: &'a str,
}

impl Pods<'_> {
    /// Returns a `List` manifest with one pod for each name. Each pod has one container that
    /// sleeps.
    pub fn plain(names: &[String]) -> Value {
        list(names.iter().map(|name| pod(name, vec![container("c")])).collect())
    }

    /// Creates `pods`, which must be a `List` manifest. Returns the time from `kubectl apply` until
    /// all pods are in the phase `Running`.
    pub fn start(&self, pods: &Value) -> anyhow::Result<Duration> {
        let count = pods["items"]
            .as_array()
            .context("the manifest of the pods is not a List with `items`")?
            .len();
        let mut watch = PodWatch::start(self)?;
        let begin = Instant::now();
        self.kubectl(&["apply", "-f", "-"], Some(&pods.to_string()))?;
        watch.wait_for_pods(count, |event, phase| event != "DELETED" && phase == "Running")?;
        Ok(begin.elapsed())
    }

    /// Deletes the benchmark's pods. Returns the time from `kubectl delete` until the watch has
    /// reported the deletion of `count` pods.
    pub fn delete(&self, count: usize) -> anyhow::Result<Duration> {
        let mut watch = PodWatch::start(self)?;
        let begin = Instant::now();
        self.kubectl(&["delete", "pods", "-l", SELECTOR, "--wait=false"], None)?;
        watch.wait_for_pods(count, |event, _| event == "DELETED")?;
        Ok(begin.elapsed())
    }

    fn kubectl_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("kubectl");
        command.env("KUBECONFIG", self.kubeconfig).args(["--namespace", self.namespace]);
        command.args(arguments).stdout(Stdio::piped());
        command
    }

    /// Runs `kubectl` in the namespace, with `input` on its standard input. Returns the standard
    /// output.
    pub fn kubectl(&self, arguments: &[&str], input: Option<&str>) -> anyhow::Result<String> {
        let mut child = self
            .kubectl_command(arguments)
            .stdin(Stdio::piped())
            .spawn()
            .context("cannot run `kubectl`")?;
        child
            .stdin
            .take()
            .context("cannot open the standard input of `kubectl`")?
            .write_all(input.unwrap_or_default().as_bytes())?;
        let output = child.wait_with_output()?;
        if !output.status.success() {
            bail!("kubectl {arguments:?} failed");
        }
        Ok(String::from_utf8(output.stdout)?)
    }
}

/// Returns a manifest of the kind `List` that contains the given pods.
pub fn list(items: Vec<Value>) -> Value {
    json!({"apiVersion": "v1", "kind": "List", "items": items})
}

/// Returns the manifest of a pod with the given containers and the benchmark's label.
pub fn pod(name: &str, containers: Vec<Value>) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"bench": "pods"}},
           "spec": {"terminationGracePeriodSeconds": 1, "containers": containers}})
}

/// Returns the specification of a container that only sleeps.
pub fn container(name: &str) -> Value {
    json!({"name": name, "image": IMAGE, "imagePullPolicy": "IfNotPresent", "command": WAIT})
}

/// A running `kubectl get --watch` for the benchmark's pods. Dropping the watch kills `kubectl`.
struct PodWatch {
    kubectl: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl PodWatch {
    fn start(pods: &Pods<'_>) -> anyhow::Result<Self> {
        let mut kubectl = pods
            .kubectl_command(&["get", "pods", "-l", SELECTOR, "--watch", "--output-watch-events"])
            .args(["-o", WATCH_OUTPUT_FORMAT])
            .stderr(Stdio::null())
            .spawn()?;
        let lines = BufReader::new(
            kubectl.stdout.take().context("cannot read the standard output of `kubectl`")?,
        )
        .lines();
        std::thread::sleep(WATCH_START_DELAY);
        Ok(Self { kubectl, lines })
    }

    /// Reads watch events until `count` different pods have reached the expected state.
    /// `is_expected` gets the type of an event and the pod's phase.
    fn wait_for_pods(
        &mut self,
        count: usize,
        is_expected: impl Fn(&str, &str) -> bool,
    ) -> anyhow::Result<()> {
        let mut matching_pods = BTreeSet::new();
        while matching_pods.len() < count {
            let line = self
                .lines
                .next()
                .context("the watch ended before all pods had reached the expected state")??;
            let words: Vec<&str> = line.split(' ').collect();
            if let [event, name, phase] = words[..]
                && is_expected(event, phase)
            {
                matching_pods.insert(name.to_owned());
            }
        }
        Ok(())
    }
}

impl Drop for PodWatch {
    fn drop(&mut self) {
        // Errors are ignored, because `kubectl` may have exited already.
        let _ = self.kubectl.kill();
        let _ = self.kubectl.wait();
    }
}
