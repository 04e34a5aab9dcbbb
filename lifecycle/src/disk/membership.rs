//! Stores the result of a master's join in `DATA/master.json`.
//!
//! With this file, later starts need neither a URL nor a token.

use std::path::Path;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use skiff_util::ip::Cidrs;

pub(crate) const FILE: &str = "master.json";

/// The member id of a cluster's first master. A master that is restored from a backup gets the same
/// id.
pub(crate) const FIRST_MEMBER_ID: u64 = 1;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Membership {
    /// The member id that the Raft group has assigned to this master.
    pub(crate) id: u64,
    pub(crate) cluster_cidr: Cidrs,
    pub(crate) service_cidr: Cidrs,
    /// The hash of the token that this master used to join. A stored file may lack it.
    pub(crate) token_hash: Option<String>,
    /// The URL of the master that this master contacted to join. It is needed until the store knows
    /// the members of its Raft group.
    pub(crate) url: Option<String>,
}

impl Membership {
    pub(crate) fn read(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let file = data_dir.join(FILE);
        let parsed =
            super::read_trimmed(&file)?.map(|text| serde_json::from_str(&text)).transpose();
        parsed.with_context(|| format!("cannot read {}", file.display()))
    }

    pub(crate) fn save(&self, data_dir: &Path) -> anyhow::Result<()> {
        super::write_atomically(&data_dir.join(FILE), &serde_json::to_vec_pretty(self)?)
    }
}

pub(crate) fn hash_token(token: &str) -> String {
    skiff_apiserver::pki::pin(token.trim().as_bytes())
}
