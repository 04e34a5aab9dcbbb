//! Tests `kubectl top` and the streaming commands `cp`, `port-forward`, `exec`, `attach` and
//! `logs`. Most tests run with the installed `kubectl` and with the oldest supported version, which
//! streams only over SPDY.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use nix::pty::{Winsize, openpty};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, ttyname};
use serde_json::{Value, json};
use skiff_tests::{
    Kubectl, Lab, Namespace, Output, Shared, eventually, run, scaled, skiffctl, step, words,
};

const LIMIT: Duration = Duration::from_secs(60);

static LAB: Shared<Lab> = Shared::new(|| Lab::up(1));

/// The size of a test file in bytes. The file is larger than any buffer between the client and the
/// container.
const LARGE_FILE_BYTES: usize = 3 << 20;

const WEB_POD_AND_SERVICE: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: httpd
    image: skiff-example/busybox:latest
    imagePullPolicy: IfNotPresent
    command: [sh, -c, "mkdir /www; echo hello > /www/index.html; exec httpd -f -p 8080 -h /www"]
    ports: [{containerPort: 8080, name: http}]
  - name: echo
    image: skiff-example/busybox:latest
    imagePullPolicy: IfNotPresent
    stdin: true
    command: [sh, -c, "while read line; do echo heard $line; done"]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: http}]
"#;

/// The number of lines that the pod `numbers` prints. They do not fit into one log file, so the log
/// is rotated.
const LOG_LINE_COUNT: usize = 15_000;
/// A pod that prints numbered lines, slowly enough that `kubectl logs -f` can follow them. Then its
/// container fails and restarts.
const NUMBERS_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: numbers}
spec:
  terminationGracePeriodSeconds: 0
  restartPolicy: OnFailure
  containers:
  - name: c
    image: skiff-example/busybox:latest
    imagePullPolicy: IfNotPresent
    command:
    - sh
    - -c
    - |
      if [ -e /scratch/once ]; then echo again; exec sleep 3600; fi
      touch /scratch/once
      pad=$(head -c 990 /dev/zero | tr '\0' x)
      i=0
      while [ $i -lt 15000 ]; do
        i=$((i+1))
        echo $i $pad
        [ $((i%100)) = 0 ] && sleep 0.01
      done
      exit 1
    volumeMounts: [{name: scratch, mountPath: /scratch}]
  volumes: [{name: scratch, emptyDir: {}}]
"#;

/// One version of `kubectl`, together with the lab that it connects to.
struct LabKubectl<'a> {
    lab: &'a Lab,
    binary: Kubectl,
}

impl LabKubectl<'_> {
    fn kubectl(&self, line: &str) -> Output {
        self.kubectl_with(line, None)
    }

    fn kubectl_with(&self, line: &str, input: Option<&str>) -> Output {
        let words: Vec<&str> = line.split(' ').collect();
        run(self.binary.command(&self.lab.kubeconfig(), &words), input)
    }
}

/// A process that is killed at the end of the test.
struct ProcessKilledOnDrop(Child);

