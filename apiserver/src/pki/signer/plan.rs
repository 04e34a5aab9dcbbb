//! Decides the next step for a signing request, by the rules of its signer.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use skiff_api::conditions;
use skiff_api::validation::names::dns1123_subdomain;
use skiff_http::x509::{AltName, SigningRequest};

use crate::pki::{Leaf, ca::LEAF_VALIDITY, revocation::is_used_by_masters};
use crate::request::user::{BOOTSTRAPPERS, MASTERS, NODES};

pub(super) const NODE_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub(super) const NODE_SERVING: &str = "kubernetes.io/kubelet-serving";
pub(super) const USER_CLIENT: &str = "kubernetes.io/kube-apiserver-client";

pub(super) const MIN_VALIDITY: Duration = Duration::from_secs(600);
const NODE_PREFIX: &str = "system:node:";

/// The next step in the processing of a CertificateSigningRequest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SigningStep {
    /// Do nothing, because the request is finished, needs a user's approval, or is for a signer
    /// that Skiff does not implement.
    Wait,
    /// The signing request asks for a node's serving certificate with these IP addresses. Wait
    /// until the requesting node, and no other node, reports the addresses in its status. A user's
    /// approval of the request also ends the wait.
    AwaitNode(Vec<IpAddr>),
    /// Approve the request, with this reason.
    Approve(&'static str),
    /// Sign the approved request with these contents.
    Sign(Leaf),
    /// Refuse the request, with this reason.
    Fail(String),
}

/// The reason why a signing request is rejected. Each variant is a rule of the signer that the
/// request breaks.
#[derive(Debug, thiserror::Error)]
pub(super) enum SignerRuleViolation {
    #[error("{0}")]
    Unreadable(String),
    #[error("a node's client certificate must not have alternative names")]
    ClientWithNames,
    #[error("a serving certificate needs a DNS name or an address")]
    ServerWithoutNames,
    #[error(
        "only DNS names and addresses are allowed as alternative names in a node's serving \
         certificate"
    )]
    OtherNames,
    #[error("{0} is a name of the API server, so a node cannot get a certificate for this name")]
    ReservedName(String),
    #[error("{0} is an address of the API server")]
    ReservedAddress(IpAddr),
    #[error("certificates for the group {MASTERS} cannot be requested")]
    ReservedGroup,
    #[error("the user name {0} is reserved for the API server")]
    ReservedUser(String),
    #[error("the subject's organization must be {NODES}")]
    NodeGroup,
    #[error("the subject's common name must start with {NODE_PREFIX}")]
    NodePrefix,
    #[error("{0:?} is not a valid node name; use lower-case letters, digits, '-' and '.'")]
    NodeName(String),
    #[error(
        "usages must include {0}, and may also include only digital signature and key \
         encipherment"
    )]
    Usages(&'static str),
}

/// The subject and the alternative names that a signing request asks for.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct RequestedIdentity {
    pub(super) common_name: String,
    pub(super) organizations: Vec<String>,
    pub(super) dns_names: Vec<String>,
    pub(super) addresses: Vec<IpAddr>,
    /// Whether the request also has alternative names that are email addresses or URIs. Nodes may
    /// not have such names.
    pub(super) other_names: bool,
}

/// A set of DNS names and IP addresses. The request for a node's serving certificate is checked
/// against this set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct NamesAndAddresses {
    pub(super) dns_names: HashSet<String>,
    pub(super) addresses: HashSet<IpAddr>,
}

