//! Keeps a stolen node away from this node's images and volumes.
//!
//! Other nodes authenticate with their certificates, but only the masters know which certificates
//! have been revoked. So the agent asks a master about each connection from another node, and asks
//! again while the connection is open.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use kube::Client;
use kube::api::PostParams;
use rustls_pki_types::CertificateDer;
use skiff_client::Api;

use crate::tls::NODE;

/// The API server looks for a certificate under this key in `spec.extra` of a review.
const CERTIFICATE_KEY: &str = "skiff.dev/certificate";
/// The time between two checks of an open connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The longest time to wait for a master's answer.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks the masters whether they still accept the certificate of another node.
pub(super) struct NodeCertificateCheck {
    reviews: Api<SubjectAccessReview>,
    review: SubjectAccessReview,
}

impl NodeCertificateCheck {
    pub(super) fn new(client: Client, node: &str, certificate: &CertificateDer<'_>) -> Self {
        // Every node may list the Nodes. So only a revocation makes a master deny this access.
        let list_nodes = ResourceAttributes {
            verb: Some("list".to_owned()),
            resource: Some("nodes".to_owned()),
            ..Default::default()
        };
        let (user_prefix, group) = NODE;
        let encoded = BASE64_STANDARD.encode(certificate);
        let spec = SubjectAccessReviewSpec {
            user: Some(format!("{user_prefix}{node}")),
            groups: Some(vec![group.to_owned()]),
            extra: Some([(CERTIFICATE_KEY.to_owned(), vec![encoded])].into()),
            resource_attributes: Some(list_nodes),
            ..Default::default()
        };
        Self {
            reviews: Api::all(client),
            review: SubjectAccessReview { spec, ..Default::default() },
        }
    }

    /// Whether a master accepts the certificate. Fails if no master answers.
    pub(super) async fn is_accepted(&self) -> anyhow::Result<bool> {
        let params = PostParams::default();
        let request = self.reviews.create(&params, &self.review);
        let answer = tokio::time::timeout(CHECK_TIMEOUT, request).await??;
        Ok(answer.status.is_some_and(|status| status.allowed))
    }

    /// Returns when a master refuses the certificate. An election does not end a long transfer,
    /// because a missing answer is no refusal.
    pub(super) async fn wait_until_refused(&self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if matches!(self.is_accepted().await, Ok(false)) {
                return;
            }
        }
    }
}

/// Handles `GET /checksRevocations`. `skiff kubeconfig revoke` uses the path to find the agents
/// that check no revocations. An agent of Skiff 0.1.6 answers with a 404.
pub(super) async fn serve_checks_revocations() -> &'static str {
    "true"
}
