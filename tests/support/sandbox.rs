//! Opens sockets in the network namespace of a pod.

use std::fs::File;
use std::net::IpAddr;

use skiff_test_needs::netns::run_in;

use crate::{Lab, docker, words};

/// The network namespace of a running pod or a machine, in which a test can open sockets.
pub struct Sandbox {
    namespace: File,
    /// The IP addresses of the pod or machine.
    pub addresses: Vec<IpAddr>,
}

impl Sandbox {
    /// Waits until a pod in the namespace `default` is ready, and opens the pod's network
    /// namespace.
    pub fn of(lab: &Lab, pod: &str) -> Self {
        lab.kubectl(&["wait", "--for=condition=Ready", "--timeout=90s", "pod", pod]).ok();
        let query = "jsonpath={.metadata.uid} {.status.podIPs[*].ip}";
        let output = lab.kubectl(&["get", "pod", pod, "-o", query]).ok();
        let (uid, addresses) = output.split_once(' ').expect("the pod has an address");
        let docker = |line: String| docker(&words(&line)).ok();
        let id =
            docker(format!("ps -q -f label=skiff.pod.uid={uid} -f label=skiff.container=/sandbox"));
        let pid = docker(format!("inspect -f {{{{.State.Pid}}}} {id}"));
        Self {
            namespace: File::open(format!("/proc/{pid}/ns/net")).expect("the sandbox runs"),
            addresses: addresses.split(' ').map(|ip| ip.parse().expect("an address")).collect(),
        }
    }

    /// Opens the network namespace of a pod or machine from its file, such as `/proc/PID/ns/net`.
    pub fn at(path: impl AsRef<std::path::Path>, addresses: Vec<IpAddr>) -> std::io::Result<Self> {
        Ok(Self { namespace: File::open(path)?, addresses })
    }

    /// Runs `work` on a thread in this network namespace. Sockets that `work` returns still belong
    /// to the namespace.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        run_in(&self.namespace, work)
    }
}