/// Decides the next step for a signing request. `node_names` contains the names and addresses of
/// the requesting node. `reserved` contains the API server's names and addresses, which no node may
/// have in its certificate.
pub(super) fn plan_signing_step(
    request: &CertificateSigningRequest,
    requested: Result<RequestedIdentity, SignerRuleViolation>,
    node_names: &NamesAndAddresses,
    reserved: &NamesAndAddresses,
) -> SigningStep {
    let spec = &request.spec;
    let signer = spec.signer_name.as_str();
    if !is_pending_for_skiff(request) {
        return SigningStep::Wait;
    }
    let approved = has_condition(request, "Approved");
    let user = spec.username.as_deref().unwrap_or_default();
    let in_group = |group: &str| spec.groups.iter().flatten().any(|member_of| member_of == group);
    let is_from_machine = signer != USER_CLIENT && (in_group(NODES) || in_group(BOOTSTRAPPERS));
    let usages: BTreeSet<&str> = spec.usages.iter().flatten().map(String::as_str).collect();
    let checked = requested.and_then(|requested| {
        let leaf = match signer {
            NODE_CLIENT => plan_node_client_certificate(&requested, &usages),
            NODE_SERVING => plan_node_serving_certificate(&requested, &usages, reserved),
            _ => plan_user_client_certificate(&requested, &usages),
        };
        leaf.map(|leaf| (requested, leaf))
    });
    let (requested, leaf) = match checked {
        Ok(checked) => checked,
        // Reject a machine's invalid request at once, because no user will review it. The machine's
        // agent then shows the reason.
        Err(why) if approved || is_from_machine => return SigningStep::Fail(why.to_string()),
        Err(_) => return SigningStep::Wait,
    };
    if approved {
        let requested_seconds =
            spec.expiration_seconds.and_then(|seconds| u64::try_from(seconds).ok());
        let validity = requested_seconds
            .map_or(LEAF_VALIDITY, Duration::from_secs)
            .clamp(MIN_VALIDITY, LEAF_VALIDITY);
        return SigningStep::Sign(Leaf { validity, ..leaf });
    }
    let is_node = in_group(NODES) && user == requested.common_name;
    match signer {
        NODE_CLIENT if in_group(BOOTSTRAPPERS) => SigningStep::Approve(
            "a machine with a bootstrap token requests a node's client certificate",
        ),
        NODE_CLIENT if is_node => SigningStep::Approve("a node renews its client certificate"),
        NODE_SERVING if is_node => {
            let belongs_to_node =
                |name: &String| node_names.dns_names.contains(name) && !is_service_dns_name(name);
            if !requested.dns_names.iter().all(belongs_to_node) {
                SigningStep::Wait
            } else if requested
                .addresses
                .iter()
                .all(|address| node_names.addresses.contains(address))
            {
                SigningStep::Approve(
                    "a node requests a serving certificate for its own name and addresses",
                )
            } else {
                SigningStep::AwaitNode(requested.addresses)
            }
        }
        _ => SigningStep::Wait,
    }
}

/// Returns whether the request is for one of Skiff's signers, and has not been signed, denied or
/// marked as failed yet.
pub(super) fn is_pending_for_skiff(request: &CertificateSigningRequest) -> bool {
    matches!(request.spec.signer_name.as_str(), NODE_CLIENT | NODE_SERVING | USER_CLIENT)
        && request.status.as_ref().is_none_or(|status| status.certificate.is_none())
        && !has_condition(request, "Denied")
        && !has_condition(request, "Failed")
}

fn has_condition(request: &CertificateSigningRequest, kind: &str) -> bool {
    let status_conditions = request.status.as_ref().and_then(|status| status.conditions.as_deref());
    conditions::find(status_conditions.unwrap_or_default(), kind).is_some()
}

fn plan_node_client_certificate(
    requested: &RequestedIdentity,
    usages: &BTreeSet<&str>,
) -> Result<Leaf, SignerRuleViolation> {
    let name = check_node_subject(requested)?;
    if !requested.dns_names.is_empty() || !requested.addresses.is_empty() || requested.other_names {
        return Err(SignerRuleViolation::ClientWithNames);
    }
    check_usages(usages, "client auth")?;
    Ok(Leaf::client(&format!("{NODE_PREFIX}{name}"), &[NODES]))
}

