//! Counts the packets of translated connections, while somebody reads the counts.
//!
//! The first read creates a table, which is removed a minute after the last one. It
//! uses only conntrack, so it does not depend on the proxy's rules, and it has no
//! verdicts. The same follows for IPv6, and for the input hook:
//!
//! ```text
//! table inet skiff-trace {
//!     set flows-ip { type ipv4_addr . inet_service . ipv4_addr; size 4096; timeout 10m }
//!     chain postrouting { type filter hook postrouting priority 200;
//!         meta nfproto ipv4 meta oifname != "lo" ct status dnat meta l4proto { tcp, udp, sctp } update @flows-ip {
//!             ct original ip daddr . ct original proto-dst . ct reply ip saddr counter }
//!     }
//! }
//! ```

use std::time::{Duration, Instant};

use serde_json::{Value as Json, json};
use tokio::sync::{Mutex, Notify};

use crate::nft::{self, NftError};

const TABLE: &str = "skiff-trace";
/// Time for which counting goes on after the last read.
const LINGER: Duration = Duration::from_secs(60);
/// Time for which readers share one listing.
const FRESH: Duration = Duration::from_millis(500);
/// Pairs of frontend and endpoint per address family. Further ones are not counted.
const MAX_FLOWS: u32 = 4096;
/// Time after which a silent pair is forgotten.
const FLOW_SECONDS: u32 = 600;

/// The last listing. The lock also orders creation and removal of the table.
static LAST: Mutex<Option<(Instant, Vec<Json>)>> = Mutex::const_new(None);
static READ: Notify = Notify::const_new();

/// Reads `address`, `port`, `endpoint` and `packets` of each pair. Starts counting if
/// necessary.
pub async fn read() -> Result<Vec<Json>, NftError> {
    READ.notify_one();
    let mut last = LAST.lock().await;
    if let Some((_, flows)) = last.as_ref().filter(|(at, _)| at.elapsed() < FRESH) {
        return Ok(flows.clone());
    }
    let flows = match nft::observe(&["list", "table", "inet", TABLE]).await? {
        Some(listing) => flows(&listing),
        None => nft::apply(plan_table()).await.map(|()| Vec::new())?,
    };
    *last = Some((Instant::now(), flows.clone()));
    Ok(flows)
}

/// Removes the table whenever reads stop, also one from an earlier run. Never returns.
pub async fn expire() {
    loop {
        while tokio::time::timeout(LINGER, READ.notified()).await.is_ok() {}
        if let Err(error) = remove().await {
            tracing::warn!(%error, "cannot stop counting packets");
        }
        READ.notified().await;
    }
}

/// Removes the table if it exists.
pub async fn remove() -> Result<(), NftError> {
    let mut last = LAST.lock().await;
    *last = None;
    if nft::observe(&["-t", "list", "table", "inet", TABLE]).await?.is_none() {
        return Ok(());
    }
    nft::apply(vec![json!({"delete": {"table": {"family": "inet", "name": TABLE}}})]).await
}

fn plan_table() -> Vec<Json> {
    let add = |kind: &str, mut object: Json| {
        object["family"] = "inet".into();
        object["table"] = TABLE.into();
        json!({"add": {kind: object}})
    };
    let meta = |key: &str, op: &str, right: Json| json!({"match": {"op": op, "left": {"meta": {"key": key}}, "right": right}});
    let ct = |dir: &str, key: &str| json!({"ct": {"key": key, "dir": dir}});
    let hooks = ["postrouting", "input"];
    // With `create`, two racing transactions cannot add the rules twice.
    let mut commands = vec![json!({"create": {"table": {"family": "inet", "name": TABLE}}})];
    commands.extend(hooks.map(|hook| {
        add("chain", json!({"name": hook, "type": "filter", "hook": hook, "prio": 200}))
    }));
    for (ip, family) in [("ip", "ipv4"), ("ip6", "ipv6")] {
        let (set, address) = (format!("flows-{ip}"), format!("{family}_addr"));
        commands.push(add(
            "set",
            json!({
                "name": set, "type": [address, "inet_service", address],
                "flags": ["timeout"], "timeout": FLOW_SECONDS, "size": MAX_FLOWS,
            }),
        ));
        let key = [
            ct("original", &format!("{ip} daddr")),
            ct("original", "proto-dst"),
            ct("reply", &format!("{ip} saddr")),
        ];
        let rule = json!([
            meta("nfproto", "==", family.into()),
            // Packets on the loopback pass both hooks.
            meta("oifname", "!=", "lo".into()),
            {"match": {"op": "in", "left": {"ct": {"key": "status"}}, "right": "dnat"}},
            meta("l4proto", "==", json!({"set": ["tcp", "udp", "sctp"]})),
            {"set": {"op": "update", "set": format!("@{set}"), "elem": {"concat": key}, "stmt": [{"counter": null}]}},
        ]);
        commands.extend(hooks.map(|hook| add("rule", json!({"chain": hook, "expr": rule}))));
    }
    commands
}

fn flows(listing: &Json) -> Vec<Json> {
    let elements = nft::objects(listing).filter_map(|object| object["set"]["elem"].as_array());
    let flow = |element: &Json| {
        let key = &element["elem"]["val"]["concat"];
        let packets = element["elem"]["counter"]["packets"].as_u64()?;
        Some(
            json!({"address": key[0], "port": key[1].as_u64()?, "endpoint": key[2], "packets": packets}),
        )
    };
    elements.flatten().filter_map(flow).collect()
}
