//! Generates load for the API server. Each connection sends its next request as soon as the
//! previous response arrives.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::client::{Connection, TargetServer, encode_get_request, encode_json_request};
use crate::custom;
use crate::serve::ServerProcess;

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";

/// The number of different ConfigMaps that the workload `Get` reads.
const CONFIG_MAPS_TO_READ: usize = 100;

/// A counter that gives each new object a unique name.
static NAME_COUNTER: AtomicUsize = AtomicUsize::new(0);

/// The type of request that a measurement sends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Workload {
    /// Creates small ConfigMaps.
    Create,
    /// Reads one of 100 existing ConfigMaps in each request.
    Get,
    /// Updates a ConfigMap that only this connection uses. Each update specifies the
    /// `resourceVersion` from the previous response.
    Update,
    /// Creates custom resources whose CRD has ten CEL validation rules.
    CreateCustom,
}

impl Workload {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Get => "get",
            Self::Update => "update",
            Self::CreateCustom => "create, CEL",
        }
    }
}

/// The request rate, the latencies and the server's CPU time in one measurement.
#[derive(Debug, Default)]
pub(crate) struct Measurement {
    pub(crate) per_second: f64,
    pub(crate) p50_micros: f64,
    pub(crate) p99_micros: f64,
    /// The CPU time that the server used for each request, in microseconds.
    pub(crate) server_micros: f64,
}

impl Measurement {
    /// Calculates the request rate and the latency percentiles. `micros` contains the latency of
    /// each request that was sent during `duration`, in microseconds.
    pub(crate) fn from_latencies(mut micros: Vec<u32>, duration: Duration) -> Self {
        micros.sort_unstable();
        Self {
            per_second: micros.len() as f64 / duration.as_secs_f64(),
            p50_micros: percentile(&micros, 0.5),
            p99_micros: percentile(&micros, 0.99),
            server_micros: f64::NAN,
        }
    }
}

/// Returns a percentile of the sorted values, or NaN if there are no values. `fraction` is 0.99 for
/// the 99th percentile.
pub(crate) fn percentile(sorted: &[u32], fraction: f64) -> f64 {
    let index = (sorted.len() as f64 * fraction) as usize;
    let last_index = sorted.len().saturating_sub(1);
    sorted.get(index.min(last_index)).copied().map_or(f64::NAN, f64::from)
}

/// Sends requests on all connections, and measures them for `duration`. A warm-up comes first,
/// which lasts a fifth of `duration` and is not measured.
pub(crate) async fn measure_workload(
    target: &TargetServer,
    server: &ServerProcess,
    work: Workload,
    connections: usize,
    duration: Duration,
) -> anyhow::Result<Measurement> {
    if work == Workload::Get {
        let mut connection = Connection::open(target).await?;
        for n in 0..CONFIG_MAPS_TO_READ {
            let config_map = config_map_json(&format!("read-{n}"), "");
            // Ignore the status code, because an earlier measurement may have created the object.
            connection.send(&encode_json_request("POST", CONFIG_MAPS_PATH, &config_map)).await?;
        }
    }
    if work == Workload::CreateCustom {
        let create_crd = encode_json_request("POST", custom::CRDS_PATH, &custom::widget_crd_json());
        Connection::open(target).await?.send(&create_crd).await?;
    }
    let begin = Instant::now() + duration / 5;
    let end = begin + duration;
    let mut tasks = JoinSet::new();
    for number in 0..connections {
        let mut worker = LoadWorker::new(target, work, number).await?;
        tasks.spawn(async move {
            let mut micros: Vec<u32> = Vec::new();
            loop {
                let sent = Instant::now();
                if sent >= end {
                    return anyhow::Ok(micros);
                }
                worker.send_next_request().await?;
                if sent >= begin {
                    micros.push(u32::try_from(sent.elapsed().as_micros()).unwrap_or(u32::MAX));
                }
            }
        });
    }
    tokio::time::sleep_until(begin.into()).await;
    let before = server.cpu_time()?;
    tokio::time::sleep_until(end.into()).await;
    let server_cpu_time = server.cpu_time()?.saturating_sub(before);
    let mut micros = Vec::new();
    while let Some(task) = tasks.join_next().await {
        micros.extend(task??);
    }
    let count = micros.len().max(1) as f64;
    let server_micros = server_cpu_time.as_secs_f64() * 1e6 / count;
    Ok(Measurement { server_micros, ..Measurement::from_latencies(micros, duration) })
}

