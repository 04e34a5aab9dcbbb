//! `skiff install` and `skiff uninstall` on a machine of their own: a network and a
//! mount namespace, in which `systemctl` is a script that starts the unit's program.
//! `packaging/test` does the same with systemd itself.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use skiff_tests::{
    Output, Sandbox, eventually, need_root, read_back, repository, run, skiff, step,
};
use tempfile::TempDir;

/// Runs services without a notification socket: they are ready when they say so. The log
/// is that of the last start.
const SYSTEMCTL: &str = r#"#!/bin/bash
state=$(dirname "$0")/state
verb=$1; shift
unit=${*: -1}
file=/usr/local/lib/systemd/system/$unit
[ -e "$file" ] || file=/usr/lib/systemd/system/$unit
wanted=/etc/systemd/system/multi-user.target.wants
pid() { cat "$state/$unit.pid" 2>/dev/null; }
lives() { [ -n "$(pid)" ] && kill -0 "$(pid)" 2>/dev/null; }
stop() { ! lives || { kill "$(pid)"; while lives; do sleep 0.05; done; }; rm -f "$state/$unit.pid"; }
start() {
    set -a; . "$(sed -n 's/^EnvironmentFile=-//p' "$file")"; set +a
    rm -f "$state/log"; touch "$state/log"
    setsid $(sed -n 's/^ExecStart=//p' "$file") >"$state/log" 2>&1 </dev/null &
    echo $! >"$state/$unit.pid"
    until grep -q '^skiff: ' "$state/log"; do sleep 0.05; done
    lives && ! grep -q '^skiff: error' "$state/log"
}
case $verb in
enable | reenable) mkdir -p $wanted; ln -sf "$file" $wanted/ ;;
disable) stop; rm -f "$wanted/$unit"; rmdir $wanted 2>/dev/null || true ;;
stop) stop ;;
start) start || exit ;;
restart) stop; start || exit ;;
show)
    case $* in
    *FragmentPath*) ls "$file" 2>/dev/null ;;
    *UnitFileState*) [ ! -e "$wanted/$unit" ] || echo enabled ;;
    *ActiveState*) if lives; then echo active; else echo inactive; fi ;;
    *StatusText*) sed -n 's/^skiff: //p' "$state/log" ;;
    esac ;;
esac
exit 0
"#;

/// Traces that Skiff could leave behind. Docker's own files are not Skiff's.
const FOOTPRINT: &str = r"
ip -o link | cut -d: -f2-; ip -o -4 address; ip -4 route show table all; ip rule
nft list ruleset; sysctl -a 2>/dev/null | grep -E '^net\.ipv4\.(ip_forward|conf)'
find /etc /usr/local /var/lib -xdev \( -path /var/lib/docker -o -path /var/lib/containerd -o -path /usr/local/go \) \
    -prune -o -printf '%p %M %s %l\n' | sort
docker ps --all --format '{{.ID}} {{.Names}} {{.State}}' --filter name=skiff-foreign
";

struct Machine {
    dir: TempDir,
    holder: Child,
}

