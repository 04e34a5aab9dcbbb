//! Checks whether the container engine behind Docker's socket can run a node's pods.
//!
//! The agent and the engine must see the same files and processes. The engine mounts the agent's
//! files into containers, and the agent enters the network namespaces of the engine's processes.

use std::io::{self, ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::models::{SystemInfo, SystemVersion};
use serde::Deserialize;
use serde_json::Value;
use skiff_api::untyped::items;

use super::ApiVersion;

/// The longest wait for each response from Docker.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The data directories of the host that Docker can see if it is installed as a snap package.
const DIRS_VISIBLE_TO_SNAP: [&str; 7] =
    ["/home", "/root", "/mnt", "/media", "/run", "/var/snap", "/var/tmp"];

/// The description of a container engine that is able to run pods.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Engine {
    /// The engine's release number, such as `28.5.2`.
    pub version: String,
    /// The release number of the engine's containerd, such as `v2.3.3`. It is empty if the engine
    /// does not report it.
    pub containerd_version: String,
    /// The response of the container engine (Docker) to `GET /info`.
    pub info: Value,
    /// A warning if some kinds of pods cannot run on this engine.
    pub warning: Option<Unfit>,
}

impl Engine {
    /// Returns the directory in which the engine stores images and the layers of containers.
    pub fn image_dir(&self) -> Option<PathBuf> {
        let info = SystemInfo::deserialize(&self.info).ok()?;
        let dir = super::docker::image_dir(&info);
        (!dir.is_empty()).then(|| dir.into())
    }
}

/// The reason why a container engine cannot run some or all pods, with advice for the user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}; {cure}")]
pub struct Unfit {
    /// The description of why the container engine cannot run some or all pods.
    pub message: String,
    /// Advice on how the user can fix the problem.
    pub cure: String,
}

/// Queries the engine at `socket`, and checks that it can run a node's pods. The node's files are
/// in `data_dir`. This function blocks.
pub fn examine(socket: &Path, data_dir: &Path) -> Result<Engine, Unfit> {
    let query = |path: &str| {
        get_json(socket, path).map_err(|error| explain_failed_docker_request(socket, &error))
    };
    let version = query("/version")?;
    let info = query(&choose_api_version(&version).path("/info"))?;
    // `data_dir` may be a symbolic link, and the agent passes that path to Docker without resolving
    // it. So check that Docker can see both the link and its target.
    let given = std::path::absolute(data_dir).unwrap_or_default();
    check_docker_can_run_pods(socket, &given, &version, info.clone())?;
    let mut engine =
        check_docker_can_run_pods(socket, &given.canonicalize().unwrap_or(given), &version, info)?;
    if super::daemon::process(socket).is_none() {
        engine.warning = Some(Unfit {
            message: format!(
                "{} leads to a Docker outside this container, so Skiff cannot connect the pods \
                 to the network",
                socket.display()
            ),
            cure: "use Skiff's own image, which contains Docker: run `docker compose up` in a \
                 checkout of Skiff's repository"
                .into(),
        });
    }
    Ok(engine)
}

/// Queries the engine at `socket`, and returns the API version to use in requests to it. This
/// function blocks.
pub fn negotiate(socket: &Path) -> Result<ApiVersion, Unfit> {
    Ok(choose_api_version(
        &get_json(socket, "/version")
            .map_err(|error| explain_failed_docker_request(socket, &error))?,
    ))
}

fn choose_api_version(version: &Value) -> ApiVersion {
    ApiVersion::within(version["MinAPIVersion"].as_str(), version["ApiVersion"].as_str())
}

/// Decides from the engine's `/version` and `/info` responses whether it can run pods.
fn check_docker_can_run_pods(
    socket: &Path,
    data_dir: &Path,
    version: &Value,
    info: Value,
) -> Result<Engine, Unfit> {
    let unfit = |what: &str, cure: &str| Unfit {
        message: format!("{} leads to {what}", socket.display()),
        cure: cure.to_owned(),
    };
    let starts_with =
        |text: &Value, start| text.as_str().is_some_and(|text| text.starts_with(start));
    let has_option =
        |name| items(&info["SecurityOptions"]).iter().any(|option| starts_with(option, name));
    let release = version["Version"].as_str().unwrap_or("unknown").to_owned();
    let containerd_version = find_containerd_version(version).unwrap_or_default();
    let is_snap = starts_with(&info["DockerRootDir"], "/var/snap/")
        || starts_with(&info["OperatingSystem"], "Ubuntu Core");
    let replace_snap = "replace the snap: run `snap remove docker`, which also removes its images and volumes, \
         and then `apt-get install docker.io`";
    if items(&version["Components"]).iter().any(|part| starts_with(&part["Name"], "Podman")) {
        Err(unfit(
            "Podman, which reports and removes containers differently from Docker",
            "remove podman-docker, if it is installed, and use Docker Engine",
        ))
    } else if starts_with(&info["OperatingSystem"], "Docker Desktop") {
        Err(unfit(
            "Docker Desktop, which runs containers outside this system",
            "run Skiff in its own container with `docker compose up` in a checkout; or install \
             Docker Engine here, and under WSL turn Docker Desktop's integration off",
        ))
    } else if has_option("name=rootless") {
        Err(unfit(
            "a rootless Docker, which is not allowed to read the pods' files",
            "start the system's Docker (`systemctl start docker`) and pass its socket to \
             --docker-socket",
        ))
    } else if is_snap && !DIRS_VISIBLE_TO_SNAP.iter().any(|shared| data_dir.starts_with(shared)) {
        let what =
            format!("Docker's snap, which cannot see the pods' files in {}", data_dir.display());
        Err(unfit(&what, &format!("use a directory below /root, or {replace_snap}")))
    } else if choose_api_version(version) < ApiVersion::OLDEST {
        Err(unfit(&format!("Docker {release}, which is too old"), "install Docker 20.10 or newer"))
    } else if is_snap {
        let what = "Docker's snap, which cannot see most hostPath volumes and cannot start containers \
             with `allowPrivilegeEscalation: false`";
        let warning = Some(unfit(what, &format!("to run such pods, {replace_snap}")));
        Ok(Engine { version: release, containerd_version, info, warning })
    } else {
        let warning = has_option("name=userns").then(|| unfit(
            "a Docker with userns-remap, which cannot run privileged pods or pods in the host's \
             namespaces",
            "to run such pods, remove userns-remap from /etc/docker/daemon.json and restart \
             Docker",
        ));
        Ok(Engine { version: release, containerd_version, info, warning })
    }
}

