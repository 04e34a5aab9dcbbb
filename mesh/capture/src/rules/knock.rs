//! Plans the rules that let `connect()` to another pod succeed only if that pod's port is open.
//!
//! The mesh proxy's listener would accept every connection, so a closed port would look open. The
//! rules therefore let the application's first SYN, the *knock*, go to the other pod:
//!
//! ```text
//!  application          rules              pod
//!      SYN ──────────────────────────────────▶     a reset or silence goes back unchanged
//!          ◀─ wrong acknowledgement ─ SYN, ACK
//!      RST ─────── number corrected ─────────▶
//!      SYN ─▶ the proxy's listener
//! ```
//!
//! If the pod accepts, the rules change the acknowledgement number in its SYN-ACK. Linux responds
//! to a wrong acknowledgement with a reset, and since version 5.6 it repeats the SYN two timer
//! ticks later. This second SYN is captured.
//!
//! The knock never becomes a connection, so none of the application's bytes leave unencrypted. To
//! turn a knock into a connection, a forged SYN-ACK would have to guess the secret with which the
//! rules change the number.
//!
//! There is no knock for Services, because the proxy may know a better endpoint than the node's
//! rules would choose. There is also no knock for host ports, or for a SYN that has unusual TCP
//! options or no timestamps.

use ipnet::IpNet;
use skiff_ip::Family;

use super::{NftScript, RESET, SYN, TABLE};

/// The conntrack mark of a knock, which is the first SYN that tests whether a pod's port is open.
const KNOCK_MARK: u32 = 0x753;
const SYN_ACK: &str = "tcp flags & (syn | ack) == syn | ack";

impl NftScript {
    pub(super) fn add_open_port_test_rules(
        &mut self,
        family: Family,
        pod_ranges: &[IpNet],
        secret: u32,
    ) {
        let ip = family.nft();
        let port = format!("{ip} daddr . tcp dport");
        let flow = format!("{ip} daddr . tcp dport . tcp sport");
        let key = format!("{}_addr . inet_service", family.pick("ipv4", "ipv6"));
        // This set remembers the ports that have just accepted a knock, so that a burst of
        // connections needs only one knock.
        self.add_dynamic_set(&format!("open-{ip}"), &key, "1s");
        // This set remembers the connections whose knock was accepted, so that their next SYN is
        // redirected. That SYN may come up to two minutes later.
        self.add_dynamic_set(&format!("answered-{ip}"), &format!("{key} . inet_service"), "3m");

        // Only a SYN with the usual TCP options and no data may be a knock. With TCP Fast Open, a
        // SYN can carry data.
        let is_syn_without_data = format!("{SYN} tcp doff 10 {ip} length {}", family.pick(60, 40));
        let is_unknown = format!("{port} != @open-{ip} {flow} != @answered-{ip}");
        for range in pod_ranges.iter().filter(|range| Family::of(**range) == family) {
            let knock = format!("{ip} daddr {} {is_syn_without_data} {is_unknown}", range.trunc());
            self.add_rule("outbound", format!("{knock} ct mark set {KNOCK_MARK} accept"));
        }
        // Let the set element expire instead of deleting it. Before Linux 6.5, `delete` never frees
        // the element's space in the set.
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
        // Drop a late SYN-ACK for a knock that conntrack has already forgotten. Responding with a
        // reset would close the redirected connection.
        self.add_rule("handshakes", format!("iif != lo ct state invalid {SYN_ACK} drop"));
        // Correct the sequence number of the reset. The chain `deliver` runs before conntrack,
        // which must see a valid reset in order to close the knock's entry.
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
