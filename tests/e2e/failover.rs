//! Tests failover between three masters. The tests kill the leader, remove a member, rotate the
//! encryption key, and cut one master off from the quorum.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use skiff_tests::{
    Background, Footprint, Lab, eventually, kubectl_in, run, scaled, skiff, skiffctl, step,
};

const LIMIT: Duration = Duration::from_secs(60);

/// The time limit for a failover. A real failover is much faster. The limit is shorter than the
/// timeouts after which a client would recover even without a failover.
const FAILOVER_LIMIT: Duration = Duration::from_secs(20);

fn leader_name(lab: &Lab) -> Result<String, String> {
    let machines = lab.machines();
    let leader = machines.iter().find(|machine| machine["leader"] == true);
    let leader = leader.ok_or_else(|| format!("no master is the leader: {machines:?}"))?;
    Ok(leader["name"].as_str().unwrap().to_owned())
}

/// Runs `skiffctl why` on a master's machine, against that master's API server.
fn skiffctl_why(lab: &Lab, master: &str, pod: &str) -> Result<String, String> {
    let kubeconfig = lab.path().join(master).join("admin.kubeconfig");
    let command =
        skiffctl(&kubeconfig, &["why", pod, "--kubeconfig", kubeconfig.to_str().unwrap()]);
    let words = [command.get_program()].into_iter().chain(command.get_args());
    let words: Vec<&str> = words.filter_map(|word| word.to_str()).collect();
    lab.exec(master, &words).result()
}

/// Creates ConfigMaps one after another until `stop` is set. Returns the names of the ConfigMaps
/// whose creation the API server acknowledged.
fn create_config_maps_until_stopped(
    kubeconfig: &std::path::Path,
    stop: &AtomicBool,
) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for n in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let name = format!("load-{n}");
        let arguments = ["create", "configmap", &name, "--request-timeout=5s"];
        if run(kubectl_in(kubeconfig, &arguments), None).code == 0 {
            acknowledged.push(name);
        }
    }
    acknowledged
}

#[track_caller]
fn wait_for_a_write(lab: &Lab) {
    // A write that times out may still succeed, so each attempt uses a new name.
    let mut attempt = 0;
    eventually("a write", FAILOVER_LIMIT, || {
        attempt += 1;
        lab.kubectl_line(&format!("create configmap after-{attempt} --request-timeout=5s")).result()
    });
}

#[test]
fn failover_loses_no_acknowledged_write() {
    let lab = Lab::up_with(3, 1);
    let machines = lab.machines();
    assert!(machines.iter().all(|machine| machine["ready"] == true), "{machines:?}");
    assert_eq!(machines.iter().filter(|machine| machine["leader"] == true).count(), 1);

    step("every master explains why a pod is pending");
    let giant = r#"{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "giant"}, "spec": {"containers":
        [{"name": "c", "image": "x", "resources": {"requests": {"cpu": "1000"}}}]}}"#;
    lab.kubectl_with(&["apply", "-f", "-"], giant).ok();
    for master in ["master-1", "master-2", "master-3"] {
        let explanation =
            eventually("an explanation", LIMIT, || skiffctl_why(&lab, master, "pod/giant"));
        assert!(
            explanation.contains("NodeResourcesFit") && explanation.contains("request at most"),
            "{explanation}"
        );
    }

    step("kill the leader under load");
    let stop = Arc::new(AtomicBool::new(false));
    let writer = std::thread::spawn({
        let kubeconfig = lab.kubeconfig();
        let stop = stop.clone();
        move || create_config_maps_until_stopped(&kubeconfig, &stop)
    });
    eventually("some writes", LIMIT, || {
        lab.kubectl(&["get", "configmap", "load-5"]).result().map(drop)
    });
    let first_leader = leader_name(&lab).unwrap();
    lab.lab(&["kill", &first_leader]).ok();
    wait_for_a_write(&lab);
    let second_leader = eventually("another leader", LIMIT, || leader_name(&lab));
    assert_ne!(first_leader, second_leader);

    step("controllers work with the new leader");
    lab.kubectl(&["create", "namespace", "second"]).ok();
    let account = ["get", "serviceaccount", "default", "-n", "second", "-o", "name"];
    lab.wait("a service account", LIMIT, &account, |output| output.contains("default"));

    step("the old leader is no endpoint of the API until it returns");
    let endpoints = ["get", "endpoints", "kubernetes", "-o", "jsonpath={..ip}"];
    lab.wait("two endpoints", LIMIT, &endpoints, |addresses| {
        addresses.split_whitespace().count() == 2
    });
    lab.lab(&["start", &first_leader]).ok();
    lab.wait("three endpoints", LIMIT, &endpoints, |addresses| {
        addresses.split_whitespace().count() == 3
    });
    lab.wait_for_machines(LIMIT);
    stop.store(true, Ordering::Relaxed);
    let acknowledged = writer.join().unwrap();
    assert!(acknowledged.len() > 5);

    step("the next leader has every acknowledged write, too");
    lab.lab(&["kill", &second_leader]).ok();
    eventually("a leader after the second death", LIMIT, || leader_name(&lab));
    let stored_names = eventually("an answer", LIMIT, || {
        lab.kubectl(&["get", "configmaps", "-o", "name", "--request-timeout=5s"]).result()
    });
    for name in acknowledged {
        assert!(
            stored_names.lines().any(|line| line == format!("configmap/{name}")),
            "{name} is lost"
        );
    }
}

