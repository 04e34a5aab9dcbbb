//! Implements `mesh istio`, which installs or updates the CRDs of the Istio kinds that the mesh
//! supports.

use std::time::Duration;

use anyhow::{Context, bail};
use http::Method;
use serde_json::{Value, json};
use skiff_api::mesh::ISTIO_LABEL;
use skiff_api::untyped::{Place as _, text};
use skiff_api::{conditions, meta};
use skiff_gateway_control::mesh::istio::{companions, definitions, is_own};
use tokio::time::timeout;

use crate::skiffctl::advanced::wait;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::Kind;
use crate::skiffctl::shared::errors;

/// The maximum time to wait for a CRD to get the condition `Established`.
const ESTABLISHED_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn install_istio_crds(session: &Session) -> anyhow::Result<()> {
    let desired = definitions();
    let kind = Kind::built_in_for_object(&desired[0])?;
    // Read all CRDs first. If Skiff did not install one of them, the command then fails before its
    // first write.
    let mut revisions = Vec::new();
    for name in desired.iter().map(meta::name) {
        revisions.push(match session.get(&kind.object_path("", name)).await {
            Ok(crd) if is_own(&crd) => Some(crd["metadata"]["resourceVersion"].clone()),
            Ok(_) => bail!(
                "the CRD {name} belongs to an Istio installation, so nothing is changed. \
                 Skiff's mesh can take over such a CRD: if Istio is not running, add the label \
                 {}={} to a CRD to make the mesh use the objects of that CRD",
                ISTIO_LABEL.0,
                ISTIO_LABEL.1
            ),
            Err(error) if errors::is_not_found(&error) => None,
            Err(error) => return Err(error),
        });
    }
    for object in companions() {
        ensure_object_exists(session, &object).await?;
    }
    for (crd, revision) in desired.iter().zip(revisions) {
        let name = meta::name(crd);
        let done = if let Some(revision) = revision {
            let mut patch = crd.clone();
            patch.put(&["metadata", "resourceVersion"], json!(revision));
            let new = session
                .request_json(Method::PATCH, &kind.object_path("", name), Some(&patch))
                .await?;
            if new["metadata"]["resourceVersion"] == revision { "unchanged" } else { "configured" }
        } else {
            session.request_json(Method::POST, &kind.path(None), Some(crd)).await?;
            "created"
        };
        let served = timeout(
            ESTABLISHED_TIMEOUT,
            wait::watch_object_until(session, &kind, "", name, check_crd_established),
        );
        served.await.with_context(|| {
            format!(
                "the API server did not start to serve the CRD {name} in time; see \
                 `skiffctl describe crd {name}`"
            )
        })??;
        println!("customresourcedefinition.apiextensions.k8s.io/{name} {done}");
    }
    Ok(())
}

/// Creates a cluster-scoped object, unless it already exists, and prints the outcome.
async fn ensure_object_exists(session: &Session, object: &Value) -> anyhow::Result<()> {
    let path = session.kind_of(object).await?.path(None);
    let done = match session.request_json(Method::POST, &path, Some(object)).await {
        Ok(_) => "created",
        Err(error) if errors::is_conflict(&error) => "unchanged",
        Err(error) => return Err(error),
    };
    println!("{}/{} {done}", text(&object["kind"]).to_lowercase(), meta::name(object));
    Ok(())
}

/// Returns `Some` if the CRD is established, which ends the watch that waits for it.
fn check_crd_established(crd: Option<&Value>) -> Option<()> {
    conditions::is_true(conditions::of(&crd?["status"]), "Established").then_some(())
}
