//! Counts the bytes that pass through the tunnels of each route. The counters are updated while a
//! tunnel is open.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use skiff_util::metrics::Family;

use super::metrics::route_labels;
use crate::table::Source;

/// A cleanup starts when this many routes have byte counters. It runs before one more route is
/// added. It removes the counters of all routes that are not relaying any connection at that
/// moment.
const MAX_ROUTES: usize = 4096;

#[derive(Default)]
pub(crate) struct TunnelMetrics(Mutex<BTreeMap<Source, Arc<Totals>>>);

/// The numbers of bytes that tunnels have received from clients and sent to clients.
#[derive(Default)]
pub struct Totals {
    /// The number of bytes received from clients.
    pub received: AtomicU64,
    /// The number of bytes sent to clients.
    pub sent: AtomicU64,
}

impl TunnelMetrics {
    pub(crate) fn totals_for_route(&self, source: &Source) -> Arc<Totals> {
        let mut routes = self.0.lock();
        if routes.len() >= MAX_ROUTES && !routes.contains_key(source) {
            routes.retain(|_, totals| Arc::strong_count(totals) > 1);
        }
        routes.entry(source.clone()).or_default().clone()
    }

    /// Renders the tunnels' byte counters in the Prometheus text format.
    pub(crate) fn render(&self) -> String {
        let help = "Bytes from and to the clients of upgrades, TCP routes and TLS routes.";
        let mut family = Family::counter("skiff_gateway_tunnel_bytes_total", help);
        for (Source { kind, namespace, name }, totals) in self.0.lock().iter() {
            for (direction, bytes) in [("received", &totals.received), ("sent", &totals.sent)] {
                let labels =
                    [&route_labels([kind, namespace, name])[..], &[("direction", direction)]]
                        .concat();
                family.add(&labels, bytes.load(Relaxed));
            }
        }
        skiff_util::metrics::page([family])
    }
}