/// Reads the stream `/skiff/raft` until a line is `wanted`, and returns that line.
#[track_caller]
fn read_overview(stream: &Background, wanted: impl Fn(&Value) -> bool) -> Value {
    let deadline = Instant::now() + scaled(FAILOVER_LIMIT);
    loop {
        let overview: Value = serde_json::from_str(&stream.read()).unwrap();
        if wanted(&overview) {
            return overview;
        }
        assert!(Instant::now() < deadline, "{overview}");
    }
}

/// Returns the sorted roles of the masters that answer.
fn roles(overview: &Value) -> Vec<&str> {
    let masters = overview["masters"].as_array().unwrap();
    let answering = masters.iter().filter(|master| master["answers"] == true);
    let mut roles =
        Vec::from_iter(answering.map(|master| master["raft"]["role"].as_str().unwrap()));
    roles.sort_unstable();
    roles
}

#[test]
fn a_student_watches_a_failover() {
    let lab = Lab::up_with(3, 0);
    let first_leader = eventually("a leader", LIMIT, || leader_name(&lab));
    let mut others = ["master-1", "master-2", "master-3"].to_vec();
    others.retain(|name| *name != first_leader);
    let watch_as_student = || {
        let kubeconfig = lab.path().join(others[0]).join("admin.kubeconfig");
        let mut command = skiff(&["lab", "--dir"]);
        command.arg(lab.path()).args(["exec", others[0], "--", "kubectl", "--kubeconfig"]);
        command.arg(kubeconfig).args(["--as", "student", "get", "--raw", "/skiff/raft"]);
        Background::start(command, b'\n')
    };
    let stream = watch_as_student();
    let before = read_overview(&stream, |line| roles(line) == ["Follower", "Follower", "Leader"]);

    step("the lost leader keeps its last values, and another master leads a later term");
    lab.lab(&["kill", &first_leader]).ok();
    let after = read_overview(&stream, |line| roles(line) == ["Follower", "Leader"]);
    let master = |id: &Value| {
        after["masters"].as_array().unwrap().iter().find(|master| master["id"] == *id).unwrap()
    };
    let lost = master(&before["leader"]);
    let winner = master(&after["leader"]);
    assert!(lost["name"] == first_leader && lost["raft"]["role"] == "Leader", "{after}");
    assert!(winner["raft"]["term"].as_u64() > lost["raft"]["term"].as_u64(), "{after}");

    step("the new leader records an Event");
    let expected = format!(
        "{} was elected leader for term {}; the previous leader was {first_leader}",
        winner["name"].as_str().unwrap(),
        winner["raft"]["term"]
    );
    lab.wait("the Event", LIMIT, &["get", "events", "-A"], |events| events.contains(&expected));

    step("the stream goes on without a majority, and a new stream can start");
    lab.lab(&["kill", others[1]]).ok();
    read_overview(&stream, |line| line["state"] == "NoMajority");
    let alone = read_overview(&watch_as_student(), |line| line["state"] == "NoMajority");
    assert_eq!(roles(&alone), ["Electing"]);

    step("a master returns, and the group has a leader again");
    lab.lab(&["start", others[1]]).ok();
    read_overview(&watch_as_student(), |line| roles(line) == ["Follower", "Leader"]);
}

