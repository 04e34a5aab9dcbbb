//! A lab's list of revoked accounts, which outlasts its resets.

use std::io::{self, ErrorKind};
use std::path::Path;

use anyhow::Context;
use kube::{Client, ResourceExt as _};
use skiff_files::Access;
use skiff_lab::saved::REVOKED;

use super::account;
use crate::skiff::access;

/// Appends `UID USER revoked` or `UID USER removed` for each account, before it is deleted.
pub(super) async fn record(
    dir: &Path,
    client: &Client,
    users: &[String],
    how: &str,
) -> anyhow::Result<()> {
    if access::lab(dir)?.is_none() {
        return Ok(());
    }
    let (path, mut text) = (dir.join(REVOKED), read(dir)?);
    for user in users {
        let uid = account::get(client, user).await?.and_then(|account| account.uid());
        text += &format!("{} {user} {how}\n", uid.as_deref().unwrap_or("-"));
    }
    skiff_files::replace(&path, text.as_bytes(), Access::Private)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Ends the revoked accounts that a reset has brought back.
pub(crate) async fn repeat(dir: &Path, client: &Client) -> anyhow::Result<()> {
    let text = read(dir)?;
    for account in account::all(client).await? {
        let Some((_, since)) = account.uid().and_then(|uid| text.split_once(&uid)) else {
            continue;
        };
        let user = account.name_any();
        match since.contains(&format!(" {user} removed\n")) {
            true => account::remove(client, &user, false).await?,
            false => account::revoke(client, &user).await?,
        }
        let renew = match user.strip_suffix(super::ADMIN) {
            Some(name) => {
                format!("skiff kubeconfig --account {name} --data-dir {}", skiff_advice::quote(dir))
            }
            None => format!("skiff user add {user}"),
        };
        eprintln!("skiff: the access of {user} stays revoked; `{renew}` makes a new kubeconfig");
    }
    Ok(())
}

fn read(dir: &Path) -> io::Result<String> {
    match std::fs::read_to_string(dir.join(REVOKED)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        text => text,
    }
}
