//! Asks masters for their cluster and group, and judges their answers.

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
use skiff_apiserver::cluster_id::{self, Stamp};
use skiff_apiserver::members::{GroupStatus, MEMBERS_PATH};
use skiff_apiserver::pki::{self, Issued};
use skiff_client::Credentials;
use tokio::time::timeout;

use crate::decision::Peers;
use crate::disk::keys::ClusterKeys;
use crate::disk::record::Record;

/// Time by which a silent master delays a start.
const QUICK_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a repair, which must not take a slow master for a dead one.
const THOROUGH_TIMEOUT: Duration = Duration::from_secs(6);
/// Time-out for a request about the members. A group without a leader responds, too.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The answer of a master.
#[derive(Clone)]
pub(crate) struct PeerResponse {
    pub(crate) url: String,
    pub(crate) client: Client,
    /// Missing from masters of early releases, and from those that have no cluster yet.
    pub(crate) stamp: Option<Stamp>,
    /// Missing from a quick answer, and from that to a join token.
    pub(crate) status: Option<GroupStatus>,
    /// Whether the user has named this master.
    pub(crate) is_given_by_user: bool,
}

/// Creates a client with a certificate.
pub fn client(
    url: &str,
    ca_pem: &str,
    user: &Issued,
    program: &'static str,
) -> anyhow::Result<Client> {
    let ca = CertificateDer::from_pem_slice(ca_pem.as_bytes()).context("the CA is damaged")?;
    let certificate = CertificateDer::from_pem_slice(user.certificate_pem.as_bytes())?;
    let key = PrivateKeyDer::from_pem_slice(user.key_pem.as_bytes())?;
    let provider = rustls::crypto::ring::default_provider();
    let key = CertifiedKey::from_der(vec![certificate], key, &provider)?;
    let credentials = Credentials::Certificate(Arc::new(SingleCertAndKey::from(key)));
    Ok(skiff_client::connect(url.parse()?, ca, credentials, program)?)
}

/// Sends a request to the members' route, with `path_suffix` after its path.
pub async fn members(
    client: &Client,
    method: &str,
    path_suffix: &str,
) -> anyhow::Result<GroupStatus> {
    let request =
        http::Request::builder().method(method).uri(format!("{MEMBERS_PATH}{path_suffix}"));
    let response = timeout(TIMEOUT, client.request(request.body(Vec::new())?)).await;
    match response.ok().context("the master does not answer")? {
        Err(kube::Error::Api(status)) => bail!("the master refuses: {}", status.message),
        response => Ok(response?),
    }
}

/// Asks the masters at URLs or addresses as the administrator. The silent ones are left out.
pub(crate) async fn query_masters(
    keys: &ClusterKeys,
    addresses: &BTreeSet<String>,
    is_thorough: bool,
) -> Vec<PeerResponse> {
    let query = async |address: &String| {
        let url =
            if address.contains("://") { address.clone() } else { format!("https://{address}") };
        let ca = keys.certificate_authority()?;
        // The stored certificate is valid on the peers even if this machine's clock is wrong.
        let text = |name: &str| String::from_utf8(keys.files.get(name)?.clone()).ok();
        let stored = text("admin.crt").zip(text("admin.key"));
        let stored = stored.map(|(certificate_pem, key_pem)| Issued { certificate_pem, key_pem });
        let fresh = ca.issue(&pki::admin_leaf(), skiff_clock::now()).ok();
        let users = fresh.into_iter().chain(stored);
        let clients = users.flat_map(|user| client(&url, ca.certificate_pem(), &user, "skiff"));
        let first_response = async {
            for client in clients {
                if let Some(response) = PeerResponse::query(&url, client).await {
                    return Some(response);
                }
            }
            None
        };
        let mut response =
            timeout(if is_thorough { THOROUGH_TIMEOUT } else { QUICK_TIMEOUT }, first_response)
                .await
                .ok()??;
        if is_thorough {
            response.status = members(&response.client, "GET", "").await.ok();
        }
        Some(response)
    };
    join_all(addresses.iter().map(query)).await.into_iter().flatten().collect()
}

/// Asks the master at `url` with a join token.
pub(crate) async fn query_master_with_token(
    url: &str,
    token: &str,
    is_thorough: bool,
) -> anyhow::Result<PeerResponse> {
    let query = async {
        let response = PeerResponse::query(url, skiff_agent::token_client(url, token).await?).await;
        let expired =
            "the token is not accepted; make one there with `skiff token create --master`";
        Ok(PeerResponse { is_given_by_user: true, ..response.context(expired)? })
    };
    timeout(if is_thorough { THOROUGH_TIMEOUT } else { QUICK_TIMEOUT }, query)
        .await
        .ok()
        .context("no answer")?
}

impl PeerResponse {
    async fn query(url: &str, client: Client) -> Option<Self> {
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

    pub(crate) fn is_in_group_of(&self, own_record: &Record) -> bool {
        self.stamp.as_ref().is_none_or(|stamp| own_record.matches_group(stamp))
    }

    /// Whether this master has a leader.
    pub(crate) fn is_serving(&self) -> bool {
        self.status.as_ref().is_some_and(|status| {
            status.has_quorum.unwrap_or(status.group.members.iter().any(|member| member.leader))
        })
    }

    /// Term and index of its last log entry. Earlier releases tell only the applied index.
    pub(crate) fn log_position(&self) -> (Option<u64>, u64) {
        self.status.as_ref().map_or((None, 0), |status| {
            (status.last_term, status.last_index.unwrap_or(status.group.applied_index))
        })
    }

    /// The votes that its group lacks for a quorum. Those count that answer or that it knows to
    /// live, but not the member `without`.
    pub(crate) fn missing_votes(&self, responses: &[PeerResponse], without: Option<u64>) -> usize {
        // A master on etcd has the id 0, and needs no votes.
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

    /// The meaning of this answer for the master `own_record`, whose log ends at `position`.
    pub(crate) fn to_peers_state(
        &self,
        responses: &[PeerResponse],
        own_record: &Record,
        position: (Option<u64>, u64),
    ) -> Peers {
        let missing = self
            .missing_votes(responses, self.is_in_group_of(own_record).then_some(own_record.member));
        match &self.stamp {
            // Both a restore and a recovery move the revision far ahead.
            Some(stamp) if !own_record.matches_group(stamp) => {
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

/// Compares logs as an election does.
fn is_log_ahead(position: (Option<u64>, u64), other: (Option<u64>, u64)) -> bool {
    let (term, index) = position;
    let (other_term, other_index) = other;
    if term.is_some() && other_term.is_some() { position > other } else { index > other_index }
}
