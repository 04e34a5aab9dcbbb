//! Some buttons of the dashboard need code that runs in `skiffctl` and not in the API server, for
//! example to compute a patch. The web page requests such work with `POST /skiffctl` and an
//! [`Action`]. This module does the work.
//!
//! The actions run the code of `apply`, `edit`, `rollout undo` and `port-forward`. So the page
//! accepts the same manifests and writes the same patches as the command line.

use anyhow::{Context, bail};
use serde::Deserialize;
use serde_json::{Value, json};

use super::manifests::{apply_manifests, resolve_kind_and_namespace};
use super::ports::ForwardedPorts;
use super::{FIELD_MANAGER, save};
use crate::skiffctl::args::{DryRun, WriteObjectArgs};
use crate::skiffctl::deploy::rollout;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::manifest;
use crate::skiffctl::shared::overwrite::Overwrites;

/// An action that the dashboard's page requests from `skiffctl`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
enum Action {
    /// Applies the manifests in `text`. `namespace` is the default for manifests that specify no
    /// namespace.
    Apply { text: String, namespace: String, dry_run: bool },
    /// Saves an edited object, by writing the differences between `original` and `text`.
    /// `accepted` is what the page has shown to the user, and the user has agreed to overwrite.
    Save { original: String, text: String, accepted: Option<Overwrites> },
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
    let action = serde_json::from_slice(body)
        .context("skiffctl does not understand the dashboard's request; reload the page")?;
    match action {
        Action::Apply { text, namespace, dry_run } => {
            let mode = if dry_run { DryRun::Server } else { DryRun::None };
            let session = base_session.new_session_with_same_client(&namespace, mode);
            apply_manifests(&session, &text, dry_run).await
        }
        Action::Save { original, text, accepted } => {
            let session = base_session.new_session_with_same_client("", DryRun::None);
            let original =
                resolve_kind_and_namespace(&session, skiff_text::yaml::read(&original)?).await?;
            let accepted = accepted.unwrap_or_default();
            let saved = save::save_edited_object(&session, &original, &text, &accepted).await;
            saved.map_err(|error| match manifest::parse_with_origins(&text).as_deref() {
                Ok([edited]) => edited.origin.add_manifest_hint_to_error(error),
                _ => error,
            })
        }
        Action::Undo { object, revision } => {
            let session = base_session.new_session_with_same_client("", DryRun::None);
            let mut found = resolve_kind_and_namespace(&session, object).await?;
            found.object = session.get(&found.path()).await?;
            if found.object.pointer("/spec/paused") == Some(&Value::Bool(true)) {
                bail!(
                    "{} is paused, so it cannot be rolled back. Press Resume first.",
                    found.name()
                );
            }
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
