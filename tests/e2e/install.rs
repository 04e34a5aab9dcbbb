//! Tests `skiff install` and `skiff uninstall` on a simulated machine.
//!
//! The machine consists of a network namespace and a mount namespace. Inside them, `systemctl` is a
//! script that starts the command of a systemd unit. `packaging/test` tests the installation with
//! the real systemd.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use skiff_tests::{
    Output, Sandbox, eventually, need_root, read_back, repository, run, skiff, step,
};
use tempfile::TempDir;

use crate::files_and_ports::{assert_files_are_as_listed, check_ports, files_below};

/// A script that replaces `systemctl`. The script offers no notification socket, so a service
/// counts as ready when it prints a line that starts with `skiff: `. The log file contains only the
/// output of the most recently started service.
const FAKE_SYSTEMCTL: &str = r#"#!/bin/bash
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

/// A script that lists everything that Skiff could leave behind on a machine. The script skips
/// Docker's data directories, because their files do not belong to Skiff.
const FOOTPRINT_SCRIPT: &str = r"
ip -o link | cut -d: -f2-; ip -o -4 address; ip -4 route show table all; ip rule
nft list ruleset; sysctl -a 2>/dev/null | grep -E '^net\.ipv4\.(ip_forward|conf)'
find /etc /usr/local /var/lib -xdev \( -path /var/lib/docker -o -path /var/lib/containerd -o -path /usr/local/go \) \
    -prune -o -printf '%p %M %s %l\n' | sort
docker ps --all --format '{{.ID}} {{.Names}} {{.State}}' --filter name=skiff-foreign
";

struct SimulatedMachine {
    dir: TempDir,
    /// A sleeping process that keeps the machine's namespaces alive.
    holder: Child,
}

impl SimulatedMachine {
    fn new() -> Self {
        need_root();
        let dir = tempfile::Builder::new().prefix("skiff-machine-").tempdir().unwrap();
        let path = dir.path().display();
        let tools = dir.path().join("tools");
        std::fs::create_dir_all(tools.join("state")).unwrap();
        let mut systemctl = std::fs::File::create(tools.join("systemctl")).unwrap();
        systemctl.write_all(FAKE_SYSTEMCTL.as_bytes()).unwrap();
        systemctl.set_permissions(PermissionsExt::from_mode(0o755)).unwrap();
        drop(systemctl);
        // The script mounts overlay file systems, so that the machine's changes to files are stored
        // in `dir` and do not reach the host.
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
        // The script needs `/run/systemd` as a mount point. That directory already exists only if
        // the host runs systemd.
        std::fs::create_dir_all("/run/systemd").unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "--propagation", "private", "bash", "-c", &script]);
        let mut holder = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut ready = [0; 5];
        std::io::Read::read_exact(holder.stdout.as_mut().unwrap(), &mut ready).unwrap();
        Self { dir, holder }
    }

    fn run_script(&self, script: &str) -> Output {
        let mut command = Command::new("nsenter");
        let pid = self.holder.id().to_string();
        command.args(["--target", &pid, "--mount", "--net", "bash", "-c", script]);
        let path = std::env::var("PATH").unwrap();
        let tools = self.dir.path().join("tools");
        command.env("PATH", format!("{}:/usr/local/bin:{path}", tools.display()));
        command.env("KUBECONFIG", self.data_dir().join("admin.kubeconfig"));
        run(command, None)
    }

    /// Runs the `skiff` binary from the build directory on this machine, instead of the installed
    /// copy.
    fn run_built_skiff(&self, arguments: &str) -> Output {
        self.run_script(&format!("{} {arguments}", skiff(&[]).get_program().display()))
    }

    /// Installs and starts a single-machine cluster, and returns the output of `skiff install up`.
    fn install_cluster(&self) -> String {
        let data_dir = self.data_dir();
        let data_dir = data_dir.display();
        let up = "install up --node-name solo --node-labels disk=ssd";
        self.run_built_skiff(&format!("{up} --data-dir {data_dir}")).ok()
    }

    /// Returns the path of Skiff's data directory. The path is outside `/var/lib`, because Docker
    /// cannot see the simulated machine's `/var/lib`.
    fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn assert_no_panics_or_damaged_objects(&self) {
        let network = Sandbox::at(format!("/proc/{}/ns/net", self.holder.id()), Vec::new());
        let kubeconfig = self.data_dir().join("admin.kubeconfig");
        network.unwrap().run(|| read_back(&kubeconfig, None)).unwrap();
    }

    /// Compares the machine's new files and its ports with the manual's list.
    fn assert_files_and_ports_are_as_listed(&self, user_file: &Path) {
        // The upper directory of an overlay has the files that the machine has written.
        let mut files = files_below(self.dir.path());
        files.retain(|file| !file.starts_with(self.dir.path().join("tools")) && file != user_file);
        assert_files_are_as_listed(&files, |file| {
            let path = file.strip_prefix(self.dir.path()).unwrap().to_str().unwrap();
            match path.strip_prefix("data/") {
                Some(in_data_dir) => format!("DIR/{in_data_dir}"),
                None => format!("/{}", path.replacen("/up/", "/", 1)),
            }
        });
        let network =
            Sandbox::at(format!("/proc/{}/ns/net", self.holder.id()), Vec::new()).unwrap();
        assert_eq!(check_ports(&network, "172.30.11.1", &network), [""; 0]);
    }

    fn footprint(&self) -> String {
        self.run_script(FOOTPRINT_SCRIPT).stdout
    }
}

