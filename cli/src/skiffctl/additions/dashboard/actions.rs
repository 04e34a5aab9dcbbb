//! Some buttons of the dashboard need code that runs in `skiffctl` and not in the API server, for
//! example to compute a patch. The web page requests such work with `POST /skiffctl` and an
//! [`Action`]. This module does the work.
//!
//! The actions run the code of `apply`, `edit`, `rollout undo` and `port-forward`. So the page
//! accepts the same manifests and writes the same patches as the command line.

use anyhow::{Context, bail};
use serde::Deserialize;
use serde_json::{Value, json};

use super::ports::ForwardedPorts;
use super::{FIELD_MANAGER, save};
use crate::skiffctl::advanced::apply::{self, ApplyArgs};
use crate::skiffctl::args::{DryRun, WriteObjectArgs};
use crate::skiffctl::deploy::rollout;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::manifest::Manifest;
use crate::skiffctl::shared::target::{self, FoundObject};
use crate::skiffctl::shared::{errors, manifest, request};

/// The maximum size of a manifest for a client-side apply. Such an apply stores a copy of the
/// manifest in an annotation. All annotations of an object together are limited to 256 KiB.
const MAX_CLIENT_SIDE_APPLY_BYTES: usize = 128 << 10;

/// An action that the dashboard's page requests from `skiffctl`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
enum Action {
    /// Applies the manifests in `text`. `namespace` is the default for manifests that specify no
    /// namespace.
    Apply { text: String, namespace: String, dry_run: bool },
    /// Saves an edited object, by writing the differences between `original` and `text`.
    Save { original: String, text: String, overwrite: bool },
    /// Rolls a workload back to `revision`. The revision 0 means the previous revision.
    Undo { object: Value, revision: i64 },
    /// Forwards a local port to an entry of a Service's `spec.ports`.
    Open { namespace: String, name: String, port: Value },
    /// Asks for the name of the dashboard's cluster.
    Name,
}

/// Runs a command that the dashboard's web page has sent, such as applying manifests. `body` is an
/// [`Action`] as JSON. Returns the result as JSON for the browser.
pub(super) async fn run_dashboard_command(
    base_session: &Session,
    ports: &ForwardedPorts,
    cluster: &Value,
    body: &[u8],
) -> anyhow::Result<Value> {
    let action = serde_json::from_slice(body).context(
        "this skiffctl does not understand the dashboard's request; use a skiffctl of the \
         same version as the server",
    )?;
    match action {
        Action::Apply { text, namespace, dry_run } => {
            let dry_run = if dry_run { DryRun::Server } else { DryRun::None };
            apply_manifests(&base_session.new_session_with_same_client(&namespace, dry_run), &text)
                .await
        }
        Action::Save { original, text, overwrite } => {
            let session = base_session.new_session_with_same_client("", DryRun::None);
            let original =
                resolve_kind_and_namespace(&session, skiff_yaml::read(&original)?).await?;
            let saved = save::save_edited_object(&session, &original, &text, overwrite).await;
            saved.map_err(|error| match manifest::parse_with_origins(&text).as_deref() {
                Ok([edited]) => edited.origin.add_manifest_hint_to_error(error),
                _ => error,
            })
        }
        Action::Undo { object, revision } => {
            let session = base_session.new_session_with_same_client("", DryRun::None);
            let mut found = resolve_kind_and_namespace(&session, object).await?;
            found.object = session.get(&found.path()).await?;
            let write = WriteObjectArgs {
                field_manager: Some(FIELD_MANAGER.into()),
                ..WriteObjectArgs::default()
            };
            let (_, done) = rollout::roll_back_workload(&session, &found, &write, revision).await?;
            Ok(json!({"message": format!("{} {done}", found.type_and_name())}))
        }
        Action::Open { namespace, name, port } => {
            let number = u16::deserialize(&port["port"])?;
            let address = ports
                .ensure_forwarded(
                    base_session.new_session_with_same_client(&namespace, DryRun::None),
                    name,
                    number,
                )
                .await?;
            Ok(json!({"address": format!("{}{address}", crate::ports::guess_url_scheme(&port))}))
        }
        Action::Name => Ok(cluster.clone()),
    }
}

/// Applies each object in `text`, and returns a list with the result for each object. A failure
/// does not stop the remaining objects.
async fn apply_manifests(session: &Session, text: &str) -> anyhow::Result<Value> {
    let objects = manifest::parse_with_origins(&skiff_yaml::decode(text.as_bytes())?);
    let objects = objects.context("Nothing was applied")?;
    if objects.is_empty() {
        bail!("The text has no objects. Paste a manifest with apiVersion, kind and metadata.");
    }
    session.kinds().await?;
    let mut results = Vec::new();
    for manifest in objects {
        let object = &manifest.object;
        let api_version = object["apiVersion"].clone();
        let kind = object["kind"].clone();
        let desired_metadata = object["metadata"].clone();
        let (done, error, metadata) = match apply_manifest(session, manifest).await {
            Ok((done, live)) => (Some(done), None, live["metadata"].clone()),
            Err(error) => {
                (None, Some(errors::format_without_error_prefix(&error)), desired_metadata)
            }
        };
        let mut warnings = session.take_warnings();
        if done.is_some() && metadata["deletionTimestamp"].is_string() {
            warnings.insert("This object is being deleted; apply it again when it is gone.".into());
        }
        results.push(json!({
            "apiVersion": api_version, "kind": kind,
            "namespace": metadata["namespace"], "name": metadata["name"],
            "done": done, "error": error, "warnings": warnings,
        }));
    }
    Ok(results.into())
}

/// Applies one manifest. Returns a word for the outcome, such as `created`, and the resulting
/// object.
async fn apply_manifest(
    session: &Session,
    manifest: Manifest,
) -> anyhow::Result<(&'static str, Value)> {
    manifest.kind(session, false).await?;
    apply_object(session, manifest.object)
        .await
        .map_err(|error| manifest.origin.add_manifest_hint_to_error(error))
}

async fn apply_object(session: &Session, object: Value) -> anyhow::Result<(&'static str, Value)> {
    let found = resolve_kind_and_namespace(session, object).await?;
    let on_server = apply::encode_json_like_go(&found.object)?.len() > MAX_CLIENT_SIDE_APPLY_BYTES
        || session.get(&found.path()).await.is_ok_and(|live| was_applied_on_server(&live));
    let args = if on_server {
        ApplyArgs::forced_server_side(FIELD_MANAGER)
    } else {
        ApplyArgs::with_default_flags()
    };
    apply::apply_object(session, &args, &found.kind, &found.namespace, found.object).await
}

/// Whether the dashboard has written this object with server-side apply before. If so, only the
/// server knows the previous manifest. Only the server can then remove the fields that a new
/// manifest leaves out.
fn was_applied_on_server(live: &Value) -> bool {
    let mut entries = live["metadata"]["managedFields"].as_array().into_iter().flatten();
    entries.any(|entry| entry["manager"] == FIELD_MANAGER && entry["operation"] == "Apply")
}

/// Checks that a manifest has a valid name and namespace. Then finds its resource type, and the
/// namespace in which the object belongs.
async fn resolve_kind_and_namespace(
    session: &Session,
    mut object: Value,
) -> anyhow::Result<FoundObject> {
    manifest::check_name_and_namespace(&mut object, &session.namespace)?;
    let kind = session.kind_of(&object, false).await?;
    let name = object["metadata"]["name"].as_str();
    request::check_name(name.context("metadata.name is missing")?)?;
    let namespace = target::namespace_of(session, &kind, &object)?;
    Ok(FoundObject { kind, namespace, object })
}
