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
use skiff_util::ip::Family;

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
        // A connection's first SYN is let through to test whether the destination port is open.
        // This set remembers the open ports for one second, so that a burst of connections needs
        // only one test.
        self.add_dynamic_set(&format!("open-{ip}"), &key, "1s");
        // This set remembers the connections whose first SYN has shown that the destination port is
        // open. Their second SYN is redirected to the mesh proxy. That SYN may come up to two
        // minutes later.
        self.add_dynamic_set(&format!("answered-{ip}"), &format!("{key} . inet_service"), "3m");

        // The SYN that tests whether a port is open leaves the pod unencrypted. So use only a SYN
        // with the usual TCP options and no data. With TCP Fast Open, a SYN can carry data.
        let is_syn_without_data = format!("{SYN} tcp doff 10 {ip} length {}", family.pick(60, 40));
        let is_unknown = format!("{port} != @open-{ip} {flow} != @answered-{ip}");
        for range in pod_ranges.iter().filter(|range| Family::of(**range) == family) {
            let knock = format!("{ip} daddr {} {is_syn_without_data} {is_unknown}", range.trunc());
            self.add_rule("outbound", format!("{knock} ct mark set {KNOCK_MARK} accept"));
        }
        // When a connection's second SYN is sent, remove the connection from the nftables set
        // `answered-*`. Do this by making the entry expire after 1 ms. Before Linux 6.5, `delete`
        // never frees the entry's space in the set.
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
        // The SYN that tested whether a port is open may get a late SYN-ACK, after conntrack has
        // forgotten the test. Drop that SYN-ACK. Responding with a reset would close the real
        // connection to the mesh proxy.
        self.add_rule("handshakes", format!("iif != lo ct state invalid {SYN_ACK} drop"));
        // The rules above falsify the acknowledgement number of the SYN-ACK, so that the client
        // resets its test connection. That reset has a wrong sequence number, so correct it.
        // Conntrack closes its entry only for a valid reset. The correction is therefore in the
        // chain `deliver`, which runs before conntrack.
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
