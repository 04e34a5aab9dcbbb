//! Joins a master to a cluster: another master gives it an id, the keys and the address ranges.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use kube::Client;
use skiff_apiserver::members::{
    JOIN_PATH, JoinAnswer, JoinAttempt, JoinRequest, MasterJoin, NodeJoin,
};
use skiff_apiserver::pki;
use tokio::time::timeout;

use crate::disk::membership::{Membership, hash_token};
use crate::disk::{self, RESTORING, former, keys, record, store_dir};

/// Default port of a master.
pub(crate) const DEFAULT_PORT: u16 = 6443;

/// Time for which a refusal may come from a master that is still starting, and
/// pause between attempts.
const RETRY_PERIOD: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Time-out for an answer: more than a master's own for a request, which slow disks can reach.
const JOIN_TIMEOUT: Duration = Duration::from_secs(70);

/// The failure of a join at each of its URLs.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct NotJoined(Vec<String>);

/// Whether the master in `data_dir` has joined with this token, and the leader has reached it.
pub fn is_spent(data_dir: &Path, token: &str) -> bool {
    let used = Membership::read(data_dir).ok().flatten().and_then(|saved| saved.token_hash);
    used == Some(hash_token(token))
        && disk::has_store(data_dir)
        && !skiff_store::awaits_group(&store_dir(data_dir))
}

/// The URLs in a list with commas. One without a port stands for 443, and then for the default.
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
) -> MasterJoin {
    let request = JoinRequest { name: name.to_owned(), address: address.to_string() };
    MasterJoin::new(NodeJoin { attempt: JoinAttempt { request, replaces }, runs_node })
}

/// Tries the masters in `list` in turn, until one agrees.
pub(crate) async fn try_each_master<T>(
    list: &str,
    attempt: impl AsyncFn(&str) -> anyhow::Result<T>,
) -> Result<(String, T), NotJoined> {
    let mut refusals = Vec::new();
    for url in expand_url_list(list) {
        match attempt(&url).await {
            Ok(answer) => return Ok((url, answer)),
            Err(error) => refusals.push(format!("{url} does not let us join: {error:#}")),
        }
    }
    Err(NotJoined(refusals))
}

/// Sends the request. A master that has just started or lags may refuse it until it has the
/// token, its permissions and a leader.
pub(crate) async fn send_join_request(
    client: &Client,
    request: &MasterJoin,
) -> anyhow::Result<JoinAnswer> {
    let give_up = skiff_clock::after(Instant::now(), RETRY_PERIOD);
    loop {
        let request = http::Request::post(JOIN_PATH)
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(serde_json::to_vec(request)?)?;
        match timeout(JOIN_TIMEOUT, client.request(request)).await.context("no answer")? {
            Err(kube::Error::Api(status)) => match status.code {
                401 | 403 | 503 | 504 if Instant::now() < give_up => {
                    tokio::time::sleep(RETRY_INTERVAL).await
                }
                401 | 403 => bail!(
                    "the token has expired or is for nodes ({}); make one with `skiff token create --master`",
                    status.message
                ),
                503 | 504 => bail!(
                    "{}; if its quorum is lost for good, run `skiff member recover` there first",
                    status.message
                ),
                _ => bail!(status.message),
            },
            answer => return Ok(answer?),
        }
    }
}

/// Saves the answer of the master at `url`, so that the next start receives the state. Returns
/// the place of a former store or former keys.
pub(crate) fn save_join_answer(
    data_dir: &Path,
    url: &str,
    token: Option<&str>,
    answer: JoinAnswer,
) -> anyhow::Result<Option<PathBuf>> {
    let JoinAnswer { id, keys, cluster_cidr, service_cidr } = answer;
    let known_keys =
        keys.into_iter().filter(|(name, _)| skiff_files::data_dir::is_ours(&format!("pki/{name}")));
    let files = keys::KeyFiles::from_iter(known_keys.map(|(name, text)| (name, text.into_bytes())));
    let dir = pki::dir(data_dir);
    let store = store_dir(data_dir);
    let replaces_keys = keys::would_replace_secrets(&dir, &files);
    let mut former = None;
    // A store that has received nothing only needs the new id.
    if replaces_keys
        || data_dir.join(RESTORING).exists()
        || disk::has_store(data_dir) && !disk::is_joining(data_dir)
    {
        former = former::set_aside(data_dir, replaces_keys)?;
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
