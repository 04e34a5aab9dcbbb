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
//! Only the public key is taken from a request. Subject and usages are built from the
//! validated values. Requests for other signers are ignored.
//!
//! Only the leading master signs: two masters would issue two certificates for one request,
//! of which the object keeps one. Failed reads and writes are retried with increasing
//! pauses.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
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
    Client,
    api::{ListParams, PostParams},
    runtime::watcher,
};
use rcgen::{CertificateSigningRequestParams, DnType, DnValue, SanType};
use skiff_api::conditions;
use skiff_api::node::is_ready;
use skiff_api::validation::names::dns1123_subdomain;
use skiff_client::{Api, Change, Reflector, warnings};

use super::{AGENT_CLIENT_USER, Leaf, PEER_USER, Pki, ca::LEAF_VALIDITY};
use crate::user::{BOOTSTRAPPERS, MASTERS, NODES};

const NODE_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const NODE_SERVING: &str = "kubernetes.io/kubelet-serving";
const USER_CLIENT: &str = "kubernetes.io/kube-apiserver-client";

/// First and longest pause before a retry.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

const MIN_VALIDITY: Duration = Duration::from_secs(600);
const NODE_PREFIX: &str = "system:node:";

/// The next step for a request.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Nothing: the request is finished, waits for a user, or has another signer.
    Wait,
    /// Approve the request, with this reason.
    Approve(&'static str),
    /// Sign the approved request with these contents.
    Sign(Leaf),
    /// Refuse the request, with this reason.
    Fail(String),
}

/// Subject and names in a request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Requested {
    common_name: String,
    organizations: Vec<String>,
    dns_names: Vec<String>,
    addresses: Vec<IpAddr>,
    /// Whether there are names of other types, which are not supported.
    other_names: bool,
}

/// Names and addresses for a node's serving certificate.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct NodeNames {
    dns_names: HashSet<String>,
    addresses: HashSet<IpAddr>,
}

