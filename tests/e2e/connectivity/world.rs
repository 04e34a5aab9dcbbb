//! Sets up the machines, pods and Services that the connectivity tests use.

use std::net::IpAddr;
use std::path::Path;

use serde_json::{Value, json};
use skiff_lab::{Machine, Plan, netns};
use skiff_tests::{Cluster, Dockers, Output, Sandbox};

use super::probe::PORT;

const IMAGE: &str = "skiff-example/busybox:latest";

/// The port on every node at which the gateway forwards connections to pod `a`.
pub(crate) const GATEWAY_PORT: u16 = 8100;

/// The machine that acts as a client outside the cluster. It runs no pods and has no nftables
/// rules.
pub(crate) const OUTSIDE_MACHINE: &str = "master-1";

/// The cluster under test: either a whole lab, or a single `skiff up` on one machine of a lab.
pub(crate) struct TestCluster {
    // The single `skiff up`, if there is one. This field comes first so that it is dropped before
    // `lab`, because its clean-up needs the lab's Docker daemon.
    pub(crate) standalone: Option<Cluster>,
    pub(crate) lab: Dockers,
    pub(crate) plan: Plan,
    /// The number of IP families that pods and Services have.
    pub(crate) families: usize,
}

/// A test pod. Each pod has a Service of the same name, which selects only that pod.
pub(crate) struct Pod {
    pub(crate) name: &'static str,
    pub(crate) node: &'static str,
    pub(crate) number: u16,
}

const PODS: [Pod; 4] = [
    Pod { name: "a", node: "node-1", number: 1 },
    Pod { name: "b", node: "node-1", number: 2 },
    Pod { name: "c", node: "node-2", number: 3 },
    Pod { name: "d", node: "node-3", number: 4 },
];

impl Pod {
    pub(crate) fn node_port(&self) -> u16 {
        30000 + self.number
    }

    pub(crate) fn host_port(&self) -> u16 {
        9000 + self.number
    }

    pub(crate) fn external_ips(&self) -> [IpAddr; 2] {
        externally_routed_ips(self.number)
    }

    pub(crate) fn balancer_ips(&self) -> [IpAddr; 2] {
        externally_routed_ips(self.number + 10)
    }
}

/// Returns an IPv4 and an IPv6 address that the machine outside the cluster routes to node-1.
pub(crate) fn externally_routed_ips(number: u16) -> [IpAddr; 2] {
    [format!("172.29.9.{number}"), format!("fd00:172:29::9:{number}")].map(|ip| ip.parse().unwrap())
}

impl TestCluster {
    /// Starts a lab of three nodes, and deploys the test's pods and Services.
    pub(crate) fn start_lab(cluster_cidr: &str) -> Self {
        let mut world = Self::prepare_machines(3, cluster_cidr);
        world.lab.set("SKIFF_CLUSTER_CIDR", cluster_cidr);
        world.lab.begin(1, 3);
        world.plan = open_lab(&world.lab).plan;
        world.deploy_objects();
        world
    }

    /// Prepares one machine that has addresses only in the IP families of the CIDRs in `families`.
    /// Skiff is not started yet.
    pub(crate) fn prepare_single_machine(families: &str) -> Self {
        let mut world = Self::prepare_machines(1, families);
        world.sh("node-1", "ip -4 address flush dev eth0");
        let mut lab = open_lab(&world.lab);
        lab.plan.set_ranges(families.parse().unwrap(), families.parse().unwrap());
        lab.ensure_network().unwrap();
        world.plan = lab.plan;
        world
    }

    fn prepare_machines(nodes: usize, cluster_cidr: &str) -> Self {
        let mut lab = Dockers::planned(&vec![false; nodes], None);
        (1..=nodes).for_each(|number| lab.docker(number).give(IMAGE));
        Self {
            standalone: None,
            plan: open_lab(&lab).plan,
            lab,
            families: cluster_cidr.split(',').count(),
        }
    }

    /// Runs `skiff up` on the single machine, and deploys the test's pods and Services.
    pub(crate) fn start_standalone(&mut self, cluster_cidr: &str) {
        let variables = vec![
            ("SKIFF_DOCKER_SOCKET", self.docker_socket("node-1")),
            ("SKIFF_CLUSTER_CIDR", cluster_cidr.to_owned()),
        ];
        let namespace = self.machine_named("node-1").namespace.clone();
        self.standalone = Some(Cluster::up_where(Some(namespace), variables));
        self.deploy_objects();
    }

    fn deploy_objects(&self) {
        for pod in self.pods() {
            let ports = ["TCP", "UDP"].map(|protocol| json!({"protocol": protocol, "containerPort": PORT, "hostPort": pod.host_port()}));
            let object = json!({
                "apiVersion": "v1", "kind": "Pod",
                "metadata": {"name": pod.name, "labels": {"pod": pod.name, "app": "all"}},
                "spec": {
                    "nodeName": if self.standalone.is_some() { "solo" } else { pod.node },
                    "hostname": pod.name, "subdomain": "headless",
                    "containers": [{
                        "name": "main", "image": IMAGE, "imagePullPolicy": "Never", "ports": ports,
                        "command": ["sh", "-c", "trap 'exit 0' TERM; sleep 3600 & wait"],
                    }],
                },
            });
            self.kubectl_with_input("create --validate=false -f -", &object).ok();
            let spec = json!({"selector": {"pod": pod.name}, "externalIPs": pod.external_ips()});
            self.create_load_balancer(pod.name, pod.node_port(), pod.balancer_ips(), spec);
        }
        self.route_external_ips_to_node_1();
        let group = "gateway.networking.k8s.io/v1";
        let gateway = json!({
            "apiVersion": group, "kind": "Gateway",
            "metadata": {"name": "front"},
            "spec": {"gatewayClassName": "skiff", "listeners": [{"name": "tcp", "protocol": "TCP", "port": GATEWAY_PORT}]},
        });
        let route = json!({
            "apiVersion": group, "kind": "TCPRoute", "metadata": {"name": "a"},
            "spec": {"parentRefs": [{"name": "front"}], "rules": [{"backendRefs": [{"name": "a", "port": 80}]}]},
        });
        for object in [gateway, route] {
            self.kubectl_with_input("create --validate=false -f -", &object).ok();
        }
    }

