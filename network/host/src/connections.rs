//! Finds out how the most recent TCP connections of each pod have turned out, for `skiffctl trace`.
//!
//! A TCP connection begins with a SYN packet. The server accepts it with SYN and ACK, or refuses it
//! with a reset. If a NetworkPolicy drops the SYN, no answer comes at all. The service proxy's table
//! therefore records the time of these three packets, in three sets:
//!
//! ```text
//! chain record-calls { type nat hook prerouting priority dstnat - 1;
//!     iifname != "skiff*" return
//!     iifname "skiffvx*" return
//!     ip daddr SERVICE_CIDR update @calls-started { iifname . ip daddr . tcp dport }
//!     ip daddr CLUSTER_CIDR update @calls-started { iifname . ip daddr . tcp dport }
//! }
//! chain record-answers { type filter hook postrouting priority srcnat + 1;
//!     tcp flags & (syn | rst) != 0 oifname . ip saddr . tcp sport @calls-started goto record-answer
//! }
//! chain record-answer {
//!     tcp flags & (syn | ack) == syn | ack update @calls-accepted { oifname . ip saddr . tcp sport }
//!     tcp flags & rst == rst tcp sequence 0 update @calls-refused { oifname . ip saddr . tcp sport }
//! }
//! ```
//!
//! The first chain runs before a Service's address is translated, and the second chain runs after
//! the translation is undone. So both see the address that the pod has called. A reset that answers
//! a SYN has the sequence number 0, which distinguishes it from the reset of an open connection.
//!
//! This costs little. A chain of the type `nat` sees only the first packet of a connection, and
//! later packets need only the test of their flags. No process runs until somebody asks for a
//! trace. An element expires five minutes after its last update, so its remaining time tells when
//! the packet passed.
//!
//! Left out: UDP, whose packets need no answer, and destinations outside the cluster.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use serde_json::{Value as Json, json};
use skiff_util::ip::Family;

use crate::nft::expr::{goto, header, ip, matches, meta, prefix, verdict};
use crate::nft::{Hook, Rule, Table};
use crate::set_elements::{self, SetElement};

/// The name of the service proxy's table, which contains the chains and sets.
const TABLE_NAME: &str = "skiff-proxy";
const STARTED_SET: &str = "calls-started";
const ACCEPTED_SET: &str = "calls-accepted";
const REFUSED_SET: &str = "calls-refused";

/// An element leaves its set this long after its last update.
const RETENTION: Duration = Duration::from_secs(300);
/// The maximum number of elements in each set. While a set is full, new destinations are not
/// recorded. Their packets are not affected.
const MAX_ELEMENTS: usize = 16384;
/// A SYN that is younger than this may still get its answer.
const ANSWER_TIME: Duration = Duration::from_millis(50);
/// The sets are read one after the other, so an answer can seem older than its SYN. An answer still
/// belongs to the SYN if it seems older by at most this time.
const READ_DELAY: Duration = Duration::from_millis(500);

// The bits of the field `tcp flags`.
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// The most recent attempt of one pod to connect to one address and port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    /// The name of the pod's interface on the node.
    pub interface: String,
    /// The address and port that the pod has called, such as those of a Service.
    pub destination: SocketAddr,
    /// The time since the attempt.
    pub age: Duration,
    /// The result of the attempt.
    pub outcome: Outcome,
}

/// The result of an attempt to open a TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The server has accepted the connection.
    Accepted,
    /// The pod has received a reset, which programs report as "connection refused".
    Refused,
    /// The pod has received no answer, which programs report as a timeout.
    Unanswered,
    /// The attempt has only just begun.
    Pending,
}

/// The name of a pod's interface, and an address and port that the pod has called.
type Call = (String, SocketAddr);

/// Plans the commands that create the three sets in the service proxy's table.
pub fn plan_sets(family: Family) -> Vec<Json> {
    let table = Table::of(family, TABLE_NAME);
    let address_type = family.pick("ipv4_addr", "ipv6_addr");
    let plan_set = |name: &str| {
        // Without `gc-interval`, the kernel would search for expired elements every second.
        let set = json!({
            "name": name, "type": ["ifname", address_type, "inet_service"], "size": MAX_ELEMENTS,
            "flags": ["timeout"], "timeout": RETENTION.as_secs(), "gc-interval": 60,
        });
        table.command("add", "set", set)
    };
    [STARTED_SET, ACCEPTED_SET, REFUSED_SET].map(plan_set).into()
}

