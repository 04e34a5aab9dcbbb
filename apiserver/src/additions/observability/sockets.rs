//! Serves `/skiff/socket?namespace=&name=&protocol=&address=IP:PORT`, which reports whether a pod
//! listens on an address. The command `why connect` uses this route. As for a trace, the user needs
//! the verb `list` on pods.

use std::net::SocketAddr;

use axum::body::Body;
use http::Response;
use skiff_api::meta;
use skiff_api::untyped::text;
use skiff_diagnosis::facts::{Listening, Wanted};
use skiff_diagnosis::kind::Kind;

use super::TraceOrDashboardRequest;
use super::ask::DiagnosticDataFetcher;
use crate::error::ApiError;
use crate::request::response::ok_json_response;

pub(super) async fn serve_whether_pod_listens(
    request: TraceOrDashboardRequest<'_>,
) -> Result<Response<Body>, ApiError> {
    let namespace = request.query_parameter("namespace");
    let name = request.query_parameter("name");
    let protocol = request.query_parameter("protocol");
    request.require_read_access(Kind::Pod, &namespace, false).await?;
    let address = request.query_parameter("address").parse::<SocketAddr>();
    let is_known_protocol = matches!(protocol.as_str(), "TCP" | "UDP");
    let Some(address) = address.ok().filter(|_| is_known_protocol) else {
        return Err(ApiError::bad_request(
            "the request must specify an address as IP:PORT, and the protocol TCP or UDP",
        ));
    };
    let _permit = request.acquire_concurrency_permit(false, 1).await?;
    let fact_collector = DiagnosticDataFetcher::for_request(request);
    let pod = fact_collector.read_stored_object(Kind::Pod, &namespace, &name);
    let pod = pod.ok_or_else(|| ApiError::not_found("", "pods", &name))?;
    let node = text(&pod["spec"]["nodeName"]);
    let uid = meta::uid(&pod);
    let facts = fact_collector
        .fetch_pod_sockets_and_images(&Wanted::from([(node.into(), [(uid.into(), 0)].into())]))
        .await;
    ok_json_response(&Listening::new(facts.sockets_of(node, uid), &protocol, address))
}
