//! Queries other masters for their cluster and their Raft group, and interprets their responses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use futures::future::join_all;
use kube::Client;
use kube::client::Body;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::de::DeserializeOwned;
use skiff_apiserver::cluster_id::{self, Stamp};
use skiff_apiserver::members::{Group, GroupStatus, MEMBERS_PATH};
use skiff_apiserver::pki::{self, Issued};
use skiff_client::Credentials;
use tokio::time::timeout;

use crate::decision::Peers;
use crate::disk::keys::ClusterKeys;
use crate::disk::record::Record;

/// The timeout for querying another master during a start. An unresponsive master delays the start
/// by this time.
const QUICK_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for querying another master during a repair. It is longer than at a start, because a
/// repair must not mistake a slow master for a dead one.
const THOROUGH_TIMEOUT: Duration = Duration::from_secs(6);
/// The timeout for a request about the members of the Raft group. A master responds to such a
/// request even if its group has no leader.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// How thoroughly other masters are queried.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Query {
    /// Asks only for the cluster and the Raft group that a master belongs to.
    Quick,
    /// Waits longer for each master, and also asks for the members of its Raft group and whether
    /// the group has a quorum.
    Thorough,
}

impl Query {
    fn timeout(self) -> Duration {
        match self {
            Self::Quick => QUICK_TIMEOUT,
            Self::Thorough => THOROUGH_TIMEOUT,
        }
    }
}

/// The response of a master to a query about its cluster and its Raft group.
#[derive(Clone)]
pub(crate) struct PeerResponse {
    pub(crate) url: String,
    pub(crate) client: Client,
    /// Identifies the master's cluster, Raft group and revision. `None` if the master has no
    /// cluster yet.
    pub(crate) stamp: Option<Stamp>,
    /// The members and the quorum of the master's Raft group. `None` if the query did not ask for
    /// them. A query does not ask if it is [`Query::Quick`], or if it uses a join token.
    pub(crate) status: Option<GroupStatus>,
    /// Whether the user has given this master's URL on the command line.
    pub(crate) is_given_by_user: bool,
}

/// Creates a client for the master at `url`. The client authenticates with the certificate `user`.
pub fn client(
    url: &str,
    ca_pem: &str,
    user: &Issued,
    program: &'static str,
) -> anyhow::Result<Client> {
    let ca = CertificateDer::from_pem_slice(ca_pem.as_bytes())
        .context("the CA certificate is damaged")?;
    let certificate = CertificateDer::from_pem_slice(user.certificate_pem.as_bytes())?;
    let key = PrivateKeyDer::from_pem_slice(user.key_pem.as_bytes())?;
    let provider = skiff_http::crypto_provider();
    let key = CertifiedKey::from_der(vec![certificate], key, &provider)?;
    let credentials = Credentials::Certificate(Arc::new(SingleCertAndKey::from(key)));
    Ok(skiff_client::connect(url.parse()?, ca, credentials, program)?)
}

/// Returns the state of the Raft group, as the master of `client` sees it.
pub async fn group_status(client: &Client) -> anyhow::Result<GroupStatus> {
    send_members_request(client, "GET", "").await
}

/// Lists or changes the members of the Raft group, and returns the resulting group. `path_suffix`
/// is appended to the URL path, for example `/2` for the member 2.
pub async fn members(client: &Client, method: &str, path_suffix: &str) -> anyhow::Result<Group> {
    send_members_request(client, method, path_suffix).await
}

async fn send_members_request<T: DeserializeOwned>(
    client: &Client,
    method: &str,
    path_suffix: &str,
) -> anyhow::Result<T> {
    let request =
        http::Request::builder().method(method).uri(format!("{MEMBERS_PATH}{path_suffix}"));
    let response = timeout(TIMEOUT, client.request(request.body(Vec::new())?)).await;
    match response.ok().context("the master does not answer in time")? {
        Err(kube::Error::Api(status)) => {
            bail!("the master refuses the request: {}", status.message)
        }
        response => Ok(response?),
    }
}

