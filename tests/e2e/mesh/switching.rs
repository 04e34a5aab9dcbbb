//! Tests that no request fails during planned changes: when the mesh is switched off or on for a
//! namespace, and when a new mesh proxy replaces the old proxy.

use skiff_tests::{eventually, step};

use super::load::Load;
use super::world::{LIMIT, MeshLab, accept, assert_transmits, connect};

const GET_CONTAINER_IDS: &str = "get pods client server -o jsonpath={..containerID}";

#[test]
fn ten_times_off_and_on_under_load() {
    let world = MeshLab::get();
    let containers = world.kubectl(GET_CONTAINER_IDS);
    let client = world.pod_network("client");
    let (listener, to) = world.listen_behind_service("lasting");
    // Each phase (mesh off, mesh on) opens one connection, which must keep working in all later
    // phases.
    let mut streams = Vec::new();
    let mut use_streams = || {
        streams.push((connect(&client, to[0]).unwrap(), accept(&listener)));
        for (near, far) in &streams {
            assert_transmits(far, near, "220 hello\r\n");
            assert_transmits(near, far, "NOOP\r\n");
        }
    };
    Load::run_during(&world, "switched", |load| {
        for round in 1..=10 {
            step(&format!("round {round}"));
            let before = world.plain_packets();
            world.switch_mesh("disable");
            use_streams();
            assert!(world.plain_packets() > before, "the counter sees plain requests");
            world.switch_mesh("enable");
            use_streams();
            let new_plain_packets = || {
                let before = world.plain_packets();
                load.wait_for_new_connections();
                world.plain_packets() - before
            };
            eventually("connections from before end", LIMIT, || match new_plain_packets() {
                0 => Ok(()),
                count => Err(format!("{count} plain packets")),
            });
            assert_eq!(new_plain_packets(), 0);
        }
        step("the processes go with the last member");
        world.switch_mesh("disable");
    });
    drop(streams);
    wait_until_proxies_are_gone(&world, &world.proxy_pods());
    assert_eq!(world.proxy_pods(), "");
    assert_eq!(world.kubectl(GET_CONTAINER_IDS), containers);
}

#[test]
fn new_processes_take_over_under_load() {
    let world = MeshLab::get();
    let before = world.plain_packets();
    let (listener, to) = world.listen_behind_service("outliving");
    Load::run_during(&world, "restarted", |load| {
        step("an upgrade, which an open stream outlives: a new agent, then a roll-out");
        let old = world.proxy_pods();
        let near = connect(&world.pod_network("client"), to[0]).unwrap();
        let far = accept(&listener);
        assert_transmits(&far, &near, "220 hello\r\n");
        world.lab.lab(&["stop", "node-1"]).ok();
        world.lab.lab(&["start", "node-1"]).ok();
        world.kubectl("-n kube-system rollout restart daemonset skiff-mesh");
        let ending = "-n kube-system get pods -l app.kubernetes.io/name=skiff-mesh \
                      -o jsonpath={..deletionTimestamp}";
        let ending = skiff_tests::words(ending);
        world.lab.wait("both old pods drain", LIMIT, &ending, |output| output.contains(' '));
        load.wait_for_new_connections();
        assert_transmits(&near, &far, "QUIT\r\n");
        drop((near, far));
        wait_until_proxies_are_gone(&world, &old);

        step("deleted pods");
        let old = world.proxy_pods();
        world.kubectl(&format!("-n kube-system delete --wait=false {}", old.replace('\n', " ")));
        wait_until_proxies_are_gone(&world, &old);
        load.wait_for_new_connections();
    });
    assert_eq!(world.plain_packets(), before);
}

#[track_caller]
fn wait_until_proxies_are_gone(world: &MeshLab, old_proxies: &str) {
    eventually("the old processes end", LIMIT, || {
        let present = world.proxy_pods();
        if old_proxies.lines().any(|old| present.contains(old)) { Err(present) } else { Ok(()) }
    });
}
