//! Implements `skiff restore --new-keys`, which gives the restored cluster a new CA and new keys.
//!
//! The cluster keeps its id, and the nodes keep their names. A node that gets a token for another CA
//! requests a new certificate, and keeps its pods and volumes. So each node needs only a new join
//! token, which the restore writes into the store and prints.

mod objects;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context;
use serde_json::Value;
use skiff_advice::quote;
use skiff_api::meta;
use skiff_api::untyped::Place as _;
use skiff_apiserver::join::{self, JoinToken, Purpose};
use skiff_apiserver::object_keys;
use skiff_apiserver::pki::{self, NewKeys};
use skiff_apiserver::recovery::RecoveryKey;
use skiff_store::{Key, Snapshot, StoreError, Write};

use super::source::RestoreSource;
use crate::disk::keys::ClusterKeys;
use crate::disk::{self, recovery_key};
use crate::join::DEFAULT_PORT;
use crate::survey::is_local_address;

/// The new keys and join tokens of a restore.
pub(super) struct KeyReplacement {
    pub(super) keys: ClusterKeys,
    ca_pem: String,
    node_token: NewToken,
    master_token: NewToken,
    /// The store keys of the Secrets that cannot be decrypted.
    lost_secrets: Vec<Key>,
}

struct NewToken {
    token: JoinToken,
    secret: Value,
}

impl KeyReplacement {
    /// Generates the keys and tokens in memory.
    pub(super) fn generate(source: &RestoreSource) -> anyhow::Result<Self> {
        let NewKeys { files, encryption_key } = NewKeys::generate()?;
        let keys = ClusterKeys { files, current: encryption_key, others: Vec::new() };
        let ca = keys.certificate_authority().context("cannot read the new CA")?;
        let ca_pin = pki::pin(ca.certificate());
        let lost_secrets = match source.keys {
            Some(_) => Vec::new(),
            None => skiff_store::encrypted_entry_names(source.backup.objects())?,
        };
        Ok(Self {
            keys,
            ca_pem: ca.certificate_pem().to_owned(),
            node_token: NewToken::generate(&ca_pin, Purpose::Node)?,
            master_token: NewToken::generate(&ca_pin, Purpose::Master)?,
            lost_secrets,
        })
    }

    /// Returns the writes that adapt the backup's data `saved` to the new keys. A token for masters
    /// gives full control, so it is stored only if other masters need it.
    pub(super) fn plan_writes(
        &self,
        saved: &Snapshot,
        has_other_masters: bool,
    ) -> Result<Vec<Write>, StoreError> {
        let mut join_tokens = vec![self.node_token.secret.clone()];
        join_tokens.extend(has_other_masters.then(|| self.master_token.secret.clone()));
        objects::plan_writes(saved, &self.ca_pem, &join_tokens, &self.lost_secrets)
    }

    /// Returns the lines that tell the user what the new keys have cost.
    pub(super) fn report_losses(&self, source: &RestoreSource, data_dir: &Path) -> Vec<String> {
        let mut lines = match source.keys {
            Some(_) => vec![
                "the Secrets are kept, and are encrypted with a new key; if the old keys were \
                 stolen, change the passwords and keys in these Secrets"
                    .to_owned(),
            ],
            None => self.report_lost_secrets(),
        };
        let flag = format!("--data-dir {}", quote(data_dir));
        lines.push(format!(
            "the cluster has a new CA and new keys, so all old kubeconfigs and tokens are invalid. \
             Once the master runs, `skiff kubeconfig {flag}` writes a new kubeconfig, and `skiff \
             user add NAME {flag}` writes one for an account"
        ));
        lines.push(
            "restart the pods that use the Kubernetes API, because they may still trust the old \
             CA; browsers that trust Skiff's ingress CA need its new certificate"
                .to_owned(),
        );
        lines.push(
            "the next backup creates a new recovery key; earlier backups still need the old keys"
                .to_owned(),
        );
        lines
    }

