//! Tests GPU requests against a real Docker. Each test starts a private Docker daemon, and uses a
//! script instead of NVIDIA's hook and fake files instead of real GPUs.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use skiff_test_needs::{DOCKER, FAKE_GPUS, ROOT, scaled, skipped};

use super::facts::Facts;
use super::facts::tests::write_fake_nvidia_files;
use super::offer::{self, Offers};
use crate::config::Config;
use crate::runtime::docker::Docker;
use crate::runtime::{ContainerSpec, DeviceRequest, Runtime, labels, sandbox_image};

/// Maximum time for the test's Docker daemon to start responding.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Docker offers NVIDIA GPUs if it finds an executable with this name in its `PATH`.
const HOOK: &str = "nvidia-container-runtime-hook";

/// A Docker daemon that has its own temporary directory. It is stopped when this value is dropped.
struct PrivateDocker {
    dir: tempfile::TempDir,
    process: Child,
}

impl PrivateDocker {
    /// Starts a Docker daemon. If `hook` is true, NVIDIA's hook is in the daemon's `PATH`. Returns
    /// `None` if the user has chosen to skip these tests.
    async fn start(hook: bool) -> Option<Self> {
        let path = std::env::var("PATH").unwrap_or_default();
        if skipped(ROOT) || skipped(DOCKER) || skipped(FAKE_GPUS) {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name);
        let bin = path_of("bin");
        std::fs::create_dir(&bin).unwrap();
        if hook {
            write_hook(&bin, &path_of("seen"));
        }
        // Use an empty configuration, because the machine's settings, such as its image store, may
        // conflict with the flags below.
        std::fs::write(path_of("daemon.json"), "{}").unwrap();
        let flag = |name: &str, value: PathBuf| format!("--{name}={}", value.display());
        let name = dir.path().file_name().unwrap().to_string_lossy().replace('.', "");
        // Run the daemon in its own network namespace. Otherwise, `--bridge=none` would make it
        // remove the bridge of the machine's Docker.
        let process = Command::new("unshare")
            .args(["--net", "dockerd"])
            .arg(flag("config-file", path_of("daemon.json")))
            .args([flag("data-root", path_of("data")), flag("exec-root", path_of("exec"))])
            .args([
                flag("pidfile", path_of("pid")),
                format!("--host=unix://{}", path_of("sock").display()),
            ])
            .args(["--bridge=none", "--iptables=false", "--ip-forward=false", "--ip-masq=false"])
            // The `vfs` driver works on every file system, even inside a container of another
            // Docker.
            .arg("--storage-driver=vfs")
            .args([format!("--containerd-namespace=skiff{name}")])
            .args([format!("--containerd-plugins-namespace=skiff{name}-plugins")])
            .env("PATH", format!("{}:{path}", bin.display()))
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(path_of("log")).unwrap())
            .spawn()
            .unwrap();
        let mut engine = Self { dir, process };
        let begun = Instant::now();
        while engine.docker().version().await.is_err() {
            let ended = engine.process.try_wait().unwrap();
            let log = || std::fs::read_to_string(engine.dir.path().join("log")).unwrap();
            assert!(
                ended.is_none() && begun.elapsed() < scaled(START_TIMEOUT),
                "{ended:?} {}",
                log()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        sandbox_image::ensure(&engine.docker()).await.unwrap();
        Some(engine)
    }

    fn docker(&self) -> Docker {
        Docker::new(self.dir.path().join("sock"))
    }

    /// Simulates a machine with two GPUs, and returns the devices that the agent would offer with
    /// this Docker.
    async fn offers(&self) -> Offers {
        write_fake_nvidia_files(self.dir.path(), &["GPU-a", "GPU-b"]);
        let config = Config::new("n", self.dir.path());
        let offers = offer::find(&Facts::read(self.dir.path()), &self.docker(), &config).await;
        let wanted = labels::of_node(&config.instance, "n");
        assert!(self.docker().list(&wanted).await.unwrap().is_empty(), "nothing is left");
        offers
    }
}

impl Drop for PrivateDocker {
    fn drop(&mut self) {
        let pid = i32::try_from(self.process.id()).unwrap();
        let signalled = nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(pid),
            nix::sys::signal::Signal::SIGTERM,
        );
        if signalled.is_err() || self.process.wait().is_err() {
            eprintln!("dockerd {pid} does not end");
        }
    }
}

/// Writes a hook that records the GPUs requested for the container.
fn write_hook(bin: &Path, seen: &Path) {
    let hook = bin.join(HOOK);
    let text = format!(
        "#!/bin/sh\n\
         bundle=$(sed -n 's/.*\"bundle\":\"\\([^\"]*\\)\".*/\\1/p')\n\
         grep -o 'NVIDIA_VISIBLE_DEVICES=[^\"]*' \"$bundle/config.json\" >> {}\n\
         exit 0\n",
        seen.display()
    );
    std::fs::write(&hook, text).unwrap();
    std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755)).unwrap();
}

#[tokio::test]
async fn docker_serves_gpus_with_the_hook() {
    let Some(engine) = PrivateDocker::start(true).await else { return };
    let offers = engine.offers().await;
    let pool = &offers.pools["nvidia.com/gpu"];
    assert_eq!(
        (pool.driver, pool.ids.as_slice()),
        (offer::NVIDIA, &["GPU-a".to_owned(), "GPU-b".into()][..])
    );
    let docker = engine.docker();
    let spec = ContainerSpec {
        name: "gpu".into(),
        image: sandbox_image::name(),
        network: "none".into(),
        devices: vec![DeviceRequest { driver: pool.driver.into(), ids: vec!["GPU-b".into()] }],
        ..ContainerSpec::default()
    };
    let id = docker.create(&spec).await.unwrap();
    docker.start(&id).await.unwrap();
    docker.remove(&id).await.unwrap();
    let seen = std::fs::read_to_string(engine.dir.path().join("seen")).unwrap();
    // Docker 28 also sets the variable for the container with which the agent tests for GPU
    // support, although that container requests no GPU.
    let seen = seen.trim_start_matches("NVIDIA_VISIBLE_DEVICES=void\n");
    assert_eq!(seen, "NVIDIA_VISIBLE_DEVICES=GPU-b\n");
}

#[tokio::test]
async fn docker_serves_no_gpus_without_the_hook() {
    let Some(engine) = PrivateDocker::start(false).await else { return };
    assert_eq!(engine.offers().await, Offers { nvidia: true, ..Offers::default() });
}
