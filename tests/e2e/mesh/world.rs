//! Sets up the lab that the mesh tests share. The mesh member `client` runs on node-1, and the mesh
//! member `server` runs on node-2. The pod `outsider` also runs on node-2, but is not in the mesh.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};
use skiff_tests::{
    Dockers, InUse, Sandbox, Shared, eventually, fetch, run, scaled, skiffctl, words,
};

pub(super) const LIMIT: Duration = Duration::from_secs(60);
/// The port on which every pod runs a web server that responds with the pod's name.
pub(super) const WEB_PORT: u16 = 8080;
const IMAGE: &str = "skiff-example/busybox:latest";

static MESH_LAB: Shared<MeshLab> = Shared::new(MeshLab::start);

pub(super) struct MeshLab {
    pub(super) lab: Dockers,
}

impl MeshLab {
    /// Returns the shared lab, after it has enabled the mesh and deleted the policies of earlier
    /// tests.
    pub(super) fn get() -> InUse<Self> {
        let world = MESH_LAB.get();
        world.kubectl("delete trafficpolicies,networkpolicies --all");
        world.switch_mesh("enable");
        let outsider = world.pod_network("outsider");
        let server = world.service_addresses("server", WEB_PORT)[0];
        eventually("the policies end", LIMIT, || outsider.run(|| fetch(server, "/")));
        world.wait_for_encryption();
        world
    }

    fn start() -> Self {
        let mut lab = Dockers::planned(&[false, false], None);
        (1..=2).for_each(|number| lab.docker(number).give(IMAGE));
        lab.set("SKIFF_CLUSTER_CIDR", "10.244.0.0/16,fd00:10:244::/56");
        lab.begin(1, 2);
        let [client, mut server, mut outsider] = [
            pod_manifest("client", "node-1"),
            pod_manifest("server", "node-2"),
            pod_manifest("outsider", "node-2"),
        ];
        server["spec"]["containers"][0]["ports"] =
            json!([{"containerPort": WEB_PORT, "hostPort": 8888}]);
        outsider["metadata"]["labels"]["skiff.dev/mesh"] = json!("disabled");
        for (name, pod) in [("server", server), ("client", client), ("outsider", outsider)] {
            lab.apply(&[
                service_account_manifest(name),
                service_manifest(name, name, WEB_PORT),
                pod,
            ]);
        }
        let world = Self { lab };
        world.kubectl("wait --for=condition=Ready --timeout=90s pods --all");
        assert_eq!(world.proxy_pods(), "", "nothing runs while nobody uses it");
        world.install_plain_packet_counter();
        world
    }