/// Watches and serves requests. `masters` returns the addresses of all masters.
pub(crate) async fn sign(
    pki: Arc<Pki>,
    masters: impl Fn() -> Vec<IpAddr> + Send + Sync,
    client: Client,
) {
    let signer = Signer { pki, masters, api: Api::all(client.clone()), nodes: Api::all(client) };
    let mut requests =
        Reflector::new(signer.api.clone(), watcher::Config::default()).logging(warnings!());
    let mut retries: FuturesUnordered<BoxFuture<'static, String>> = FuturesUnordered::new();
    // Consecutive failures of each request. Every request in this map has one pending retry.
    let mut failures: HashMap<String, u32> = HashMap::new();
    loop {
        let (name, is_retry, served) = tokio::select! {
            change = requests.next() => {
                let Change::Put(request) = change else { continue };
                let name = request.metadata.name.clone().unwrap_or_default();
                (name, false, signer.apply_request(&request).await)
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
}

impl<M: Fn() -> Vec<IpAddr>> Signer<M> {
    /// Serves the current state of a request, if it still exists.
    async fn retry(&self, name: &str) -> Result<(), kube::Error> {
        match self.api.get_opt(name).await? {
            Some(request) => self.apply_request(&request).await,
            None => Ok(()),
        }
    }

    /// Executes the next step for a request. A conflict is no error, because the other write
    /// causes a new event.
    async fn apply_request(&self, request: &CertificateSigningRequest) -> Result<(), kube::Error> {
        let parsed = parse(&request.spec.request.0);
        let requested = parsed.as_ref().map(requested).map_err(Clone::clone);
        let has_addresses = requested.as_ref().is_ok_and(|names| !names.addresses.is_empty());
        let own = match node_of(&request.spec.username.clone().unwrap_or_default()) {
            Some(name) if request.spec.signer_name == NODE_SERVING => {
                // Rare: Skiff's agents request only their name.
                let nodes = match has_addresses {
                    true => self.nodes.list(&ListParams::default()).await?,
                    false => Vec::new(),
                };
                node_names(name, &nodes)
            }
            _ => NodeNames::default(),
        };
        let name = request.metadata.name.clone().unwrap_or_default();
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
            Step::Approve(message) => {
                tracing::info!(name, message, "approving certificate signing request");
                let conditions = status.conditions.get_or_insert_default();
                conditions.push(condition("Approved", "AutoApproved", message));
                "approval"
            }
            Step::Sign(leaf) => {
                let Ok(parsed) = parsed else { return Ok(()) };
                match self.pki.ca().sign(parsed, &leaf, Timestamp::now()) {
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

/// Decides the next step for a request. `own` are the names of the requesting node, and
/// `reserved` those of the API server, which no node can get.
fn plan_request(
    request: &CertificateSigningRequest,
    requested: Result<Requested, String>,
    own: &NodeNames,
    reserved: &NodeNames,
) -> Step {
    let spec = &request.spec;
    let signer = spec.signer_name.as_str();
    if !matches!(signer, NODE_CLIENT | NODE_SERVING | USER_CLIENT) {
        return Step::Wait;
    }
    let conditions =
        request.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let has = |kind: &str| conditions::find(conditions, kind).is_some();
    let signed = request.status.as_ref().is_some_and(|status| status.certificate.is_some());
    if signed || has("Denied") || has("Failed") {
        return Step::Wait;
    }
    let approved = has("Approved");
    let usages: BTreeSet<&str> = spec.usages.iter().flatten().map(String::as_str).collect();
    let checked = requested.and_then(|requested| {
        let leaf = match signer {
            NODE_CLIENT => node_client(&requested, &usages),
            NODE_SERVING => node_serving(&requested, &usages, reserved),
            _ => user_client(&requested, &usages),
        };
        leaf.map(|leaf| (requested, leaf))
    });
    let (requested, leaf) = match checked {
        Ok(checked) => checked,
        Err(why) => return Step::Fail(why),
    };
    if approved {
        let asked = spec.expiration_seconds.and_then(|seconds| u64::try_from(seconds).ok());
        let validity =
            asked.map_or(LEAF_VALIDITY, Duration::from_secs).clamp(MIN_VALIDITY, LEAF_VALIDITY);
        return Step::Sign(Leaf { validity, ..leaf });
    }
    let user = spec.username.as_deref().unwrap_or_default();
    let in_group = |group: &str| spec.groups.iter().flatten().any(|one| one == group);
    let is_node = in_group(NODES) && user == requested.common_name;
    match signer {
        NODE_CLIENT if in_group(BOOTSTRAPPERS) => {
            Step::Approve("a bootstrap token asks for a node's client certificate")
        }
        NODE_CLIENT if is_node => Step::Approve("a node renews its client certificate"),
        NODE_SERVING if is_node => {
            let foreign = requested
                .dns_names
                .iter()
                .any(|name| !own.dns_names.contains(name) || names_service(name))
                || requested.addresses.iter().any(|address| !own.addresses.contains(address));
            // Not an error: the node may not have reported its addresses yet.
            if foreign { Step::Wait } else { Step::Approve("a node asks for its own names") }
        }
        _ => Step::Wait,
    }
}

/// Annotation of a request for a node's client certificate: the id of the boot of the
/// machine that asks.
pub const BOOT_ID: &str = "skiff.dev/boot-id";
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// Name of the node that a machine with a join token wants to become.
fn joining_node(
    request: &CertificateSigningRequest,
    requested: &Result<Requested, String>,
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

fn node_client(requested: &Requested, usages: &BTreeSet<&str>) -> Result<Leaf, String> {
    let name = check_node_subject(requested)?;
    if !requested.dns_names.is_empty() || !requested.addresses.is_empty() || requested.other_names {
        return Err("a node's client certificate has no alternative names".to_owned());
    }
    check_usages(usages, "client auth")?;
    Ok(Leaf::client(&format!("{NODE_PREFIX}{name}"), &[NODES]))
}

fn node_serving(
    requested: &Requested,
    usages: &BTreeSet<&str>,
    reserved: &NodeNames,
) -> Result<Leaf, String> {
    check_node_subject(requested)?;
    if requested.dns_names.is_empty() && requested.addresses.is_empty() {
        return Err("a serving certificate needs a DNS name or an address".to_owned());
    }
    if requested.other_names {
        return Err("only DNS names and addresses are allowed".to_owned());
    }
    // With such a certificate a node could impersonate the API server.
    for name in &requested.dns_names {
        if reserved.dns_names.iter().any(|reserved| is_valid_for(name, reserved)) {
            return Err(format!("{name} is a name of the API server"));
        }
    }
    let mut addresses = requested.addresses.iter().map(IpAddr::to_canonical);
    if let Some(address) = addresses.find(|address| reserved.addresses.contains(address)) {
        return Err(format!("{address} is an address of the API server"));
    }
    check_usages(usages, "server auth")?;
    let leaf = Leaf::server(
        &requested.common_name,
        requested.dns_names.clone(),
        requested.addresses.clone(),
    );
    Ok(Leaf { organizations: vec![NODES.to_owned()], ..leaf })
}

/// Whether TLS clients accept a certificate with `name` for `host`. They ignore case and a
/// final dot, and `*` stands for the first label.
fn is_valid_for(name: &str, host: &str) -> bool {
    let [name, host] = [name, host].map(|text| text.trim_end_matches('.').to_ascii_lowercase());
    name == host || host.split_once('.').is_some_and(|(_, domain)| name == format!("*.{domain}"))
}

/// Whether a name has the form of a Service's, as that of a webhook: `NAME.NAMESPACE.svc…`.
fn names_service(name: &str) -> bool {
    name.split('.').nth(2) == Some("svc")
}

fn user_client(requested: &Requested, usages: &BTreeSet<&str>) -> Result<Leaf, String> {
    if requested.common_name.is_empty() {
        return Err("the subject has no common name".to_owned());
    }
    if requested.organizations.iter().any(|group| group == MASTERS) {
        return Err(format!("the group {MASTERS} is not given out"));
    }
    // Agents trust the first name, and masters' stores the second.
    if [AGENT_CLIENT_USER, PEER_USER].contains(&requested.common_name.as_str()) {
        return Err(format!("the name {} is the API server's", requested.common_name));
    }
    if requested.organizations.len() > 1 {
        return Err("more than one organization is not supported".to_owned());
    }
    check_usages(usages, "client auth")?;
    let groups: Vec<&str> = requested.organizations.iter().map(String::as_str).collect();
    Ok(Leaf::client(&requested.common_name, &groups))
}

/// The node's name from the subject. Fails if the subject is not a node's.
fn check_node_subject(requested: &Requested) -> Result<&str, String> {
    if requested.organizations != [NODES] {
        return Err(format!("the subject's organization must be {NODES}"));
    }
    match node_of(&requested.common_name) {
        Some(name) if dns1123_subdomain(name).is_empty() => Ok(name),
        Some(name) => Err(format!(
            "{name:?} is not a valid node name; use lower-case letters, digits, '-' and '.'"
        )),
        None => Err(format!("the subject's common name must start with {NODE_PREFIX}")),
    }
}

fn check_usages(usages: &BTreeSet<&str>, required: &str) -> Result<(), String> {
    let allowed = |usage: &&str| {
        *usage == required || matches!(*usage, "digital signature" | "key encipherment")
    };
    if !usages.contains(required) || !usages.iter().all(allowed) {
        return Err(format!(
            "usages must be digital signature and {required}, and may be key encipherment"
        ));
    }
    Ok(())
}

fn node_of(user: &str) -> Option<&str> {
    user.strip_prefix(NODE_PREFIX).filter(|name| !name.is_empty())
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

/// The addresses in a Node's status.
fn reported(node: &Node) -> impl Iterator<Item = IpAddr> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses
        .filter(|address| address.type_.ends_with("IP"))
        .filter_map(|address| address.address.parse().ok())
        .map(|address: IpAddr| address.to_canonical())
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
fn reserved(pki: &Pki, masters: Vec<IpAddr>, is_local: bool) -> NodeNames {
    let leaf = super::serving_leaf(&pki.config);
    let host = super::host_name().filter(|_| is_local);
    NodeNames {
        dns_names: leaf.dns_names.into_iter().filter(|name| Some(name) != host.as_ref()).collect(),
        addresses: leaf.addresses.into_iter().chain(masters).collect(),
    }
}

fn parse(pem: &[u8]) -> Result<CertificateSigningRequestParams, String> {
    let text = std::str::from_utf8(pem).map_err(|error| error.to_string())?;
    CertificateSigningRequestParams::from_pem(text).map_err(|error| error.to_string())
}

/// Reads subject and names from a request.
fn requested(request: &CertificateSigningRequestParams) -> Requested {
    let mut requested = Requested::default();
    for (kind, value) in request.params.distinguished_name.iter() {
        let text = match value {
            DnValue::Utf8String(text) => text.clone(),
            DnValue::PrintableString(text) => text.as_str().to_owned(),
            DnValue::Ia5String(text) => text.as_str().to_owned(),
            _ => continue,
        };
        match kind {
            DnType::CommonName => requested.common_name = text,
            DnType::OrganizationName => requested.organizations.push(text),
            _ => {}
        }
    }
    for name in &request.params.subject_alt_names {
        match name {
            SanType::DnsName(name) => requested.dns_names.push(name.as_str().to_owned()),
            SanType::IpAddress(address) => requested.addresses.push(*address),
            _ => requested.other_names = true,
        }
    }
    requested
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
#[path = "signer_tests.rs"]
mod tests;