impl Drop for ProcessKilledOnDrop {
    fn drop(&mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Receives the output of a process line by line. A background thread reads the output, so that a
/// test can wait for a line with a timeout.
struct OutputLines(mpsc::Receiver<String>);

impl OutputLines {
    fn from_reader(output: impl Read + Send + 'static) -> Self {
        let (tx, rx) = mpsc::channel();
        std::thread::spawn(move || {
            let mut lines = BufReader::new(output).lines().map_while(Result::ok);
            // Sending fails if the test has dropped the receiver. The thread then exits.
            lines.try_for_each(|line| tx.send(line))
        });
        Self(rx)
    }

    /// Skips lines until one contains `text`, and returns that line.
    #[track_caller]
    fn wait_for_line(&self, text: &str) -> String {
        loop {
            let line = self
                .0
                .recv_timeout(scaled(LIMIT))
                .unwrap_or_else(|error| panic!("{text}: {error}"));
            if line.contains(text) {
                return line;
            }
        }
    }
}

/// Makes sure that the pod `web` runs, and then runs a test once with each version of `kubectl`.
fn with_each_kubectl(test: impl Fn(&LabKubectl<'_>)) {
    let lab = LAB.get();
    ensure_web_pod(&lab);
    for client in Kubectl::all() {
        step(&format!("kubectl 1.{}", client.minor()));
        test(&LabKubectl { lab: &lab, binary: client });
    }
}

/// Creates the pod `web` and its Service if they do not exist, and waits until the pod is ready.
fn ensure_web_pod(lab: &Lab) {
    lab.kubectl_with(&["apply", "-f", "-"], WEB_POD_AND_SERVICE).ok();
    lab.kubectl(&["wait", "--for=condition=Ready", "pod/web", "--timeout=60s"]).ok();
}

#[test]
fn cp_in_both_directions() {
    let directory = tempfile::tempdir().unwrap();
    with_each_kubectl(|client| check_cp(client, directory.path()));
}

#[test]
fn port_forward_to_pods_and_services() {
    with_each_kubectl(check_port_forward);
}

#[test]
fn port_forward_outlasts_a_reset_and_answers_after_the_end_of_a_request() {
    let server = "import socket, struct\n\
        s = socket.create_server(('', 80)); print('listening', flush=True)\n\
        while c := s.accept()[0]:\n \
            if c.recv(1) == b'r': c.setsockopt(1, socket.SO_LINGER, struct.pack('ii', 1, 0))\n \
            else: c.send(c.makefile('rb').read())\n \
            c.close()";
    with_each_kubectl(|client| {
        let container = json!({"name": "c", "image": "skiff-example/python:latest",
            "imagePullPolicy": "Never", "command": ["python3", "-c", server]});
        client
            .lab
            .apply(&[json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "resets"},
            "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]}})]);
        eventually("the server listens", LIMIT, || {
            let log = client.kubectl("logs resets").stdout;
            if log.contains("listening") { Ok(()) } else { Err(log) }
        });
        client.kubectl("wait --for=condition=Ready pod/resets --timeout=60s").ok();
        let words = ["port-forward", "pod/resets", ":80"];
        let file = client.lab.kubeconfig();
        for mut command in [client.binary.command(&file, &words), skiffctl(&file, &words)] {
            let mut forward = ProcessKilledOnDrop(command.stdout(Stdio::piped()).spawn().unwrap());
            let output = OutputLines::from_reader(forward.0.stdout.take().unwrap());
            let line = output.wait_for_line("-> 80");
            for (request, expected) in [("r", ""), (" fine", "fine")].repeat(2) {
                let mut socket = TcpStream::connect(line.split(' ').nth(2).unwrap()).unwrap();
                socket.set_read_timeout(Some(scaled(LIMIT))).unwrap();
                socket.write_all(request.as_bytes()).unwrap();
                socket.shutdown(std::net::Shutdown::Write).unwrap();
                assert_eq!(std::io::read_to_string(socket).unwrap(), expected);
            }
        }
        client.kubectl("delete pod resets").ok();
    });
}

#[test]
fn exec_attach_and_logs() {
    with_each_kubectl(check_exec_attach_and_logs);
}

#[test]
fn skiffctl_shows_the_output_from_before_it_attached() {
    let lab = LAB.get();
    let flags = "-iq --image=skiff-example/busybox --image-pull-policy=Never -- sh -c";
    let line = format!("run early --rm --restart=Never {flags}");
    let mut command = skiffctl(&lab.kubeconfig(), &words(&line));
    command.arg("echo one; echo note >&2; printf 'two '; cat; exit 3");
    let output = run(command, Some("three\n"));
    assert_eq!((output.code, output.stdout.trim()), (3, "one\ntwo three"), "{output:?}");
    assert!(output.stderr.starts_with("note\n"), "{output:?}");
}

#[test]
fn skiffctl_proxy_carries_streams_without_its_filter() {
    with_each_kubectl(|client| {
        let mut command = skiffctl(&client.lab.kubeconfig(), &words("proxy -p 0 --disable-filter"));
        let mut proxy = ProcessKilledOnDrop(command.stdout(Stdio::piped()).spawn().unwrap());
        let line =
            OutputLines::from_reader(proxy.0.stdout.take().unwrap()).wait_for_line("127.0.0.1:");
        let address = line.rsplit(' ').next().unwrap();
        let exec = format!("--server=http://{address} exec -i web -c httpd -- cat");
        assert_eq!(client.kubectl_with(&exec, Some("hello")).ok(), "hello");
    });
}

#[test]
fn exec_of_large_input() {
    let directory = tempfile::tempdir().unwrap();
    with_each_kubectl(|client| check_exec_with_large_input(client, directory.path()));
}

#[test]
fn exec_with_a_terminal() {
    with_each_kubectl(check_exec_with_terminal);
}

#[test]
fn top_of_nodes_pods_and_containers() {
    with_each_kubectl(check_top);
}

fn check_cp(client: &LabKubectl<'_>, directory: &Path) {
    let local_dir = directory.join(format!("here-{}", client.binary.minor()));
    std::fs::create_dir_all(local_dir.join("below")).unwrap();
    let bytes: Vec<u8> = (0..LARGE_FILE_BYTES).map(|n| (n * n % 251) as u8).collect();
    std::fs::write(local_dir.join("below/much"), &bytes).unwrap();
    std::fs::write(local_dir.join("empty"), "").unwrap();
    let pod_dir = format!("web:/tmp/from-{}", client.binary.minor());
    client.kubectl(&format!("cp {} {pod_dir} -c httpd", local_dir.display())).ok();
    let copied_back = directory.join(format!("back-{}", client.binary.minor()));
    client.kubectl(&format!("cp {pod_dir} {} -c httpd", copied_back.display())).ok();
    assert!(std::fs::read(copied_back.join("below/much")).unwrap() == bytes, "the same bytes");
    assert_eq!(std::fs::read(copied_back.join("empty")).unwrap(), b"");

    let single_file = directory.join(format!("one-{}", client.binary.minor()));
    client.kubectl(&format!("cp web:/www/index.html {} -c httpd", single_file.display())).ok();
    assert_eq!(std::fs::read_to_string(single_file).unwrap(), "hello\n");
    let nowhere = directory.join("nowhere");
    // Do not check the exit code. kubectl exits at the end of the empty archive, so it may miss the
    // error that `tar` reports.
    client.kubectl(&format!("cp web:/no/such {} -c httpd", nowhere.display()));
    assert!(!nowhere.exists());
    let missing = client.kubectl("exec web -c httpd -- tar cf - /no/such").refused();
    assert!(missing.contains("/no/such: No such file"), "{missing}");
    let refused = client.kubectl(&format!("cp {} nobody:/tmp/x", local_dir.display())).refused();
    assert!(refused.contains("pods \"nobody\" not found"), "{refused}");
}

fn check_port_forward(client: &LabKubectl<'_>) {
    for target in ["pod/web :8080", "pod/web :http", "service/web :80"] {
        let words: Vec<&str> = ["port-forward"].into_iter().chain(target.split(' ')).collect();
        let mut command = client.binary.command(&client.lab.kubeconfig(), &words);
        let mut forward = ProcessKilledOnDrop(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut line = String::new();
        let mut stdout = BufReader::new(forward.0.stdout.take().unwrap());
        stdout.read_line(&mut line).unwrap();
        // The line looks like `Forwarding from 127.0.0.1:40001 -> 8080`, so its third word is the
        // local address.
        let address = line.split(' ').nth(2).unwrap_or_else(|| panic!("{target}: {line}"));
        let mut open: Vec<TcpStream> =
            (0..50).map(|_| TcpStream::connect(address).unwrap()).collect();
        for socket in open.iter_mut().rev() {
            socket.set_read_timeout(Some(scaled(LIMIT))).unwrap();
            socket.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
            let mut response = String::new();
            socket.read_to_string(&mut response).unwrap();
            assert!(response.ends_with("\r\n\r\nhello\n"), "{target}: {response:?}");
        }
    }
    let words = ["port-forward", "pod/web", ":9"];
    let mut command = client.binary.command(&client.lab.kubeconfig(), &words);
    let mut forward =
        ProcessKilledOnDrop(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    let output = OutputLines::from_reader(forward.0.stdout.take().unwrap());
    let line = output.wait_for_line("-> 9");
    let errors = OutputLines::from_reader(forward.0.stderr.take().unwrap());
    let socket = TcpStream::connect(line.split(' ').nth(2).unwrap()).unwrap();
    let refused = errors.wait_for_line("forwarding port 9 to pod web");
    assert!(refused.contains("Connection refused"), "{refused}");
    drop((socket, output));
    let refused = client.kubectl("port-forward pod/nobody :80").refused();
    assert!(refused.contains("pods \"nobody\" not found"), "{refused}");
}

fn check_exec_attach_and_logs(client: &LabKubectl<'_>) {
    let text = "line\n".repeat(100_000);
    let echoed = client.kubectl_with("exec -i web -c httpd -- cat", Some(&text));
    assert!(echoed.stdout == text, "{} of {} bytes came back", echoed.stdout.len(), text.len());
    let output =
        client.kubectl("exec web -c httpd -- sh -c echo${IFS}out;echo${IFS}err>&2;exit${IFS}7");
    assert_eq!((output.code, output.stdout.as_str()), (7, "out\n"));
    assert!(output.stderr.starts_with("err\n"), "{output:?}");

    let mut words = vec!["attach", "-i", "web", "-c", "echo"];
    words.push("--pod-running-timeout=60s");
    let mut command = client.binary.command(&client.lab.kubeconfig(), &words);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut attached = ProcessKilledOnDrop(command.spawn().unwrap());
    let mut stdin = attached.0.stdin.take().unwrap();
    let greeting = format!("hello from 1.{}", client.binary.minor());
    writeln!(stdin, "{greeting}").unwrap();
    let mut stdout = BufReader::new(attached.0.stdout.take().unwrap()).lines();
    let heard = stdout.find(|line| line.as_ref().is_ok_and(|line| line.contains(&greeting)));
    assert_eq!(heard.unwrap().unwrap(), format!("heard {greeting}"));
    drop((attached, stdin));
    eventually("the log has what was heard", LIMIT, || {
        let log = client.kubectl("logs web -c echo").result()?;
        if log.contains(&format!("heard {greeting}")) { Ok(()) } else { Err(log) }
    });
    let logs = client.kubectl("logs -l app=web --all-containers --prefix").ok();
    assert!(logs.contains("[pod/web/echo] heard"), "{logs}");
}

fn check_exec_with_large_input(client: &LabKubectl<'_>, directory: &Path) {
    let input_file = directory.join("there");
    let output_file = directory.join("back");
    let text: String = (0..2_000_000).map(|n| format!("{n}\n")).collect();
    std::fs::write(&input_file, &text).unwrap();
    let words = ["exec", "-i", "web", "-c", "httpd", "--", "cat"];
    let mut command = client.binary.command(&client.lab.kubeconfig(), &words);
    command.stdin(File::open(&input_file).unwrap()).stdout(File::create(&output_file).unwrap());
    assert!(command.status().unwrap().success());
    assert!(std::fs::read_to_string(&output_file).unwrap() == text, "the same bytes");
}

fn check_exec_with_terminal(client: &LabKubectl<'_>) {
    let size = Winsize { ws_row: 30, ws_col: 100, ws_xpixel: 0, ws_ypixel: 0 };
    let pty = openpty(&size, None).unwrap();
    let script = "trap 'stty size' WINCH; stty size; while :; do sleep 0.1; done";
    let words = ["exec", "-it", "web", "-c", "httpd", "--", "sh", "-c", script];
    let mut command = client.binary.command(&client.lab.kubeconfig(), &words);
    let screen = || Stdio::from(pty.slave.try_clone().unwrap());
    command.stdin(screen()).stdout(screen()).stderr(Stdio::null());
    let shell = ProcessKilledOnDrop(command.spawn().unwrap());
    let shown = OutputLines::from_reader(File::from(pty.master));
    shown.wait_for_line("30 100");
    let mut stty = Command::new("stty");
    stty.arg("-F").arg(ttyname(&pty.slave).unwrap()).args(["rows", "41", "cols", "137"]);
    run(stty, None).ok();
    kill(Pid::from_raw(shell.0.id().cast_signed()), Signal::SIGWINCH).unwrap();
    shown.wait_for_line("41 137");
    let is_running = || client.kubectl("exec web -c httpd -- ps").ok().contains("stty size");
    assert!(is_running(), "the shell must be running");
    drop(shell);
    eventually("the shell exits after kubectl is killed", LIMIT, || {
        if is_running() { Err("it still runs".to_owned()) } else { Ok(()) }
    });
}

#[test]
fn logs_follow_across_rotated_files() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "numbers");
    namespace.kubectl_with("apply -f -", NUMBERS_POD).ok();
    let log = eventually("the pod's log", LIMIT, || namespace.kubectl("logs -f numbers").result());
    let numbers = log.lines().map(|line| line.split(' ').next().unwrap_or_default());
    let numbers: Vec<usize> = numbers.map(|number| number.parse().unwrap()).collect();
    let jump = numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]);
    assert_eq!((numbers.len(), jump), (LOG_LINE_COUNT, None));

    // After the restart, read the previous container's log with `--tail`, `--since-time` and
    // `--limit-bytes`.
    eventually("the restart of the container", LIMIT, || {
        let log = namespace.kubectl("logs numbers").result()?;
        if log == "again" { Ok(()) } else { Err(log.chars().take(80).collect()) }
    });
    let previous_log =
        |flags: &[&str]| namespace.run(&[&["logs", "-p", "numbers"], flags].concat()).ok();
    let last = previous_log(&["--tail=2", "--timestamps"]);
    let last: Vec<&str> = last.lines().collect();
    assert_eq!(last.len(), 2);
    let (timestamp, line) = last[0].split_once(' ').unwrap();
    assert!(line.starts_with("14999 x"), "{line}");
    let since = previous_log(&[&format!("--since-time={timestamp}")]);
    assert!(since.ends_with(last[1].split_once(' ').unwrap().1));
    assert!(
        since.lines().count() < LOG_LINE_COUNT,
        "--since-time must leave out the earlier lines"
    );
    assert_eq!(previous_log(&["--tail=1", "--limit-bytes=9"]), "15000 xxx");
}

/// If a container has a terminal, its output appears in the log even before a line is complete.
#[test]
fn logs_follow_of_a_terminal() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "terminal");
    let screen = "head -c 50000 /dev/zero | tr '\\0' x; exec sleep 3600";
    let overrides = json!({"spec": {"terminationGracePeriodSeconds": 0, "containers": [
        {"name": "screen", "image": "skiff-example/busybox:latest", "imagePullPolicy": "IfNotPresent",
         "tty": true, "command": ["sh", "-c", screen]}]}});
    let overrides = format!("--overrides={overrides}");
    namespace.run(&["run", "screen", "--image=skiff-example/busybox:latest", &overrides]).ok();
    namespace.kubectl("wait --for=condition=Ready pod/screen --timeout=60s").ok();
    // Read the log with `get --raw`, because `kubectl logs` prints only complete lines.
    let log = ["get", "--raw", "/api/v1/namespaces/terminal/pods/screen/log?follow=true"];
    let mut command = namespace.command(&log);
    let mut follower = ProcessKilledOnDrop(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut log = follower.0.stdout.take().unwrap();
    let (tx, rx) = mpsc::channel();
    std::thread::spawn(move || {
        let mut screen = vec![0; 32 << 10];
        // Ignore a failed send, because the test may have dropped the receiver.
        drop(tx.send(log.read_exact(&mut screen).map(|()| screen)));
    });
    let screen = rx.recv_timeout(scaled(LIMIT)).expect("the log did not come").unwrap();
    assert!(screen.iter().all(|byte| *byte == b'x'));
}

fn check_top(client: &LabKubectl<'_>) {
    let nodes = client.kubectl("top nodes --no-headers").ok();
    let words: Vec<&str> = nodes.split_whitespace().collect();
    assert_eq!((words.len(), words[0]), (5, "node-1"), "{nodes}");
    let pods = client.kubectl("top pods --no-headers").ok();
    let words: Vec<&str> = pods.split_whitespace().collect();
    assert_eq!((words.len(), words[0]), (3, "web"), "{pods}");
    assert!(words[1].ends_with('m') && words[2].ends_with("Mi"), "{pods}");
    let containers = client.kubectl("top pod web --containers --no-headers").ok();
    assert_eq!(containers.lines().count(), 2, "{containers}");
    client.kubectl("top pod nobody").refused();
    let raw =
        client.kubectl("get --raw /apis/metrics.k8s.io/v1beta1/namespaces/default/pods/web").ok();
    let raw: Value = serde_json::from_str(&raw).unwrap();
    let bytes = raw["containers"][0]["usage"]["memory"].as_str().unwrap();
    assert!(bytes.ends_with("Ki") && bytes != "0Ki", "{raw}");
}