impl Drop for SimulatedMachine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "{}",
                self.run_script("tail -n 60 $(dirname $(which systemctl))/state/log").stdout
            );
        }
        self.run_built_skiff("uninstall --purge");
        self.run_script("docker rm --force skiff-foreign");
        // These calls should not fail, because a child process exists until its parent waits for
        // it.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
        // Remove the mount point. This fails, as intended, if other software has files in the
        // directory.
        let _ = std::fs::remove_dir(Path::new("/run/systemd"));
    }
}

#[test]
fn files_alone_start_nothing() {
    let machine = SimulatedMachine::new();
    let before = machine.footprint();
    let output = machine.run_built_skiff("install").ok();
    assert!(output.contains("wrote /usr/local/bin/skiff"), "{output}");
    machine.run_script("skiffctl --help | grep -q 'Usage: skiffctl'").ok();
    machine.run_script("skiff uninstall").ok();
    assert_eq!(machine.footprint(), before);
}

#[test]
fn a_second_installation_changes_nothing() {
    let machine = SimulatedMachine::new();
    // The data directory exists already, and Skiff must share it with a file of the user.
    let user_file = machine.data_dir().join("notes");
    std::fs::create_dir_all(machine.data_dir().join("volumes")).unwrap();
    std::fs::write(&user_file, "").unwrap();
    let output = machine.install_cluster();
    assert!(output.contains("started skiff.service: ready in "), "{output}");
    machine.assert_files_and_ports_are_as_listed(&user_file);
    let modes = format!("cd {}; stat --format %a . notes volumes", machine.data_dir().display());
    assert_eq!(machine.run_script(&modes).ok(), "755\n644\n700");
    assert_eq!(machine.install_cluster(), "skiff: nothing to change");
    let labels =
        machine.run_script("skiffctl get node solo -o jsonpath={.metadata.labels.disk}").ok();
    assert_eq!(labels, "ssd");
    assert!(
        machine.run_built_skiff("install up --unset labels").refused().contains("no flag --labels")
    );
    assert!(machine.run_built_skiff("install up --unset node-labels").ok().contains("restarted"));
    assert!(!machine.run_script("cat /etc/skiff/up.env").ok().contains("ssd"));
    let refused = machine.run_built_skiff("install agent --server https://192.0.2.1").refused();
    assert!(refused.contains("skiff.service is installed"), "{refused}");
    machine.assert_no_panics_or_damaged_objects();
}