    fn report_lost_secrets(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let mut of_skiff = Vec::new();
        for key in &self.lost_secrets {
            let Some((_, _, namespace, name)) = object_keys::split(key) else { continue };
            match objects::is_generated_by_skiff(key) {
                true => of_skiff.push(format!("{namespace}/{name}")),
                false => lines.push(format!("  {namespace}/{name}")),
            }
        }
        let heading = match lines.is_empty() {
            true => "the backup's key is missing, but the backup contains none of your Secrets",
            false => {
                "these Secrets are not restored, because the backup's key is missing; create them \
                 again before you restart the pods that use them:"
            }
        };
        lines.insert(0, heading.to_owned());
        if !of_skiff.is_empty() {
            let names = of_skiff.join(", ");
            lines.push(format!("Skiff's own Secrets are lost too, and need no action: {names}"));
        }
        lines
    }

    /// Returns the lines that tell how the other machines join the master at `server`.
    ///
    /// The commands have no backticks, because they run on other machines. They would otherwise be
    /// completed with this machine's data directory.
    pub(super) fn report_how_to_rejoin(
        &self,
        server: &str,
        has_other_masters: bool,
    ) -> Vec<String> {
        let node_flags = format!("--server https://{server} --token {}", self.node_token.token);
        let mut lines = vec![
            "once this master runs, run this command as root on each other node, within a day. The \
             node keeps its name and its volumes:"
                .to_owned(),
            format!("  skiff install agent {node_flags}"),
            "if a node has no service, restart its agent with this --server and this --token, and \
             with its other flags as before"
                .to_owned(),
        ];
        if has_other_masters {
            let token = &self.master_token.token;
            lines.push("on each other master, run this command as root instead:".to_owned());
            lines.push(format!("  skiff member rejoin https://{server} --token {token}"));
        }
        lines.push(
            "a machine obeys the old keys until it has joined again; if a machine is gone for \
             good, bring its volumes to another node with `skiffctl volume move --from OLD --to \
             NEW`, and then delete its Node"
                .to_owned(),
        );
        lines
    }
}

impl NewToken {
    fn generate(ca_pin: &str, purpose: Purpose) -> anyhow::Result<Self> {
        let (token, secret) = join::generate_token(ca_pin, purpose);
        let mut secret = serde_json::to_value(secret)?;
        secret.put(&["metadata", "uid"], uuid::Uuid::new_v4().to_string());
        secret.put(&["metadata", "creationTimestamp"], meta::rfc3339(skiff_clock::now()));
        Ok(Self { token, secret })
    }
}

/// Makes the master forget its recovery key, and keeps the user from setting that key or the
/// backup's key again.
pub(super) fn retire_recovery_keys(source: &RestoreSource, data_dir: &Path) -> anyhow::Result<()> {
    let of_backup = skiff_store::recovery_key_id(source.backup.objects())?;
    let of_master = RecoveryKey::of_master(data_dir).ok().flatten().map(|key| key.id());
    for id in [of_backup, of_master].into_iter().flatten() {
        recovery_key::retire(data_dir, &id)?;
    }
    recovery_key::forget(data_dir)
}

/// Predicts the address at which the restored master will listen, as `HOST:PORT`. `last` is the
/// address of this master's last start.
pub(super) fn predict_address(
    source: &RestoreSource,
    last: Option<SocketAddr>,
    data_dir: &Path,
) -> String {
    let in_backup = source.cluster.as_ref().map_or(&[][..], |cluster| cluster.masters.as_slice());
    let of_this_machine = in_backup.iter().find(|address| is_local_address(address.ip()));
    if let Some(address) = last.or(of_this_machine.copied()) {
        return address.to_string();
    }
    let port = in_backup.first().map_or(DEFAULT_PORT, SocketAddr::port);
    match skiff_agent::address::own_in(disk::family(data_dir)) {
        Ok(ip) => SocketAddr::new(ip, port).to_string(),
        Err(_) => format!("HOST:{port}"),
    }
}
