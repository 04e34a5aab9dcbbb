//! Planned changes fail no request: the label, and a new process.

use skiff_tests::{eventually, step};

use super::load::Load;
use super::world::{LIMIT, World, accept, connect, pass};

const CONTAINERS: &str = "get pods client server -o jsonpath={..containerID}";

#[test]
fn ten_times_off_and_on_under_load() {
    let world = World::get();
    let containers = world.kubectl(CONTAINERS);
    let client = world.pod("client");
    let (listener, to) = world.expose("lasting");
    // One connection from each phase, all of which go on through every later one.
    let mut streams = Vec::new();
    let mut use_streams = || {
        streams.push((connect(&client, to[0]).unwrap(), accept(&listener)));
        for (near, far) in &streams {
            pass(far, near, "220 hello\r\n");
            pass(near, far, "NOOP\r\n");
        }
    };
    Load::during(&world, "switched", |load| {
        for round in 1..=10 {
            step(&format!("round {round}"));
            let before = world.plain_packets();
            world.switch("disable");
            use_streams();
            assert!(world.plain_packets() > before, "the counter sees plain requests");
            world.switch("enable");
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
        world.switch("disable");
    });
    drop(streams);
    wait_for_the_end_of(&world, &world.processes());
    assert_eq!(world.processes(), "");
    assert_eq!(world.kubectl(CONTAINERS), containers);
}

#[test]
fn new_processes_take_over_under_load() {
    let world = World::get();
    let before = world.plain_packets();
    let (listener, to) = world.expose("outliving");
    Load::during(&world, "restarted", |load| {
        step("an upgrade, which an open stream outlives: a new agent, then a roll-out");
        let old = world.processes();
        let near = connect(&world.pod("client"), to[0]).unwrap();
        let far = accept(&listener);
        pass(&far, &near, "220 hello\r\n");
        world.lab.lab(&["stop", "node-1"]).ok();
        world.lab.lab(&["start", "node-1"]).ok();
        world.kubectl("-n kube-system rollout restart daemonset skiff-mesh");
        let ending = "-n kube-system get pods -l app.kubernetes.io/name=skiff-mesh \
                      -o jsonpath={..deletionTimestamp}";
        let ending = skiff_tests::words(ending);
        world.lab.wait("both old pods drain", LIMIT, &ending, |said| said.contains(' '));
        load.wait_for_new_connections();
        pass(&near, &far, "QUIT\r\n");
        drop((near, far));
        wait_for_the_end_of(&world, &old);

        step("deleted pods");
        let old = world.processes();
        world.kubectl(&format!("-n kube-system delete --wait=false {}", old.replace('\n', " ")));
        wait_for_the_end_of(&world, &old);
        load.wait_for_new_connections();
    });
    assert_eq!(world.plain_packets(), before);
}

#[track_caller]
fn wait_for_the_end_of(world: &World, processes: &str) {
    eventually("the old processes end", LIMIT, || {
        let present = world.processes();
        if processes.lines().any(|old| present.contains(old)) { Err(present) } else { Ok(()) }
    });
}
