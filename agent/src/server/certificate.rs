//! Obtains the server's certificate, and renews it.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use anyhow::Context as _;
use skiff_client::Delays;
use skiff_clock::{WallTimer, later};
use tokio_util::sync::CancellationToken;

use super::Settings;
use crate::join::{Identity, RequestError, obtain_serving};
use crate::metrics::operations::{SERVER_RENEW_ERRORS, SERVER_TTL};
use crate::tls::{self, ServingCertificate};

/// Retry delay for the first certificate.
const RETRY: Duration = Duration::from_secs(2);
/// Longest retry delay for renewals, which start months before the certificate expires.
const RENEWAL_RETRY: Duration = Duration::from_secs(600);
/// Longest pause between requests for missing addresses.
const LONGEST_ADDRESS_RETRY: Duration = Duration::from_secs(3600);

/// Makes a certificate for the node with these addresses, and its key, both as PEM.
pub type Issuer = Box<dyn Fn(&[IpAddr]) -> anyhow::Result<(String, String)> + Send + Sync>;

pub(super) enum Signer {
    Api(kube::Client),
    /// The master in this process. The API gives its address to nobody.
    OwnMaster(Issuer),
}

/// The stored certificate, or a new one, with retries until the server issues it;
/// `None` when cancelled.
pub(super) async fn first_certificate(
    settings: &Settings,
    signer: &Signer,
    cancel: &CancellationToken,
) -> anyhow::Result<Option<Identity>> {
    let dir = serving_dir(settings);
    let kept = Identity::load(&dir, &settings.node_name)
        .with_context(|| format!("serving certificate in {}", dir.display()))?;
    let now = skiff_clock::now();
    // A certificate of another CA is useless.
    let kept = kept.filter(|kept| kept.ca_pem == settings.ca_pem && kept.is_valid(now));
    if kept.is_some() {
        return Ok(kept);
    }
    loop {
        // Without addresses for now: the Node may not list them yet.
        match renew(settings, &[], signer).await {
            Ok(identity) => return Ok(Some(identity)),
            Err(error) => {
                tracing::warn!(error = format!("{error:#}"), "no serving certificate yet")
            }
        }
        tokio::select! {
            () = cancel.cancelled() => return Ok(None),
            () = tokio::time::sleep(RETRY) => {}
        }
    }
}

pub(super) async fn keep_fresh(
    settings: &Settings,
    signer: &Signer,
    certificate: &ServingCertificate,
    mut identity: Identity,
) {
    // Missing addresses are requested again, ever more rarely, unless the signer refuses them.
    let mut pauses = Delays::new(RETRY, LONGEST_ADDRESS_RETRY);
    let mut address_retry = Some(Duration::ZERO);
    let mut retries = Delays::new(RETRY, RENEWAL_RETRY);
    SERVER_RENEW_ERRORS.add(&[], 0);
    loop {
        SERVER_TTL.count_down(identity.end());
        let timer = WallTimer::start();
        let now = skiff_clock::now();
        let due = identity.due(now);
        let early = address_retry
            .map(|pause| later(now, pause))
            .filter(|at| *at < due && !covers(&identity.certificate_pem, &settings.addresses));
        timer.wait_until(early.unwrap_or(due)).await;
        if !timer.jump().is_zero() {
            continue;
        }
        let mut renewed = renew(settings, &settings.addresses, signer).await;
        address_retry = pauses.next();
        if let Some(error) =
            renewed.as_ref().err().and_then(|error| error.downcast_ref::<RequestError>())
        {
            if let RequestError::Denied(why) = error {
                // Usual beside `skiff server`, whose address no request gets.
                tracing::debug!(why, "the serving certificate gets no addresses");
                address_retry = None;
            } else {
                tracing::warn!(%error, "the serving certificate lacks addresses, will ask again");
            }
            if early.is_some() {
                continue;
            }
            renewed = renew(settings, &[], signer).await;
        }
        let renewed = renewed.and_then(|identity| {
            certificate.replace(&identity.certificate_pem, &identity.key_pem)?;
            Ok(identity)
        });
        match renewed {
            Ok(new) => identity = new,
            Err(error) => {
                SERVER_RENEW_ERRORS.add(&[], 1);
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot renew the serving certificate"
                );
            }
        }
        // If the clocks differ, even a new certificate is due.
        let now = skiff_clock::now();
        if identity.due(now) <= now {
            timer.wait_until(later(now, retries.next().unwrap_or_default())).await;
        }
    }
}

/// Whether a certificate contains all of these addresses.
fn covers(certificate_pem: &str, addresses: &[IpAddr]) -> bool {
    tls::addresses(certificate_pem)
        .is_some_and(|named| addresses.iter().all(|address| named.contains(address)))
}

async fn renew(
    settings: &Settings,
    addresses: &[IpAddr],
    signer: &Signer,
) -> anyhow::Result<Identity> {
    let (certificate_pem, key_pem) = match signer {
        Signer::OwnMaster(issue) => issue(&settings.addresses)?,
        Signer::Api(client) => {
            let issued = obtain_serving(client, &settings.node_name, addresses).await?;
            (issued.certificate_pem, issued.key_pem)
        }
    };
    let identity = Identity { ca_pem: settings.ca_pem.clone(), certificate_pem, key_pem };
    if let Err(error) = identity.save(&serving_dir(settings)) {
        tracing::warn!(
            error = error.to_string(),
            "serving certificate not saved; the next start requests another"
        );
    }
    Ok(identity)
}

fn serving_dir(settings: &Settings) -> PathBuf {
    settings.data_dir.join("agent").join("serving")
}