    /// Creates a Service for port 80 in all protocols and families.
    pub(crate) fn create_service(
        &self,
        name: &str,
        node_port: Option<u16>,
        mut spec: Value,
    ) -> Value {
        spec["ipFamilyPolicy"] = json!("PreferDualStack");
        spec["ports"] = Value::from_iter(["TCP", "UDP", "SCTP"].map(|protocol| {
            json!({
                "name": protocol.to_lowercase(), "protocol": protocol,
                "port": 80, "targetPort": PORT, "nodePort": node_port,
            })
        }));
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
        self.kubectl_with_input("create --raw /api/v1/namespaces/default/services -f -", &service)
            .ok()
            .parse()
            .unwrap()
    }

    /// Creates a LoadBalancer Service, and writes `ips` into its status as a load balancer
    /// controller would.
    pub(crate) fn create_load_balancer(
        &self,
        name: &str,
        node_port: u16,
        ips: [IpAddr; 2],
        mut spec: Value,
    ) -> Value {
        spec["type"] = json!("LoadBalancer");
        spec["loadBalancerClass"] = json!("example.com/test");
        let mut service = self.create_service(name, Some(node_port), spec);
        service["status"] = json!({"loadBalancer": {"ingress": ips.map(|ip| json!({"ip": ip}))}});
        let path = format!("/api/v1/namespaces/default/services/{name}/status");
        self.kubectl_with_input(&format!("replace --raw {path} -f -"), &service).ok();
        service
    }

    pub(crate) fn route_external_ips_to_node_1(&self) {
        for ip in self.machine_named("node-1").ips().iter() {
            let network = if ip.is_ipv4() { "172.29.9.0/24" } else { "fd00:172:29::9:0/112" };
            self.sh(OUTSIDE_MACHINE, &format!("ip route replace {network} via {ip}"));
        }
    }

    pub(crate) fn pods(&self) -> impl Iterator<Item = &'static Pod> {
        PODS.iter().filter(|pod| self.plan.machine(pod.node).is_some())
    }

    pub(crate) fn machine_named(&self, machine: &str) -> &Machine {
        self.plan.machine(machine).unwrap()
    }

    pub(crate) fn machine_network(&self, machine: &str) -> Sandbox {
        let machine = self.machine_named(machine);
        Sandbox::at(netns::path(&machine.namespace), machine.ips().iter().collect()).unwrap()
    }

    /// Returns the network namespace of each pod. Fails unless all pods run and have an address in
    /// every IP family.
    pub(crate) fn pod_networks(&self) -> Result<Vec<Sandbox>, String> {
        let list = self.get("pods")?;
        let network = |(pod, object): (&Pod, &Value)| {
            let status = &object["status"];
            let ips = status["podIPs"].as_array().filter(|ips| ips.len() == self.families)?;
            let id = status["containerStatuses"][0]["containerID"]
                .as_str()?
                .strip_prefix("docker://")?;
            let mut inspect = std::process::Command::new("docker");
            inspect.arg(format!("--host=unix://{}", self.docker_socket(pod.node)));
            inspect.args(["inspect", "-f", "/proc/{{.State.Pid}}/ns/net", id]);
            let ips = ips.iter().map(|entry| entry["ip"].as_str().unwrap().parse().unwrap());
            Sandbox::at(skiff_tests::run(inspect, None).result().ok()?, ips.collect()).ok()
        };
        let objects = list["items"].as_array().unwrap();
        assert_eq!(objects.len(), self.pods().count());
        let networks: Option<_> = self.pods().zip(objects).map(network).collect();
        networks.ok_or_else(|| "a pod does not run, or lacks an address".to_owned())
    }

    fn docker_socket(&self, node: &str) -> String {
        self.plan.docker_socket(self.machine_named(node)).display().to_string()
    }

    #[track_caller]
    pub(crate) fn sh(&self, machine: &str, script: &str) -> String {
        self.lab.exec(machine, &["sh", "-c", script]).ok()
    }

    pub(crate) fn get(&self, what: &str) -> Result<Value, String> {
        Ok(self.kubectl(&format!("get {what} -o json")).result()?.parse().unwrap())
    }

    pub(crate) fn kubectl(&self, line: &str) -> Output {
        self.kubectl_with_input(line, &Value::Null)
    }

    pub(crate) fn kubectl_with_input(&self, line: &str, input: &Value) -> Output {
        let words: Vec<_> = line.split(' ').collect();
        match &self.standalone {
            Some(cluster) => cluster.kubectl_with(&words, &input.to_string()),
            None => self.lab.kubectl_with(&words, &input.to_string()),
        }
    }
}

pub(crate) fn open_lab(lab: &Dockers) -> skiff_lab::Lab {
    skiff_lab::Lab::open(&lab.path(), Path::new("skiff")).unwrap()
}

pub(crate) fn cluster_ips(service: &Value) -> Vec<IpAddr> {
    serde_json::from_value(service["spec"]["clusterIPs"].clone()).unwrap()
}
