//! Obtains the serving certificate for the agent's HTTPS server, and renews the certificate before
//! it expires.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use anyhow::Context as _;
use skiff_client::Delays;
use skiff_util::clock::{WallTimer, later};
use tokio_util::sync::CancellationToken;

use super::Settings;
use crate::join::{Identity, RequestError, obtain_serving_certificate};
use crate::metrics::operations::{SERVER_RENEW_ERRORS, SERVER_TTL};
use crate::tls::{self, ServingCertificate};

/// The delay between attempts to obtain the first certificate. It is also the first delay of the
/// growing back-offs for later retries.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The longest delay between attempts to renew the certificate. It can be long, because renewal
/// starts months before the certificate expires.
const MAX_RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(600);
/// The longest delay between requests for a new certificate while the current certificate lacks
/// some of the node's addresses.
const MAX_ADDRESS_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// A function that issues a serving certificate for the given addresses of the node. It returns the
/// certificate and its private key, both in PEM format.
pub type Issuer = Box<dyn Fn(&[IpAddr]) -> anyhow::Result<(String, String)> + Send + Sync>;

pub(super) enum CertificateSigner {
    Api(kube::Client),
    /// The master in this process issues the certificate directly. This is needed because the API
    /// never issues a certificate for a master's address.
    OwnMaster(Issuer),
}

/// Returns the stored serving certificate if it is still usable. Otherwise requests a new
/// certificate, and retries until it is issued. Returns `None` if `cancel` is triggered first.
pub(super) async fn load_or_request_certificate(
    settings: &Settings,
    signer: &CertificateSigner,
    cancel: &CancellationToken,
) -> anyhow::Result<Option<Identity>> {
    let dir = serving_certificate_dir(settings);
    let stored = Identity::load(&dir, &settings.node_name)
        .with_context(|| format!("cannot load the serving certificate in {}", dir.display()))?;
    let now = skiff_util::clock::now();
    // Ignore a stored certificate that was issued by another CA, or that is not valid now.
    let stored = stored.filter(|stored| stored.ca_pem == settings.ca_pem && stored.is_valid(now));
    if stored.is_some() {
        return Ok(stored);
    }
    loop {
        // Request the first certificate without IP addresses, because the Node object may not list
        // them yet.
        match request_and_save_certificate(settings, &[], signer).await {
            Ok(identity) => return Ok(Some(identity)),
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot obtain a serving certificate yet, will try again"
                )
            }
        }
        tokio::select! {
            () = cancel.cancelled() => return Ok(None),
            () = tokio::time::sleep(FIRST_RETRY_DELAY) => {}
        }
    }
}

pub(super) async fn keep_certificate_renewed(
    settings: &Settings,
    signer: &CertificateSigner,
    certificate: &ServingCertificate,
    mut identity: Identity,
) {
    // While the certificate lacks some of the node's addresses, request a new certificate at
    // growing intervals. Stop doing so if the signer denies the addresses.
    let mut address_delays = Delays::new(FIRST_RETRY_DELAY, MAX_ADDRESS_RETRY_DELAY);
    let mut address_retry = Some(Duration::ZERO);
    let mut renewal_delays = Delays::new(FIRST_RETRY_DELAY, MAX_RENEWAL_RETRY_DELAY);
    SERVER_RENEW_ERRORS.add(&[], 0);
    loop {
        SERVER_TTL.count_down(identity.expires_at());
        let timer = WallTimer::start();
        let now = skiff_util::clock::now();
        let due = identity.next_renewal_time(now);
        let early_renewal = address_retry.map(|pause| later(now, pause)).filter(|time| {
            *time < due
                && !certificate_has_addresses(&identity.certificate_pem, &settings.addresses)
        });
        timer.wait_until(early_renewal.unwrap_or(due)).await;
        if !timer.jump().is_zero() {
            continue;
        }
        let mut renewed = request_and_save_certificate(settings, &settings.addresses, signer).await;
        address_retry = address_delays.next();
        if let Some(error) =
            renewed.as_ref().err().and_then(|error| error.downcast_ref::<RequestError>())
        {
            if let RequestError::Denied(why) = error {
                // Log the denial only at debug level, because it is expected on a machine that also
                // runs `skiff server`. The API never issues a certificate for a master's address.
                tracing::debug!(
                    why,
                    "the request to add the node's addresses to the serving certificate was \
                     denied"
                );
                address_retry = None;
            } else {
                tracing::warn!(
                    %error,
                    "cannot add the node's addresses to the serving certificate, will try again"
                );
            }
            if early_renewal.is_some() {
                continue;
            }
            renewed = request_and_save_certificate(settings, &[], signer).await;
        }
        let renewed = renewed.and_then(|identity| {
            certificate.replace(&identity.certificate_pem, &identity.key_pem)?;
            Ok(identity)
        });
        match renewed {
            Ok(new) => identity = new,
            Err(error) => {
                SERVER_RENEW_ERRORS.add(&[], 1);
                let warning = format!(
                    "cannot renew the serving certificate, which `kubectl logs` and \
                     `kubectl exec` need; the node will try again: {error:#}"
                );
                skiff_client::machine_problems::warn("CertificateRenewalFailed", warning);
            }
        }
        // If this node's clock differs from the signer's clock, even a new certificate can be due
        // for renewal. Wait before the next attempt.
        let now = skiff_util::clock::now();
        if identity.next_renewal_time(now) <= now {
            timer.wait_until(later(now, renewal_delays.next().unwrap_or_default())).await;
        }
    }
}

/// Returns whether the certificate is valid for all of these IP addresses.
fn certificate_has_addresses(certificate_pem: &str, addresses: &[IpAddr]) -> bool {
    tls::ip_addresses_in_certificate(certificate_pem).is_some_and(|in_certificate| {
        addresses.iter().all(|address| in_certificate.contains(address))
    })
}

async fn request_and_save_certificate(
    settings: &Settings,
    addresses: &[IpAddr],
    signer: &CertificateSigner,
) -> anyhow::Result<Identity> {
    let (certificate_pem, key_pem) = match signer {
        CertificateSigner::OwnMaster(issue) => issue(&settings.addresses)?,
        CertificateSigner::Api(client) => {
            let issued = obtain_serving_certificate(client, &settings.node_name, addresses).await?;
            (issued.certificate_pem, issued.key_pem)
        }
    };
    let identity = Identity { ca_pem: settings.ca_pem.clone(), certificate_pem, key_pem };
    if let Err(error) = identity.save(&serving_certificate_dir(settings)) {
        tracing::warn!(
            error = error.to_string(),
            "cannot save the serving certificate; the agent will request a new certificate at \
             its next start"
        );
    }
    Ok(identity)
}

fn serving_certificate_dir(settings: &Settings) -> PathBuf {
    settings.data_dir.join("agent").join("serving")
}
