//! Starts containers without Skiff, as a baseline for the time that Skiff needs to start pods.
//!
//! The baseline uses the same Docker engine as Skiff. It creates plain containers through Docker's
//! API, or creates a service of Docker Swarm.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use serde_json::{Value, json};
use skiff_agent::runtime::{ApiVersion, engine};

use crate::{IMAGE, WAIT};

const SOCKET: &str = "/var/run/docker.sock";

/// The version of Docker's API that the requests use. Skiff's agent chooses the same version.
static API_VERSION: LazyLock<Result<ApiVersion, engine::Unfit>> =
    LazyLock::new(|| engine::negotiate(SOCKET.as_ref()));

/// The label that the benchmark puts on its plain Docker containers.
const LABEL: &str = "skiff-bench";

/// The name of the Swarm service that the benchmark creates.
const SERVICE: &str = "skiff-bench";

/// The Docker network that Swarm creates on the host. Swarm does not remove this network, so the
/// benchmark removes it.
const SWARM_NETWORK: &str = "docker_gwbridge";

/// The interval for polling Docker. Polling is necessary because Swarm sends no events for its
/// tasks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Pairs of plain Docker containers that imitate pods. Each pair consists of a sandbox without a
/// network, and a container that joins the sandbox's network namespace.
pub struct Pairs {
    pairs: Vec<ContainerPair>,
}

/// The IDs of a sandbox container and of the container that joins the sandbox's network namespace.
#[derive(Clone)]
struct ContainerPair {
    sandbox: String,
    joined: String,
}

impl Pairs {
    /// Starts `count` pairs of containers in parallel. Returns the pairs and the time that it took
    /// to start them.
    pub fn start(count: usize) -> anyhow::Result<(Self, Duration)> {
        LazyLock::force(&API_VERSION);
        let begin = Instant::now();
        let pairs = run_in_parallel(vec![(); count], |()| ContainerPair::start())?;
        Ok((Self { pairs }, begin.elapsed()))
    }

    /// Removes all pairs of containers in parallel, and returns the time that this took. As in a
    /// pod, the container that joined the sandbox is stopped first. Then both containers are
    /// removed.
    pub fn remove(self) -> anyhow::Result<Duration> {
        let begin = Instant::now();
        run_in_parallel(self.pairs, ContainerPair::remove)?;
        Ok(begin.elapsed())
    }
}

impl ContainerPair {
    fn start() -> anyhow::Result<Self> {
        let start_container = |network: &str| -> anyhow::Result<String> {
            let config = json!({"Image": IMAGE, "Cmd": WAIT, "Labels": {LABEL: "1"},
                "NetworkDisabled": network == "none", "HostConfig": {"NetworkMode": network}});
            let created = call_docker_api("POST", "/containers/create", Some(&config))?;
            let id = created["Id"]
                .as_str()
                .context("Docker returned no ID for the new container")?
                .to_owned();
            call_docker_api("POST", &format!("/containers/{id}/start"), None)?;
            Ok(id)
        };
        let sandbox = start_container("none")?;
        let joined = start_container(&format!("container:{sandbox}"))?;
        Ok(Self { sandbox, joined })
    }

    fn remove(self) -> anyhow::Result<()> {
        call_docker_api("POST", &format!("/containers/{}/stop?t=1", self.joined), None)?;
        for id in [self.joined, self.sandbox] {
            call_docker_api("DELETE", &format!("/containers/{id}?force=true"), None)?;
        }
        Ok(())
    }
}

/// Calls `action` for each input on a separate thread, and collects the results.
fn run_in_parallel<I: Send + 'static, O: Send + 'static>(
    inputs: Vec<I>,
    action: impl Fn(I) -> anyhow::Result<O> + Copy + Send + 'static,
) -> anyhow::Result<Vec<O>> {
    let threads: Vec<_> =
        inputs.into_iter().map(|input| std::thread::spawn(move || action(input))).collect();
    let outcomes = threads.into_iter().map(std::thread::JoinHandle::join);
    outcomes
        .map(|outcome| {
            outcome.map_err(|_| anyhow::anyhow!("a worker thread of the benchmark panicked"))?
        })
        .collect()
}

