//! `DATA/master.json`: the result of a join. A start with it needs neither URL nor token.

use std::path::Path;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use skiff_ip::Cidrs;

pub(crate) const FILE: &str = "master.json";

/// Id of a cluster's first master, and of a restored one.
pub(crate) const FIRST_MEMBER_ID: u64 = 1;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Membership {
    /// Id that the group has assigned.
    pub(crate) id: u64,
    pub(crate) cluster_cidr: Cidrs,
    pub(crate) service_cidr: Cidrs,
    /// Hash of the token of the join. Earlier releases kept none.
    pub(crate) token_hash: Option<String>,
    /// The master that has admitted this one, for the time until the store knows its group.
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
