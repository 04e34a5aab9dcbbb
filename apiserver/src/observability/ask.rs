//! Asks the scheduler and the agents for the facts that are in no object.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use http_body_util::{BodyExt, Limited};
use skiff_api::scheduling::Explanation;
use skiff_observe::trace::PodQuestion;
use skiff_observe::traffic::{Report, Reports, Revisions};

use super::Observability;
use super::internal;
use crate::error::ApiError;

/// Time-out for one agent, and for all questions to the scheduler.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Greatest length of an agent's report in bytes.
const MAX_REPORT: usize = 2 << 20;

/// The scheduler's reasons by pod UID, as far as it answers in time.
pub(super) fn scheduler<'a>(
    state: &'a Observability,
    namespace: &'a str,
    pods: Vec<PodQuestion>,
) -> BoxFuture<'a, BTreeMap<String, Explanation>> {
    Box::pin(async move {
        let mut answers = BTreeMap::new();
        let ask = async {
            for pod in pods {
                let answer =
                    state.scheduling.explain(&state.registry, namespace, &pod.name, true).await;
                // The refusals of each node are large, and not part of a trace.
                answers.extend(
                    answer.map(|why| (pod.uid, Explanation { refused: Vec::new(), ..why })),
                );
            }
        };
        let _ = tokio::time::timeout(TIMEOUT, ask).await;
        answers
    })
}

/// The reports of nodes, which wait a moment for the `wanted` revisions.
pub(super) fn agents(
    state: &Observability,
    nodes: Vec<String>,
    wanted: Revisions,
    packets: bool,
) -> BoxFuture<'_, Reports> {
    let Revisions { services, slices } = wanted;
    let ask = move |node: String| async move {
        let path = format!("/serviceTraffic?services={services}&slices={slices}&packets={packets}");
        let report = match tokio::time::timeout(TIMEOUT, agent(state, &node, &path)).await {
            Ok(report) => report.map_err(|error| error.message),
            Err(_) => Err("its agent does not answer".into()),
        };
        (node, report)
    };
    Box::pin(async move { join_all(nodes.into_iter().map(ask)).await.into_iter().collect() })
}

async fn agent(state: &Observability, node: &str, path: &str) -> Result<Report, ApiError> {
    let response = state.registry.streams.get_from_agent(node, path).await?;
    let received = jiff::Timestamp::now();
    let body = Limited::new(response.into_body(), MAX_REPORT).collect().await.map_err(internal)?;
    let mut report: Report = serde_json::from_slice(&body.to_bytes()).map_err(internal)?;
    report.received = received;
    Ok(report)
}
