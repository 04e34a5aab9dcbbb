//! Tests how `skiffctl` behaves when its connection is lost, and when its standard output is
//! closed.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use skiff_tests::{Master, eventually, run, skiffctl};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

/// Forwards connections to `server`. When `reset` is notified, all open connections are reset.
async fn relay_connections(listener: TcpListener, server: String, reset: Arc<Notify>) {
    while let Ok((mut near, _)) = listener.accept().await {
        socket2::SockRef::from(&near).set_linger(Some(Duration::ZERO)).unwrap();
        let mut far = TcpStream::connect(&server).await.unwrap();
        let reset = reset.clone();
        tokio::spawn(async move {
            tokio::select! {
                _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                () = reset.notified() => {}
            }
        });
    }
}

#[test]
fn a_wait_probes_its_connection_and_outlives_a_reset() {
    let master = Master::up();
    master.kubectl("create deployment web --image=busybox:1").ok();
    let server = master.kubectl("config view -o jsonpath={.clusters[0].cluster.server}").ok();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let reset = Arc::new(Notify::new());
    runtime.spawn(relay_connections(listener, server.replace("https://", ""), reset.clone()));

    let mut command =
        skiffctl(&master.kubeconfig(), &["rollout", "status", "deploy/web", "--timeout=90s"]);
    command.arg(format!("--server=https://{address}")).stdout(Stdio::piped());
    let mut waiting = command.spawn().unwrap();
    let mut lines = BufReader::new(waiting.stdout.take().unwrap()).lines();
    assert!(lines.next().unwrap().unwrap().starts_with("Waiting"));
    eventually("a keep-alive timer", Duration::from_secs(60), || {
        let mut ss = Command::new("ss");
        ss.args(["-tno", "dst", &address]);
        let sockets = run(ss, None).ok();
        if sockets.contains("keepalive") { Ok(()) } else { Err(sockets) }
    });
    reset.notify_waiters();
    master.kubectl("scale deploy/web --replicas=0").ok();
    assert_eq!(waiting.wait().unwrap().code(), Some(0));
}

#[test]
fn a_closed_output_ends_a_command_quietly() {
    let master = super::master_with_fresh_objects();
    for line in ["get pods", "get pods -w", "get --raw /version", "completion bash"] {
        let (_, closed) = std::io::pipe().unwrap();
        let mut command = skiffctl(&master.kubeconfig(), &line.split(' ').collect::<Vec<_>>());
        let output = command.stdout(closed).stderr(Stdio::piped()).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.code(), &*stderr), (Some(141), ""), "{line}");
    }
}
