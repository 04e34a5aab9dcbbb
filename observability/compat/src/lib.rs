//! A compatibility layer for other programs that were written for an earlier release of
//! `skiff-observability`. Skiff itself does not use this crate.
//!
//! Since that release, the enums and structs of `skiff-observability` have gained variants and
//! fields. The additions would break the `match` expressions and struct literals of other programs.
//! The types in this crate therefore keep their earlier variants and fields, and convert to and
//! from the current types.

#![expect(missing_docs, reason = "each item is documented at its namesake in skiff-observability")]

pub mod cluster;
pub mod kind;
pub mod trace;

pub use skiff_observability::{object, page, traffic};

pub mod otlp {
    use std::collections::BTreeMap;

    use jiff::Timestamp;
    use serde_json::Value;
    pub use skiff_observability::otlp::request;

    use crate::trace::{Trace, convert_via_json};

    pub fn spans(
        trace: &Trace,
        namespace: &str,
        since: Timestamp,
        now: Timestamp,
    ) -> BTreeMap<String, Value> {
        skiff_observability::otlp::spans(&convert_via_json(trace), namespace, since, now)
    }
}

pub mod picture {
    use std::collections::BTreeMap;

    pub use current::Item;
    use skiff_observability::picture as current;

    use crate::cluster::{Cluster, Key};
    use crate::traffic::Reports;

    pub fn id(key: &Key) -> String {
        current::id(&key.to_current_key())
    }

    pub fn item(cluster: &Cluster, key: &Key) -> Option<Item> {
        current::item(&cluster.0, &key.to_current_key())
    }

    pub fn packets(cluster: &Cluster, reports: &Reports) -> BTreeMap<String, u64> {
        current::packets(&cluster.0, reports)
    }
}

pub mod state_metrics {
    use crate::kind::Kind::{self, *};

    pub const KINDS: [Kind; 9] =
        [Pod, Node, Service, Deployment, ReplicaSet, StatefulSet, DaemonSet, Job, CronJob];

    #[derive(Default)]
    pub struct Page(skiff_observability::state_metrics::Page);

    impl Page {
        pub fn add(&mut self, kind: Kind, json: &[u8]) -> serde_json::Result<()> {
            self.0.add(kind.current(), json)
        }

        pub fn finish(self) -> String {
            self.0.finish()
        }
    }
}
