//! Compares Skiff's files and ports with the tables in `docs/reference/files-and-ports.md`.
//!
//! A file or port that the page does not list is an error. The checks also read the files as
//! another account, and connect to the ports without credentials. The module `install` runs the
//! same checks on an installed machine.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use skiff_tests::{Lab, Output, Sandbox, eventually, run, scaled, skiffctl, step, words};

const PAGE: &str = include_str!("../../docs/reference/files-and-ports.md");
const LIMIT: Duration = Duration::from_secs(120);
/// The name of the test's objects. No stranger may learn it.
const HIDDEN_NAME: &str = "hidden";
/// The arguments with which `setpriv` runs a command as the account `nobody`.
const AS_NOBODY: &str = "--reuid 65534 --regid 65534 --clear-groups";
/// The paths at which Kubernetes' programs commonly serve information.
const HTTP_PATHS: &str = "{,metrics,pods,stats/summary,logs/,api/v1/pods,api/v1/services}";

/// Returns the page's table rows. Each item has one name from the first column, and the second
/// column.
fn listed() -> impl Iterator<Item = (&'static str, &'static str)> {
    PAGE.lines().filter(|line| line.starts_with("| `")).flat_map(|row| {
        let cells = Vec::from_iter(row.split(" | "));
        let second_column = cells[1];
        cells[0].split('`').skip(1).step_by(2).map(move |name| (name, second_column))
    })
}

/// Returns whether a path of the page stands for `path`. A `*` stands for a part of one name, and a
/// final slash for everything in a directory.
fn stands_for(pattern: &str, path: &str) -> bool {
    let names = Vec::from_iter(path.split('/'));
    let patterns = Vec::from_iter(pattern.trim_end_matches('/').split('/'));
    let is_long_enough =
        names.len() == patterns.len() || (pattern.ends_with('/') && names.len() > patterns.len());
    is_long_enough && patterns.iter().zip(names).all(|(pattern, name)| name_matches(pattern, name))
}

fn name_matches(pattern: &str, name: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else { return pattern == name };
    let Some(name) = name.strip_prefix(start) else { return false };
    (0..=name.len()).filter_map(|skipped| name.get(skipped..)).any(|end| name_matches(rest, end))
}

/// Lists everything below `root`, except directories.
pub(crate) fn files_below(root: &Path) -> Vec<PathBuf> {
    let mut find = Command::new("find");
    find.arg(root).args(words("-ignore_readdir_race ! -type d"));
    run(find, None).stdout.lines().map(PathBuf::from).collect()
}

