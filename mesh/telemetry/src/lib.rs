//! The mesh's metrics, taps and spans on a node.
//!
//! The proxy shows each request to an `observer`, which names both ends from the directory and
//! passes the result to `series`, `tap` and `spans`. `ports` serves the first two to Prometheus
//! and to the API server, which adds up the nodes and checks users' rights.
//!
//! No request waits for any of this: what a reader is too slow for is dropped and counted.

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

use skiff_mesh_identity::directory::Directory;
pub use skiff_observability::mesh::Side;

/// The measurements of one process.
#[derive(Default)]
pub struct Telemetry {
    directory: Directory,
    series: series::SeriesTable,
    taps: tap::Taps,
    spans: spans::SpanExporter,
}

impl Telemetry {
    /// Names pods by `directory`.
    pub fn new(directory: Directory) -> Arc<Self> {
        Arc::new(Self { directory, ..Self::default() })
    }

    /// Follows the mesh's ConfigMap, and sends spans to the collector that it names. Never returns.
    pub async fn export(self: Arc<Self>, client: kube::Client) {
        tokio::join!(self.spans.watch_settings(client), self.spans.export_forever());
    }
}