impl Machine {
    fn new() -> Self {
        need_root();
        let dir = tempfile::Builder::new().prefix("skiff-machine-").tempdir().unwrap();
        let path = dir.path().display();
        let tools = dir.path().join("tools");
        std::fs::create_dir_all(tools.join("state")).unwrap();
        let mut systemctl = std::fs::File::create(tools.join("systemctl")).unwrap();
        systemctl.write_all(SYSTEMCTL.as_bytes()).unwrap();
        systemctl.set_permissions(PermissionsExt::from_mode(0o755)).unwrap();
        drop(systemctl);
        // The machine's changes of files stay in `dir`.
        let script = format!(
            "set -e
            ip link set lo up
            ip link add card type veth peer name socket
            ip link set socket up
            ip address add 172.30.11.1/24 dev card
            ip link set card up
            ip route add default dev card
            for part in etc usr/bin usr/lib usr/share usr/local var/lib; do
                mkdir -p {path}/$part/up {path}/$part/work
                mount -t overlay overlay /$part \
                    -o lowerdir=/$part,upperdir={path}/$part/up,workdir={path}/$part/work
            done
            mount -t tmpfs tmpfs /run/systemd
            mkdir /run/systemd/system
            echo ready
            exec sleep 600"
        );
        // The place of a mount; it exists where systemd runs.
        std::fs::create_dir_all("/run/systemd").unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "--propagation", "private", "bash", "-c", &script]);
        let mut holder = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut ready = [0; 5];
        std::io::Read::read_exact(holder.stdout.as_mut().unwrap(), &mut ready).unwrap();
        Self { dir, holder }
    }

    fn run(&self, script: &str) -> Output {
        let mut command = Command::new("nsenter");
        let pid = self.holder.id().to_string();
        command.args(["--target", &pid, "--mount", "--net", "bash", "-c", script]);
        let path = std::env::var("PATH").unwrap();
        let tools = self.dir.path().join("tools");
        command.env("PATH", format!("{}:/usr/local/bin:{path}", tools.display()));
        command.env("KUBECONFIG", self.data_dir().join("admin.kubeconfig"));
        run(command, None)
    }

    /// Runs the program that was built, not yet the installed one.
    fn built(&self, arguments: &str) -> Output {
        self.run(&format!("{} {arguments}", skiff(&[]).get_program().display()))
    }

    /// Installs a cluster of one machine.
    fn install(&self) -> String {
        let data_dir = self.data_dir();
        let data_dir = data_dir.display();
        let up = "install up --node-name solo --node-labels disk=ssd";
        self.built(&format!("{up} --data-dir {data_dir}")).ok()
    }

    /// The data directory. Docker does not see this machine's `/var/lib`.
    fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn read_back(&self) {
        let network = Sandbox::at(format!("/proc/{}/ns/net", self.holder.id()), Vec::new());
        let kubeconfig = self.data_dir().join("admin.kubeconfig");
        network.unwrap().run(|| read_back(&kubeconfig, None)).unwrap();
    }

    fn footprint(&self) -> String {
        self.run(FOOTPRINT).stdout
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.run("tail -n 60 $(dirname $(which systemctl))/state/log").stdout);
        }
        self.built("uninstall");
        self.run("docker rm --force skiff-foreign");
        // The process exists until it is waited for.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
        // Only if nobody else uses it.
        let _ = std::fs::remove_dir(Path::new("/run/systemd"));
    }
}

#[test]
fn files_alone_start_nothing() {
    let machine = Machine::new();
    let before = machine.footprint();
    let said = machine.built("install").ok();
    assert!(said.contains("wrote /usr/local/bin/skiff"), "{said}");
    machine.run("skiffctl --help | grep -q 'Usage: skiffctl'").ok();
    machine.run("skiff uninstall").ok();
    assert_eq!(machine.footprint(), before);
}

#[test]
fn a_second_installation_changes_nothing() {
    let machine = Machine::new();
    let said = machine.install();
    assert!(said.contains("started skiff.service: ready in "), "{said}");
    assert_eq!(machine.install(), "skiff: nothing to change");
    let labels = machine.run("skiffctl get node solo -o jsonpath={.metadata.labels.disk}").ok();
    assert_eq!(labels, "ssd");
    assert!(machine.built("install up --unset labels").refused().contains("no flag --labels"));
    assert!(machine.built("install up --unset node-labels").ok().contains("restarted"));
    assert!(!machine.run("cat /etc/skiff/up.env").ok().contains("ssd"));
    let refused = machine.built("install agent --server https://192.0.2.1").refused();
    assert!(refused.contains("skiff.service is installed"), "{refused}");
    machine.read_back();
}

