//! Tells the pod network which pods belong to accounts. The pod network keeps these pods away from
//! a cloud's metadata service, and from NFS servers outside the cluster.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use skiff_api::account::is_account;
use skiff_api::pod::{is_static, uid};
use skiff_client::Api;
use skiff_network_pods::PodNetwork;
use tokio::time::timeout;

use crate::add_on::{AddOn, SandboxStep};

/// Timeout for reading a Namespace from the API.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads each pod's Namespace before the pod gets its network interface.
pub(crate) struct AccountPods {
    pub(crate) client: kube::Client,
    pub(crate) network: Arc<PodNetwork>,
}

impl AccountPods {
    async fn belongs_to_account(&self, namespace: &str) -> anyhow::Result<bool> {
        let api = Api::<Namespace>::all(self.client.clone());
        let Ok(response) = timeout(RESPONSE_TIMEOUT, api.get_opt(namespace)).await else {
            bail!("no answer from the API server");
        };
        Ok(response?.is_some_and(|namespace| is_account(&namespace.metadata)))
    }
}

#[async_trait]
impl AddOn for AccountPods {
    async fn handle_sandbox_network_step(
        &self,
        pod: &Pod,
        step: SandboxStep<'_>,
    ) -> anyhow::Result<()> {
        if !matches!(step, SandboxStep::Attaching) || is_static(pod) {
            return Ok(());
        }
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        match self.belongs_to_account(namespace).await {
            Ok(true) => self.network.mark_as_account_pod(uid(pod)),
            Ok(false) => {}
            // The pod network remembers the answer for a pod that was attached before. Such a pod
            // must be able to start again while the masters are down.
            Err(_) if self.network.addresses(uid(pod)).is_some() => {}
            Err(cause) => {
                let step = format!("cannot tell whether namespace {namespace} belongs to a user");
                return Err(cause.context(step));
            }
        }
        Ok(())
    }
}