/// A Docker swarm whose only node is the local Docker engine. Dropping this value makes the engine
/// leave the swarm.
pub struct Swarm;

impl Swarm {
    /// Initializes a new swarm. Fails if the Docker engine already belongs to a swarm, because
    /// somebody may be using that swarm.
    pub fn init() -> anyhow::Result<Self> {
        let info = call_docker_api("GET", "/info", None)?;
        if info["Swarm"]["LocalNodeState"] != "inactive" {
            bail!(
                "cannot run the benchmark, because this Docker engine already belongs to a \
                 swarm that may be in use"
            );
        }
        run_docker_command(&["swarm", "init", "--advertise-addr", "127.0.0.1"])?;
        Ok(Self)
    }

    /// Creates a Swarm service with `count` tasks. Returns the time from `docker service create`
    /// until all tasks are running.
    pub fn start(&self, count: usize) -> anyhow::Result<Duration> {
        // Use the image's ID. If the service referred to the image by name, each task would first
        // contact a registry.
        let image = call_docker_api("GET", &format!("/images/{IMAGE}/json"), None)?;
        let image =
            image["Id"].as_str().context("Docker returned no ID for the benchmark's image")?;
        let begin = Instant::now();
        let replicas = count.to_string();
        let mut create = vec!["service", "create", "--detach", "--no-resolve-image"];
        create.extend(["--replicas", &replicas, "--name", SERVICE, image]);
        create.extend(WAIT);
        run_docker_command(&create)?;
        loop {
            let services = call_docker_api("GET", "/services?status=true", None)?;
            if services[0]["ServiceStatus"]["RunningTasks"] == json!(count) {
                return Ok(begin.elapsed());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Removes the Swarm service. Returns the time from `docker service rm` until all containers of
    /// the service have been removed.
    pub fn remove(&self) -> anyhow::Result<Duration> {
        let begin = Instant::now();
        run_docker_command(&["service", "rm", SERVICE])?;
        let label = format!("com.docker.swarm.service.name={SERVICE}");
        wait_until_none(&label)?;
        Ok(begin.elapsed())
    }
}

impl Drop for Swarm {
    fn drop(&mut self) {
        for command in [&["swarm", "leave", "--force"][..], &["network", "rm", SWARM_NETWORK]] {
            if let Err(error) = run_docker_command(command) {
                eprintln!("cannot clean up the swarm: {error:#}");
            }
        }
    }
}

/// Waits until Docker has no container with this label.
pub fn wait_until_none(label: &str) -> anyhow::Result<()> {
    // The filter is the JSON text `{"label":["..."]}`, percent-encoded for use in a URL.
    let filters = format!("%7B%22label%22%3A%5B%22{}%22%5D%7D", label.replace('=', "%3D"));
    let path = format!("/containers/json?all=true&filters={filters}");
    while call_docker_api("GET", &path, None)?
        .as_array()
        .is_some_and(|containers| !containers.is_empty())
    {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn run_docker_command(arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new("docker").args(arguments).output().context("cannot run `docker`")?;
    if !output.status.success() {
        bail!("docker {arguments:?} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// Sends one HTTP request to the Docker engine. Returns the JSON body of the response, or `Null` if
/// the body is not JSON.
fn call_docker_api(method: &str, path: &str, body: Option<&Value>) -> anyhow::Result<Value> {
    let path = (*API_VERSION).clone()?.path(path);
    let mut stream = UnixStream::connect(SOCKET)?;
    let body = body.map(Value::to_string).unwrap_or_default();
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.0\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) =
        response.split_once("\r\n\r\n").context("Docker did not send a complete HTTP response")?;
    let status = head.split(' ').nth(1).unwrap_or_default();
    if !status.starts_with('2') {
        bail!("the Docker request {method} {path} failed: {head}\n{body}");
    }
    Ok(serde_json::from_str(body).unwrap_or(Value::Null))
}
