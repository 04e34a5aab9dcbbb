//! Parses the flag `--store etcd://…`, with which a master keeps the cluster's state in etcd
//! instead of the data directory.

use std::path::Path;
use std::str::FromStr;

use anyhow::{Context, anyhow};
use skiff_store::EtcdTls;

use super::StoreArgs;

const DEFAULT_PORT: u16 = 2379;

/// The addresses of the members of an etcd cluster, each as `HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EtcdUrl(Vec<String>);

impl FromStr for EtcdUrl {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let wrong = || anyhow!("{text:?} is not etcd://HOST[:PORT][,HOST[:PORT]…]");
        let hosts = text.strip_prefix("etcd://").ok_or_else(wrong)?.trim_end_matches('/');
        let endpoints = hosts.split(',').map(parse_endpoint).collect::<Option<_>>();
        endpoints.map(Self).ok_or_else(wrong)
    }
}

/// Parses the address of one etcd member. Adds the default port if the address has none.
fn parse_endpoint(text: &str) -> Option<String> {
    // An IPv6 address contains colons, so look for the port only after its closing bracket.
    let after_host = match text.strip_prefix('[') {
        Some(rest) => rest.split_once(']')?.1,
        None => text.find(':').map_or("", |colon| &text[colon..]),
    };
    let host = &text[..text.len() - after_host.len()];
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._:[]".contains(c);
    if host.is_empty() || !host.chars().all(is_allowed) {
        return None;
    }
    let port = match after_host {
        "" => DEFAULT_PORT,
        port => port.strip_prefix(':')?.parse().ok()?,
    };
    Some(format!("{host}:{port}"))
}

/// Returns the endpoints of the external etcd and its TLS settings, or `None` if `--store` is not
/// given.
pub(crate) fn read_etcd_settings(
    args: &StoreArgs,
) -> anyhow::Result<Option<(Vec<String>, Option<EtcdTls>)>> {
    let Some(EtcdUrl(endpoints)) = &args.store else { return Ok(None) };
    let read = |path: &Path| {
        std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))
    };
    let tls = match (&args.etcd_cafile, &args.etcd_certfile, &args.etcd_keyfile) {
        (None, ..) => None,
        (Some(ca), Some(certificate), Some(key)) => {
            Some(EtcdTls { ca: read(ca)?, identity: Some((read(certificate)?, read(key)?)) })
        }
        (Some(ca), ..) => Some(EtcdTls { ca: read(ca)?, identity: None }),
    };
    Ok(Some((endpoints.clone(), tls)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls() {
        let cases: [(&str, &[&str]); 11] = [
            ("etcd://127.0.0.1:2379", &["127.0.0.1:2379"]),
            ("etcd://a.example,b:1/", &["a.example:2379", "b:1"]),
            ("etcd://[::1]:99,[fe80::1]", &["[::1]:99", "[fe80::1]:2379"]),
            ("etcd://", &[]),
            ("etcd://a,", &[]),
            ("etcd://a:port", &[]),
            ("etcd://a:70000", &[]),
            ("etcd://[::1", &[]),
            ("etcd://::1", &[]),
            ("etcd://user:word@a", &[]),
            ("http://a:2379", &[]),
        ];
        for (text, expected) in cases {
            let parsed = text.parse::<EtcdUrl>().map(|EtcdUrl(endpoints)| endpoints);
            assert_eq!(parsed.unwrap_or_default(), expected, "{text}");
        }
    }
}