#[test]
fn a_service_outlasts_a_bad_flag_and_the_removal_of_other_copies() {
    let machine = SimulatedMachine::new();
    let dir = machine.data_dir().display().to_string();
    let install = format!("install server --data-dir {dir}");
    let bad = format!("{install} --audit-policy-file /none --audit-log-path -");
    assert!(machine.run_built_skiff(&bad).refused().contains("is not installed"));
    assert_eq!(machine.run_script("find /etc -name 'skiff*'").ok(), "");

    machine.run_built_skiff(&install).ok();
    machine
        .run_script(&format!("grep -r {dir}/volumes /etc/systemd/system/skiff-server.service.d"))
        .ok();
    assert!(machine.run_built_skiff(&bad).refused().contains("is as it was"));
    assert!(
        machine
            .run_built_skiff("uninstall --prefix /usr/local/other")
            .ok()
            .contains("the service is kept")
    );
    assert_eq!(machine.run_built_skiff(&install).ok(), "skiff: nothing to change");

    step("a failed upgrade restores the previous binary");
    machine.run_script("touch --no-create --date @1 /usr/local/bin/skiff").ok();
    assert!(machine.run_built_skiff(&bad).refused().contains("is as it was"));
    assert_eq!(machine.run_script("stat --format %Y /usr/local/bin/skiff").ok(), "1");

    step("a package takes over");
    machine.run_built_skiff("install --root /").ok();
    let warning = machine.run_script("/usr/bin/skiff install server").stderr;
    assert!(warning.contains("runs /usr/local/bin/skiff"), "{warning}");
    assert!(machine.run_script("/usr/bin/skiff uninstall").ok().contains("the service is kept"));
    assert!(machine.run_built_skiff("uninstall --prefix /usr/local").ok().contains("restarted"));
    machine.run_script("KUBECONFIG= /usr/bin/skiff token list").ok();

    step("the kubeconfig entries of other clusters survive the uninstallation");
    machine.run_script("skiffctl config set-cluster mine --server https://mine.test").ok();
    machine.run_built_skiff("uninstall --purge").ok();
    machine.run_script(&format!("grep mine.test {dir}/kept-*.kubeconfig")).ok();
}

#[test]
fn a_node_keeps_no_join_token() {
    let machine = SimulatedMachine::new();
    let dir = machine.data_dir().display().to_string();
    machine.run_built_skiff(&format!("install server --data-dir {dir}")).ok();
    let join_with_new_token = || {
        let token = machine.run_built_skiff(&format!("token create --data-dir {dir}")).ok();
        let install = format!(
            "install agent --server https://172.30.11.1 --token {token} --node-name n --data-dir \
             {dir}-n"
        );
        let output = machine.run_built_skiff(&install).ok();
        assert!(output.contains("restarted skiff-agent.service: node n joined"), "{output}");
        assert_eq!(machine.run_built_skiff(&install).ok(), "skiff: nothing to change");
        token
    };
    join_with_new_token();

    step("a revoked node joins again");
    machine.run_built_skiff(&format!("kubeconfig revoke --node n --data-dir {dir}")).ok();
    let token = join_with_new_token();
    let pid = "$(cat $(dirname $(which systemctl))/state/skiff-agent.service.pid)";
    let environment =
        machine.run_script(&format!("cat /etc/skiff/agent.env /proc/{pid}/environ")).ok();
    assert!(environment.contains("SKIFF_SERVER") && !environment.contains(&token));
    machine.assert_no_panics_or_damaged_objects();
}

#[test]
fn an_installation_that_was_killed_leaves_no_trace() {
    let machine = SimulatedMachine::new();
    let foreign = "docker run --detach --name skiff-foreign skiff-example/busybox:latest sleep 600";
    machine.run_script(foreign).ok();
    let before = machine.footprint();

    step("run a pod, then kill Skiff");
    machine.install_cluster();
    // Take the recovery key away. Otherwise a nightly backup may create a key that a purge keeps.
    let key = machine.dir.path().join("recovery.key");
    let dir = machine.data_dir().display().to_string();
    machine.run_built_skiff(&format!("key recovery {} --data-dir {dir}", key.display())).ok();
    let pod = repository().join("examples/pods/init-and-sidecar.yaml");
    machine.run_script(&format!("skiffctl apply -f {}", pod.display())).ok();
    eventually("the pod runs", Duration::from_secs(60), || {
        let pods = machine.run_script("skiffctl get pods").result()?;
        if pods.contains("Running") { Ok(()) } else { Err(pods) }
    });
    assert_ne!(machine.footprint(), before);
    machine.assert_no_panics_or_damaged_objects();
    machine.run_script("kill -9 $(cat $(dirname $(which systemctl))/state/skiff.service.pid)").ok();

    step("an uninstallation keeps the data, and the next installation uses it");
    let output = machine.run_built_skiff("uninstall").ok();
    assert!(output.contains("removed skiff.service"), "{output}");
    assert!(output.contains(&format!("{} remains", machine.data_dir().display())), "{output}");
    machine.install_cluster();
    assert_ne!(machine.run_script("skiffctl get pods -o name").ok(), "");
    machine.run_built_skiff("uninstall").ok();

    step("a purge finds the kept data, and can be repeated");
    let output = machine.run_built_skiff("uninstall --purge").ok();
    assert!(output.contains("volumes and backups"), "{output}");
    assert_eq!(machine.footprint(), before);
    assert!(!machine.data_dir().exists(), "the data is removed");
    assert!(machine.run_built_skiff("uninstall --purge").ok().contains("nothing to remove"));
}
