//! `skiff token`: creates, lists and deletes join tokens.

use anyhow::bail;
use skiff_apiserver::join::{self, JoinToken, Purpose};
use skiff_lifecycle::advertised;

use crate::skiff::access;
use crate::skiff::args::{TokenArgs, TokenCommand};

/// Runs a token command through the API.
pub(crate) async fn run(args: TokenArgs) -> anyhow::Result<()> {
    let dir = &args.master.data_dir;
    let client = access::client(dir)?;
    match args.command {
        TokenCommand::Create { secret, ttl, master } => {
            let purpose = if master { Purpose::Master } else { Purpose::Node };
            let pin = access::ca_pin(dir)?;
            let token = match secret {
                None => join::create_token_for(&client, &pin, purpose, ttl).await?,
                Some((id, secret)) => {
                    let token = JoinToken { ca_pin: pin, id, secret };
                    join::save_token(&client, &token, purpose, ttl).await?;
                    token
                }
            };
            let (id, token) = (token.id.clone(), token.to_string());
            // Scripts read the token from stdout, people the whole command.
            println!("{token}");
            let role = if master { "masters" } else { "nodes" };
            eprintln!(
                "skiff: created token {id}, with which {role} join the cluster in {}",
                dir.display()
            );
            let prey = if master { "the cluster" } else { "any node" };
            eprintln!("skiff: it can take over {prey}; after use, run `skiff token delete {id}`");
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
                    token.expires.map_or("never".to_owned(), |at| at.to_string())
                );
            }
        }
        TokenCommand::Delete { id } => {
            if !join::delete_token(&client, &id).await? {
                bail!("there is no token {id}; `skiff token list` shows them");
            }
            eprintln!("skiff: deleted token {id} of the cluster in {}", dir.display());
        }
    }
    Ok(())
}

/// Words a client's failed connection for people, unless the command has done so.
pub(crate) fn explain(error: anyhow::Error) -> anyhow::Error {
    match error.chain().next().and_then(|outermost| outermost.downcast_ref()) {
        Some(kube::Error::Service(_)) => anyhow::anyhow!(
            "cannot connect to the master: {}; start it, or read its log, which names any repair",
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
        let said = explain(failed()).to_string();
        assert!(said.starts_with("cannot connect to the master: refused; start it"), "{said}");
        assert_eq!(explain(failed().context("cannot join")).to_string(), "cannot join");
    }
}
