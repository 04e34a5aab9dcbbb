//! Counts the packets of connections whose destination is translated (DNAT), such as connections to
//! Services. Counting is active only while somebody reads the counts.
//!
//! The first read creates an nftables table, which is removed one minute after the last read. The
//! table uses only conntrack data, so it does not depend on the service proxy's rules. It never
//! accepts or drops a packet.
//!
//! The example shows IPv4 and the postrouting hook. IPv6 and the input hook have the same rules.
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

use serde::Serialize;
use serde_json::{Value as Json, json};
use skiff_util::ip::Family;
use tokio::sync::{Mutex, Notify};

use crate::nft::expr::{conntrack_field, ct_ip, has_ports, matches, meta, translated};
use crate::nft::statement::Expr;
use crate::nft::{self, Hook, Listing, NftError, Rule, Table};

const TABLE: Table<'_> = Table { family: "inet", name: "skiff-trace" };
/// Packets to Services are counted only while somebody reads the counters. Counting stops this long
/// after the last read.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the counts from one run of `nft` are cached for other readers.
const CACHE_LIFETIME: Duration = Duration::from_millis(500);
/// Packets are counted for each pair of a Service address and an endpoint. This is the maximum
/// number of pairs for each IP family. Packets of further pairs are not counted.
const MAX_FLOWS: u32 = 4096;
/// The packet counter for a pair of a Service address and an endpoint is removed after this many
/// seconds without a packet.
const FLOW_TIMEOUT_SECONDS: u32 = 600;

/// The most recent packet counts, and the time at which they were read. The mutex also prevents two
/// tasks from creating and removing the nftables table `skiff-trace` at the same time.
static CACHED_COUNTS: Mutex<Option<(Instant, Vec<PacketCount>)>> = Mutex::const_new(None);
static COUNTS_WERE_READ: Notify = Notify::const_new();

/// The number of packets that went through one Service address to one endpoint.
#[derive(Debug, Clone, Serialize)]
pub struct PacketCount {
    address: String,
    port: u64,
    endpoint: String,
    packets: u64,
}

/// Returns how many packets went through each Service address to each endpoint. If counting is not
/// active yet, starts it and returns an empty list.
pub async fn read() -> Result<Vec<PacketCount>, NftError> {
    COUNTS_WERE_READ.notify_one();
    let mut cached = CACHED_COUNTS.lock().await;
    if let Some((_, flows)) =
        cached.as_ref().filter(|(read_at, _)| read_at.elapsed() < CACHE_LIFETIME)
    {
        return Ok(flows.clone());
    }
    let flows = match nft::observe(&["list", "table", TABLE.family, TABLE.name]).await? {
        Some(listing) => parse_flow_counts(&listing),
        None => nft::apply(plan_packet_counter_table()).await.map(|()| Vec::new())?,
    };
    *cached = Some((Instant::now(), flows.clone()));
    Ok(flows)
}

/// Removes the nftables table that counts packets, if nobody has read its counters for a minute.
/// Also removes such a table if an earlier agent process left it behind. Never returns.
pub async fn expire() {
    loop {
        while tokio::time::timeout(IDLE_TIMEOUT, COUNTS_WERE_READ.notified()).await.is_ok() {}
        if let Err(error) = remove().await {
            tracing::warn!(%error, "cannot stop counting packets");
        }
        COUNTS_WERE_READ.notified().await;
    }
}

/// Stops counting packets by removing the nftables table, if it exists.
pub async fn remove() -> Result<(), NftError> {
    let mut cached = CACHED_COUNTS.lock().await;
    *cached = None;
    if nft::observe(&["-t", "list", "table", TABLE.family, TABLE.name]).await?.is_none() {
        return Ok(());
    }
    nft::apply(vec![TABLE.itself("delete")]).await
}

fn plan_packet_counter_table() -> Vec<Json> {
    let hooks = ["postrouting", "input"];
    // Unlike `add`, `create` fails if the table exists. So two concurrent transactions cannot both
    // add the rules.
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
            // A packet on the loopback interface passes both hooks. Skip it in the postrouting
            // hook, so that it is counted only once.
            matches(meta("oifname"), "!=", "lo"),
            translated(),
            has_ports(),
            json!({"set": {"op": "update", "set": format!("@{set}"), "elem": {"concat": key}, "stmt": [{"counter": null}]}}),
        ]);
        commands.extend(hooks.map(|hook| TABLE.rule("add", hook, &rule)));
    }
    commands
}

fn parse_flow_counts(listing: &Listing) -> Vec<PacketCount> {
    let elements = listing.sets.iter().flat_map(|set| &set.elements);
    elements.filter_map(parse_flow_count).collect()
}

fn parse_flow_count(element: &Expr) -> Option<PacketCount> {
    let (key, packets) = element.counted_key()?;
    let [Expr::Text(address), Expr::Number(port), Expr::Text(endpoint)] = key else { return None };
    Some(PacketCount { address: address.clone(), port: *port, endpoint: endpoint.clone(), packets })
}
