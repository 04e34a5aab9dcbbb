//! Tests that the mesh recovers from each fault without help, and that no traffic is sent
//! unencrypted meanwhile. The faults hit node-1 and the master.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use skiff_tests::{Sandbox, eventually, step, words};

use super::load::Load;
use super::world::{LIMIT, MeshLab, WEB_PORT, connect};

/// A request that is not HTTP, so the mesh cannot use a pooled connection and needs a new TLS
/// handshake. The pod `server` responds with status 400.
const OPAQUE_REQUEST: &str = "\x01\r\n\r\n";

/// The recovery time is only printed, not checked, because it depends on Docker and on the tests
/// that run in parallel.
#[test]
fn connections_wait_for_a_killed_process_which_has_no_back_off() {
    let world = MeshLab::get();
    let before = world.plain_packets();
    let client = world.pod_network("client");
    let to = world.service_addresses("server", WEB_PORT)[0];
    for _ in 0..3 {
        let killed = kill_mesh_proxy(&world);
        let answer = send_on_new_connection(&client, to, "GET / HTTP/1.0\r\n\r\n");
        assert!(answer.ends_with("\r\n\r\nserver\n"), "{answer}");
        println!("served again after {:?}", killed.elapsed());
    }
    assert_eq!(
        world.kubectl("-n kube-system get events --field-selector reason=BackOff -o name"),
        ""
    );
    world.wait_for_encryption();
    assert_eq!(world.plain_packets(), before);
}

#[test]
fn requests_need_no_agent_no_node_rules_and_no_master() {
    let world = MeshLab::get();
    let before = world.plain_packets();
    let client = world.pod_network("client");
    let to = world.service_addresses("server", WEB_PORT)[0];
    Load::run_during(&world, "undisturbed", |load| {
        for machine in ["node-1", "master-1"] {
            step(&format!("{machine} is killed"));
            world.lab.lab(&["kill", machine]).ok();
            (0..2).for_each(|_| load.wait_for_new_connections());
            assert!(send_on_new_connection(&client, to, OPAQUE_REQUEST).contains("400"));
            world.lab.lab(&["start", machine]).ok();
            world.lab.wait_for_machines(LIMIT);
            load.wait_for_new_connections();
        }
        step("the node's ruleset is flushed");
        world.lab.exec("node-1", &words("nft flush ruleset")).ok();
        (0..2).for_each(|_| load.wait_for_new_connections());
    });
    step("the new agent has the listeners for the next process");
    kill_mesh_proxy(&world);
    world.wait_for_encryption();
    assert_eq!(world.plain_packets(), before);
}

#[test]
fn pods_return_as_members_after_docker_and_the_machine_restart() {
    let mut world = MeshLab::get();
    let before = world.plain_packets();
    let to = world.service_addresses("client", WEB_PORT)[0];
    // These requests fail for a while, but none of them may be sent unencrypted.
    let timeout = Duration::from_secs(5);
    let calls =
        world.pod_network("server").run(|| skiff_tests::Load::start_with(to, 4, 20, timeout));
    step("Docker restarts");
    world.lab.docker(1).stop();
    world.lab.docker(1).start();
    world.wait_for_encryption();
    step("the machine restarts");
    world.lab.lab(&words("kill node-1")).ok();
    let running = world.lab.docker_on(1, &words("ps --quiet")).ok();
    // Errors are ignored, because killing one container may also stop another container in the
    // list.
    let _ = world.lab.docker_on(1, &Vec::from_iter(["kill"].into_iter().chain(running.lines())));
    world.lab.docker(1).stop();
    world.lab.exec("node-1", &words("nft flush ruleset")).ok();
    world.lab.docker(1).start();
    world.lab.lab(&words("start node-1")).ok();
    world.wait_for_encryption();
    calls.stop();
    assert_eq!(world.plain_packets(), before);
}

#[test]
fn expired_certificates_refuse_until_a_master_returns() {
    let world = MeshLab::get();
    let before = world.plain_packets();
    let client = world.pod_network("client");
    let to = world.service_addresses("server", WEB_PORT)[0];
    let settings = "configmap skiff-mesh -n kube-system";
    world.kubectl(&format!("create {settings} --from-literal certificate-lifetime=10s"));
    kill_mesh_proxy(&world);
    let wait_until_answered = |expected: bool| {
        eventually(&format!("answered: {expected}"), LIMIT, || {
            let answer = send_on_new_connection(&client, to, OPAQUE_REQUEST);
            if answer.contains("400") == expected { Ok(()) } else { Err(answer) }
        });
    };
    wait_until_answered(true);
    world.lab.lab(&words("kill master-1")).ok();
    wait_until_answered(false);
    world.lab.lab(&words("start master-1")).ok();
    world.lab.wait_for_machines(LIMIT);
    wait_until_answered(true);
    assert_eq!(world.plain_packets(), before);
    // Restore the default lifetime, because the other tests need certificates that stay valid while
    // the master is down.
    world.kubectl(&format!("delete {settings}"));
    kill_mesh_proxy(&world);
}

/// Sends a request on a new connection, and returns all text that arrives until the connection is
/// closed or reset.
fn send_on_new_connection(from: &Sandbox, to: SocketAddr, request: &str) -> String {
    let mut answer = String::new();
    let _ = connect(from, to).and_then(|mut stream| {
        stream.write_all(request.as_bytes())?;
        stream.read_to_string(&mut answer)
    });
    answer
}

/// Sends SIGKILL to the mesh proxy on node-1, and waits until the process has exited. Returns the
/// time at which the signal was sent.
fn kill_mesh_proxy(world: &MeshLab) -> Instant {
    let query = "-n kube-system get pods -l app.kubernetes.io/name=skiff-mesh \
                 --field-selector spec.nodeName=node-1 -o json";
    let pid = eventually("the process runs", LIMIT, || {
        let pods: Value = world.kubectl(query).parse().unwrap();
        let mut pods = pods["items"].as_array().unwrap().iter();
        // Skip terminating pods, because the mesh proxy of an earlier test may still be draining
        // its connections.
        world.container_pid(
            pods.find(|pod| pod["metadata"]["deletionTimestamp"].is_null()).ok_or("no pod")?,
        )
    });
    kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    let killed = Instant::now();
    let path = format!("/proc/{pid}");
    eventually("its end", LIMIT, || {
        if Path::new(&path).exists() { Err(path.clone()) } else { Ok(()) }
    });
    killed
}