/// Asks the masters at `addresses`, which may also be URLs, which cluster they belong to. The
/// requests use the administrator's certificate. Masters that do not respond are left out of the
/// result.
pub(crate) async fn query_masters(
    keys: &ClusterKeys,
    addresses: &BTreeSet<String>,
    query: Query,
) -> Vec<PeerResponse> {
    let query_master = async |address: &String| {
        let url =
            if address.contains("://") { address.clone() } else { format!("https://{address}") };
        let ca = keys.certificate_authority()?;
        // Try a newly issued certificate first, and then the certificate from the data directory.
        // If this machine's clock is wrong, the new certificate gets a wrong validity period and is
        // rejected, but the older certificate still works.
        let text = |name: &str| String::from_utf8(keys.files.get(name)?.clone()).ok();
        let stored = text("admin.crt").zip(text("admin.key"));
        let stored = stored.map(|(certificate_pem, key_pem)| Issued { certificate_pem, key_pem });
        let fresh = pki::command_identity(&ca).ok();
        let users = fresh.into_iter().chain(stored);
        let clients = users.flat_map(|user| client(&url, ca.certificate_pem(), &user, "skiff"));
        let first_response = async {
            for client in clients {
                if let Some(response) = PeerResponse::query_cluster_identity(&url, client).await {
                    return Some(response);
                }
            }
            None
        };
        let mut response = timeout(query.timeout(), first_response).await.ok()??;
        if query == Query::Thorough {
            response.status = group_status(&response.client).await.ok();
        }
        Some(response)
    };
    join_all(addresses.iter().map(query_master)).await.into_iter().flatten().collect()
}

/// Queries the master at `url` for its cluster and Raft group, and authenticates with a join token.
pub(crate) async fn query_master_with_token(
    url: &str,
    token: &str,
    query: Query,
) -> anyhow::Result<PeerResponse> {
    let ask = async {
        let response =
            PeerResponse::query_cluster_identity(url, skiff_agent::token_client(url, token).await?)
                .await;
        let expired = "the token is not accepted; create a new token on that master with \
             `skiff token create --master`";
        Ok(PeerResponse { is_given_by_user: true, ..response.context(expired)? })
    };
    timeout(query.timeout(), ask).await.ok().context("the master did not respond in time")?
}

impl PeerResponse {
    /// Asks the master at `url` for its cluster ID, Raft group and revision. The master sends them
    /// in the headers of its `/livez` response. Returns `None` if the request fails, or if the
    /// master rejects the credentials.
    async fn query_cluster_identity(url: &str, client: Client) -> Option<Self> {
        let request = http::Request::get("/livez").header(cluster_id::HEADER, cluster_id::ANY);
        let response = client.send(request.body(Body::empty()).ok()?).await.ok()?;
        let url = url.to_owned();
        let stamp = Stamp::read(response.headers());
        (response.status() != http::StatusCode::UNAUTHORIZED).then_some(Self {
            url,
            client,
            stamp,
            status: None,
            is_given_by_user: false,
        })
    }

    pub(crate) fn address(&self) -> &str {
        self.url.trim_start_matches("https://")
    }

    pub(crate) fn member_id(&self) -> Option<u64> {
        self.status.as_ref().map(|status| status.group.member)
    }

    pub(crate) fn lists_member(&self, id: u64) -> bool {
        self.status.iter().flat_map(|status| &status.group.members).any(|member| member.id == id)
    }

    /// Whether the responding master is in the same Raft group as the local master, which
    /// `own_record` describes. A master that has no cluster yet counts as being in the same group.
    pub(crate) fn is_in_same_raft_group(&self, own_record: &Record) -> bool {
        self.stamp.as_ref().is_none_or(|stamp| own_record.matches_raft_group(stamp))
    }