fn raft_members(lab: &Lab) -> Result<Vec<Value>, String> {
    let output = lab.kubectl(&["get", "--raw", "/skiff/v1/members"]).result()?;
    let group: Value = serde_json::from_str(&output).map_err(|error| error.to_string())?;
    Ok(group["members"].as_array().cloned().unwrap_or_default())
}

#[test]
fn a_removed_master_can_join_again() {
    let mut lab = Lab::up_with(3, 0);
    lab.lab(&["stop", "master-3"]).ok();
    let id = eventually("the removal of master-3", LIMIT, || {
        let members = raft_members(&lab)?;
        let third = members.iter().find(|member| member["name"] == "master-3");
        let id = third.ok_or(format!("{members:?}"))?["id"].clone();
        let remove = format!("/skiff/v1/members/{id}");
        lab.kubectl(&["delete", "--raw", &remove]).result().map(|_| id)
    });
    assert_eq!(lab.machines()[2]["pid"], Value::Null);

    step("with its old data, the master reports its removal and exits");
    let dir = lab.path().join("master-3");
    let serve = [&skiff_binary_path(), "server", "--master-name", "master-3", "--data-dir"];
    let output = lab.exec("master-3", &[&serve[..], &[dir.to_str().unwrap()]].concat());
    let error = output.refused();
    assert_eq!(output.code, 1, "{error}");
    let last = error.lines().last().unwrap();
    assert!(last.contains("was removed from the group"), "{error}");
    assert!(last.contains(" member rejoin "), "{error}");

    step("without its old data, the master joins with a new ID");
    #[allow(clippy::disallowed_methods, reason = "nothing is mounted in a store")]
    std::fs::remove_dir_all(dir.join("store")).unwrap();
    std::fs::remove_file(dir.join("master.json")).unwrap();
    lab.begin(3, 0);
    let voters: Vec<_> = raft_members(&lab).unwrap();
    assert!(voters.iter().all(|member| member["voter"] == true), "{voters:?}");
    assert!(voters.len() == 3 && voters.iter().all(|member| member["id"] != id), "{voters:?}");
}

#[test]
fn the_encryption_key_is_rotated_on_all_masters() {
    const MASTERS: [&str; 3] = ["master-1", "master-2", "master-3"];
    let lab = Lab::up_with(3, 0);
    let scratch = tempfile::tempdir().unwrap();
    let path = |name: &str| scratch.path().join(name).to_str().unwrap().to_owned();
    let skiff_on_master = |master: &str, words: &[&str]| {
        let dir = lab.path().join(master);
        lab.exec(
            master,
            &[&[&*skiff_binary_path()], words, &["--data-dir", dir.to_str().unwrap()]].concat(),
        )
    };
    let read_keys = || {
        MASTERS.map(|name| std::fs::read(lab.path().join(name).join("pki/sealing.key")).unwrap())
    };
    lab.kubectl(&["create", "secret", "generic", "s", "--from-literal=k=kept"]).ok();
    skiff_on_master("master-1", &["backup", &path("before")]).ok();
    let first_keys = read_keys();

    step("nothing changes while a master is down");
    lab.lab(&["stop", "master-3"]).ok();
    eventually("a refusal", LIMIT, || {
        let error = skiff_on_master("master-1", &["key", "rotate"]).refused();
        if error.contains("(master-3) did not answer") { Ok(()) } else { Err(error) }
    });
    assert_eq!(read_keys(), first_keys);

    step("any master can rotate the key of all masters");
    lab.lab(&["start", "master-3"]).ok();
    for master in ["master-3", "master-1"] {
        let old = read_keys();
        eventually("a rotation", LIMIT, || skiff_on_master(master, &["key", "rotate"]).result());
        let new = read_keys();
        assert!(new != old && new.iter().all(|key| *key == new[0]));
    }

    step("the new keys can restore an old backup, but the old key cannot restore a new backup");
    let restore = |file, pki: &str| {
        let target = path(&format!("{file}.restored"));
        run(skiff(&["restore", &path(file), "--pki", pki, "--data-dir", &target]), None)
    };
    restore("before", lab.path().join("master-2/pki").to_str().unwrap()).ok();
    skiff_on_master("master-2", &["backup", &path("after")]).ok();
    std::fs::create_dir(path("old")).unwrap();
    std::fs::write(path("old/sealing.key"), &first_keys[0]).unwrap();
    assert!(restore("after", &path("old")).refused().contains("another sealing key"));

    step("killed masters start with the new key alone");
    for master in MASTERS {
        lab.lab(&["kill", master]).ok();
        std::fs::remove_file(lab.path().join(master).join("pki/sealing.history")).unwrap();
        lab.lab(&["start", master]).ok();
        eventually("the start of the master", LIMIT, || {
            skiff_on_master(master, &["key", "status"]).result()
        });
    }
    let value = ["get", "secret", "s", "-o", "jsonpath={.data.k}"];
    lab.wait("the Secret", LIMIT, &value, |output| output.contains("a2VwdA=="));
}

