//! Approves and signs CertificateSigningRequests.
//!
//! `plan_request` decides, `sign` watches and writes. It serves three signers:
//!
//! | signer | approved by | issues |
//! |---|---|---|
//! | `kubernetes.io/kube-apiserver-client-kubelet` | Skiff, for bootstrap tokens and the node itself | a node's client certificate |
//! | `kubernetes.io/kubelet-serving` | Skiff, for the node itself | a certificate for the node's name and addresses |
//! | `kubernetes.io/kube-apiserver-client` | users | a user's client certificate |
//!
//! A certificate has the key, subject and alternative names of its request, and none of its
//! other extensions. Requests for other signers are ignored.
//!
//! Only the leading master signs: two masters would issue two certificates for one request,
//! of which the object keeps one. Failed reads and writes are retried with increasing
//! pauses.

mod issue;
mod plan;
mod waiting;

use std::{
    collections::{HashMap, HashSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use jiff::Timestamp;
use k8s_openapi::{
    ByteString,
    api::{
        certificates::v1::{
            CertificateSigningRequest, CertificateSigningRequestCondition as Condition,
        },
        core::v1::Node,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{
    Client, ResourceExt as _,
    api::{ListParams, PostParams},
    runtime::watcher,
};
use skiff_api::node::is_ready;
use skiff_client::{Api, Change, Reflector, warnings};
use skiff_http::x509::SigningRequest;

use self::plan::{
    NODE_SERVING, NodeNames, Refusal, Requested, Step, is_open, node_of, plan_request, requested,
};
use self::waiting::{Waiting, reported};
use super::Pki;
use crate::request::user::BOOTSTRAPPERS;

/// First and longest pause before a retry.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// Watches and serves requests. `masters` returns the addresses of all masters.
pub(crate) async fn sign(
    pki: Arc<Pki>,
    masters: impl Fn() -> Vec<IpAddr> + Send + Sync,
    client: Client,
) {
    let api = Api::all(client.clone());
    let nodes = Api::all(client);
    let mut signer = Signer { pki, masters, api, nodes, waiting: Waiting::default() };
    let mut requests =
        Reflector::new(signer.api.clone(), watcher::Config::default()).logging(warnings!());
    let mut retries: FuturesUnordered<BoxFuture<'static, String>> = FuturesUnordered::new();
    // Consecutive failures of each request. Every request in this map has one pending retry.
    let mut failures: HashMap<String, u32> = HashMap::new();
    loop {
        let (name, is_retry, served) = tokio::select! {
            change = requests.next() => {
                match &change {
                    Change::Delete(gone) => _ = signer.waiting.requests.remove(&gone.name_any()),
                    Change::Listing => signer.waiting.requests.clear(),
                    Change::Put(_) | Change::Listed(_) => {}
                }
                let Change::Put(request) = change else { continue };
                let name = request.metadata.name.clone().unwrap_or_default();
                (name, false, signer.apply_request(&request).await)
            }
            name = signer.waiting.next(&signer.nodes) => {
                let served = signer.retry(&name).await;
                (name, false, served)
            }
            Some(name) = retries.next() => {
                let served = signer.retry(&name).await;
                (name, true, served)
            }
        };
        let Err(error) = served else {
            failures.remove(&name);
            continue;
        };
        tracing::warn!(name, %error, "cannot serve a certificate signing request, will try again");
        let tries = failures.entry(name.clone()).or_default();
        if is_retry || *tries == 0 {
            let pause = pause_after(*tries);
            *tries += 1;
            retries.push(Box::pin(async move {
                tokio::time::sleep(pause).await;
                name
            }));
        }
    }
}

/// The pause after a failure, for the number of consecutive failures before it.
fn pause_after(failures: u32) -> Duration {
    FIRST_PAUSE.saturating_mul(1 << failures.min(16)).min(LONGEST_PAUSE)
}

/// The authority, and the API objects that it needs.
struct Signer<M> {
    pki: Arc<Pki>,
    masters: M,
    api: Api<CertificateSigningRequest>,
    nodes: Api<Node>,
    waiting: Waiting,
}

impl<M: Fn() -> Vec<IpAddr>> Signer<M> {
    /// Serves the current state of a request, if it still exists.
    async fn retry(&mut self, name: &str) -> Result<(), kube::Error> {
        match self.api.get_opt(name).await? {
            Some(request) => self.apply_request(&request).await,
            None => Ok(()),
        }
    }

    /// Executes the next step for a request. A conflict is no error, because the other write
    /// causes a new event.
    async fn apply_request(
        &mut self,
        request: &CertificateSigningRequest,
    ) -> Result<(), kube::Error> {
        let name = request.name_any();
        self.waiting.requests.remove(&name);
        if !is_open(request) {
            return Ok(());
        }
        let parsed = SigningRequest::from_pem(&request.spec.request.0);
        let requested =
            parsed.as_ref().map(requested).map_err(|error| Refusal::Unreadable(error.to_string()));
        let has_addresses = requested.as_ref().is_ok_and(|names| !names.addresses.is_empty());
        let own = match node_of(&request.spec.username.clone().unwrap_or_default()) {
            Some(name) if request.spec.signer_name == NODE_SERVING => {
                let nodes = match has_addresses {
                    true => self.nodes.list(&ListParams::default()).await?,
                    false => Vec::new(),
                };
                node_names(name, &nodes)
            }
            _ => NodeNames::default(),
        };
        let mut updated = request.clone();
        let status = updated.status.get_or_insert_default();
        let reserved = reserved(&self.pki, (self.masters)(), is_from_this_machine(request));
        let joining = joining_node(request, &requested);
        let mut step = plan_request(request, requested, &own, &reserved);
        if let (Some(node), Step::Approve(_)) = (joining, &step)
            && let Some(node) = self.nodes.get_opt(&node).await?
            && let Some(why) = taken_name(&node, request)
        {
            step = Step::Fail(why);
        }
        let subresource = match step {
            Step::Wait => return Ok(()),
            Step::AwaitNode(addresses) => {
                tracing::info!(
                    name,
                    ?addresses,
                    "a signing request waits for its node's addresses"
                );
                self.waiting.requests.insert(name, addresses);
                return Ok(());
            }
            Step::Approve(message) => {
                tracing::info!(name, message, "approving certificate signing request");
                let conditions = status.conditions.get_or_insert_default();
                conditions.push(condition("Approved", "AutoApproved", message));
                "approval"
            }
            Step::Sign(leaf) => {
                let Ok(parsed) = parsed else { return Ok(()) };
                let usages = request.spec.usages.as_deref().unwrap_or_default();
                match issue::issue(self.pki.ca(), &parsed, &leaf, usages) {
                    Ok(pem) => {
                        tracing::info!(name, subject = leaf.common_name, "signed a certificate");
                        status.certificate = Some(ByteString(pem.into_bytes()));
                    }
                    Err(error) => {
                        let conditions = status.conditions.get_or_insert_default();
                        conditions.push(condition("Failed", "SigningError", &error.to_string()));
                    }
                }
                "status"
            }
            Step::Fail(why) => {
                tracing::info!(name, why, "refusing certificate signing request");
                let conditions = status.conditions.get_or_insert_default();
                conditions.push(condition("Failed", "SignerValidationFailure", &why));
                "status"
            }
        };
        let how = PostParams::default();
        match self.api.replace_subresource(subresource, &name, &how, &updated).await {
            Err(kube::Error::Api(status)) if status.is_conflict() || status.is_not_found() => {
                Ok(())
            }
            written => written.map(drop),
        }
    }
}

/// Annotation of a request for a node's client certificate: the id of the boot of the
/// machine that asks.
pub const BOOT_ID: &str = "skiff.dev/boot-id";
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// Name of the node that a machine with a join token wants to become.
fn joining_node(
    request: &CertificateSigningRequest,
    requested: &Result<Requested, Refusal>,
) -> Option<String> {
    let by_token = request.spec.groups.iter().flatten().any(|group| group == BOOTSTRAPPERS);
    let requested = requested.as_ref().ok().filter(|_| by_token)?;
    node_of(&requested.common_name).map(str::to_owned)
}

/// Refuses the name of a living node to another machine: both would run the same pods. A
/// machine that has lost its data gets its name back.
fn taken_name(node: &Node, request: &CertificateSigningRequest) -> Option<String> {
    let asking = request.metadata.annotations.as_ref()?.get(BOOT_ID)?;
    let present = &node.status.as_ref()?.node_info.as_ref()?.boot_id;
    let name = node.metadata.name.as_deref().unwrap_or_default();
    (is_ready(node) && present != asking).then(|| {
        format!(
            "another machine is the node {name}, and it is Ready; choose another --node-name, or \
             delete the node first"
        )
    })
}

/// A node's name, and the addresses that only this node reports. With the address of
/// another node it could impersonate that node.
fn node_names(name: &str, nodes: &[Node]) -> NodeNames {
    let is_own = |node: &&Node| node.metadata.name.as_deref() == Some(name);
    let (own, others): (Vec<&Node>, Vec<&Node>) = nodes.iter().partition(is_own);
    let others: HashSet<IpAddr> = others.into_iter().flat_map(reported).collect();
    let addresses = own.into_iter().flat_map(reported);
    NodeNames {
        dns_names: [name.to_owned()].into(),
        addresses: addresses.filter(|address| !others.contains(address)).collect(),
    }
}

/// Whether a request has this machine's boot id. It is random, and the API shows it only if
/// the machine is a node.
fn is_from_this_machine(request: &CertificateSigningRequest) -> bool {
    let asking = request.metadata.annotations.as_ref().and_then(|all| all.get(BOOT_ID));
    let own = std::fs::read_to_string(BOOT_ID_FILE);
    own.is_ok_and(|own| asking.map(String::as_str) == Some(own.trim()))
}

/// The names of the API server, and the addresses of all `masters`. A node that `is_local` to
/// this master shares the host name with it.
///
/// The host names and further addresses of the other masters are not known here. So a join token
/// can get a serving certificate for one of those names.
fn reserved(pki: &Pki, masters: Vec<IpAddr>, is_local: bool) -> NodeNames {
    let leaf = super::serving_leaf(&pki.config, &pki.addresses.lock());
    let host = super::host_name().filter(|_| is_local);
    NodeNames {
        dns_names: leaf.dns_names.into_iter().filter(|name| Some(name) != host.as_ref()).collect(),
        addresses: leaf.addresses.into_iter().chain(masters).collect(),
    }
}

fn condition(kind: &str, reason: &str, message: &str) -> Condition {
    Condition {
        type_: kind.to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_update_time: Some(Time(Timestamp::now())),
        last_transition_time: Some(Time(Timestamp::now())),
    }
}

#[cfg(test)]
mod tests;