/// Asserts that the page lists all `files`, and that `nobody` can read only those that the page
/// calls public. `name_in_page` converts a file's path to the page's notation.
#[track_caller]
pub(crate) fn assert_files_are_as_listed(
    files: &[PathBuf],
    name_in_page: impl Fn(&Path) -> String,
) {
    let mut as_nobody = Command::new("setpriv");
    let script = r#"while read -r file; do [ ! -r "$file" ] || echo "$file"; done"#;
    as_nobody.args(words(AS_NOBODY)).args(["sh", "-c", script]);
    let list: String = files.iter().map(|file| format!("{}\n", file.display())).collect();
    let readable = run(as_nobody, Some(&list)).ok();
    assert_ne!(readable, "", "a directory above the files hides them, so the test proves nothing");

    let mut problems = Vec::new();
    for file in files {
        let name = name_in_page(file);
        let is_readable = readable.lines().any(|line| Path::new(line) == file);
        match listed().find(|(pattern, _)| stands_for(pattern, &name)) {
            None => problems.push(format!("{name} is not listed")),
            Some((_, "root")) if is_readable => problems.push(format!("{name} is not private")),
            Some(_) => {}
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}

/// A socket that waits for clients.
#[derive(Debug)]
struct OpenPort {
    protocol: String,
    address: SocketAddr,
    /// The processes that have the socket, in the notation of `ss`.
    owners: String,
}

impl OpenPort {
    fn all_in(machine: &Sandbox) -> Vec<Self> {
        let mut ss = Command::new("ss");
        ss.args(words("--no-header --listening --numeric --tcp --udp --processes"));
        let parse = |row: &str| {
            let columns = Vec::from_iter(row.split_whitespace());
            let (host, port) = columns[4].rsplit_once(':').unwrap();
            let host = host.split('%').next().unwrap().trim_matches(['[', ']']);
            let ip = host.parse().unwrap_or(IpAddr::from([0; 4]));
            let address = SocketAddr::new(ip, port.parse().unwrap());
            Self { protocol: columns[0].to_owned(), address, owners: columns[6..].concat() }
        };
        machine.run(|| run(ss, None).ok()).lines().map(parse).collect()
    }

    fn is_listed(&self) -> bool {
        let ip = self.address.ip();
        listed().any(|(name, address)| {
            let Some(ports) = name.strip_suffix(&format!("/{}", self.protocol)) else {
                return false;
            };
            let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
            let range = first.parse().unwrap_or(0)..=last.parse().unwrap_or(u16::MAX);
            let has_address = match address {
                "all" => true,
                "loopback" => ip.is_loopback(),
                _ => !ip.is_unspecified(),
            };
            has_address && range.contains(&self.address.port())
        })
    }

    /// Returns whether `client` gets objects, metrics or DNS answers at `address`.
    fn reveals_something(&self, client: &Sandbox, address: SocketAddr) -> bool {
        if self.protocol == "udp" {
            let question = b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x0akubernetes\x07default\x03svc\
                \x07cluster\x05local\0\0\x01\0\x01";
            let socket = client.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
            socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
            socket.send_to(question, address).unwrap();
            // The page says that cluster DNS answers the accounts of its own machine.
            return socket.recv(&mut [0; 512]).is_ok() && !address.ip().is_loopback();
        }
        let mut curl = Command::new("curl");
        curl.args(words(
            "--silent --insecure --parallel --parallel-immediate --noproxy * --max-time",
        ));
        curl.arg(scaled(Duration::from_millis(500)).as_secs_f32().to_string());
        curl.arg(format!("{{http,https}}://{address}/{HTTP_PATHS}"));
        let responses = client.run(|| run(curl, None)).stdout;
        [HIDDEN_NAME, "# TYPE", "List\""].iter().any(|sign| responses.contains(sign))
    }
}

/// Checks that the page lists the open ports of `machine`, and that the ports reveal nothing.
/// `stranger` reaches the machine at `machine_ip`. Returns the problems.
pub(crate) fn check_ports(machine: &Sandbox, machine_ip: &str, stranger: &Sandbox) -> Vec<String> {
    let ports = OpenPort::all_in(machine);
    assert!(!ports.is_empty(), "the machine runs Skiff");
    let mut problems = Vec::new();
    for port in ports {
        let (client, address) = match port.address.ip().is_loopback() {
            true => (machine, port.address),
            false => (stranger, SocketAddr::new(machine_ip.parse().unwrap(), port.address.port())),
        };
        if !port.is_listed() {
            problems.push(format!("{port:?} is not listed"));
        } else if port.reveals_something(client, address) {
            problems.push(format!("{port:?} answers a stranger"));
        }
    }
    problems
}

/// Builds a web server that mounts `host_path` at `/host`, and each other volume under its name.
fn pod(name: &str, node: &str, host_path: &Path, more_volumes: &[Value]) -> Value {
    let mut volumes = vec![json!({"name": "host", "hostPath": {"path": host_path}})];
    volumes.extend_from_slice(more_volumes);
    let mount = |volume: &Value| {
        let name = volume["name"].as_str().unwrap();
        json!({"name": name, "mountPath": format!("/{name}")})
    };
    let container = json!({"name": "c", "image": "skiff-example/busybox:latest",
        "imagePullPolicy": "Never", "command": ["httpd", "-f", "-h", "/etc"],
        "volumeMounts": Vec::from_iter(volumes.iter().map(mount))});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeSelector": {"kubernetes.io/hostname": node}, "containers": [container],
            "terminationGracePeriodSeconds": 0, "volumes": volumes}})
}

fn shell(lab: &Lab, pod: &str, script: &str) -> Output {
    lab.kubectl(&["exec", pod, "--", "sh", "-c", script])
}

fn assert_lab_files_are_as_listed(lab: &Lab) {
    assert_files_are_as_listed(&files_below(&lab.path()), |file| {
        let path = file.strip_prefix(lab.path()).unwrap().to_str().unwrap();
        match path.split_once('/') {
            Some(("master-1" | "node-1" | "node-2", in_data_dir)) => format!("DIR/{in_data_dir}"),
            _ => format!("LAB/{path}"),
        }
    });
}

/// Asks the lab's front proxy for a port, as `nobody` and without a kubeconfig.
fn request_port_as_nobody(lab: &Lab) -> String {
    let port = crate::faults::read_lab_plan(lab).port;
    let target =
        json!({"namespace": "default", "service": HIDDEN_NAME, "port": 80, "uid": "guess"});
    let mut curl = Command::new("setpriv");
    curl.args(words(AS_NOBODY)).args(words("curl --silent --noproxy * telnet://localhost"));
    curl.args(["--abstract-unix-socket", &format!("skiff-lab-{port}")]);
    // curl does not end its request, so fill the proxy's limit for a request's length.
    run(curl, Some(&format!("{:4096}", json!({"Open": [target, null]}).to_string()))).stdout
}

