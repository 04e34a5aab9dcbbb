//! After each fault the mesh recovers unaided, and nothing has passed in plain. They hit node-1.

use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use skiff_tests::{eventually, fetch, step, words};

use super::load::Load;
use super::world::{LIMIT, WEB, World, wait_for_refusal};

#[test]
fn a_killed_process_is_replaced_within_a_second() {
    let world = World::get();
    let (before, client) = (world.plain_packets(), world.pod("client"));
    let to = world.service("server", WEB)[0];
    let mut kills = 0;
    // Other tests share the machine, so one quick start counts; a back-off would allow none.
    eventually("a start within a second", LIMIT, || {
        let killed = kill_process(&world);
        eventually("a new connection", LIMIT, || client.run(|| fetch(to, "/")));
        let took = killed.elapsed();
        println!("served again after {took:?}");
        kills += 1;
        if kills > 1 && took < Duration::from_secs(1) { Ok(()) } else { Err(format!("{took:?}")) }
    });
    world.wait_for_encryption();
    assert_eq!(world.plain_packets(), before);
}

#[test]
fn requests_need_no_agent_no_node_rules_and_no_master() {
    let world = World::get();
    let before = world.plain_packets();
    Load::during(&world, "undisturbed", |load| {
        for machine in ["node-1", "master-1"] {
            step(&format!("{machine} is killed"));
            world.lab.lab(&["kill", machine]).ok();
            (0..2).for_each(|_| load.wait_for_new_connections());
            world.lab.lab(&["start", machine]).ok();
            world.lab.wait_for_machines(LIMIT);
            load.wait_for_new_connections();
        }
        step("the node's ruleset is flushed");
        world.lab.exec("node-1", &words("nft flush ruleset")).ok();
        (0..2).for_each(|_| load.wait_for_new_connections());
    });
    step("the new agent has the listeners for the next process");
    kill_process(&world);
    world.wait_for_encryption();
    assert_eq!(world.plain_packets(), before);
}

#[test]
fn pods_return_as_members_after_docker_and_the_machine_restart() {
    let mut world = World::get();
    let before = world.plain_packets();
    let to = world.service("client", WEB)[0];
    // These requests fail for a while; none may be readable.
    let calls = world.pod("server").run(|| skiff_tests::Load::start(to, 4, 20));
    step("Docker restarts");
    world.lab.docker(1).stop();
    world.lab.docker(1).start();
    world.wait_for_encryption();
    step("the machine restarts");
    world.lab.lab(&words("kill node-1")).ok();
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
    let world = World::get();
    let (before, client) = (world.plain_packets(), world.pod("client"));
    let to = world.service("server", WEB)[0];
    let settings = "configmap skiff-mesh -n kube-system";
    world.kubectl(&format!("create {settings} --from-literal certificate-lifetime=10s"));
    kill_process(&world);
    world.wait_for_encryption();
    world.lab.lab(&words("kill master-1")).ok();
    wait_for_refusal(&client, to, "");
    world.lab.lab(&words("start master-1")).ok();
    world.lab.wait_for_machines(LIMIT);
    world.wait_for_encryption();
    assert_eq!(world.plain_packets(), before);
    // The other tests need certificates that outlast a master's absence.
    world.kubectl(&format!("delete {settings}"));
    kill_process(&world);
}

/// Sends SIGKILL to the process of node-1, and returns the time of it.
fn kill_process(world: &World) -> Instant {
    let query = "-n kube-system get pods -l app.kubernetes.io/name=skiff-mesh \
                 --field-selector spec.nodeName=node-1 -o json";
    let pid = eventually("the process runs", LIMIT, || {
        world.pid(&world.kubectl(query).parse::<Value>().unwrap()["items"][0])
    });
    kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    Instant::now()
}
