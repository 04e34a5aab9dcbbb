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
use crate::disk::keys::Keys;
use crate::disk::record::Record;

/// Time by which a silent master delays a start.
const QUICK: Duration = Duration::from_secs(2);
/// The same for a repair, which must not take a slow master for a dead one.
const THOROUGH: Duration = Duration::from_secs(6);
/// Time-out for a request about the members. A group without a leader responds, too.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The answer of a master.
#[derive(Clone)]
pub(crate) struct Answer {
    pub(crate) url: String,
    pub(crate) client: Client,
    /// Missing from masters of early releases, and from those that have no cluster yet.
    pub(crate) stamp: Option<Stamp>,
    /// Missing from a quick answer, and from that to a join token.
    pub(crate) status: Option<GroupStatus>,
    /// Whether the user has named this master.
    pub(crate) is_named: bool,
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

/// Sends a request to the members' route, with `rest` after its path.
pub async fn members(client: &Client, method: &str, rest: &str) -> anyhow::Result<GroupStatus> {
    let request = http::Request::builder().method(method).uri(format!("{MEMBERS_PATH}{rest}"));
    let answer = timeout(TIMEOUT, client.request(request.body(Vec::new())?)).await;
    match answer.ok().context("the master does not answer")? {
        Err(kube::Error::Api(status)) => bail!("the master refuses: {}", status.message),
        answer => Ok(answer?),
    }
}

/// Asks the masters at URLs or addresses as the administrator. The silent ones are left out.
pub(crate) async fn ask_all(
    keys: &Keys,
    places: &BTreeSet<String>,
    is_thorough: bool,
) -> Vec<Answer> {
    let ask = async |place: &String| {
        let url = if place.contains("://") { place.clone() } else { format!("https://{place}") };
        let ca = keys.authority()?;
        // The stored certificate is valid on the peers even if this machine's clock is wrong.
        let text = |name: &str| String::from_utf8(keys.files.get(name)?.clone()).ok();
        let stored = text("admin.crt").zip(text("admin.key"));
        let stored = stored.map(|(certificate_pem, key_pem)| Issued { certificate_pem, key_pem });
        let fresh = ca.issue(&pki::admin_leaf(), skiff_clock::now()).ok();
        let users = fresh.into_iter().chain(stored);
        let clients = users.flat_map(|user| client(&url, ca.certificate_pem(), &user, "skiff"));
        let first = async {
            for client in clients {
                if let Some(answer) = Answer::of(&url, client).await {
                    return Some(answer);
                }
            }
            None
        };
        let mut answer =
            timeout(if is_thorough { THOROUGH } else { QUICK }, first).await.ok()??;
        if is_thorough {
            answer.status = members(&answer.client, "GET", "").await.ok();
        }
        Some(answer)
    };
    join_all(places.iter().map(ask)).await.into_iter().flatten().collect()
}

/// Asks the master at `url` with a join token.
pub(crate) async fn ask_with_token(
    url: &str,
    token: &str,
    is_thorough: bool,
) -> anyhow::Result<Answer> {
    let ask = async {
        let answer = Answer::of(url, skiff_agent::token_client(url, token).await?).await;
        let expired =
            "the token is not accepted; make one there with `skiff token create --master`";
        Ok(Answer { is_named: true, ..answer.context(expired)? })
    };
    timeout(if is_thorough { THOROUGH } else { QUICK }, ask).await.ok().context("no answer")?
}

impl Answer {
    async fn of(url: &str, client: Client) -> Option<Self> {
        let request = http::Request::get("/livez").header(cluster_id::HEADER, cluster_id::ANY);
        let response = client.send(request.body(Body::empty()).ok()?).await.ok()?;
        let url = url.to_owned();
        let stamp = Stamp::read(response.headers());
        (response.status() != http::StatusCode::UNAUTHORIZED).then_some(Self {
            url,
            client,
            stamp,
            status: None,
            is_named: false,
        })
    }

    pub(crate) fn address(&self) -> &str {
        self.url.trim_start_matches("https://")
    }

    pub(crate) fn member(&self) -> Option<u64> {
        self.status.as_ref().map(|status| status.group.member)
    }

    pub(crate) fn lists(&self, id: u64) -> bool {
        self.status.iter().flat_map(|status| &status.group.members).any(|member| member.id == id)
    }

    pub(crate) fn is_in(&self, own: &Record) -> bool {
        self.stamp.as_ref().is_none_or(|stamp| own.has_group_of(stamp))
    }

    /// Whether this master has a leader.
    pub(crate) fn is_serving(&self) -> bool {
        self.status.as_ref().is_some_and(|status| {
            status.has_quorum.unwrap_or(status.group.members.iter().any(|member| member.leader))
        })
    }

    /// Term and index of its last log entry. Earlier releases tell only the applied index.
    pub(crate) fn position(&self) -> (Option<u64>, u64) {
        self.status.as_ref().map_or((None, 0), |status| {
            (status.last_term, status.last_index.unwrap_or(status.group.applied_index))
        })
    }

    /// The votes that its group lacks for a quorum. Those count that answer or that it knows to
    /// live, but not the member `without`.
    pub(crate) fn missing_votes(&self, all: &[Answer], without: Option<u64>) -> usize {
        // A master on etcd has the id 0, and needs no votes.
        let Some(status) = self.status.as_ref().filter(|it| it.group.member != 0) else { return 0 };
        let group = |answer: &Answer| answer.stamp.as_ref().map(Stamp::group);
        let answers = |id| all.iter().any(|it| it.member() == Some(id) && group(it) == group(self));
        let voters = status.group.members.iter().filter(|member| member.voter);
        let living = voters.clone().filter(|member| {
            let is_heard = self.is_serving() && (member.leader || member.active == Some(true));
            answers(member.id) || is_heard && Some(member.id) != without
        });
        (voters.count() / 2 + 1).saturating_sub(living.count())
    }

    /// The meaning of this answer for the master `own`, whose log ends at `position`.
    pub(crate) fn judge(
        &self,
        all: &[Answer],
        own: &Record,
        position: (Option<u64>, u64),
    ) -> Peers {
        let missing = self.missing_votes(all, self.is_in(own).then_some(own.member));
        match &self.stamp {
            // Both a restore and a recovery move the revision far ahead.
            Some(stamp) if !own.has_group_of(stamp) => {
                let is_ours = own.has_cluster_of(stamp);
                let is_later =
                    own.cluster.is_some() && stamp.group() != 0 && stamp.revision() > own.revision;
                match (is_ours && is_later, missing) {
                    (true, 0) => Peers::Successor,
                    (true, _) => Peers::Ahead,
                    (false, 0) if self.is_named => Peers::Foreign,
                    (false, 0) if is_ours => Peers::Quorum,
                    (false, _) if is_ours || self.is_named => Peers::Minority,
                    (false, _) => Peers::Silent,
                }
            }
            _ if missing == 0 => Peers::Quorum,
            _ if missing == 1 && self.counts_on(own.member) && self.is_serving() => Peers::Waiting,
            _ if is_ahead(self.position(), position) => Peers::Ahead,
            _ if missing == 1 && self.counts_on(own.member) => Peers::Waiting,
            _ => Peers::Minority,
        }
    }

    pub(crate) fn counts_on(&self, id: u64) -> bool {
        let mut members = self.status.iter().flat_map(|status| &status.group.members);
        members.any(|member| member.id == id && member.voter)
    }
}

/// Compares logs as an election does.
fn is_ahead(one: (Option<u64>, u64), other: (Option<u64>, u64)) -> bool {
    if one.0.and(other.0).is_some() { one > other } else { one.1 > other.1 }
}
