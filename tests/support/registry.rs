//! Runs a password-protected image registry in the network namespace of a node.

use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use crate::{Dockerd, eventually, run};

/// An image registry that runs until this value is dropped.
pub struct Registry {
    dir: TempDir,
    process: Child,
}

impl Registry {
    /// The registry's address, with which the names of its images begin. Only the registry's own
    /// node can reach this loopback address, and Docker needs no TLS for it.
    pub const HOST: &str = "127.0.0.1:5000";
    /// The name of the registry's only user.
    pub const USER: &str = "skiff";
    /// The user's password.
    pub const PASSWORD: &str = "open sesame";
    /// The bcrypt hash of the password, as `htpasswd -B` writes it.
    const PASSWORD_HASH: &str = "$2y$05$GDG5N5vz2xYqGrIWX21HqOKK9j5jOoLbrL/iK9QrRKiY3tC/6NKJe";

    /// Starts the registry on the node of `docker`, and waits until the registry responds.
    pub fn start(docker: &Dockerd) -> Self {
        let dir =
            tempfile::Builder::new().prefix("skiff-registry-").tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        let write = |path: &Path, text: &str| std::fs::write(path, text).expect("a file");
        write(&path("users"), &format!("{}:{}\n", Self::USER, Self::PASSWORD_HASH));
        let config = serde_json::json!({
            "version": 0.1,
            "log": {"level": "warn"},
            "storage": {"filesystem": {"rootdirectory": path("data")}},
            "http": {"addr": Self::HOST},
            "auth": {"htpasswd": {"realm": "tests", "path": path("users")}},
        });
        // JSON is valid YAML.
        write(&path("config.yml"), &config.to_string());
        let log = std::fs::File::create(path("log")).expect("its log");
        let mut command = docker.beside("docker-registry");
        command.arg("serve").arg(path("config.yml"));
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("its log")).stderr(log);
        let process = command.spawn().expect("docker-registry starts");
        let registry = Self { dir, process };
        eventually("the registry answers", Duration::from_secs(30), || {
            let mut curl = docker.beside("curl");
            curl.args(["--silent", &format!("http://{}/v2/", Self::HOST)]);
            let output = run(curl, None);
            if output.code == 0 { Ok(()) } else { Err(registry.log()) }
        });
        registry
    }

    /// Pushes the local `image` to the registry under `name`, and returns its digest. Afterwards
    /// removes the tag `name` from the Docker daemon.
    pub fn push(&self, docker: &Dockerd, image: &str, name: &str) -> String {
        let config = self.dir.path().to_str().expect("a plain path");
        let docker =
            |arguments: &[&str]| docker.docker(&[&["--config", config], arguments].concat()).ok();
        docker(&["login", "-u", Self::USER, "-p", Self::PASSWORD, Self::HOST]);
        docker(&["tag", image, name]);
        let output = docker(&["push", name]);
        docker(&["rmi", name]);
        let digest = output.split_whitespace().find(|word| word.starts_with("sha256:"));
        digest.expect("the digest of what was pushed").to_owned()
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("== the registry\n{}", self.log());
        }
        // Errors are ignored, because the registry may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
