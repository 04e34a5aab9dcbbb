//! Tests that a running cluster adapts when the IP address of its machine changes. This happens
//! when a laptop moves to another network, or when a virtual machine gets a second network.

use std::time::Duration;

use skiff_test_needs::netns::Namespace;
use skiff_tests::{Cluster, eventually, step};

const LIMIT: Duration = Duration::from_secs(60);
const FIRST_ADDRESS: &str = "172.30.9.1";
const SECOND_ADDRESS: &str = "172.30.10.1";

/// Adds a network interface with the given IP address to the machine.
fn add_interface(machine: &Namespace, name: &str, address: &str) {
    machine.join((name, &format!("{address}/24")), machine, (&format!("{name}-peer"), ""));
}

#[test]
fn a_virtual_machine_advertises_its_second_network() {
    let machine = Namespace::new();
    add_interface(&machine, "nat", "10.0.2.15");
    machine.ip("route add default via 10.0.2.2");
    let variables = vec![("NO_PROXY", "*".to_owned())];
    let cluster = Cluster::up_where(Some(machine.name.clone()), variables);
    let url = |host: &str| format!("https://{host}:{}", cluster.port());
    let wait_for_advice = |text: &str| {
        eventually(text, LIMIT, || {
            let advice = cluster.skiff(&["token", "create"]).stderr;
            advice.contains(text).then_some(()).ok_or(advice)
        });
    };
    wait_for_advice("cannot reach this machine at 10.0.2.15");

    step(
        "an interface that appears later replaces the NAT interface, also after its address \
         changes",
    );
    add_interface(&machine, "card", FIRST_ADDRESS);
    wait_for_advice(&url(FIRST_ADDRESS));
    machine.ip(&format!("address delete {FIRST_ADDRESS}/24 dev card"));
    machine.ip(&format!("address add {SECOND_ADDRESS}/24 dev card"));
    wait_for_advice(&url(SECOND_ADDRESS));

    step("Skiff suggests the address of a third network, and adds that address to the certificate");
    add_interface(&machine, "third", "10.8.0.1");
    wait_for_advice("--node-ip 10.8.0.1");
    eventually("the certificate", LIMIT, || {
        cluster.kubectl(&["--server", &url("10.8.0.1"), "get", "--raw=/readyz"]).result()
    });

    step("a printed kubeconfig works, also for a host that the certificate lacks");
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let forwarded = url("127.0.0.9");
    for (line, host) in [
        (&["kubeconfig"][..], SECOND_ADDRESS),
        (&["kubeconfig", "--server", &forwarded], "127.0.0.9"),
    ] {
        let text = cluster.skiff(line).ok();
        assert!(text.contains(&url(host)), "{line:?} does not name {host}");
        std::fs::write(path, text).unwrap();
        cluster.kubectl(&["--kubeconfig", path, "get", "--raw=/api/v1/nodes"]).ok();
    }
}

#[test]
fn pods_survive_an_address_change() {
    let machine = Namespace::new();
    add_interface(&machine, "card", FIRST_ADDRESS);
    machine.ip("route add default dev card");
    let cluster = Cluster::up_in(&machine.name);
    let get_field = |path: &str, object: &[&str]| {
        let mut line = vec!["get"];
        line.extend(object);
        let output = format!("jsonpath={{{path}}}");
        line.extend(["-o", &output]);
        cluster.kubectl(&line).result()
    };
    let address = r#".status.addresses[?(@.type=="InternalIP")].address"#;

    step("start a pod on the first address");
    assert_eq!(get_field(address, &["node", "solo"]).unwrap(), FIRST_ADDRESS);
    let image = "--image=skiff-example/busybox:latest";
    let sleep = ["--image-pull-policy=IfNotPresent", "--", "sleep", "3600"];
    cluster.kubectl(&[&["run", "stays", image], &sleep[..]].concat()).ok();
    cluster.kubectl(&["wait", "--for=condition=Ready", "pod/stays", "--timeout=60s"]).ok();
    assert_eq!(cluster.kubectl(&["exec", "stays", "--", "echo", "before"]).ok(), "before");
    let container_id =
        get_field(".status.containerStatuses[0].containerID", &["pod", "stays"]).unwrap();
    let skiff_pid = cluster.pid();

    step("the node reports the new address");
    machine.ip(&format!("address add {SECOND_ADDRESS}/24 dev card"));
    machine.ip(&format!("address delete {FIRST_ADDRESS}/24 dev card"));
    eventually("the node's new address", LIMIT, || {
        match get_field(address, &["node", "solo"])?.as_str() {
            SECOND_ADDRESS => Ok(()),
            other => Err(other.to_owned()),
        }
    });

    step("the running pod is reached through the new address");
    eventually("the pod's host", LIMIT, || {
        match get_field(".status.hostIP", &["pod", "stays"])?.as_str() {
            SECOND_ADDRESS => Ok(()),
            other => Err(other.to_owned()),
        }
    });
    eventually("a command in the pod", LIMIT, || {
        cluster.kubectl(&["exec", "stays", "--", "echo", "after"]).result()
    });
    let container_id_after =
        get_field(".status.containerStatuses[0].containerID", &["pod", "stays"]).unwrap();
    assert_eq!(container_id_after, container_id, "nothing was restarted");
    assert_eq!(cluster.pid(), skiff_pid, "the daemon is the same process");

    step("a new pod starts, and the Service `kubernetes` points to the new address");
    cluster.kubectl(&[&["run", "new", image], &sleep[..]].concat()).ok();
    cluster.kubectl(&["wait", "--for=condition=Ready", "pod/new", "--timeout=60s"]).ok();
    let endpoint = get_field(".subsets[0].addresses[0].ip", &["endpoints", "kubernetes"]).unwrap();
    assert_eq!(endpoint, SECOND_ADDRESS);
}
