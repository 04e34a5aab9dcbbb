//! Implements `ingress ca`, which prints the certificate of the ingress CA and explains how to
//! trust it.

use std::pin::pin;
use std::time::Duration;

use anyhow::Context as _;
use futures::{AsyncBufReadExt as _, TryStreamExt as _};
use http::Method;
use serde_json::{Value, json};
use skiff_api::gateway::authority::{NAME, PUBLIC_NAMESPACE};
use skiff_api::meta;

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors::is_not_found;

/// The maximum time to wait for the controller to create the ingress CA.
const CA_TIMEOUT: Duration = Duration::from_secs(30);

const TRUST_INSTRUCTIONS: &str = "Save this CA with `skiffctl ingress ca > skiff-ingress.crt`, and trust it:
  curl            curl --cacert skiff-ingress.crt https://HOST
  Debian, Ubuntu  sudo cp skiff-ingress.crt /usr/local/share/ca-certificates/ && sudo update-ca-certificates
  Fedora, Arch    sudo trust anchor skiff-ingress.crt
  macOS           sudo security add-trusted-cert -d -p ssl -k /Library/Keychains/System.keychain skiff-ingress.crt
  Windows         certutil -user -addstore Root skiff-ingress.crt
  Firefox, and Chrome on Linux: import it as an authority in the browser's certificate settings
Warning: outside accounts, Skiff's own CA signs the host of any Ingress, so users there could pose as any site to a client that trusts it. To limit the names, see docs/reference/gateway.md#your-own-ca.";

pub(super) async fn print_ca_certificate(session: &Session) -> anyhow::Result<()> {
    let pem = tokio::time::timeout(CA_TIMEOUT, wait_for_ca_certificate(session))
        .await
        .unwrap_or(Ok(None))?;
    let pem = pem.with_context(|| {
        format!(
            "the masters have not published the CA; upgrade them if they are older than \
             skiffctl, or see `skiffctl events -n kube-system --for secret/{NAME}`"
        )
    })?;
    println!("{}", pem.trim_end());
    eprintln!("{TRUST_INSTRUCTIONS}");
    Ok(())
}

/// Returns the CA's certificate in PEM format, and waits for it if necessary. Returns `None` if the
/// watch ends first.
async fn wait_for_ca_certificate(session: &Session) -> anyhow::Result<Option<String>> {
    let config_maps_path = format!("/api/v1/namespaces/{PUBLIC_NAMESPACE}/configmaps");
    let path = format!("{config_maps_path}/{NAME}");
    let map = match session.get(&path).await {
        // The CA does not exist before the first Ingress is created. Create an empty ConfigMap,
        // which tells the controller to create the CA.
        Err(error) if is_not_found(&error) => {
            let empty =
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}});
            let created = session.request_json(Method::POST, &config_maps_path, Some(&empty)).await;
            // The creation may have failed because the controller created the ConfigMap first, so
            // read the ConfigMap again.
            let found = session.get(&path).await.or(created);
            found.context("the cluster has no ingress CA yet; create an Ingress first")?
        }
        found => found?,
    };
    let pem = |map: &Value| map["data"]["ca.crt"].as_str().map(str::to_owned);
    if let Some(pem) = pem(&map) {
        return Ok(Some(pem));
    }
    let watch_path = format!("{config_maps_path}?fieldSelector=metadata.name%3D{NAME}");
    let events =
        session.watch(&watch_path, meta::resource_version(&map), "application/json").await?;
    let mut lines = pin!(events.lines());
    while let Some(line) = lines.try_next().await? {
        if let Some(pem) = pem(&serde_json::from_str::<Value>(&line)?["object"]) {
            return Ok(Some(pem));
        }
    }
    Ok(None)
}
