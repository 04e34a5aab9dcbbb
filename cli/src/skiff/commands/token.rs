//! `skiff token`: creates, lists and deletes join tokens.

use std::path::Path;

use anyhow::{bail, ensure};
use k8s_openapi::api::core::v1::Secret;
use kube::{Client, ResourceExt as _};
use skiff_apiserver::join::{self, JoinToken, Purpose};
use skiff_apiserver::pki::revocation::{Revocations, Target};
use skiff_client::Api;
use skiff_lifecycle::access::{Action, Revocation, TOKEN_PREFIX};
use skiff_lifecycle::advertised;

use crate::skiff::args::{TokenArgs, TokenCommand};
use crate::skiff::{access, revocations};

/// Runs a subcommand of `skiff token` through the master's API.
pub(crate) async fn run(args: TokenArgs) -> anyhow::Result<()> {
    let dir = &args.master.data_dir;
    let client = access::admin_client(dir)?;
    match args.command {
        TokenCommand::Create { secret, ttl, master } => {
            let purpose = if master { Purpose::Master } else { Purpose::Node };
            let pin = access::ca_certificate_hash(dir)?;
            let token = match secret {
                None => join::create_token(&client, &pin, purpose, ttl).await?,
                Some((id, secret)) => {
                    let token = JoinToken { ca_pin: pin, id, secret };
                    let target = Target::token(&format!("{}.{}", token.id, token.secret), "");
                    ensure!(
                        !Revocations::fetch(&client).await?.contains(&target),
                        "the token {} has been revoked for good; choose another secret",
                        token.id
                    );
                    let existing = find_token_secret(&client, &token.id).await?;
                    if let Some(existing) =
                        existing.filter(|old| invalidates_existing_token(&token, purpose, old))
                    {
                        revoke_token(dir, &client, &existing).await?;
                    }
                    join::save_token(&client, &token, purpose, ttl).await?;
                    token
                }
            };
            let id = token.id.clone();
            let token = token.to_string();
            // Only the token goes to stdout, where scripts read it. The whole join command goes to
            // stderr, for people.
            println!("{token}");
            let role = if master { "masters" } else { "nodes" };
            eprintln!(
                "skiff: created token {id}, with which {role} join the cluster in {}",
                dir.display()
            );
            let risk = if master { "take over the cluster" } else { "add a node" };
            eprintln!(
                "skiff: anybody who has this token can {risk}; after use, run \
                 `skiff token delete {id}`"
            );
            let command = advertised::join_command(&client, purpose, &token).await;
            eprintln!(
                "\nRun as root on the new machine (with `install` after `skiff` to start it at every boot):\n\n  {command}"
            );
        }
        TokenCommand::List => {
            println!("{:<10} EXPIRES", "ID");
            for token in join::list_tokens(&client).await? {
                println!(
                    "{:<10} {}",
                    token.id,
                    token.expires.map_or("never".to_owned(), |time| time.to_string())
                );
            }
        }
        TokenCommand::Delete { id } => {
            let Some(existing) = find_token_secret(&client, &id).await? else {
                bail!("there is no token {id}; `skiff token list` shows the existing tokens");
            };
            revoke_token(dir, &client, &existing).await?;
            eprintln!("skiff: deleted token {id} of the cluster in {}", dir.display());
        }
    }
    Ok(())
}

/// Reads the Secret that stores a join token. `token` is either the token's id or the whole token.
async fn find_token_secret(client: &Client, token: &str) -> kube::Result<Option<Secret>> {
    let secrets = Api::<Secret>::namespaced(client.clone(), "kube-system");
    secrets.get_opt(&format!("{TOKEN_PREFIX}{}", join::id_of(token))).await
}

/// Deletes a token, and records the revocation so that restoring a backup does not bring the token
/// back.
pub(super) async fn revoke_token(
    dir: &Path,
    client: &Client,
    secret: &Secret,
) -> anyhow::Result<()> {
    let name = secret.name_any();
    let id = name.strip_prefix(TOKEN_PREFIX).unwrap_or(&name);
    let revocation = Revocation::new(Action::DeleteToken, id, secret.uid());
    revocations::record_revocation(dir, client, revocation).await?;
    join::delete_token(client, id).await?;
    Ok(())
}

/// A new join token replaces an `existing` token with the same id. Returns true if the existing
/// token then no longer works as before. That is the case if the secret changes, or if a token for
/// masters becomes a token for nodes.
fn invalidates_existing_token(token: &JoinToken, purpose: Purpose, existing: &Secret) -> bool {
    let field = |key: &str| existing.data.as_ref()?.get(key);
    let has_same_secret = field("token-secret").is_some_and(|old| old.0 == token.secret.as_bytes());
    let loses_groups = purpose == Purpose::Node && field("auth-extra-groups").is_some();
    !has_same_secret || loses_groups
}

/// Rewords a failed connection to the master as a helpful message. If the command has already added
/// context to the error, the error is returned unchanged.
pub(crate) fn explain_connection_error(error: anyhow::Error) -> anyhow::Error {
    match error.chain().next().and_then(|outermost| outermost.downcast_ref()) {
        Some(kube::Error::Service(_)) => anyhow::anyhow!(
            "cannot connect to the master: {}; start it, or read its log to see whether it \
             needs a repair",
            error.root_cause()
        ),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_connection_is_explained_once() {
        let failed = || anyhow::Error::from(kube::Error::Service("refused".into()));
        let message = explain_connection_error(failed()).to_string();
        assert!(
            message.starts_with("cannot connect to the master: refused; start it"),
            "{message}"
        );
        assert_eq!(
            explain_connection_error(failed().context("cannot join")).to_string(),
            "cannot join"
        );
    }
}