/// Finds the version of containerd in the engine's response to `/version`.
fn find_containerd_version(response: &Value) -> Option<String> {
    let components = SystemVersion::deserialize(response).ok()?.components?;
    let containerd = components.into_iter().find(|component| component.name == "containerd")?;
    Some(containerd.version)
}

fn explain_failed_docker_request(socket: &Path, error: &io::Error) -> Unfit {
    let mut cause = error.to_string();
    let cure = match error.kind() {
        ErrorKind::NotFound | ErrorKind::ConnectionRefused => {
            "start Docker (`systemctl start docker`), or install it with \
             `apt-get install docker.io` or `dnf install moby-engine`"
        }
        ErrorKind::PermissionDenied => "run this command with sudo",
        ErrorKind::WouldBlock | ErrorKind::TimedOut => {
            cause = format!(
                "Docker is busy or hangs, and sent nothing for {} s",
                RESPONSE_TIMEOUT.as_secs()
            );
            "try again, and if Docker still does not respond, read `journalctl -u docker`"
        }
        _ => "check that this is Docker's socket, and read `journalctl -u docker`",
    };
    let message = format!("Docker does not answer at {}: {cause}", socket.display());
    Unfit { message, cure: cure.to_owned() }
}

/// Sends a GET request to Docker and parses the JSON response. The request uses HTTP/1.0, so that
/// the body is not chunked and ends when the connection closes.
fn get_json(socket: &Path, path: &str) -> io::Result<Value> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: docker\r\n\r\n").as_bytes())?;
    let response = io::read_to_string(stream)?;
    let status = response.lines().next().unwrap_or_default();
    let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body.trim());
    let parsed = serde_json::from_str(body).ok().filter(|_| status.contains(" 200"));
    parsed.ok_or_else(|| {
        io::Error::other(format!("unexpected response to {path}: {status:?} {body:.200}"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_unsuitable_engine_is_identified_in_the_message() {
        let options = |name| json!({"SecurityOptions": ["name=seccomp,profile=builtin", name]});
        let cases = [
            (json!({"ApiVersion": "1.41", "OperatingSystem": "Ubuntu 24.04 LTS"}), true, ""),
            (options("name=cgroupns"), true, ""),
            (options("name=userns"), true, "userns-remap"),
            (options("name=rootless"), false, "rootless"),
            (json!({"Components": [{"Name": "Podman Engine"}]}), false, "Podman"),
            (json!({"OperatingSystem": "Docker Desktop"}), false, "Docker Desktop"),
            (json!({"DockerRootDir": "/var/snap/docker/common/var-lib-docker"}), false, "snap"),
            (json!({"ApiVersion": "1.40", "Version": "19.03.1"}), false, "19.03.1"),
        ];
        for (answer, runs, named) in cases {
            let judged = check_docker_can_run_pods(
                Path::new("/s"),
                Path::new("/var/lib/skiff"),
                &answer,
                answer.clone(),
            );
            assert_eq!(judged.is_ok(), runs, "{answer}");
            let problem = judged.map_or_else(Some, |engine| engine.warning);
            let message = problem.map(|unfit| unfit.message).unwrap_or_default();
            assert!(
                message.contains(named) && message.is_empty() == named.is_empty(),
                "{answer}: {message}"
            );
        }
    }

    #[test]
    fn the_snap_runs_pods_whose_files_it_sees() {
        let info = json!({"OperatingSystem": "Ubuntu Core 24"});
        for (dir, warns) in [("/home/a/skiff", Some(true)), ("/homes", None), ("/tmp/a", None)] {
            let judged = check_docker_can_run_pods(
                Path::new("/s"),
                Path::new(dir),
                &Value::Null,
                info.clone(),
            );
            assert_eq!(judged.ok().map(|engine| engine.warning.is_some()), warns, "{dir}");
        }
    }

    #[test]
    fn only_a_missing_docker_is_to_be_installed() {
        for (kind, expected) in [
            (ErrorKind::NotFound, "install"),
            (ErrorKind::PermissionDenied, "sudo"),
            (ErrorKind::WouldBlock, "busy"),
        ] {
            let text = explain_failed_docker_request(Path::new("/s"), &kind.into()).to_string();
            assert!(
                text.contains(expected) && text.contains("install") == (expected == "install"),
                "{text}"
            );
        }
    }
}
