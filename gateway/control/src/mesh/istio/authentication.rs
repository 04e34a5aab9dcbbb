//! Translates PeerAuthentications, and finds the mutual TLS mode that applies to a pod's port.

use std::collections::BTreeMap;
use std::sync::Arc;

use skiff_api::mesh::ISTIO_ROOT_NAMESPACE;
use skiff_gateway_dataplane::table::Policy;
use skiff_gateway_dataplane::table::policy::MutualTls;
use skiff_mesh_identity::directory::Workload;

use super::fields::WarningCollector;
use super::targets::decode_targets;
use crate::kind::ObjectKey;
use crate::mesh::attachment::{Selector, selects_pod};
use crate::resources::Object;
use crate::resources::istio::TlsMode;
use crate::resources::istio::security::PeerAuthenticationSpec;

/// The mutual TLS modes that one PeerAuthentication sets. A mode that is not set is inherited from
/// the namespace or from the whole mesh.
pub(super) struct MutualTlsModes {
    pub(super) namespace: Arc<str>,
    pub(super) selector: Selector,
    default: Option<MutualTls>,
    pub(super) ports: BTreeMap<u16, MutualTls>,
    /// The policy that requires mutual TLS. It is applied to the ports whose mode is `STRICT`.
    strict: Arc<Policy>,
}

pub(super) fn plan_peer_authentication(
    key: &ObjectKey,
    object: &Object<PeerAuthenticationSpec>,
    report: &mut WarningCollector,
) -> MutualTlsModes {
    const ALL_PORTS_STRICT: &str = "all ports of the selected pods are STRICT";
    let spec = &object.spec;
    report.count_as_unknown(&object.wrong_types);
    let targets = decode_targets(&object.raw_spec, "the whole namespace is STRICT", report);
    let mut is_invalid = targets.is_none();
    is_invalid |= report.report_unknown_fields("spec", ALL_PORTS_STRICT);
    let selector = targets.unwrap_or_default().selector.match_labels;
    let mut default = parse_mutual_tls_mode(&spec.mtls, "spec.mtls", report);
    let mut ports = BTreeMap::new();
    for (port, port_settings) in &spec.port_level_mtls {
        let path = format!("spec.portLevelMtls.{port}");
        match port.parse::<u16>() {
            Ok(port) if !selector.is_empty() => {
                ports.extend(
                    parse_mutual_tls_mode(port_settings, &path, report).map(|mode| (port, mode)),
                );
            }
            _ => {
                report.add_invalid_field(
                    &path,
                    "a port-level mode needs a port number and spec.selector",
                    ALL_PORTS_STRICT,
                );
                is_invalid = true;
            }
        }
    }
    if is_invalid {
        default = Some(MutualTls::Strict);
        ports = BTreeMap::new();
    }
    let mut strict = Policy { name: key.to_string(), ..Policy::default() };
    strict.access.mutual_tls = Some(MutualTls::Strict);
    MutualTlsModes {
        namespace: key.namespace.clone(),
        selector,
        default,
        ports,
        strict: Arc::new(strict),
    }
}

/// Returns the policy that requires mutual TLS, if a PeerAuthentication sets the mutual TLS mode of
/// the pod's port to `STRICT`.
///
/// A PeerAuthentication can apply to selected pods, to a whole namespace, or to the whole mesh.
/// These three scopes are tried in this order, until one of them sets a mode. In each scope, only
/// the first matching entry of `all_modes` is used.
pub(super) fn strict_policy_for_port(
    all_modes: &[Arc<MutualTlsModes>],
    pod: &Workload,
    port: u16,
) -> Option<Arc<Policy>> {
    let levels = [(&*pod.namespace, false), (&*pod.namespace, true), (ISTIO_ROOT_NAMESPACE, true)];
    let (modes, mode) = levels.into_iter().find_map(|(namespace, is_wide)| {
        let modes = all_modes.iter().find(|candidate| {
            *candidate.namespace == *namespace
                && candidate.selector.is_empty() == is_wide
                && selects_pod(&candidate.selector, pod)
        })?;
        Some((modes, modes.ports.get(&port).or(modes.default.as_ref())?))
    })?;
    matches!(mode, MutualTls::Strict).then(|| modes.strict.clone())
}

fn parse_mutual_tls_mode(
    spec: &TlsMode,
    path: &str,
    report: &mut WarningCollector,
) -> Option<MutualTls> {
    match spec.mode.as_str() {
        "" | "UNSET" => None,
        "PERMISSIVE" => Some(MutualTls::Permissive),
        "DISABLE" => {
            let consequence = "it acts as PERMISSIVE, and mesh members keep using mutual TLS";
            report.add_unsupported_field(&format!("{path}.mode DISABLE"), consequence);
            Some(MutualTls::Permissive)
        }
        _ => Some(MutualTls::Strict),
    }
}
