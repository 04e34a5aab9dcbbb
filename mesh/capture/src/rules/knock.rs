//! Plans the rules by which `connect()` to a pod succeeds only if that pod's port is open.
//!
//! The process's listener would accept every connection. So the application's first SYN, the
//! *knock*, goes to the pod itself:
//!
//! ```text
//!  application          rules              pod
//!      SYN ──────────────────────────────────▶     a reset or silence goes back unchanged
//!          ◀─ wrong acknowledgement ─ SYN, ACK
//!      RST ──────────── put right ───────────▶
//!      SYN ─▶ the process's listener
//! ```
//!
//! Linux answers a wrong acknowledgement with a reset, and since 5.6 it repeats the SYN two ticks
//! later. The knock never becomes a connection, so no byte of the application leaves in plain. To
//! get past that, a forged answer would have to guess the secret by which the number is changed.
//!
//! Left out: Services. The process may know a better endpoint than the node's rules would choose.
//! Host ports and SYNs with unusual options, or without timestamps, get no knock either.

use ipnet::IpNet;
use skiff_ip::Family;

use super::{NftScript, RESET, SYN, TABLE};

/// Conntrack mark of a knock.
const KNOCK_MARK: u32 = 0x753;
const SYN_ACK: &str = "tcp flags & (syn | ack) == syn | ack";

impl NftScript {
    pub(super) fn add_knock_rules(&mut self, family: Family, pod_ranges: &[IpNet], secret: u32) {
        let ip = family.nft();
        let port = format!("{ip} daddr . tcp dport");
        let flow = format!("{ip} daddr . tcp dport . tcp sport");
        let key = format!("{}_addr . inet_service", family.pick("ipv4", "ipv6"));
        // Ports that have just answered, so that a burst of connections knocks once.
        self.add_dynamic_set(&format!("open-{ip}"), &key, "1s");
        // Connections whose next SYN is redirected. It may come two minutes later.
        self.add_dynamic_set(&format!("answered-{ip}"), &format!("{key} . inet_service"), "3m");

        // The usual options and no data: with TCP Fast Open, a SYN can carry some.
        let is_syn_without_data = format!("{SYN} tcp doff 10 {ip} length {}", family.pick(60, 40));
        let is_unknown = format!("{port} != @open-{ip} {flow} != @answered-{ip}");
        for range in pod_ranges.iter().filter(|range| Family::of(**range) == family) {
            let knock = format!("{ip} daddr {} {is_syn_without_data} {is_unknown}", range.trunc());
            self.add_rule("outbound", format!("{knock} ct mark set {KNOCK_MARK} accept"));
        }
        // Before Linux 6.5, `delete` would never free the element's place.
        let forget = format!("update @answered-{ip} {{ {flow} timeout 1ms }}");
        self.add_rule("outbound", format!("{SYN} {flow} @answered-{ip} {forget}"));
        self.add_rule(
            "outbound-guard",
            format!("ct mark {KNOCK_MARK} {is_syn_without_data} accept"),
        );

        let is_knock_reply =
            format!("meta nfproto {} ct mark {KNOCK_MARK} {SYN_ACK}", family.pick("ipv4", "ipv6"));
        let remember_reply = format!(
            "update @answered-{ip} {{ {ip} saddr . tcp sport . tcp dport }} \
             update @open-{ip} {{ {ip} saddr . tcp sport }}"
        );
        let corrupt_ack = format!("tcp ackseq set tcp ackseq ^ {secret}");
        self.add_rule(
            "handshakes",
            format!("{is_knock_reply} {remember_reply} {corrupt_ack} accept"),
        );
        self.add_rule("handshakes", format!("{is_knock_reply} {RESET}"));
        // An answer whose knock conntrack has forgotten. A reset would hit the redirected connection.
        self.add_rule("handshakes", format!("iif != lo ct state invalid {SYN_ACK} drop"));
        // Before conntrack, for which the reset must end the knock.
        let correct_sequence = format!("tcp sequence set tcp sequence ^ {secret}");
        self.add_rule(
            "deliver",
            format!("tcp flags == rst {flow} @answered-{ip} {correct_sequence}"),
        );
    }

    fn add_dynamic_set(&mut self, name: &str, key: &str, timeout: &str) {
        let kind = format!("type {key}; flags dynamic, timeout; timeout {timeout}; size 65535;");
        self.0 += &format!("add set inet {TABLE} {name} {{ {kind} }}\n");
    }
}