/// Plans the three chains that the comment at the top of this module shows. Returns the name, the
/// hook and the rules of each chain.
pub fn plan_chains(
    service_cidr: IpNet,
    cluster_cidr: IpNet,
) -> [(&'static str, Option<Hook>, Vec<Rule>); 3] {
    let family = Family::of(service_cidr);
    let call = json!({"concat": [meta("iifname"), ip(family, "daddr"), header("tcp", "dport")]});
    let answer = json!({"concat": [meta("oifname"), ip(family, "saddr"), header("tcp", "sport")]});
    let flags = |mask: u8| json!({"&": [header("tcp", "flags"), mask]});

    let record_calls_to = |network| {
        vec![matches(ip(family, "daddr"), "==", prefix(network)), update(STARTED_SET, &call)]
    };
    let record_calls = [
        // Record only the calls of this node's pods. The interface `skiffvx0` is the tunnel to
        // other nodes.
        vec![matches(meta("iifname"), "!=", "skiff*"), verdict("return")],
        vec![matches(meta("iifname"), "==", "skiffvx*"), verdict("return")],
        record_calls_to(service_cidr),
        record_calls_to(cluster_cidr),
    ];
    let record_answers = [vec![
        matches(flags(SYN | RST), "!=", 0),
        matches(answer.clone(), "==", format!("@{STARTED_SET}")),
        goto("record-answer"),
    ]];
    let record_answer = [
        vec![matches(flags(SYN | ACK), "==", SYN | ACK), update(ACCEPTED_SET, &answer)],
        vec![
            matches(flags(RST), "==", RST),
            matches(header("tcp", "sequence"), "==", 0),
            update(REFUSED_SET, &answer),
        ],
    ];

    let before_translation = Hook { kind: "nat", hook: "prerouting", priority: -101 };
    let after_translation = Hook { kind: "filter", hook: "postrouting", priority: 101 };
    [
        ("record-calls", Some(before_translation), record_calls.map(Rule::from).into()),
        ("record-answers", Some(after_translation), record_answers.map(Rule::from).into()),
        ("record-answer", None, record_answer.map(Rule::from).into()),
    ]
}

/// Returns the most recent attempt for each pod and destination. This function blocks.
pub fn recent_attempts() -> io::Result<Vec<Attempt>> {
    let mut attempts = Vec::new();
    for family in Family::ALL {
        // Read the SYNs first. The other two sets then already have the answers to these SYNs.
        let started = read_ages(family, STARTED_SET)?;
        let accepted = read_ages(family, ACCEPTED_SET)?;
        let refused = read_ages(family, REFUSED_SET)?;
        for (call, age) in started {
            let outcome =
                outcome_of(age, accepted.get(&call).copied(), refused.get(&call).copied());
            let (interface, destination) = call;
            attempts.push(Attempt { interface, destination, age, outcome });
        }
    }
    Ok(attempts)
}

/// Builds the statement `update @SET { KEY }`, which adds an element or restarts its timeout.
fn update(set: &str, key: &Json) -> Json {
    json!({"set": {"op": "update", "elem": key, "set": format!("@{set}")}})
}

/// Decides how an attempt has turned out. The arguments are the ages of the most recent SYN,
/// acceptance and refusal.
fn outcome_of(started: Duration, accepted: Option<Duration>, refused: Option<Duration>) -> Outcome {
    let answers_this_attempt = |age: &Duration| *age <= started.saturating_add(READ_DELAY);
    match (accepted.filter(answers_this_attempt), refused.filter(answers_this_attempt)) {
        (Some(accepted), Some(refused)) if refused < accepted => Outcome::Refused,
        (Some(_), _) => Outcome::Accepted,
        (None, Some(_)) => Outcome::Refused,
        (None, None) if started < ANSWER_TIME => Outcome::Pending,
        (None, None) => Outcome::Unanswered,
    }
}

/// Reads one of the three sets, and returns the time since the last update of each element.
fn read_ages(family: Family, set: &str) -> io::Result<BTreeMap<Call, Duration>> {
    let elements = set_elements::read(family, TABLE_NAME, set)?;
    let call_and_age = |element: &SetElement| {
        let call = parse_key(family, &element.key)?;
        Some((call, RETENTION.saturating_sub(element.expires_in)))
    };
    Ok(elements.iter().filter_map(call_and_age).collect())
}

/// Parses the key of an element. It consists of the interface's name, which is padded to 16 bytes
/// with zeros, the IP address and the port.
fn parse_key(family: Family, key: &[u8]) -> Option<Call> {
    let (name, rest) = key.split_first_chunk::<16>()?;
    let interface = str::from_utf8(name).ok()?.trim_end_matches('\0').to_owned();
    let (address, rest) = match family {
        Family::V4 => rest.split_first_chunk::<4>().map(|(ip, rest)| (IpAddr::from(*ip), rest))?,
        Family::V6 => rest.split_first_chunk::<16>().map(|(ip, rest)| (IpAddr::from(*ip), rest))?,
    };
    let port = u16::from_be_bytes(*rest.first_chunk()?);
    Some((interface, SocketAddr::new(address, port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_most_recent_attempt_counts() {
        let cases = [
            ("accepted", 9000, Some(9001), None, Outcome::Accepted),
            ("refused", 9000, None, Some(9001), Outcome::Refused),
            ("the server has started since", 100, Some(100), Some(300), Outcome::Accepted),
            ("the server has stopped since", 100, Some(300), Some(100), Outcome::Refused),
            ("never answered", 2000, None, None, Outcome::Unanswered),
            ("a new policy drops the packets", 2000, Some(7000), None, Outcome::Unanswered),
            ("the answer is on its way", 1, Some(7000), None, Outcome::Pending),
        ];
        for (name, started, accepted, refused, expected) in cases {
            let millis = Duration::from_millis;
            let outcome = outcome_of(millis(started), accepted.map(millis), refused.map(millis));
            assert_eq!(outcome, expected, "{name}");
        }
    }

    #[test]
    fn a_key_has_an_interface_an_address_and_a_port() {
        let interface = b"skiff0a1b2c3d4e\0";
        let destinations = [
            (Family::V4, &[10, 96, 0, 7][..], "10.96.0.7:80"),
            (Family::V6, &[0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7], "[fd00::7]:80"),
        ];
        for (family, address, destination) in destinations {
            let key = [interface, address, &[0, 80, 0, 0]].concat();
            let expected = ("skiff0a1b2c3d4e".to_owned(), destination.parse().unwrap());
            assert_eq!(parse_key(family, &key), Some(expected));
            assert_eq!(parse_key(family, &key[..18]), None);
        }
    }
}