fn plan_node_serving_certificate(
    requested: &RequestedIdentity,
    usages: &BTreeSet<&str>,
    reserved: &NamesAndAddresses,
) -> Result<Leaf, SignerRuleViolation> {
    check_node_subject(requested)?;
    if requested.dns_names.is_empty() && requested.addresses.is_empty() {
        return Err(SignerRuleViolation::ServerWithoutNames);
    }
    if requested.other_names {
        return Err(SignerRuleViolation::OtherNames);
    }
    // Reject the API server's names and addresses, because a node could use them to impersonate the
    // API server.
    for name in &requested.dns_names {
        if reserved.dns_names.iter().any(|reserved| certificate_name_matches_host(name, reserved)) {
            return Err(SignerRuleViolation::ReservedName(name.clone()));
        }
    }
    let mut addresses = requested.addresses.iter().map(IpAddr::to_canonical);
    if let Some(address) = addresses.find(|address| reserved.addresses.contains(address)) {
        return Err(SignerRuleViolation::ReservedAddress(address));
    }
    check_usages(usages, "server auth")?;
    let leaf = Leaf::server(
        &requested.common_name,
        requested.dns_names.clone(),
        requested.addresses.clone(),
    );
    Ok(Leaf { organizations: vec![NODES.to_owned()], ..leaf })
}

/// Returns whether a TLS client would accept a certificate for `name` when it connects to `host`.
/// Clients ignore case and a final dot. A `*` in `name` matches the first label of `host`.
fn certificate_name_matches_host(name: &str, host: &str) -> bool {
    let [name, host] = [name, host].map(|text| text.trim_end_matches('.').to_ascii_lowercase());
    name == host || host.split_once('.').is_some_and(|(_, domain)| name == format!("*.{domain}"))
}

/// Returns whether `name` looks like the DNS name of a Service (`NAME.NAMESPACE.svc…`). Webhooks
/// are called by such names.
fn is_service_dns_name(name: &str) -> bool {
    name.split('.').nth(2) == Some("svc")
}

fn plan_user_client_certificate(
    requested: &RequestedIdentity,
    usages: &BTreeSet<&str>,
) -> Result<Leaf, SignerRuleViolation> {
    if requested.organizations.iter().any(|group| group == MASTERS) {
        return Err(SignerRuleViolation::ReservedGroup);
    }
    // Users must not get these names, because agents trust `AGENT_CLIENT_USER`, and the masters'
    // stores trust `PEER_USER`.
    if is_used_by_masters(&requested.common_name) {
        return Err(SignerRuleViolation::ReservedUser(requested.common_name.clone()));
    }
    check_usages(usages, "client auth")?;
    let groups: Vec<&str> = requested.organizations.iter().map(String::as_str).collect();
    Ok(Leaf::client(&requested.common_name, &groups))
}

/// Checks that the requested subject is valid for a node, and returns the node's name.
fn check_node_subject(requested: &RequestedIdentity) -> Result<&str, SignerRuleViolation> {
    if requested.organizations != [NODES] {
        return Err(SignerRuleViolation::NodeGroup);
    }
    match node_name_from_user(&requested.common_name) {
        Some(name) if dns1123_subdomain(name).is_empty() => Ok(name),
        Some(name) => Err(SignerRuleViolation::NodeName(name.into())),
        None => Err(SignerRuleViolation::NodePrefix),
    }
}

fn check_usages(
    usages: &BTreeSet<&str>,
    required: &'static str,
) -> Result<(), SignerRuleViolation> {
    let allowed = |usage: &&str| {
        *usage == required || matches!(*usage, "digital signature" | "key encipherment")
    };
    if !usages.contains(required) || !usages.iter().all(allowed) {
        return Err(SignerRuleViolation::Usages(required));
    }
    Ok(())
}

pub(super) fn node_name_from_user(user: &str) -> Option<&str> {
    user.strip_prefix(NODE_PREFIX).filter(|name| !name.is_empty())
}

/// Reads the subject and the alternative names from a parsed signing request.
pub(super) fn read_requested_identity(request: &SigningRequest) -> RequestedIdentity {
    let mut requested = RequestedIdentity {
        common_name: request.subject.common_name().to_owned(),
        organizations: request.subject.organizations().to_vec(),
        ..RequestedIdentity::default()
    };
    for name in &request.names {
        match name {
            AltName::Dns(name) => requested.dns_names.push(name.clone()),
            AltName::Address(address) => requested.addresses.push(*address),
            AltName::Email(_) | AltName::Uri(_) => requested.other_names = true,
        }
    }
    requested
}
