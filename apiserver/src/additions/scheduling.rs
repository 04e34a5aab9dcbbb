//! Serves `GET …/pods/NAME/scheduling`, which explains why the scheduler chose a pod's node, or why
//! it found no node.
//!
//! Kubernetes does not have this subresource. Like a pod's log, it is not a stored object. The
//! scheduler computes the response, and the scheduler runs only on the leading master. Other
//! masters therefore authorize the request, and then forward it to the leader as the user
//! [`PEER_USER`].

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::Response;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::RwLock;
use skiff_api::scheduling::Explanation;

use crate::error::{ApiError, internal};
use crate::pki::{PEER_USER, Pki};
use crate::registry::ObjectRegistry;
use crate::request::info::RequestInfo;
use crate::request::response::ok_json_response;
use crate::request::user::UserInfo;

const SUBRESOURCE: &str = "scheduling";
/// The time-out for a request that is forwarded to the leading master.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// A future that yields the scheduler's explanation for a pod, or `None` if the scheduler has
/// stopped.
pub(crate) type Answer = Pin<Box<dyn Future<Output = Option<Explanation>> + Send>>;
/// A function that asks a scheduler to explain its decision about a pod.
pub(crate) type Explain = Arc<dyn Fn(Pod) -> Answer + Send + Sync>;

/// What a master does with a request for an explanation if the master runs no scheduler.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfNoScheduler {
    ForwardToLeader,
    Fail,
}

/// Gets explanations of scheduling decisions from the scheduler, which runs on this master or on
/// the leader.
pub(crate) struct SchedulingExplainer {
    /// The scheduler that runs on this master. It is `None` unless this master is the leader.
    local_scheduler: RwLock<Option<Explain>>,
    pki: Arc<Pki>,
}

impl SchedulingExplainer {
    pub(crate) fn new(pki: Arc<Pki>) -> Self {
        Self { local_scheduler: RwLock::default(), pki }
    }

    /// Registers the scheduler that runs on this master. `None` removes the registration.
    pub(crate) fn set_local_scheduler(&self, explain: Option<Explain>) {
        *self.local_scheduler.write() = explain;
    }

    /// Whether the request is for the `scheduling` subresource of a pod.
    pub(crate) fn is_scheduling_request(info: &RequestInfo) -> bool {
        info.api_group.is_empty() && info.resource == "pods" && info.subresource == SUBRESOURCE
    }

    /// Handles a request for the `scheduling` subresource. The caller must have authorized the
    /// request.
    pub(crate) async fn handle_request(
        &self,
        registry: &ObjectRegistry,
        info: &RequestInfo,
        user: &UserInfo,
    ) -> Result<Response<Body>, ApiError> {
        if info.verb != "get" {
            return Err(ApiError::method_not_allowed());
        }
        // A request from another master has already been forwarded once.
        let if_no_scheduler = if user.name == PEER_USER {
            IfNoScheduler::Fail
        } else {
            IfNoScheduler::ForwardToLeader
        };
        let explanation =
            self.explain_pod(registry, &info.namespace, &info.name, if_no_scheduler).await?;
        ok_json_response(&explanation)
    }

    /// Asks this master's scheduler to explain its decision about a pod.
    pub(crate) async fn explain_pod(
        &self,
        registry: &ObjectRegistry,
        namespace: &str,
        name: &str,
        if_no_scheduler: IfNoScheduler,
    ) -> Result<Explanation, ApiError> {
        let objects = &registry.admission.objects;
        let pod = objects
            .get("", "pods", namespace, name)
            .ok_or_else(|| ApiError::not_found("", "pods", name))?;
        let local_scheduler = self.local_scheduler.read().clone();
        let explanation = match local_scheduler {
            Some(explain) => {
                let pod = skiff_codec::decode(&pod).map_err(internal)?;
                explain(pod).await
            }
            // This master runs no scheduler, and may not forward the request. For example, the
            // leader has changed since another master forwarded the request here.
            None if if_no_scheduler == IfNoScheduler::Fail => None,
            None => Some(self.forward_to_leader(registry, namespace, name).await?),
        };
        explanation.ok_or_else(no_scheduler_error)
    }

    /// Forwards the request for an explanation to the leading master.
    async fn forward_to_leader(
        &self,
        registry: &ObjectRegistry,
        namespace: &str,
        name: &str,
    ) -> Result<Explanation, ApiError> {
        let address =
            crate::masters::leader_address(&registry.store).ok_or_else(no_scheduler_error)?;
        let unreachable = |error: &dyn std::fmt::Display| {
            tracing::info!(%address, %error, "cannot forward the request to the leading master");
            ApiError::unavailable("the leading master, which runs the scheduler, does not respond")
        };
        let client = self.pki.master_client(address).map_err(|error| unreachable(&error))?;
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}/{SUBRESOURCE}");
        let request = http::Request::get(path).body(Vec::new()).map_err(internal)?;
        match tokio::time::timeout(FORWARD_TIMEOUT, client.request(request)).await {
            Ok(Ok(explanation)) => Ok(explanation),
            Ok(Err(kube::Error::Api(status))) if status.is_not_found() => {
                Err(ApiError::not_found("", "pods", name))
            }
            Ok(Err(error)) => Err(unreachable(&error)),
            Err(error) => Err(unreachable(&error)),
        }
    }
}

fn no_scheduler_error() -> ApiError {
    ApiError::unavailable("no scheduler runs at the moment; the next leading master will start one")
}