    /// Adds an nftables counter for unencrypted packets, which are packets with data on connections
    /// without a TLS handshake. The counter is on node-2, because every connection between mesh
    /// members has one end there, and no fault hits that node.
    fn install_plain_packet_counter(&self) {
        // Packets that begin like HTTP are always counted, even if an encrypted connection has used
        // the same ports before.
        let [get, http] = [*b"GET ", *b"HTTP"].map(u32::from_be_bytes);
        let [v4, v6] = self.pod_network("outsider").addresses[..] else { panic!("two addresses") };
        let table = format!(
            "table inet test {{ counter plain {{ }}
            set tls {{ type inet_service . inet_service; flags dynamic; size 1000000; }}
            chain forwarded {{
                type filter hook forward priority -10
                ip saddr {v4} accept; ip daddr {v4} accept
                ip6 saddr {v6} accept; ip6 daddr {v6} accept
                meta l4proto != tcp accept
                @ih,0,16 0x1603 add @tls {{ tcp sport . tcp dport }}
                @ih,0,16 0x1603 add @tls {{ tcp dport . tcp sport }}
                @ih,0,32 {{ {get}, {http} }} counter name plain accept
                tcp sport . tcp dport != @tls @ih,0,8 >= 0 counter name plain
            }}; }}"
        );
        self.lab.exec("node-2", &["nft", &format!("add {table}")]).ok();
    }

    /// Returns the number of unencrypted packets that mesh members have exchanged so far.
    pub(super) fn plain_packets(&self) -> u64 {
        let output = self.lab.exec("node-2", &words("nft -j list counter inet test plain")).ok();
        output.parse::<Value>().unwrap()["nftables"][1]["counter"]["packets"].as_u64().unwrap()
    }

    #[track_caller]
    pub(super) fn kubectl(&self, line: &str) -> String {
        self.lab.kubectl_line(line).ok()
    }

    /// Runs `skiffctl mesh enable` or `disable`.
    #[track_caller]
    pub(super) fn switch_mesh(&self, verb: &str) {
        run(skiffctl(&self.lab.kubeconfig(), &["mesh", verb, "default"]), None).ok();
    }

    /// Waits until the mesh members reach each other in both IP families without sending an
    /// unencrypted packet.
    #[track_caller]
    pub(super) fn wait_for_encryption(&self) {
        eventually("members reach each other", LIMIT, || {
            let before = self.plain_packets();
            for (from, to) in [("client", "server"), ("server", "client")] {
                let from = self.try_pod_network(from)?;
                for address in self.service_addresses(to, WEB_PORT) {
                    from.run(|| fetch(address, "/")).map_err(|err| format!("{address}: {err}"))?;
                }
            }
            if self.plain_packets() == before { Ok(()) } else { Err("in plain".to_owned()) }
        });
    }

    /// Returns the names of the mesh proxies' pods, one on each line.
    pub(super) fn proxy_pods(&self) -> String {
        self.kubectl("-n kube-system get pods -l app.kubernetes.io/name=skiff-mesh -o name")
    }

    /// Returns both cluster IPs of a Service, each combined with `port`.
    pub(super) fn service_addresses(&self, name: &str, port: u16) -> Vec<SocketAddr> {
        let service = self.get_object("services", name).unwrap();
        let ips = service["spec"]["clusterIPs"].as_array().unwrap().iter();
        ips.map(|ip| SocketAddr::new(ip.as_str().unwrap().parse().unwrap(), port)).collect()
    }

    /// Reads an object with `skiffctl`, which starts faster than `kubectl`.
    fn get_object(&self, plural: &str, name: &str) -> Result<Value, String> {
        let path = format!("/api/v1/namespaces/default/{plural}/{name}");
        let get = skiffctl(&self.lab.kubeconfig(), &["get", "--raw", &path]);
        Ok(run(get, None).result()?.parse().unwrap())
    }

    /// Opens a listener in the pod `server`, and creates a Service for it. Returns the listener and
    /// the Service's addresses.
    pub(super) fn listen_behind_service(&self, name: &str) -> (TcpListener, Vec<SocketAddr>) {
        let listener = self.pod_network("server").run(|| TcpListener::bind("[::]:0").unwrap());
        let port = listener.local_addr().unwrap().port();
        // The Service also has the web port. Requests to that port show when the Service works,
        // without a connection to the listener.
        let mut object = service_manifest(name, "server", WEB_PORT);
        object["spec"]["ports"].as_array_mut().unwrap().push(json!({"name": "test", "port": port}));
        self.lab.apply(&[object]);
        let client = self.pod_network("client");
        for web in self.service_addresses(name, WEB_PORT) {
            eventually("the new Service", LIMIT, || client.run(|| fetch(web, "/")));
        }
        (listener, self.service_addresses(name, port))
    }

    #[track_caller]
    pub(super) fn pod_network(&self, name: &str) -> Sandbox {
        eventually(name, LIMIT, || self.try_pod_network(name))
    }

    fn try_pod_network(&self, name: &str) -> Result<Sandbox, String> {
        let pod = self.get_object("pods", name)?;
        let addresses = pod["status"]["podIPs"].as_array().into_iter().flatten();
        let addresses = addresses.map(|entry| entry["ip"].as_str().unwrap().parse().unwrap());
        let path = format!("/proc/{}/ns/net", self.container_pid(&pod)?);
        Sandbox::at(path, addresses.collect()).map_err(|error| error.to_string())
    }

    /// Returns the process ID of a pod's first container.
    pub(super) fn container_pid(&self, pod: &Value) -> Result<i32, String> {
        let id = pod["status"]["containerStatuses"][0]["containerID"].as_str();
        let id = id.and_then(|id| id.strip_prefix("docker://")).ok_or("no container")?;
        let node = if pod["spec"]["nodeName"] == "node-1" { 1 } else { 2 };
        let output = self.lab.docker_on(node, &["inspect", "-f", "{{.State.Pid}}", id]).result()?;
        output.parse().ok().filter(|pid| *pid > 0).ok_or_else(|| "it does not run".to_owned())
    }

    /// Returns the network namespace and the first address of a machine.
    pub(super) fn machine_network_and_ip(&self, name: &str) -> (Sandbox, IpAddr) {
        let machine =
            self.lab.machines().into_iter().find(|machine| machine["name"] == name).unwrap();
        let path = skiff_lab::netns::path(machine["namespace"].as_str().unwrap());
        let address = machine["address"].as_str().unwrap().parse().unwrap();
        (Sandbox::at(path, Vec::new()).unwrap(), address)
    }

    /// Creates or replaces the TrafficPolicy that applies to the namespace `default`.
    pub(super) fn apply_traffic_policy(&self, mut spec: Value) {
        spec["targetRefs"] = json!([{"kind": "Namespace", "name": "default"}]);
        self.lab.apply(&[json!({
            "apiVersion": "gateway.skiff.dev/v1alpha1", "kind": "TrafficPolicy",
            "metadata": {"name": "guard"}, "spec": spec,
        })]);
    }
}

