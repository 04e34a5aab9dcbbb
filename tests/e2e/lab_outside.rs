//! Tests `skiff lab up --outside`, which lets a lab reach the network outside its host. One network
//! namespace simulates the host, and a second one simulates the outside network.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::process::Command;
use std::time::Duration;

use hickory_proto::op::Message;
use hickory_proto::rr::{RData, Record, RecordType};
use skiff_test_needs::netns::Namespace;
use skiff_tests::{Lab, eventually, need_root, run, step, words};

use crate::bystanders::wait_for_kubectl_text;

const OUTSIDE_SITE_IP: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 2);
/// The exit code of `curl` if the connection is refused.
const CURL_REFUSED: i32 = 7;
/// The exit code of `curl` if the request times out.
const CURL_TIMED_OUT: i32 = 28;

/// Returns the first IPv4 name server in this machine's `/etc/resolv.conf`. The test runs a DNS
/// server at that address, inside the test's network namespaces.
fn first_ipv4_name_server() -> Ipv4Addr {
    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap();
    let address = |line: &str| line.strip_prefix("nameserver")?.trim().parse().ok();
    text.lines().find_map(address).expect("/etc/resolv.conf names an IPv4 server")
}

fn serve_dns_queries(socket: &UdpSocket) {
    let mut buffer = [0; 1500];
    while let Ok((length, client)) = socket.recv_from(&mut buffer) {
        let question = Message::from_vec(&buffer[..length]).unwrap();
        let mut response = question.clone().into_response();
        let query = &question.queries[0];
        if query.query_type() == RecordType::A {
            response.add_answer(Record::from_rdata(
                query.name().clone(),
                30,
                RData::A(OUTSIDE_SITE_IP.into()),
            ));
        }
        socket.send_to(&response.to_vec().unwrap(), client).unwrap();
    }
}

/// Describes the parts of the host's network that Skiff could change: links, routes, nftables rules
/// and IP forwarding.
fn host_network_state() -> String {
    let mut command = Command::new("sh");
    command.args(["-c", "ip -br link; ip -4 route; nft list ruleset; sysctl net.ipv4.ip_forward"]);
    run(command, None).ok()
}

#[test]
fn pods_get_the_hosts_network_and_names_on_request() {
    need_root();
    let host = Namespace::new();
    let outside = Namespace::new();
    host.join(("uplink", "198.51.100.1/24"), &outside, ("eth0", "198.51.100.2/24"));
    host.ip("route add default via 198.51.100.2");
    // Give the outside network the address of node-2. If the lab's router wrongly sent packets for
    // node-2 to the outside, the connection would be refused instead of timing out.
    outside.ip("address add 172.29.1.2/32 dev lo");
    outside.serve("site", 80);
    host.serve("private", 81);
    let server = first_ipv4_name_server();
    if !server.is_loopback() {
        outside.ip(&format!("address add {server}/32 dev lo"));
    }
    let server_namespace = if server.is_loopback() { &host } else { &outside };
    let socket = server_namespace.enter(move || UdpSocket::bind((server, 53)).unwrap());
    std::thread::spawn(move || serve_dns_queries(&socket));
    host.enter(check_outside_access);
}

fn check_outside_access() {
    let lab = Lab::up(1);
    let before = host_network_state();
    let image = "--image=skiff-example/busybox:latest --image-pull-policy=Never";
    lab.kubectl_line(&format!("run client {image} -- sleep 999")).ok();
    wait_for_kubectl_text(&lab, "get pod client", "Running");
    let connect_command = |to: &str| format!("exec client -- nc -w 3 {to}");
    lab.kubectl_line(&connect_command("198.51.100.2 80")).refused();

    step("the flag connects a running lab to the outside, which sees the host's address");
    lab.lab(&["up", "--outside"]).ok();
    wait_for_kubectl_text(&lab, &connect_command("site.example. 80"), "site 198.51.100.1");
    lab.kubectl_line(&connect_command("172.29.254.2 81")).refused();
    lab.kubectl_line(&connect_command("172.29.254.3 81")).refused();
    assert_eq!(host_network_state(), before);

    step("the lab keeps the setting, and a new node reaches the host's name server over loopback");
    let router_pid_file = lab.path().join("outside.pid");
    skiff_lab::process::kill_now(&router_pid_file).unwrap();
    let overrides =
        r#"--overrides={"apiVersion":"v1","spec":{"hostNetwork":true,"nodeName":"node-2"}}"#;
    lab.lab(&words("up --nodes 2")).ok();
    let lookup = "nslookup -type=a other.example. 127.0.0.53";
    lab.kubectl_line(&format!("run asker {image} --restart=Never {overrides} -- {lookup}")).ok();
    wait_for_kubectl_text(&lab, "logs asker", "198.51.100.2");
    assert!(lab.exec("master-1", &words("getent ahostsv4 a.example.")).ok().contains("100.2"));

    step("the router does not answer for a machine without power");
    let curl_closed_port = "curl --silent --noproxy * --max-time 2 172.29.1.2:1";
    assert_eq!(lab.exec("master-1", &words(curl_closed_port)).code, CURL_REFUSED);
    lab.lab(&words("kill --power node-2")).ok();
    assert_eq!(lab.exec("master-1", &words(curl_closed_port)).code, CURL_TIMED_OUT);

    step("--outside=false disconnects the lab from the outside");
    lab.lab(&["up", "--outside=false"]).ok();
    lab.kubectl_line(&connect_command("198.51.100.2 80")).refused();
    assert_eq!(lab.exec("node-1", &words("ip route show default")).ok(), "");

    step("a lab whose port is taken moves to another");
    let port = skiff_lab::Lab::open(&lab.path(), "skiff".as_ref()).unwrap().plan.port;
    skiff_lab::process::kill_now(&lab.path().join("front.pid")).unwrap();
    let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
    assert!(lab.lab(&["up", "--outside"]).stderr.contains("moves from port"));
    let back = ["up", "--api-port", &port.to_string()];
    assert!(lab.lab(&back).refused().contains("--api-port"));
    drop(taken);
    eventually("the former port", Duration::from_secs(30), || lab.lab(&back).result());
    lab.kubectl_line("delete pod client --grace-period=1").ok();

    step("`skiff lab down` stops the router");
    let pid = skiff_lab::process::running(&router_pid_file).unwrap();
    lab.lab(&["down"]).ok();
    let state = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    assert!(state.is_empty() || state.contains(") Z "), "{state}");
    assert!(!lab.path().exists());
}