/// One connection of the load generator, with the state that it needs to build its next request.
struct LoadWorker {
    connection: Connection,
    work: Workload,
    name: String,
    resource_version: String,
    request_number: usize,
}

impl LoadWorker {
    async fn new(target: &TargetServer, work: Workload, number: usize) -> anyhow::Result<Self> {
        let connection = Connection::open(target).await?;
        let name = format!("own-{}", NAME_COUNTER.fetch_add(1, Ordering::Relaxed));
        let mut worker = Self {
            connection,
            work,
            name,
            resource_version: String::new(),
            request_number: number,
        };
        if work == Workload::Update {
            let request =
                encode_json_request("POST", CONFIG_MAPS_PATH, &config_map_json(&worker.name, ""));
            let (_, body) = worker.connection.send(&request).await?;
            worker.resource_version = find_resource_version(&body);
        }
        Ok(worker)
    }

    async fn send_next_request(&mut self) -> anyhow::Result<()> {
        self.request_number += 1;
        let new_name = || format!("made-{}", NAME_COUNTER.fetch_add(1, Ordering::Relaxed));
        let request = match self.work {
            Workload::Create => {
                encode_json_request("POST", CONFIG_MAPS_PATH, &config_map_json(&new_name(), ""))
            }
            Workload::CreateCustom => {
                encode_json_request("POST", custom::WIDGETS_PATH, &custom::widget_json(&new_name()))
            }
            Workload::Get => encode_get_request(&format!(
                "{CONFIG_MAPS_PATH}/read-{}",
                self.request_number % CONFIG_MAPS_TO_READ
            )),
            Workload::Update => encode_json_request(
                "PUT",
                &format!("{CONFIG_MAPS_PATH}/{}", self.name),
                &config_map_json(&self.name, &self.resource_version),
            ),
        };
        let (code, body) = self.connection.send(&request).await?;
        ensure!(
            code < 300,
            "a request failed with status {code}: {}",
            String::from_utf8_lossy(&body)
        );
        if self.work == Workload::Update {
            self.resource_version = find_resource_version(&body);
        }
        Ok(())
    }
}

/// Returns a small ConfigMap as JSON. The data contains `version`, so that each update really
/// changes the ConfigMap.
fn config_map_json(name: &str, version: &str) -> String {
    format!(
        r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"{name}","resourceVersion":"{version}"}},"data":{{"key":"value","after":"{version}"}}}}"#
    )
}

/// Finds the `resourceVersion` in a response body without parsing the JSON. Returns an empty string
/// if the body has no such field.
fn find_resource_version(body: &Bytes) -> String {
    const FIELD: &[u8] = b"\"resourceVersion\":\"";
    let after_field_name =
        memchr::memmem::find(body, FIELD).map(|start| &body[start + FIELD.len()..]);
    let digits =
        after_field_name.unwrap_or_default().iter().take_while(|byte| byte.is_ascii_digit());
    digits.map(|byte| char::from(*byte)).collect()
}

/// Parses the JSON body of a response. Only requests that are not timed use this function.
pub(crate) fn parse_json_body(body: &[u8]) -> anyhow::Result<Value> {
    serde_json::from_slice(body).context("the API server's response is not valid JSON")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_found() {
        let body = Bytes::from_static(br#"{"metadata":{"resourceVersion":"42","name":"a"}}"#);
        assert_eq!(find_resource_version(&body), "42");
        assert_eq!(find_resource_version(&Bytes::new()), "");
    }

    #[test]
    fn percentiles_of_few_and_many() {
        let all: Vec<u32> = (1..=100).collect();
        assert_eq!((percentile(&all, 0.5), percentile(&all, 0.99)), (51.0, 100.0));
        assert!(percentile(&[], 0.5).is_nan());
    }
}
