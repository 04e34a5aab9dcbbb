//! Approves and signs CertificateSigningRequests.
//!
//! `plan_signing_step` decides what to do with a request. `run_signer` watches the requests and writes
//! the results. Three signer names are supported:
//!
//! | signer | approved by | issues |
//! |---|---|---|
//! | `kubernetes.io/kube-apiserver-client-kubelet` | Skiff, for bootstrap tokens and the node itself | a node's client certificate |
//! | `kubernetes.io/kubelet-serving` | Skiff, for the node itself | a certificate for the node's name and addresses |
//! | `kubernetes.io/kube-apiserver-client` | users | a user's client certificate |
//!
//! A certificate gets the public key, the subject and the alternative names from its request. All
//! other extensions in the request are ignored. Requests for other signers are ignored too.
//!
//! Only the leading master signs. Otherwise, two masters could issue two certificates for one
//! request, although the object can store only one. Failed reads and writes are retried with
//! exponential back-off.

mod issue;
mod plan;
mod taken_name;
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
use skiff_client::{Api, Change, Reflector, warnings};
use skiff_http::x509::SigningRequest;

use self::plan::{
    NODE_SERVING, NamesAndAddresses, RequestedIdentity, SignerRuleViolation, SigningStep,
    is_pending_for_skiff, node_name_from_user, plan_signing_step, read_requested_identity,
};
use self::taken_name::is_name_taken;
use self::waiting::{WaitingRequests, reported_addresses};
use super::Pki;
use super::revocation::ISSUED_KEY;
use crate::request::user::BOOTSTRAPPERS;

/// The delay before the first retry of a request that could not be processed.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
/// The maximum delay before a retry.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// Watches CertificateSigningRequests, and approves, signs or rejects them. Never returns.
/// `masters` returns the addresses of all masters.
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
    // The number of consecutive failures of each request, by name. Every request in this map has
    // one pending retry.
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
            name = signer.waiting.next_signing_request_to_recheck(&signer.nodes) => {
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
        tracing::warn!(
            name,
            %error,
            "cannot process a certificate signing request, will try again"
        );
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

/// Returns the delay before the next retry. The delay doubles with each of the earlier consecutive
/// `failures`, up to a maximum.
fn retry_delay(failures: u32) -> Duration {
    FIRST_PAUSE.saturating_mul(1 << failures.min(16)).min(LONGEST_PAUSE)
}

/// The controller for CertificateSigningRequests, with the CA and the API clients that it needs.
struct SigningController<M> {
    pki: Arc<Pki>,
    masters: M,
    api: Api<CertificateSigningRequest>,
    nodes: Api<Node>,
    waiting: WaitingRequests,
}

impl<M: Fn() -> Vec<IpAddr>> SigningController<M> {
    /// Reads the signing request `name` from the API again and processes it, unless it has been
    /// deleted.
    async fn reload_and_apply_request(&mut self, name: &str) -> Result<(), kube::Error> {
        match self.api.get_opt(name).await? {
            Some(request) => self.apply_request(&request).await,
            None => Ok(()),
        }
    }

    /// Approves, signs or rejects a signing request, or leaves it waiting. A write conflict is not
    /// an error, because the other write causes a watch event, and the request is then processed
    /// again.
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
        let reserved = names_forbidden_in_node_certificates(
            &self.pki,
            (self.masters)(),
            is_from_this_machine(request),
        );
        let joining = joining_node_name(request, &requested);
        let mut step = plan_signing_step(request, requested, &allowed_node_names, &reserved);
        if let Some(node_name) = joining
            && matches!(step, SigningStep::Approve(_))
            && let Some(node) = self.nodes.get_opt(&node_name).await?
            && is_name_taken(&node, stated_boot_id(request)).await
        {
            step = SigningStep::Fail(format!(
                "the node {node_name} is running; choose another --node-name. If this machine \
                 replaces that node, stop the node, wait a minute, and try again"
            ));
        }
        let subresource = match step {
            SigningStep::Wait => return Ok(()),
            SigningStep::AwaitNode(addresses) => {
                tracing::info!(
                    name,
                    ?addresses,
                    "a certificate signing request is waiting until its node, and no other \
                     node, reports the requested addresses"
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
                let now = self.pki.revocations().next_time(skiff_util::clock::now());
                let issued = time_of_issue(request, now);
                match issue::issue_certificate(self.pki.ca(), &parsed, &leaf, usages, issued) {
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

/// Returns the time of issue for the certificate that `request` asks for. A node's renewed
/// certificate keeps the time of the certificate that the node has used.
///
/// The result is never after `now`. A user who may impersonate others can put any time into the
/// request, and no revocation would cover a certificate from the future.
fn time_of_issue(request: &CertificateSigningRequest, now: Timestamp) -> Timestamp {
    let stated = request.spec.extra.as_ref().and_then(|extra| extra.get(ISSUED_KEY)?.first());
    let renewed = stated.and_then(|text| text.parse::<Timestamp>().ok());
    renewed.map_or(now, |time| time.min(now))
}

/// An annotation on the signing request for a node's client certificate. Its value is the Linux
/// boot ID of the requesting machine.
pub(crate) const BOOT_ID: &str = "skiff.dev/boot-id";
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// Returns the node name that the requesting machine wants to join with. Returns `None` unless the
/// request is for a node's certificate and was made with a join token.
fn joining_node_name(
    request: &CertificateSigningRequest,
    requested: &Result<RequestedIdentity, SignerRuleViolation>,
) -> Option<String> {
    let by_token = request.spec.groups.iter().flatten().any(|group| group == BOOTSTRAPPERS);
    let requested = requested.as_ref().ok().filter(|_| by_token)?;
    node_name_from_user(&requested.common_name).map(str::to_owned)
}

/// Returns the boot ID that the sender of `request` has stated. A kubelet states none.
fn stated_boot_id(request: &CertificateSigningRequest) -> Option<&str> {
    request.metadata.annotations.as_ref()?.get(BOOT_ID).map(String::as_str)
}

/// Returns the DNS name and the addresses that the node `name` may have in its serving certificate.
/// An address is left out if another node also reports it. Such an address would let this node
/// impersonate the other node.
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

/// Returns whether the signing request comes from this machine, that is, whether it contains this
/// machine's Linux boot ID.
///
/// Other machines cannot easily forge the ID, because it is random. The API reveals the ID only in
/// the status of a Node. This happens only after this machine has become a node.
fn is_from_this_machine(request: &CertificateSigningRequest) -> bool {
    let Ok(local_boot_id) = std::fs::read_to_string(BOOT_ID_FILE) else { return false };
    stated_boot_id(request) == Some(local_boot_id.trim())
}

/// Returns the names and addresses that no node may have in its certificate. These are the names
/// and addresses in the API server's certificate, and the addresses of all `masters`. If `is_local`
/// is true, the node runs on this master's machine, so the host name is not reserved.
///
/// This master does not know the host names and the additional addresses of the other masters. So
/// somebody with a join token can get a serving certificate for such a name or address.
fn names_forbidden_in_node_certificates(
    pki: &Pki,
    masters: Vec<IpAddr>,
    is_local: bool,
) -> NamesAndAddresses {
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
