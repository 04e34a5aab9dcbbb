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
    NODE_SERVING, NamesAndAddresses, RequestedIdentity, SignerRuleViolation, SigningStep,
    is_pending_for_skiff, node_name_from_user, plan_request, read_requested_identity,
};
use self::waiting::{WaitingRequests, reported_addresses};
use super::Pki;
use crate::request::user::BOOTSTRAPPERS;

/// First and longest pause before a retry.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// Watches and serves requests. `masters` returns the addresses of all masters.
pub(crate) async fn run_signer(
    pki: Arc<Pki>,
    masters: impl Fn() -> Vec<IpAddr> + Send + Sync,
    client: Client,
) {
    let api = Api::all(client.clone());
    let nodes = Api::all(client);
    let mut signer =
        SigningController { pki, masters, api, nodes, waiting: WaitingRequests::default() };
    let mut requests =
        Reflector::new(signer.api.clone(), watcher::Config::default()).logging(warnings!());
    let mut retries: FuturesUnordered<BoxFuture<'static, String>> = FuturesUnordered::new();
    // Consecutive failures of each request. Every request in this map has one pending retry.
    let mut failures: HashMap<String, u32> = HashMap::new();
    loop {
        let (name, is_retry, result) = tokio::select! {
            change = requests.next() => {
                match &change {
                    Change::Delete(deleted) => _ = signer.waiting.requests.remove(&deleted.name_any()),
                    Change::Listing => signer.waiting.requests.clear(),
                    Change::Put(_) | Change::Listed(_) => {}
                }
                let Change::Put(request) = change else { continue };
                let name = request.metadata.name.clone().unwrap_or_default();
                (name, false, signer.apply_request(&request).await)
            }
            name = signer.waiting.next_request_to_recheck(&signer.nodes) => {
                let result = signer.reload_and_apply_request(&name).await;
                (name, false, result)
            }
            Some(name) = retries.next() => {
                let result = signer.reload_and_apply_request(&name).await;
                (name, true, result)
            }
        };
        let Err(error) = result else {
            failures.remove(&name);
            continue;
        };
        tracing::warn!(name, %error, "cannot serve a certificate signing request, will try again");
        let tries = failures.entry(name.clone()).or_default();
        if is_retry || *tries == 0 {
            let pause = retry_delay(*tries);
            *tries += 1;
            retries.push(Box::pin(async move {
                tokio::time::sleep(pause).await;
                name
            }));
        }
    }
}

/// The pause after a failure, for the number of consecutive failures before it.
fn retry_delay(failures: u32) -> Duration {
    FIRST_PAUSE.saturating_mul(1 << failures.min(16)).min(LONGEST_PAUSE)
}

/// The authority, and the API objects that it needs.
struct SigningController<M> {
    pki: Arc<Pki>,
    masters: M,
    api: Api<CertificateSigningRequest>,
    nodes: Api<Node>,
    waiting: WaitingRequests,
}

