//! Reads the TLS certificates of a master or node from its data directory, and returns their expiry
//! times.

use std::path::Path;

use jiff::Timestamp;
use serde::Serialize;
use serde_json::Value;
use skiff_api::table::human_duration;
use skiff_apiserver::pki;

/// The names of a master's certificates. Each is stored as `pki/NAME.crt`.
const MASTER_CERTIFICATES: [&str; 5] = ["ca", "apiserver", "apiserver-agent", "peer", "admin"];

/// The names of a node's certificates, each with the directory below `agent/` that contains it.
const NODE_CERTIFICATES: [(&str, &str); 2] = [("node", "pki"), ("node-serving", "serving")];

/// The name and the validity period of one of this machine's certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Certificate {
    pub(super) name: &'static str,
    pub(super) issued: Timestamp,
    pub(super) expires: Timestamp,
}

impl Certificate {
    /// Whether the certificate has not expired at the time `now`.
    pub(super) fn is_valid(&self, now: Timestamp) -> bool {
        now < self.expires
    }
}

/// Reads the certificates in a data directory. Missing and unreadable certificates are left out,
/// because a machine may be a master, a node, or both.
pub(super) fn read_certificates(data_dir: &Path) -> Vec<Certificate> {
    let masters = MASTER_CERTIFICATES.into_iter().map(|name| {
        let file = pki::dir(data_dir).join(format!("{name}.crt"));
        (name, std::fs::read_to_string(file).ok())
    });
    // A node that has become a master neither uses nor renews its client certificate.
    let is_joined_master = skiff_lifecycle::disk::has_joined(data_dir);
    let nodes =
        NODE_CERTIFICATES.into_iter().filter(|(name, _)| !(is_joined_master && *name == "node"));
    let nodes = nodes.map(|(name, dir)| {
        let file = data_dir.join("agent").join(dir).join("identity.json");
        let identity: Value =
            serde_json::from_slice(&std::fs::read(file).unwrap_or_default()).unwrap_or_default();
        (name, identity["certificatePem"].as_str().map(str::to_owned))
    });
    let certificates = masters.chain(nodes).filter_map(|(name, pem)| {
        let pem = pem?;
        let (issued, _) = pki::ca::lifetime(&pem).ok()?;
        let (_, expires) = pki::ca::lifetime(pki::ca::newest(&pem)).ok()?;
        Some(Certificate { name, issued, expires })
    });
    certificates.collect()
}

/// Formats the time between two timestamps, such as `364d`.
pub(super) fn format_time_between(from: Timestamp, to: Timestamp) -> String {
    human_duration(to.duration_since(from).as_secs().max(0))
}
