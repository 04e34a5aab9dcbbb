//! Implements `skiff restore --new-keys`, which gives the restored cluster a new CA and new keys.
//!
//! The cluster keeps its id, and the nodes keep their names. A node that gets a token for another CA
//! requests a new certificate, and keeps its pods and volumes. So each node needs only a new join
//! token, which the restore writes into the store and prints.

mod changes;
mod objects;
mod rejoin;
#[cfg(test)]
mod tests;
mod workloads;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::Value;
use skiff_api::meta;
use skiff_api::untyped::Place as _;
use skiff_apiserver::join::{self, JoinToken, Purpose};
use skiff_apiserver::object_keys;
use skiff_apiserver::pki::{self, NewKeys};
use skiff_apiserver::recovery::{RecoveryKey, retired};
use skiff_store::{Key, Snapshot, StoreError, Write};
use skiff_util::advice::quote;

use super::source::RestoreSource;
use crate::access::Plan;
use crate::disk::keys::ClusterKeys;
use crate::disk::{self, recovery_key};
use crate::join::DEFAULT_PORT;
use crate::survey::is_local_address;
use changes::Changes;
pub use rejoin::LabLayout;

/// The new keys and join tokens of a restore.
pub(super) struct KeyReplacement {
    pub(super) keys: ClusterKeys,
    ca_pem: String,
    node_token: NewToken,
    master_token: NewToken,
    /// The store keys of the Secrets that cannot be decrypted.
    lost_secrets: Vec<Key>,
}

/// What the restore has learned from the backup's objects, for its messages.
#[derive(Default)]
pub(super) struct Findings {
    /// The data directories of the other nodes.
    node_dirs: BTreeSet<PathBuf>,
    /// The store keys of the workloads that use the Kubernetes API.
    api_clients: Vec<String>,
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

    /// Returns the writes that adapt the backup's data `saved` to the new keys. They include the
    /// writes of `access_plan`. A token for masters gives full control, so it is stored only if
    /// other masters need it.
    pub(super) fn plan_writes(
        &self,
        saved: &Snapshot,
        access_plan: &Plan,
        own_node: Option<&str>,
        has_other_masters: bool,
    ) -> Result<(Vec<Write>, Findings), StoreError> {
        let mut join_tokens = vec![self.node_token.secret.clone()];
        join_tokens.extend(has_other_masters.then(|| self.master_token.secret.clone()));
        let mut changes = Changes::new(saved, access_plan.changes().clone());
        if !self.lost_secrets.is_empty() {
            objects::release_dependents_of_secrets(&mut changes);
        }
        objects::adapt_to_ca(&mut changes, &self.ca_pem, &join_tokens);

        let api_clients = workloads::find_api_clients(&changes);
        let findings = Findings {
            node_dirs: rejoin::find_node_dirs(&changes, own_node),
            api_clients: api_clients.iter().map(|(key, _)| key.clone()).collect(),
        };
        if self.can_restart_pods() {
            workloads::restart(&mut changes, api_clients);
        }
        Ok((changes.into_writes()?, findings))
    }

    /// If a user's Secret is lost, a running pod may have the last copy of a password, and a new pod
    /// may be unable to start.
    fn can_restart_pods(&self) -> bool {
        self.lost_secrets.iter().all(|key| objects::is_generated_by_skiff(key))
    }

    /// Returns the lines that tell the user what the new keys have cost.
    pub(super) fn report_losses(
        &self,
        source: &RestoreSource,
        findings: &Findings,
        data_dir: &Path,
    ) -> Vec<String> {
        let mut lines = match source.keys {
            Some(_) => vec![
                "the Secrets are kept, and are encrypted with a new key; if the old keys were \
                 stolen, change the passwords and keys in these Secrets"
                    .to_owned(),
            ],
            None => self.report_lost_secrets(),
        };
        lines.extend(self.report_api_clients(findings));
        let flag = format!("--data-dir {}", quote(data_dir));
        lines.push(format!(
            "the cluster has a new CA and new keys, so all old kubeconfigs and tokens are invalid. \
             Once the master runs, `skiff kubeconfig {flag}` writes a new kubeconfig, and `skiff \
             user add NAME {flag}` writes one for an account"
        ));
        lines.push(
            "all pods get a new token and the new CA, but a program that has read the old CA needs a \
             restart; browsers that trust Skiff's ingress CA need its new certificate"
                .to_owned(),
        );
        lines.push(
            "the next backup creates a new recovery key; earlier backups still need the old keys"
                .to_owned(),
        );
        lines
    }

    fn report_api_clients(&self, findings: &Findings) -> Vec<String> {
        let mut lines = Vec::new();
        for key in &findings.api_clients {
            let Some(workload) = workloads::skiffctl_arguments(key) else { continue };
            lines.push(match self.can_restart_pods() {
                true => format!("  {workload}"),
                false => format!("  `skiffctl rollout restart {workload}`"),
            });
        }
        let heading = match self.can_restart_pods() {
            true => "these workloads use the Kubernetes API, so they restart to read the new CA:",
            false => {
                "these workloads use the Kubernetes API, and must read the new CA; restart them \
                 once their Secrets exist again:"
            }
        };
        if !lines.is_empty() {
            lines.insert(0, heading.to_owned());
        }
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
    pub(super) fn report_how_to_rejoin(
        &self,
        server: &str,
        findings: &Findings,
        has_other_masters: bool,
    ) -> Vec<String> {
        let url = format!("https://{server}");
        let master_token = has_other_masters.then_some(&self.master_token.token);
        rejoin::report_for_machines(&url, &self.node_token.token, &findings.node_dirs, master_token)
    }

    /// Returns the lines that tell how the other machines of `lab` join the restored master.
    pub(super) fn report_how_to_restart_lab(&self, lab: &LabLayout) -> Vec<String> {
        rejoin::report_for_lab(lab, &self.master_token.token)
    }
}

impl NewToken {
    fn generate(ca_pin: &str, purpose: Purpose) -> anyhow::Result<Self> {
        let (token, secret) = join::generate_token(ca_pin, purpose);
        let mut secret = serde_json::to_value(secret)?;
        secret.put(&["metadata", "uid"], uuid::Uuid::new_v4().to_string());
        secret.put(&["metadata", "creationTimestamp"], meta::rfc3339(skiff_util::clock::now()));
        Ok(Self { token, secret })
    }
}

/// Makes the master forget its recovery key, and keeps the user from setting that key or the
/// backup's key again. Returns all retired keys that this master knows.
pub(super) fn retire_recovery_keys(
    source: &RestoreSource,
    data_dir: &Path,
) -> anyhow::Result<retired::Ids> {
    let of_backup = skiff_store::recovery_key_id(source.backup.objects())?;
    let of_master = RecoveryKey::of_master(data_dir).ok().flatten().map(|key| key.id());
    let ids = retired::Ids::from_iter([of_backup, of_master].into_iter().flatten());
    let all_ids = retired::add(data_dir, &ids).and_then(|()| retired::read(data_dir));
    let all_ids = all_ids.with_context(|| {
        format!("cannot update the list of retired recovery keys in {}", data_dir.display())
    })?;
    recovery_key::forget(data_dir)?;
    Ok(all_ids)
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
