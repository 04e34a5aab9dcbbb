//! Renews a node's client certificate after two thirds of its lifetime.

use std::{path::PathBuf, sync::Arc, time::Duration};

use kube::Client;
use skiff_client::Delays;
use skiff_util::clock::{WallTimer, later};
use tokio_util::sync::CancellationToken;

use super::JoinError;
use super::identity::{CurrentIdentity, Identity};
use super::request::{self, CertificatePurpose};
use crate::metrics::operations::{CLIENT_RENEW_ERRORS, CLIENT_TTL};

/// The pauses between attempts to renew the certificate. The first pauses are short, because the
/// network returns quickly after the machine wakes from a suspend.
const PAUSES: Delays = Delays::new(Duration::from_secs(2), Duration::from_secs(600));

/// Renews a node's client certificate.
pub struct Renewal {
    pub(super) client: Client,
    pub(super) identity: Identity,
    pub(super) current: Arc<CurrentIdentity>,
    pub(super) dir: PathBuf,
    pub(super) node_name: String,
}

impl Renewal {
    /// Runs [`Renewal::keep_valid`] until `cancel` fires. If the renewal fails permanently, logs
    /// the error.
    pub async fn run(self, cancel: CancellationToken) {
        if let Some(error) = cancel.run_until_cancelled(self.keep_valid()).await {
            tracing::error!(%error, "cannot renew the node's certificate");
            cancel.cancelled().await;
        }
    }

    /// Renews the certificate whenever a renewal is due. Returns only if the certificate has
    /// expired and the server rejects it. The node then needs a new token.
    pub async fn keep_valid(mut self) -> JoinError {
        let mut pauses = PAUSES;
        CLIENT_RENEW_ERRORS.add(&[], 0);
        loop {
            CLIENT_TTL.count_down(self.identity.expires_at());
            let timer = WallTimer::start();
            let now = skiff_util::clock::now();
            let due = self.identity.next_renewal_time(now);
            if due > now {
                pauses = PAUSES;
                timer.wait_until(due).await;
                continue;
            }
            match self.renew().await.inspect_err(|_| CLIENT_RENEW_ERRORS.add(&[], 1)) {
                Ok(()) => tracing::info!("renewed the node's certificate"),
                Err(JoinError::Request(error))
                    if error.is_unauthorized() && self.identity.has_expired(now) =>
                {
                    return JoinError::NoToken(self.dir);
                }
                Err(error) if self.identity.is_valid(now) => {
                    let warning = format!(
                        "cannot renew the node's certificate; the node will try again: {error}"
                    );
                    skiff_client::machine_problems::warn("CertificateRenewalFailed", warning);
                }
                Err(error) => tracing::warn!(%error, "{}", super::certificate_not_valid_warning()),
            }
            // Pause even after a success. If the clocks of the node and the master differ, the new
            // certificate may be due for renewal immediately.
            timer
                .wait_until(later(skiff_util::clock::now(), pauses.next().unwrap_or_default()))
                .await;
        }
    }

    async fn renew(&mut self) -> Result<(), JoinError> {
        let issued =
            request::obtain_certificate(&self.client, &self.node_name, CertificatePurpose::Client)
                .await?;
        let identity = Identity { ca_pem: self.identity.ca_pem.clone(), ..Identity::from(issued) };
        let to_join_error = |error| JoinError::node_identity_error(&self.dir, error);
        let now = skiff_util::clock::now();
        if identity.has_expired(now) || (self.identity.is_valid(now) && !identity.is_valid(now)) {
            let why = "the new certificate is not valid now; check the clocks of this node and the \
                 masters";
            return Err(JoinError::node_identity_error(&self.dir, why));
        }
        identity.save(&self.dir).map_err(to_join_error)?;
        self.current.replace(&identity).map_err(to_join_error)?;
        self.identity = identity;
        Ok(())
    }
}
