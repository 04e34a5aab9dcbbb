//! Tests `skiff check` with real firewalls. The result of the check must agree with a real
//! connection attempt, both before and after the suggested fix is applied.

use std::process::Command;

use skiff_tests::{need_root, run, skiff};

/// A shell script that sets up the firewall `$2` on a machine with one neighbour. The script runs
/// `skiff check` and lets the neighbour connect, both before and after it applies the suggested
/// fix.
///
/// A refused connection means that the packet passed the firewall. The fixes write to `/etc`, so
/// the script mounts a private copy of that directory.
const FIREWALL_TEST_SCRIPT: &str = r#"
    mount -t tmpfs none /run; cp -a /etc /run/etc; mount --bind /run/etc /etc
    ip netns add peer; ip link set lo up; ip link add eth0 up type veth peer name eth0 netns peer
    ip address add 192.0.2.2/24 dev eth0; ip route add default via 192.0.2.3
    ip -n peer link set eth0 up; ip -n peer address add 192.0.2.3/24 dev eth0
    chain() { nft "table inet t { $3 chain c { type filter hook $1 priority 0; $2; }; }"; }
    look() {
        "$1" check --data-dir /run/data --docker-socket /run/none -o json |
            jq '.findings[] | select(.subject == "firewall")' >/run/found
        jq '.level == "ok"' /run/found
        LC_ALL=C ip netns exec peer timeout "$2" bash -c ': </dev/tcp/192.0.2.2/10250' 2>&1 |
            grep -q refused && echo open || echo closed
    }
    eval "$2" >&2; look "$1" 0.2
    sh -ec "$(jq -r .cure /run/found)" >&2; look "$1" $((30 * ${TEST_SLOWDOWN:-1}))
"#;

#[test]
fn a_closed_firewall_is_found_and_its_cure_opens_it() {
    need_root();
    for firewall in [
        "chain input 'ct state vmap { established : accept, new : jump a }' 'chain a { drop; };'",
        "chain prerouting 'tcp dport { 22, 10000-11000 } drop'",
        "chain output 'policy drop'",
        "iptables-nft -A INPUT -m state --state NEW -j REJECT --reject-with icmp-host-prohibited",
        "ufw logging off; ufw default deny; ufw --force enable",
    ] {
        let mut trial = Command::new("unshare");
        trial.args(["--net", "--mount", "bash", "-ec", FIREWALL_TEST_SCRIPT, "trial"]);
        trial.arg(skiff(&[]).get_program()).arg(firewall);
        let output = run(trial, None).ok();
        assert_eq!(output.trim(), "false\nclosed\ntrue\nopen", "{firewall}");
    }
}
