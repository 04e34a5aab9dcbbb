//! Collects the mesh's metrics, taps and tracing spans on one node. A *tap* is a live stream of
//! events about requests.
//!
//! The mesh proxy passes each request to an `observer`. The observer looks up the client and the
//! server in the directory of pods, and passes the result to `series`, `tap` and `spans`. The
//! module `ports` serves the metrics to the agent, and the statistics and taps to the API server.
//! The API server combines the data of all nodes, and checks the users' permissions.
//!
//! Telemetry never delays a request. If a reader is too slow, data is dropped, and the dropped
//! items are counted.

mod ports;

mod observer;

mod prometheus;
mod series;
mod spans;
mod tap;

mod redact;
mod sighting;

#[cfg(test)]
mod tests;

use std::sync::Arc;

pub(crate) use skiff_diagnosis::mesh::Side;
use skiff_mesh_identity::directory::Directory;

/// Collects the telemetry of one mesh proxy: metrics, tracing spans, and live streams of request
/// events, which are called taps.
#[derive(Default)]
pub(crate) struct Telemetry {
    directory: Directory,
    series: series::SeriesTable,
    taps: tap::TrafficSubscriptions,
    spans: spans::SpanExporter,
}

impl Telemetry {
    /// Creates the telemetry of a mesh proxy. It uses `directory` to find the pod at each address.
    pub(crate) fn new(directory: Directory) -> Arc<Self> {
        Arc::new(Self { directory, ..Self::default() })
    }

    /// Watches the mesh's ConfigMap, and sends spans to the collector that the ConfigMap specifies.
    /// Never returns.
    pub(crate) async fn export(self: Arc<Self>, client: kube::Client) {
        tokio::join!(self.spans.watch_settings(client), self.spans.export_spans_forever());
    }
}
