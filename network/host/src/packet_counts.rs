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
use skiff_ip::Family;
use tokio::sync::{Mutex, Notify};

use crate::nft::expr::{conntrack_field, ct_ip, has_ports, matches, meta, translated};
use crate::nft::{self, Hook, NftError, Rule, Table};

const TABLE: Table<'_> = Table { family: "inet", name: "skiff-trace" };
/// Time for which counting goes on after the last read.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which readers share one listing.
const CACHE_LIFETIME: Duration = Duration::from_millis(500);
/// Pairs of frontend and endpoint per address family. Further ones are not counted.
const MAX_FLOWS: u32 = 4096;
/// Time after which a silent pair is forgotten.
const FLOW_TIMEOUT_SECONDS: u32 = 600;

/// The last listing. The lock also orders creation and removal of the table.
static CACHED_COUNTS: Mutex<Option<(Instant, Vec<Json>)>> = Mutex::const_new(None);
static COUNTS_WERE_READ: Notify = Notify::const_new();

/// Reads `address`, `port`, `endpoint` and `packets` of each pair. Starts counting if
/// necessary.
pub async fn read() -> Result<Vec<Json>, NftError> {
    COUNTS_WERE_READ.notify_one();
    let mut cached = CACHED_COUNTS.lock().await;
    if let Some((_, flows)) =
        cached.as_ref().filter(|(read_at, _)| read_at.elapsed() < CACHE_LIFETIME)
    {
        return Ok(flows.clone());
    }
    let flows = match nft::observe(&["list", "table", TABLE.family, TABLE.name]).await? {
        Some(listing) => parse_flow_counts(&listing),
        None => nft::apply(plan_counting_table()).await.map(|()| Vec::new())?,
    };
    *cached = Some((Instant::now(), flows.clone()));
    Ok(flows)
}

/// Removes the table whenever reads stop, also one from an earlier run. Never returns.
pub async fn expire() {
    loop {
        while tokio::time::timeout(IDLE_TIMEOUT, COUNTS_WERE_READ.notified()).await.is_ok() {}
        if let Err(error) = remove().await {
            tracing::warn!(%error, "cannot stop counting packets");
        }
        COUNTS_WERE_READ.notified().await;
    }
}

/// Removes the table if it exists.
pub async fn remove() -> Result<(), NftError> {
    let mut cached = CACHED_COUNTS.lock().await;
    *cached = None;
    if nft::observe(&["-t", "list", "table", TABLE.family, TABLE.name]).await?.is_none() {
        return Ok(());
    }
    nft::apply(vec![TABLE.itself("delete")]).await
}

fn plan_counting_table() -> Vec<Json> {
    let hooks = ["postrouting", "input"];
    // With `create`, two racing transactions cannot add the rules twice.
    let mut commands = vec![TABLE.itself("create")];
    commands.extend(
        hooks.map(|hook| TABLE.add_chain(hook, Some(Hook { kind: "filter", hook, priority: 200 }))),
    );
    for family in Family::ALL {
        let set = format!("flows-{}", family.nft());
        let address = family.nft_address();
        let fields = json!({
            "name": set, "type": [address, "inet_service", address],
            "flags": ["timeout"], "timeout": FLOW_TIMEOUT_SECONDS, "size": MAX_FLOWS,
        });
        commands.push(TABLE.command("add", "set", fields));
        let key = [
            ct_ip("original", family, "daddr"),
            conntrack_field("original", "proto-dst"),
            ct_ip("reply", family, "saddr"),
        ];
        let rule = Rule::from(vec![
            matches(meta("nfproto"), "==", family.pick("ipv4", "ipv6")),
            // Packets on the loopback pass both hooks.
            matches(meta("oifname"), "!=", "lo"),
            translated(),
            has_ports(),
            json!({"set": {"op": "update", "set": format!("@{set}"), "elem": {"concat": key}, "stmt": [{"counter": null}]}}),
        ]);
        commands.extend(hooks.map(|hook| TABLE.rule("add", hook, &rule)));
    }
    commands
}

fn parse_flow_counts(listing: &Json) -> Vec<Json> {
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