impl<M: Fn() -> Vec<IpAddr>> SigningController<M> {
    /// Serves the current state of a request, if it still exists.
    async fn reload_and_apply_request(&mut self, name: &str) -> Result<(), kube::Error> {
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
        if !is_pending_for_skiff(request) {
            return Ok(());
        }
        let parsed = SigningRequest::from_pem(&request.spec.request.0);
        let requested = parsed
            .as_ref()
            .map(read_requested_identity)
            .map_err(|error| SignerRuleViolation::Unreadable(error.to_string()));
        let has_addresses = requested.as_ref().is_ok_and(|names| !names.addresses.is_empty());
        let allowed_node_names =
            match node_name_from_user(&request.spec.username.clone().unwrap_or_default()) {
                Some(name) if request.spec.signer_name == NODE_SERVING => {
                    let nodes = match has_addresses {
                        true => self.nodes.list(&ListParams::default()).await?,
                        false => Vec::new(),
                    };
                    names_owned_by_node(name, &nodes)
                }
                _ => NamesAndAddresses::default(),
            };
        let mut updated = request.clone();
        let status = updated.status.get_or_insert_default();
        let reserved =
            reserved_api_server_names(&self.pki, (self.masters)(), is_from_this_machine(request));
        let joining = joining_node_name(request, &requested);
        let mut step = plan_request(request, requested, &allowed_node_names, &reserved);
        if let (Some(node), SigningStep::Approve(_)) = (joining, &step)
            && let Some(node) = self.nodes.get_opt(&node).await?
            && let Some(why) = node_name_conflict(&node, request)
        {
            step = SigningStep::Fail(why);
        }
        let subresource = match step {
            SigningStep::Wait => return Ok(()),
            SigningStep::AwaitNode(addresses) => {
                tracing::info!(
                    name,
                    ?addresses,
                    "a signing request waits for its node's addresses"
                );
                self.waiting.requests.insert(name, addresses);
                return Ok(());
            }
            SigningStep::Approve(message) => {
                tracing::info!(name, message, "approving certificate signing request");
                let conditions = status.conditions.get_or_insert_default();
                conditions.push(new_true_condition("Approved", "AutoApproved", message));
                "approval"
            }
            SigningStep::Sign(leaf) => {
                let Ok(parsed) = parsed else { return Ok(()) };
                let usages = request.spec.usages.as_deref().unwrap_or_default();
                match issue::issue_certificate(self.pki.ca(), &parsed, &leaf, usages) {
                    Ok(pem) => {
                        tracing::info!(name, subject = leaf.common_name, "signed a certificate");
                        status.certificate = Some(ByteString(pem.into_bytes()));
                    }
                    Err(error) => {
                        let conditions = status.conditions.get_or_insert_default();
                        conditions.push(new_true_condition(
                            "Failed",
                            "SigningError",
                            &error.to_string(),
                        ));
                    }
                }
                "status"
            }
            SigningStep::Fail(why) => {
                tracing::info!(name, why, "refusing certificate signing request");
                let conditions = status.conditions.get_or_insert_default();
                conditions.push(new_true_condition("Failed", "SignerValidationFailure", &why));
                "status"
            }
        };
        let post_params = PostParams::default();
        match self.api.replace_subresource(subresource, &name, &post_params, &updated).await {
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
fn joining_node_name(
    request: &CertificateSigningRequest,
    requested: &Result<RequestedIdentity, SignerRuleViolation>,
) -> Option<String> {
    let by_token = request.spec.groups.iter().flatten().any(|group| group == BOOTSTRAPPERS);
    let requested = requested.as_ref().ok().filter(|_| by_token)?;
    node_name_from_user(&requested.common_name).map(str::to_owned)
}

/// Refuses the name of a living node to another machine: both would run the same pods. A
/// machine that has lost its data gets its name back.
fn node_name_conflict(node: &Node, request: &CertificateSigningRequest) -> Option<String> {
    let request_boot_id = request.metadata.annotations.as_ref()?.get(BOOT_ID)?;
    let node_boot_id = &node.status.as_ref()?.node_info.as_ref()?.boot_id;
    let name = node.metadata.name.as_deref().unwrap_or_default();
    (is_ready(node) && node_boot_id != request_boot_id).then(|| {
        format!(
            "another machine is the node {name}, and it is Ready; choose another --node-name, or \
             delete the node first"
        )
    })
}

/// A node's name, and the addresses that only this node reports. With the address of
/// another node it could impersonate that node.
fn names_owned_by_node(name: &str, nodes: &[Node]) -> NamesAndAddresses {
    let is_requester = |node: &&Node| node.metadata.name.as_deref() == Some(name);
    let (requester, other_nodes): (Vec<&Node>, Vec<&Node>) = nodes.iter().partition(is_requester);
    let other_addresses: HashSet<IpAddr> =
        other_nodes.into_iter().flat_map(reported_addresses).collect();
    let addresses = requester.into_iter().flat_map(reported_addresses);
    NamesAndAddresses {
        dns_names: [name.to_owned()].into(),
        addresses: addresses.filter(|address| !other_addresses.contains(address)).collect(),
    }
}

/// Whether a request has this machine's boot id. It is random, and the API shows it only if
/// the machine is a node.
fn is_from_this_machine(request: &CertificateSigningRequest) -> bool {
    let request_boot_id =
        request.metadata.annotations.as_ref().and_then(|annotations| annotations.get(BOOT_ID));
    let Ok(local_boot_id) = std::fs::read_to_string(BOOT_ID_FILE) else { return false };
    request_boot_id.map(String::as_str) == Some(local_boot_id.trim())
}

/// The names of the API server, and the addresses of all `masters`. A node that `is_local` to
/// this master shares the host name with it.
///
/// The host names and further addresses of the other masters are not known here. So a join token
/// can get a serving certificate for one of those names.
fn reserved_api_server_names(pki: &Pki, masters: Vec<IpAddr>, is_local: bool) -> NamesAndAddresses {
    let leaf = super::serving_certificate_spec(&pki.config, &pki.addresses.lock());
    let host = super::host_name().filter(|_| is_local);
    NamesAndAddresses {
        dns_names: leaf.dns_names.into_iter().filter(|name| Some(name) != host.as_ref()).collect(),
        addresses: leaf.addresses.into_iter().chain(masters).collect(),
    }
}

fn new_true_condition(kind: &str, reason: &str, message: &str) -> Condition {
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