#[test]
fn a_lab_is_private_and_its_nodes_have_their_own_files() {
    let [real, shared, temporary] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let mut lab = Lab::planned();
    lab.set("TMPDIR", temporary.path().to_str().unwrap());
    lab.begin(1, 2);
    lab.lab(&["up", "--share", shared.path().to_str().unwrap()]).ok();
    let exercise = real.path().join("exercise");
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "v"},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Mi"},
            "storageClassName": "manual", "hostPath": {"path": exercise}}});
    let claim = |name: &str, class: &str| {
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": class,
                "resources": {"requests": {"storage": "1Mi"}}}})
    };
    let claimed = |name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
    let root = json!({"name": "root", "hostPath": {"path": "/"}});
    let mut member = pod(HIDDEN_NAME, "node-1", &exercise, &[claimed("data"), root]);
    member["metadata"]["labels"]["skiff.dev/mesh"] = "enabled".into();
    lab.apply(&[
        volume,
        claim("data", "local"),
        claim("static", "manual"),
        member,
        pod("neighbour", "node-1", real.path(), &[claimed("static")]),
        pod("remote", "node-2", &exercise, &[]),
    ]);
    lab.kubectl_line(&format!("expose pod {HIDDEN_NAME} --port 80")).ok();
    lab.kubectl_line(&format!("create ingress a --rule=a.test/*={HIDDEN_NAME}:80,tls")).ok();
    lab.kubectl_line("wait --for=condition=Ready pods --all --timeout=120s").ok();

    step("all mounts of a path on one node have the same files");
    let script =
        format!("echo note | tee /host/note /data/note /root{}/a", shared.path().display());
    shell(&lab, HIDDEN_NAME, &script).ok();
    let script = format!("cat /root{}/note; ls /root/proc/1/stat", exercise.display());
    assert_eq!(shell(&lab, HIDDEN_NAME, &script).ok(), "note\n/root/proc/1/stat");
    assert_eq!(shell(&lab, "neighbour", "cat /host/exercise/note /static/note").ok(), "note\nnote");
    assert_eq!(shell(&lab, "remote", "ls /host").ok(), "");
    assert!(!exercise.exists() && shared.path().join("a").exists());
    let flag = format!("--share {}`", real.path().display());
    lab.wait("the Event", LIMIT, &["describe", "pod", "neighbour"], |text| text.contains(&flag));

    step("only a reader of a Service can open a port for it");
    let refusal = request_port_as_nobody(&lab);
    assert!(refusal.contains("cannot confirm"), "{refusal}");
    let kubeconfig = real.path().join("kubeconfig");
    std::fs::write(&kubeconfig, std::fs::read(lab.kubeconfig()).unwrap()).unwrap();
    let open = skiffctl(&kubeconfig, &["service", HIDDEN_NAME, "--url"]);
    let mut as_user = Command::new("setpriv");
    // The capability lets the account run the program even if it is in a private directory.
    as_user
        .args(words(AS_NOBODY))
        .args(["--inh-caps=+dac_override", "--ambient-caps=+dac_override"]);
    as_user.arg(open.get_program()).args(open.get_args()).env("KUBECONFIG", &kubeconfig);
    assert!(run(as_user, None).ok().starts_with("http://127.0.0.1:"));

    step("ports");
    let plan = crate::faults::read_lab_plan(&lab);
    let namespace = |name: &str| Sandbox::at(skiff_lab::netns::path(name), Vec::new()).unwrap();
    eventually("the gateway", LIMIT, || lab.lab(&words("open ingress/a")).result());
    let mut problems = Vec::new();
    for machine in plan.machines.iter().take(2) {
        let ip = machine.address.to_string();
        problems.extend(check_ports(&namespace(&machine.namespace), &ip, &namespace(&plan.switch)));
    }
    let front = skiff_lab::process::running(&lab.path().join("front.pid")).unwrap();
    let mut host_ports = OpenPort::all_in(&Sandbox::at("/proc/self/ns/net", Vec::new()).unwrap());
    host_ports.retain(|port| port.owners.contains(&format!("pid={front},")));
    assert_eq!(host_ports.len(), 3, "the API, the Service and the Ingress: {host_ports:?}");
    assert!(host_ports.iter().all(|port| port.address.ip().is_loopback()), "{host_ports:?}");

    step("files");
    lab.exec("node-1", &["true"]).ok();
    lab.lab(&["save"]).ok();
    assert_lab_files_are_as_listed(&lab);
    assert_eq!(files_below(temporary.path()), [] as [PathBuf; 0]);

    step("a start closes the files of a lab that was open");
    let mut chmod = Command::new("chmod");
    chmod.args(["-R", "go+rX"]).arg(lab.path());
    run(chmod, None);
    lab.lab(&["up"]).ok();
    assert_lab_files_are_as_listed(&lab);
    assert!(problems.is_empty(), "{problems:#?}");
}
