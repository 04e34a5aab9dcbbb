//! Address change of a machine with a running cluster, as when a laptop changes
//! networks.

use std::time::Duration;

use skiff_test_netns::Namespace;
use skiff_tests::{Cluster, eventually, step};

const LIMIT: Duration = Duration::from_secs(60);
const FIRST: &str = "172.30.9.1";
const SECOND: &str = "172.30.10.1";

/// A network namespace with one network interface.
fn machine() -> Namespace {
    let machine = Namespace::new();
    machine.ip("link add card type veth peer name socket");
    machine.ip("link set socket up");
    machine.ip("link set card up");
    machine.ip(&format!("address add {FIRST}/24 dev card"));
    machine.ip("route add default dev card");
    machine
}

#[test]
fn pods_survive_an_address_change() {
    let machine = machine();
    let cluster = Cluster::up_in(&machine.name);
    let ask = |path: &str, object: &[&str]| {
        let mut line = vec!["get"];
        line.extend(object);
        let output = format!("jsonpath={{{path}}}");
        line.extend(["-o", &output]);
        cluster.kubectl(&line).result()
    };
    let address = r#".status.addresses[?(@.type=="InternalIP")].address"#;

    step("start a pod on the first address");
    assert_eq!(ask(address, &["node", "solo"]).unwrap(), FIRST);
    let image = "--image=skiff-example/busybox:latest";
    let sleep = ["--image-pull-policy=IfNotPresent", "--", "sleep", "3600"];
    cluster.kubectl(&[&["run", "stays", image], &sleep[..]].concat()).ok();
    cluster.kubectl(&["wait", "--for=condition=Ready", "pod/stays", "--timeout=60s"]).ok();
    assert_eq!(cluster.kubectl(&["exec", "stays", "--", "echo", "before"]).ok(), "before");
    let container = ask(".status.containerStatuses[0].containerID", &["pod", "stays"]).unwrap();
    let process = cluster.pid();

    step("the node reports the new address");
    machine.ip(&format!("address add {SECOND}/24 dev card"));
    machine.ip(&format!("address delete {FIRST}/24 dev card"));
    eventually("the node's new address", LIMIT, || {
        match ask(address, &["node", "solo"])?.as_str() {
            SECOND => Ok(()),
            other => Err(other.to_owned()),
        }
    });

    step("the running pod is reached through the new address");
    eventually("the pod's host", LIMIT, || {
        match ask(".status.hostIP", &["pod", "stays"])?.as_str() {
            SECOND => Ok(()),
            other => Err(other.to_owned()),
        }
    });
    eventually("a command in the pod", LIMIT, || {
        cluster.kubectl(&["exec", "stays", "--", "echo", "after"]).result()
    });
    let same = ask(".status.containerStatuses[0].containerID", &["pod", "stays"]).unwrap();
    assert_eq!(same, container, "nothing was restarted");
    assert_eq!(cluster.pid(), process, "the daemon is the same process");

    step("a new pod starts, and the API's service leads to the new address");
    cluster.kubectl(&[&["run", "new", image], &sleep[..]].concat()).ok();
    cluster.kubectl(&["wait", "--for=condition=Ready", "pod/new", "--timeout=60s"]).ok();
    let endpoint = ask(".subsets[0].addresses[0].ip", &["endpoints", "kubernetes"]).unwrap();
    assert_eq!(endpoint, SECOND);
}
