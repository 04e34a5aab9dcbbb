//! Saves revocations in two places.
//!
//! - Each revocation is a Secret in `kube-system`. That is how it reaches all masters and backups.
//! - Each master also keeps all revocations in a file in its data directory. A restore replaces the
//!   store, but not this file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::{Value, json};
use skiff_client::Api;

use super::{Revocation, Revocations, Target};
use crate::pki::files::{self, Access};
use crate::pki::{CertificateAuthority, PkiError, pin};

/// The namespace of the Secrets. Anybody who may write Secrets there can also create join tokens.
pub const NAMESPACE: &str = "kube-system";
/// The name of each Secret begins with this prefix.
pub const NAME_PREFIX: &str = "skiff-revoked-";
/// A cluster can also have a Secret that lists removed accounts and join tokens, one on each line.
/// This is its name. Skiff only reads that Secret.
pub const LIST_SECRET: &str = "skiff-revocations";
/// The key of the list in the data of [`LIST_SECRET`].
pub const LIST_KEY: &str = "revocations";
const SECRET_TYPE: &str = "skiff.dev/revocation";
const DATA_KEY: &str = "revocation";
/// A Secret is ignored if its time is further in the future than this. New credentials are dated
/// after the newest revocation, so a forged one must not be able to use up the remaining time.
const MAX_TIME_AHEAD: Duration = Duration::from_hours(1000 * 365 * 24);

/// Whether a Secret with this namespace and name stores revocations.
pub fn is_revocation_secret(namespace: &str, name: &str) -> bool {
    namespace == NAMESPACE && (name.starts_with(NAME_PREFIX) || name == LIST_SECRET)
}

impl Revocation {
    /// Stores this revocation in the cluster. The call is safe to repeat.
    pub async fn publish(&self, client: &Client) -> kube::Result<()> {
        // Unlike a create request, an apply request has the name in its URL. The API server needs
        // the name there to keep webhooks from blocking a revocation.
        let name = self.secret_name();
        let params = PatchParams::apply("skiff").force();
        secrets_api(client).patch(&name, &params, &Patch::Apply(self.to_secret())).await.map(drop)
    }

    /// The name of the Secret that stores this revocation.
    pub fn secret_name(&self) -> String {
        let text = json!(self).to_string();
        format!("{NAME_PREFIX}{}", &pin(text.as_bytes())[..32])
    }

    /// Returns the Secret that stores this revocation.
    pub fn to_secret(&self) -> Value {
        let text = json!(self).to_string();
        json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": self.secret_name(), "namespace": NAMESPACE},
            "type": SECRET_TYPE,
            "immutable": true,
            "data": {DATA_KEY: BASE64_STANDARD.encode(text)},
        })
    }

    /// Returns `None` unless `secret` stores a valid revocation.
    pub fn from_secret(secret: &Secret) -> Option<Self> {
        let data = secret.data.as_ref().filter(|_| secret.type_.as_deref() == Some(SECRET_TYPE))?;
        let revocation: Self = serde_json::from_slice(&data.get(DATA_KEY)?.0).ok()?;
        let latest_plausible = skiff_util::clock::later(skiff_util::clock::now(), MAX_TIME_AHEAD);
        (revocation.time < latest_plausible).then_some(revocation)
    }
}

impl Revocations {
    /// Reads the removed accounts and join tokens in [`LIST_SECRET`].
    pub fn from_list_secret(secret: &Secret) -> Self {
        let list = secret.data.as_ref().and_then(|data| data.get(LIST_KEY));
        let text = list.map(|list| String::from_utf8_lossy(&list.0)).unwrap_or_default();
        // A restore takes the time of a removal from the line itself.
        let removal = |line: &str| Revocation {
            time: Timestamp::UNIX_EPOCH,
            target: Target::Removal(line.to_owned()),
        };
        text.lines().map(removal).collect()
    }

    /// Reads the revocations that are stored in the cluster.
    pub async fn fetch(client: &Client) -> kube::Result<Self> {
        let of_type = ListParams::default().fields(&format!("type={SECRET_TYPE}"));
        let secrets = secrets_api(client).list(&of_type).await?;
        Ok(secrets.iter().filter_map(Revocation::from_secret).collect())
    }
}

fn secrets_api(client: &Client) -> Api<Secret> {
    Api::namespaced(client.clone(), NAMESPACE)
}

/// A file with one revocation on each line, as JSON.
pub struct RevocationFile(PathBuf);

impl RevocationFile {
    /// Returns the file in `dir` for the cluster of `ca`. The name contains the CA's hash, because a
    /// restore can put another cluster into the same directory.
    pub fn new(dir: &Path, ca: &CertificateAuthority) -> Self {
        Self(dir.join(format!("revoked-{}", &pin(ca.certificate())[..16])))
    }

    /// Reads the file. A missing file is an empty list.
    ///
    /// A damaged line does not stop a master, because the store normally has the same revocation.
    pub fn read(&self) -> Result<Revocations, PkiError> {
        let text = files::read_bytes(&self.0)?.unwrap_or_default();
        let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        let report_damage = |error: &serde_json::Error| {
            tracing::error!(%error, "{} has a damaged revocation", self.0.display());
        };
        let parse = |line| serde_json::from_slice(line).inspect_err(report_damage).ok();
        Ok(lines.filter_map::<Revocation, _>(parse).collect())
    }

    /// Adds `revocations` to the file, unless the file already has them.
    pub fn add(&self, revocations: &Revocations) -> Result<(), PkiError> {
        let observed = self.read()?;
        let desired = Revocations::from_iter(observed.iter().chain(revocations.iter()));
        if desired == observed {
            return Ok(());
        }
        let lines = desired.iter().map(|revocation| format!("{}\n", json!(revocation)));
        files::write(&self.0, String::from_iter(lines).as_bytes(), Access::Private)
    }
}