fn skiff_binary_path() -> String {
    skiff(&[]).get_program().to_str().unwrap().to_owned()
}

/// Cuts a master off from the other two masters, so that it runs without a quorum. All other
/// machines can still reach the isolated master.
fn isolate_master(lab: &Lab, isolated: &str) {
    for machine in lab.machines() {
        let name = &machine["name"];
        let address = machine["address"].as_str().unwrap();
        if machine["role"] == "master" && name != isolated {
            let peer = format!("{address}/32");
            lab.exec(isolated, &["ip", "route", "add", "blackhole", &peer]).ok();
        }
    }
}

#[test]
fn clients_leave_a_master_without_quorum() {
    let before = Footprint::take();
    // In a new lab, the nodes and the API proxy on the host all connect to master-1.
    let lab = Lab::up_with(3, 2);
    let master_dir = lab.path().join("master-1");
    let create_token =
        [&skiff_binary_path(), "token", "create", "--data-dir", master_dir.to_str().unwrap()];
    let token = lab.exec("master-1", &create_token).ok();
    lab.lab(&["stop", "node-2"]).ok();

    step("isolate the first master");
    isolate_master(&lab, "master-1");
    let url = |index: usize| {
        format!("https://{}:6443", lab.machines()[index]["address"].as_str().unwrap())
    };
    let isolated_url = url(0);
    let other_url = url(1);
    eventually("the isolated master is not ready", LIMIT, || {
        let curl = ["curl", "-sk", "-o", "/dev/null", "-w", "%{http_code}", "--max-time", "3"];
        let status_code =
            lab.exec("node-1", &[&curl[..], &[&format!("{isolated_url}/readyz")]].concat()).stdout;
        if status_code.starts_with('5') { Ok(()) } else { Err(status_code) }
    });

    step("the host's proxy switches to another master");
    wait_for_a_write(&lab);

    step("the node switches to another master");
    let run = ["run", "one", "--image=skiff-example/busybox:latest", "--image-pull-policy=Never"];
    lab.kubectl(&[&run[..], &["--", "sleep", "600"]].concat()).ok();
    lab.kubectl(&["wait", "--for=condition=Ready", "pod/one", "--timeout=60s"]).ok();

    step("a new node joins through the third address in its list");
    let dir = lab.path().join("joiner");
    let servers = format!("https://172.29.0.99:6443,{isolated_url},{other_url}");
    let agent = [&skiff_binary_path(), "agent", "--server", &servers, "--token", token.trim()];
    let named = ["--node-name", "joiner", "--data-dir", dir.to_str().unwrap()];
    let mut joiner = skiff(&["lab", "--dir"]);
    joiner.arg(lab.path()).args(["exec", "node-2", "--"]).args(agent).args(named);
    let joiner = Background::start(joiner, b'\n');
    lab.wait("the new node", LIMIT, &["get", "node", "joiner"], |_| true);
    joiner.stop();
    lab.lab(&["down"]).ok();
    drop(lab);
    Footprint::take().assert_unchanged_since(&before);
}
