//! Joins a master to an existing cluster.
//!
//! A master of that cluster gives the new master a member id, the cluster's keys and the address
//! ranges.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use kube::Client;
use skiff_apiserver::members::{JOIN_PATH, JoinAnswer, JoinRequest};
use skiff_apiserver::pki;
use tokio::time::timeout;

use crate::disk::membership::{Membership, hash_token};
use crate::disk::{self, RESTORING, former, keys, record, store_dir};

/// The default port of a master's API server.
pub(crate) const DEFAULT_PORT: u16 = 6443;

/// A rejected join request is repeated for this long, because the other master may still be
/// starting.
const RETRY_PERIOD: Duration = Duration::from_secs(10);
/// The pause between two attempts to send a join request.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The timeout for the response to a join request. It is longer than the other master's own request
/// timeout, because a master with a slow disk may need all of that time.
const JOIN_TIMEOUT: Duration = Duration::from_secs(70);

/// The error when a master could not join the cluster. It contains one message for each URL that
/// was tried.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct NotJoined(Vec<String>);

/// Whether this join token has already been used for a completed join of the master in `data_dir`.
/// A join is complete when the store has received data from the leader.
pub fn is_spent(data_dir: &Path, token: &str) -> bool {
    let used = Membership::read(data_dir).ok().flatten().and_then(|saved| saved.token_hash);
    used == Some(hash_token(token))
        && disk::has_store(data_dir)
        && !skiff_store::awaits_group(&store_dir(data_dir))
}

/// Splits a comma-separated list of URLs. A URL without a port gives two results: first the URL
/// itself, which means port 443, and then the URL with the default port of a master.
pub(crate) fn expand_url_list(list: &str) -> Vec<String> {
    let with_ports = |url: &str| {
        let parsed = url.parse::<http::Uri>().ok().filter(|uri| uri.port().is_none());
        let default = parsed
            .and_then(|uri| Some(format!("{}://{}:{DEFAULT_PORT}", uri.scheme()?, uri.host()?)));
        std::iter::once(url.to_owned()).chain(default)
    };
    list.split(',').map(str::trim).flat_map(with_ports).collect()
}

pub(crate) fn build_join_request(
    name: &str,
    address: SocketAddr,
    runs_node: bool,
    replaces: Option<u64>,
) -> JoinRequest {
    JoinRequest {
        name: name.to_owned(),
        address: address.to_string(),
        replaces,
        runs_node,
        asks_for_vote: true,
        takes_address: false,
    }
}

/// Calls `attempt` with each URL in `list`, until one master accepts. Returns that master's URL and
/// the result of the attempt.
pub(crate) async fn try_each_master<T>(
    list: &str,
    attempt: impl AsyncFn(&str) -> anyhow::Result<T>,
) -> Result<(String, T), NotJoined> {
    let mut refusals = Vec::new();
    for url in expand_url_list(list) {
        match attempt(&url).await {
            Ok(answer) => return Ok((url, answer)),
            Err(error) => refusals.push(format!("cannot join through {url}: {error:#}")),
        }
    }
    Err(NotJoined(refusals))
}

/// Sends a join request to a master. If the request is rejected, repeats it for a short time. The
/// master may have just started, or may lag behind. It then rejects the request until it knows the
/// token, the token's permissions and a leader.
pub(crate) async fn send_join_request(
    client: &Client,
    request: &JoinRequest,
) -> anyhow::Result<JoinAnswer> {
    let give_up = skiff_util::clock::after(Instant::now(), RETRY_PERIOD);
    loop {
        let request = http::Request::post(JOIN_PATH)
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(serde_json::to_vec(request)?)?;
        match timeout(JOIN_TIMEOUT, client.request(request))
            .await
            .context("the master did not respond in time")?
        {
            Err(kube::Error::Api(status)) => match status.code {
                401 | 403 | 503 | 504 if Instant::now() < give_up => {
                    tokio::time::sleep(RETRY_INTERVAL).await
                }
                401 | 403 => bail!(
                    "the token has expired or is only for nodes ({}); create a new token with \
                     `skiff token create --master`",
                    status.message
                ),
                503 | 504 => bail!(
                    "{}; if that master has permanently lost its quorum, run \
                     `skiff member recover` there first",
                    status.message
                ),
                _ => bail!(status.message),
            },
            answer => return Ok(answer?),
        }
    }
}