#[test]
fn a_service_outlasts_a_bad_flag_and_the_removal_of_other_copies() {
    let machine = Machine::new();
    let dir = machine.data_dir().display().to_string();
    let install = format!("install server --data-dir {dir}");
    let bad = format!("{install} --audit-policy-file /none --audit-log-path -");
    assert!(machine.built(&bad).refused().contains("is not installed"));
    assert_eq!(machine.run("find /etc -name 'skiff*'").ok(), "");

    machine.built(&install).ok();
    machine.run(&format!("grep -r {dir}/volumes /etc/systemd/system/skiff-server.service.d")).ok();
    assert!(machine.built(&bad).refused().contains("is as it was"));
    assert!(machine.built("uninstall --prefix /usr/local/other").ok().contains("stays"));
    assert_eq!(machine.built(&install).ok(), "skiff: nothing to change");

    step("a failed upgrade brings the former program back");
    machine.run("touch --no-create --date @1 /usr/local/bin/skiff").ok();
    assert!(machine.built(&bad).refused().contains("is as it was"));
    assert_eq!(machine.run("stat --format %Y /usr/local/bin/skiff").ok(), "1");

    step("a package takes over");
    machine.built("install --root /").ok();
    let warning = machine.run("/usr/bin/skiff install server").stderr;
    assert!(warning.contains("runs /usr/local/bin/skiff"), "{warning}");
    assert!(machine.run("/usr/bin/skiff uninstall").ok().contains("stays"));
    assert!(machine.built("uninstall --prefix /usr/local").ok().contains("restarted"));
    machine.run("KUBECONFIG= /usr/bin/skiff token list").ok();

    step("the keys of other clusters outlast the purge");
    machine.run("skiffctl config set-cluster mine --server https://mine.test").ok();
    machine.built("uninstall").ok();
    machine.run(&format!("grep mine.test {dir}/kept-*.kubeconfig")).ok();
}

#[test]
fn a_node_keeps_no_join_token() {
    let machine = Machine::new();
    let dir = machine.data_dir().display().to_string();
    machine.built(&format!("install server --data-dir {dir}")).ok();
    let token = machine.built(&format!("token create --data-dir {dir}")).ok();
    let install = format!(
        "install agent --server https://172.30.11.1 --token {token} --node-name n --data-dir {dir}-n"
    );
    let said = machine.built(&install).ok();
    assert!(said.contains("restarted skiff-agent.service: node n joined"), "{said}");
    assert_eq!(machine.built(&install).ok(), "skiff: nothing to change");
    let pid = "$(cat $(dirname $(which systemctl))/state/skiff-agent.service.pid)";
    let kept = machine.run(&format!("cat /etc/skiff/agent.env /proc/{pid}/environ")).ok();
    assert!(kept.contains("SKIFF_SERVER") && !kept.contains(&token));
    machine.read_back();
}

#[test]
fn an_installation_that_was_killed_leaves_no_trace() {
    let machine = Machine::new();
    let foreign = "docker run --detach --name skiff-foreign skiff-example/busybox:latest sleep 600";
    machine.run(foreign).ok();
    let before = machine.footprint();

    step("run a pod, then kill the program");
    machine.install();
    let pod = repository().join("examples/pods/init-and-sidecar.yaml");
    machine.run(&format!("skiffctl apply -f {}", pod.display())).ok();
    eventually("the pod runs", Duration::from_secs(60), || {
        let pods = machine.run("skiffctl get pods").result()?;
        if pods.contains("Running") { Ok(()) } else { Err(pods) }
    });
    assert_ne!(machine.footprint(), before);
    machine.read_back();
    machine.run("kill -9 $(cat $(dirname $(which systemctl))/state/skiff.service.pid)").ok();

    step("uninstall, twice");
    let said = machine.built("uninstall").ok();
    assert!(said.contains("removed skiff.service"), "{said}");
    assert_eq!(machine.footprint(), before);
    assert!(!machine.data_dir().exists(), "the data is removed");
    assert!(machine.built("uninstall").ok().contains("nothing to remove"));
}
