//! Opens sockets in the network namespace of a pod.

use std::fs::File;
use std::net::IpAddr;

use skiff_test_netns::run_in;

use crate::{Lab, docker, words};

/// The network of a running pod in the namespace `default`.
pub struct Sandbox {
    namespace: File,
    /// The pod's addresses.
    pub addresses: Vec<IpAddr>,
}

impl Sandbox {
    /// Waits until the pod is ready.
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

    /// The network namespace with this file, of a pod or a machine.
    pub fn at(path: impl AsRef<std::path::Path>, addresses: Vec<IpAddr>) -> std::io::Result<Self> {
        Ok(Self { namespace: File::open(path)?, addresses })
    }

    /// Runs `work` on a thread in the pod's network. Sockets that it returns stay there.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        run_in(&self.namespace, work)
    }
}