    /// Whether the responding master has reported that it has a quorum.
    pub(crate) fn is_serving(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.has_quorum == Some(true))
    }

    /// Returns the term and the index of the responding master's last Raft log entry.
    pub(crate) fn log_position(&self) -> (Option<u64>, u64) {
        self.status.as_ref().map_or((None, 0), |status| (Some(status.last_term), status.last_index))
    }

    /// Returns how many more live voters the responding master's Raft group needs for a quorum.
    ///
    /// A voter counts as alive in two cases:
    /// - The voter itself has responded, so it is in `responses`.
    /// - The responding master has a quorum and reports the voter as alive. This case does not
    ///   apply to the member `without`.
    pub(crate) fn missing_votes(&self, responses: &[PeerResponse], without: Option<u64>) -> usize {
        // A master that stores its data in etcd has the member id 0. It is not in a Raft group of
        // Skiff, so it cannot lack a quorum.
        let status = self.status.as_ref().filter(|status| status.group.member != 0);
        let Some(status) = status else { return 0 };
        let group = |response: &PeerResponse| response.stamp.as_ref().map(Stamp::group);
        let has_responded = |id| {
            responses
                .iter()
                .any(|other| other.member_id() == Some(id) && group(other) == group(self))
        };
        let voters = status.group.members.iter().filter(|member| member.voter);
        let living = voters.clone().filter(|member| {
            let is_reported_alive =
                self.is_serving() && (member.leader || member.active == Some(true));
            has_responded(member.id) || (is_reported_alive && Some(member.id) != without)
        });
        let quorum = voters.count() / 2 + 1;
        quorum.saturating_sub(living.count())
    }

    /// Interprets another master's response from the local master's point of view, for example as
    /// "the other masters have a quorum". `own_record` describes the local master, and the local
    /// Raft log ends at `position`.
    pub(crate) fn classify_other_masters(
        &self,
        responses: &[PeerResponse],
        own_record: &Record,
        position: (Option<u64>, u64),
    ) -> Peers {
        let missing = self.missing_votes(
            responses,
            self.is_in_same_raft_group(own_record).then_some(own_record.member),
        );
        match &self.stamp {
            // The responding master is in another Raft group. If it has the same cluster ID and a
            // higher revision, its group has replaced the local master's group. Such a group comes
            // from a restore or a recovery. Both move the revision far ahead.
            Some(stamp) if !own_record.matches_raft_group(stamp) => {
                let is_same_cluster = own_record.matches_cluster(stamp);
                let is_later = own_record.cluster.is_some()
                    && stamp.group() != 0
                    && stamp.revision() > own_record.revision;
                match (is_same_cluster && is_later, missing) {
                    (true, 0) => Peers::Successor,
                    (true, _) => Peers::Ahead,
                    (false, 0) if self.is_given_by_user => Peers::Foreign,
                    (false, 0) if is_same_cluster => Peers::Quorum,
                    (false, _) if is_same_cluster || self.is_given_by_user => Peers::Minority,
                    (false, _) => Peers::Silent,
                }
            }
            _ if missing == 0 => Peers::Quorum,
            _ if missing == 1 && self.has_voter(own_record.member) && self.is_serving() => {
                Peers::Waiting
            }
            _ if is_log_ahead(self.log_position(), position) => Peers::Ahead,
            _ if missing == 1 && self.has_voter(own_record.member) => Peers::Waiting,
            _ => Peers::Minority,
        }
    }

    pub(crate) fn has_voter(&self, id: u64) -> bool {
        let mut members = self.status.iter().flat_map(|status| &status.group.members);
        members.any(|member| member.id == id && member.voter)
    }
}

/// Whether one Raft log is more up to date than another. The first log ends at `position`, and the
/// second at `other`. As in a Raft election, the term is compared first, and then the index. If a
/// term is unknown, only the indexes are compared.
fn is_log_ahead(position: (Option<u64>, u64), other: (Option<u64>, u64)) -> bool {
    let (term, index) = position;
    let (other_term, other_index) = other;
    if term.is_some() && other_term.is_some() { position > other } else { index > other_index }
}
