//! Serves `GET …/pods/NAME/scheduling`: why a pod has its node, or none.
//!
//! This subresource is Skiff's own. Like the log of a pod it is not an object: the
//! scheduler answers. It runs on the leading master, so other masters pass the
//! request on, as the user [`PEER_USER`], after they have authorized it.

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
use crate::registry::Registry;
use crate::request::info::RequestInfo;
use crate::request::response::ok_json_response;
use crate::request::user::UserInfo;

const SUBRESOURCE: &str = "scheduling";
/// Time-out for the answer of the leading master.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// The answer of a scheduler; `None` if it has ended.
pub type Answer = Pin<Box<dyn Future<Output = Option<Explanation>> + Send>>;
/// Asks a scheduler about a pod.
pub type Explain = Arc<dyn Fn(Pod) -> Answer + Send + Sync>;

/// Finds the scheduler that knows the reasons.
pub(crate) struct SchedulingExplainer {
    /// The scheduler of this master, while it leads.
    local_scheduler: RwLock<Option<Explain>>,
    pki: Arc<Pki>,
}

impl SchedulingExplainer {
    pub(crate) fn new(pki: Arc<Pki>) -> Self {
        Self { local_scheduler: RwLock::default(), pki }
    }

    /// Sets the scheduler of this master.
    pub(crate) fn set_local_scheduler(&self, explain: Option<Explain>) {
        *self.local_scheduler.write() = explain;
    }

    /// Whether this module answers the request.
    pub(crate) fn is_scheduling_request(info: &RequestInfo) -> bool {
        info.api_group.is_empty() && info.resource == "pods" && info.subresource == SUBRESOURCE
    }

    /// Answers an authorized request.
    pub(crate) async fn handle_request(
        &self,
        registry: &Registry,
        info: &RequestInfo,
        user: &UserInfo,
    ) -> Result<Response<Body>, ApiError> {
        if info.verb != "get" {
            return Err(ApiError::method_not_allowed());
        }
        // A request from another master has already been forwarded once.
        let may_forward = user.name != PEER_USER;
        let explanation =
            self.explain_pod(registry, &info.namespace, &info.name, may_forward).await?;
        ok_json_response(&explanation)
    }

    /// Asks this master's scheduler about a pod, or with `may_forward` the leader's.
    pub(crate) async fn explain_pod(
        &self,
        registry: &Registry,
        namespace: &str,
        name: &str,
        may_forward: bool,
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
            // The leader has changed since the other master asked.
            None if !may_forward => None,
            None => Some(self.forward_to_leader(registry, namespace, name).await?),
        };
        explanation.ok_or_else(no_scheduler_error)
    }

    /// Passes the request on to the leading master.
    async fn forward_to_leader(
        &self,
        registry: &Registry,
        namespace: &str,
        name: &str,
    ) -> Result<Explanation, ApiError> {
        let address =
            crate::masters::leader_address(&registry.store).ok_or_else(no_scheduler_error)?;
        let unreachable = |error: &dyn std::fmt::Display| {
            tracing::info!(%address, %error, "cannot ask the leading master");
            ApiError::unavailable("the leading master, which runs the scheduler, does not answer")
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
    ApiError::unavailable("no scheduler runs at the moment; the next leader starts one")
}