/// Builds a pod that uses the ServiceAccount of the same name. As soon as the pod starts, it sends
/// a request to `server`.
pub(super) fn pod_manifest(name: &str, node: &str) -> Value {
    let script = "trap 'exit 0' TERM; wget -qO- server:8080 &
        mkdir /www; hostname > /www/index.html; httpd -f -p 8080 -h /www & wait";
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeName": node, "serviceAccountName": name, "containers": [{
            "name": "main", "image": IMAGE, "imagePullPolicy": "Never",
            "command": ["sh", "-c", script],
            "readinessProbe": {"httpGet": {"port": WEB_PORT}, "periodSeconds": 1, "timeoutSeconds": 10},
        }]},
    })
}

pub(super) fn service_account_manifest(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name}})
}

pub(super) fn service_manifest(name: &str, app: &str, port: u16) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {
            "ipFamilyPolicy": "RequireDualStack", "selector": {"app": app},
            "ports": [{"name": "main", "port": port}],
        },
    })
}

pub(super) fn connect(from: &Sandbox, to: SocketAddr) -> io::Result<TcpStream> {
    let stream = from.run(|| TcpStream::connect_timeout(&to, scaled(LIMIT)))?;
    stream.set_read_timeout(Some(scaled(LIMIT)))?;
    Ok(stream)
}

#[track_caller]
pub(super) fn accept(listener: &TcpListener) -> TcpStream {
    // The accepted socket inherits the listener's read timeout.
    socket2::SockRef::from(listener).set_read_timeout(Some(scaled(LIMIT))).unwrap();
    listener.accept().unwrap().0
}

/// Writes `text` to the stream `from`, and asserts that the text arrives unchanged at the stream
/// `to`.
#[track_caller]
pub(super) fn assert_transmits(mut from: &TcpStream, to: &TcpStream, text: &str) {
    from.write_all(text.as_bytes()).unwrap();
    assert_receives(to, text);
}

#[track_caller]
pub(super) fn assert_receives(stream: &TcpStream, text: &str) {
    let mut arrived = String::new();
    let result = stream.take(text.len() as u64).read_to_string(&mut arrived);
    assert_eq!(arrived, text, "{result:?}");
}

/// Waits until a request fails with an error that contains `reason`.
#[track_caller]
pub(super) fn wait_for_refusal(from: &Sandbox, to: SocketAddr, reason: &str) {
    eventually("a refusal", LIMIT, || match from.run(|| fetch(to, "/")) {
        Err(error) if error.contains(reason) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}