/// Saves the member id, the keys and the address ranges that the master at `url` has sent. At the
/// next start, the store then receives the cluster's state.
///
/// If the data directory already contains a store or different keys, they are moved to a separate
/// directory instead of being overwritten. The function then returns that directory.
pub(crate) fn save_join_answer(
    data_dir: &Path,
    url: &str,
    token: Option<&str>,
    answer: JoinAnswer,
) -> anyhow::Result<Option<PathBuf>> {
    let JoinAnswer { id, keys, cluster_cidr, service_cidr } = answer;
    let known_keys = keys
        .into_iter()
        .filter(|(name, _)| skiff_util::files::data_dir::is_ours(&format!("pki/{name}")));
    let files = keys::KeyFiles::from_iter(known_keys.map(|(name, text)| (name, text.into_bytes())));
    let dir = pki::dir(data_dir);
    let store = store_dir(data_dir);
    let replaces_ca = keys::would_replace_ca(&dir, &files);
    let replaces_keys = replaces_ca || keys::would_replace_secrets(&dir, &files);
    let mut former = None;
    // Move the existing store and keys to a separate directory if the join would overwrite them. A
    // store from an unfinished join has no data yet. It stays in place, and only gets the new
    // member id.
    if replaces_keys
        || data_dir.join(RESTORING).exists()
        || disk::has_store(data_dir) && !disk::is_joining(data_dir)
    {
        former = former::move_store_to_former_dir(data_dir, replaces_keys)?;
    }
    // The recovery key belongs to the old keys, which may have been stolen. This master gets the
    // cluster's recovery key when it starts.
    if replaces_ca {
        disk::recovery_key::forget(data_dir)?;
    }
    skiff_store::renumber(&store, id)?;
    keys::install_keys(&dir, &files)?;
    disk::set_family(data_dir, service_cidr.family())?;
    let former_hash = Membership::read(data_dir).ok().flatten().and_then(|saved| saved.token_hash);
    let token_hash = token.map(hash_token).or(former_hash);
    let url = Some(url.to_owned());
    Membership { id, cluster_cidr, service_cidr, token_hash, url }.save(data_dir)?;
    disk::write_atomically(&data_dir.join(record::KNOWN_MARKER), b"")?;
    disk::remove_durably(&data_dir.join(record::FILE))?;
    disk::remove_durably(&data_dir.join(RESTORING))?;
    Ok(former)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_without_a_port_stands_for_two() {
        let expected = ["https://[::1]/", "https://[::1]:6443", "https://a:443"];
        assert_eq!(expand_url_list("https://[::1]/, https://a:443"), expected);
    }

    #[test]
    fn a_master_without_its_ca_key_forgets_the_recovery_key_of_another_ca() {
        for (certificate, keeps_key) in [("old", true), ("new", false)] {
            let dir = tempfile::tempdir().unwrap();
            let dir = dir.path();
            pki::encryption_key(dir).unwrap();
            std::fs::write(dir.join("pki/ca.crt"), "old").unwrap();
            std::fs::write(dir.join("recovery.key"), "key").unwrap();
            let ranges = "10.1.0.0/16".parse().unwrap();
            let keys = vec![("ca.crt".into(), certificate.into()), ("ca.key".into(), "key".into())];
            let answer = JoinAnswer { id: 2, keys, cluster_cidr: ranges, service_cidr: ranges };

            let former = save_join_answer(dir, "https://a", None, answer).unwrap().unwrap();
            assert_eq!(disk::recovery_key::exists(dir), keeps_key, "{certificate}");
            assert!(disk::recovery_key::exists(&former));
        }
    }

    #[test]
    fn a_join_keeps_other_keys_and_spends_its_token_with_the_first_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let ranges = "10.1.0.0/16".parse().unwrap();
        let former_key = pki::encryption_key(dir).unwrap();
        let join = || {
            let keys = vec![("sealing.key".into(), "new".into()), ("../other".into(), "".into())];
            let answer = JoinAnswer { id: 2, keys, cluster_cidr: ranges, service_cidr: ranges };
            save_join_answer(dir, "https://a", Some("a"), answer).unwrap()
        };
        let former = join().unwrap();
        assert_eq!(pki::read_encryption_key(&pki::dir(&former)).unwrap(), Some(former_key));
        assert_eq!(join(), None, "the keys are the same");
        assert!(!dir.join("other").exists());

        assert!(!is_spent(dir, "a"), "no store");
        let store = store_dir(dir);
        std::fs::create_dir_all(store.join("log")).unwrap();
        std::fs::create_dir_all(store.join("snapshot")).unwrap();
        std::fs::write(store.join("MEMBER"), "2\n").unwrap();
        assert!(!is_spent(dir, "a"), "nothing received");
        std::fs::write(store.join("snapshot").join("1"), "").unwrap();
        assert!(is_spent(dir, "a"));
        assert!(!is_spent(dir, "b"), "a new token asks for a new join");
    }
}
